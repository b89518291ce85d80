"""Lets the host queue many steps on a device before it reads what they have yielded, and how long they have taken."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from nnlo.tensors.staging import Staging


class ResultTable:
    """A row on the device for each step that the host has not read yet: whether it was finite, and then its sums.

    Each step leaves its loss and metrics in `sums`, and the table has `room` for so many rows.
    """

    def __init__(self, sums: Tensor, room: int, staging: Staging) -> None:
        self._sums = sums
        self._table = sums.new_zeros(room, 1 + len(sums))
        self._rows = [(row[0], row[1:]) for row in self._table]
        self._staging = staging
        self._count = 0

    def add(self, is_finite: Tensor) -> None:
        """Add the row of the step that has just been queued. This does not wait for the device."""
        flag, sums = self._rows[self._count]
        flag.copy_(is_finite)
        sums.copy_(self._sums)
        self._count += 1

    def take(self) -> Tensor:
        """Wait for the device, and move all rows to the host, as float64."""
        rows = torch.empty(self._count, self._table.shape[1], dtype=torch.float64, device="cpu")
        self._staging.download((rows, self._table[: self._count]))
        self._count = 0
        return rows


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
