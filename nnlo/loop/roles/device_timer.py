"""Measures a worker's own compute time for one batch of a custom loop, with events in its GPU's stream."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch


class DeviceTimer:
    """Times a GPU's stream from this object's creation until `stop`, less the time spent waiting for other workers.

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
        """Exclude the time in this context, a wait for other workers, from the measurement. Do not nest it."""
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
        """Return whether the GPU is waiting for other workers at this moment. Any thread may call this."""
        return any(_has_passed(begin) and not _has_passed(end) for begin, end in list(self._waits))

    def stop(self) -> None:
        """End the measurement at the kernels queued so far, without waiting for them."""
        self._end = self._record_event()

    def read_seconds(self) -> float:
        """Return the measured time in seconds. Call this only after the GPU has run all kernels up to `stop`."""
        self._begin.synchronize()  # the script may have been on another stream then
        self._count_ended_waits()
        return max(0.0, float(self._begin.elapsed_time(self._end)) - self._waited_milliseconds) / 1000


def _has_passed(event: Any) -> bool:
    return event is not None and bool(event.query())
