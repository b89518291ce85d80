"""Measures a worker's own time in a round of a custom loop, by events in the queue of its GPU."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch


class DeviceTimer:
    """The time from its creation to `stop` on a device that has streams, less the time lost to other workers.

    The host's clock cannot tell: the device computes while the host waits for other hosts, and it waits for other
    devices while the host is in the script's `loss.item()`.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module: Any = torch.get_device_module(device)
        self._begin = self._end = self._record_event()
        self._waits: deque[list[Any]] = deque()  # the events before and after each
        self._waited_milliseconds = 0.0

    def _record_event(self) -> Any:
        return self._module.current_stream(self._device).record_event(self._module.Event(enable_timing=True))

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """A context in which the host waits for other workers, or has the device wait. It must not be nested."""
        self._count_ended_waits()
        events = [self._record_event(), None]
        self._waits.append(events)
        try:
            yield
        finally:
            events[1] = self._record_event()

    def _count_ended_waits(self) -> None:
        while self._waits and _has_passed(self._waits[0][1]):
            begin, end = self._waits.popleft()
            self._waited_milliseconds += begin.elapsed_time(end)

    def is_waiting(self) -> bool:
        """Whether the device waits for other workers at this moment. Any thread may ask."""
        return any(_has_passed(begin) and not _has_passed(end) for begin, end in list(self._waits))

    def stop(self) -> None:
        """End the measurement after the kernels that are queued by now."""
        self._end = self._record_event()

    def read_seconds(self) -> float:
        """The result, once the device has come as far as `stop`."""
        self._begin.synchronize()  # the script may have been on another stream then
        self._count_ended_waits()
        return max(0.0, float(self._begin.elapsed_time(self._end)) - self._waited_milliseconds) / 1000


def _has_passed(event: Any) -> bool:
    return event is not None and bool(event.query())
