"""Lets a GPU wait for the collectives of an own loop, so that the host goes on to the next batch, as in DDP."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any

import torch

from nnlo.comm.torch_group import TorchRequest


class DeviceWaits:
    """The waits for other workers in the queue of a device that has streams.

    Wherever the host waits for its device, as in the script's `loss.item()`, it cannot tell these waits from the
    device's own work. An event before and after each wait can.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module: Any = torch.get_device_module(device)
        self._events: deque[list[Any]] = deque()
        self._seconds = 0.0

    def add(self, requests: Iterable[TorchRequest]) -> None:
        """Have the kernels that are queued from now on wait for these collectives."""
        self._count_ended()
        self._events.append([self._record_event(), None])  # with TORCH_NCCL_BLOCKING_WAIT, the host stops in between
        for request in requests:
            request.wait()
        self._events[-1][1] = self._record_event()

    def _record_event(self) -> Any:
        return self._module.current_stream(self._device).record_event(self._module.Event(enable_timing=True))

    def _count_ended(self) -> None:
        while self._events and self._events[0][1].query():
            begin, end = self._events.popleft()
            self._seconds += begin.elapsed_time(end) / 1000

    def take_seconds(self) -> float:
        """The duration of the waits that have ended since the last call."""
        self._count_ended()
        seconds = self._seconds
        self._seconds = 0.0
        return seconds

    def is_waiting(self) -> bool:
        """Whether the device waits for other workers at this moment. Any thread may ask."""
        return any(begin.query() and (end is None or not end.query()) for begin, end in list(self._events))
