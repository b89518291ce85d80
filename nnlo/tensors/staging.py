"""Copies of vectors between host memory and GPU memory, through page-locked buffers.

A GPU can transfer data without the CPU, and at full speed, only to and from page-locked host memory. The memory that
ranks exchange updates through is not page-locked, so vectors go through a page-locked buffer, piece by piece: while one
piece is being transferred, the CPU copies the next.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Protocol

import torch
from torch import Tensor

#: The number of elements in a piece: 4 MiB of float32.
PIECE = 1 << 20


class CopyStream(Protocol):
    """A queue of asynchronous copies, which run one after another."""

    def locked(self, like: Tensor) -> Tensor:
        """A page-locked host tensor with the shape and type of `like`."""

    def copy(self, to: Tensor, source: Tensor) -> None:
        """Queue a copy from `source` to `to`, and return at once."""

    def mark(self) -> Callable[[], None]:
        """A function that waits until all copies queued so far are done."""


class CudaStream:
    """The current CUDA stream of `device`, so copies and computations run in the order in which they were queued."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def locked(self, like: Tensor) -> Tensor:
        return torch.empty(like.shape, dtype=like.dtype, pin_memory=True)

    def copy(self, to: Tensor, source: Tensor) -> None:
        to.copy_(source, non_blocking=True)

    def mark(self) -> Callable[[], None]:
        event = torch.cuda.Event()  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(self._device))
        return event.synchronize


class StagingBuffer:
    """Copies host vectors to `device_vector`, on a GPU, and back; all have shape (n,)."""

    def __init__(self, device_vector: Tensor, stream: CopyStream) -> None:
        self._device_vector = device_vector
        self._stream = stream
        self._pinned = stream.locked(device_vector)
        self._wait_for_upload: Callable[[], None] = lambda: None

    def upload(self, host: Tensor) -> None:
        """Copy `host` to the GPU. It may change after the call; GPU work queued after the call sees the new values."""
        self._wait_for_upload()  # the buffer may still be in use by an earlier `upload`
        for source, pinned, device in self._pieces(host):
            pinned.copy_(source)
            self._stream.copy(device, pinned)
        self._wait_for_upload = self._stream.mark()

    def download(self, host: Tensor) -> None:
        """Copy the GPU's vector to `host` after all GPU work queued before, and wait until that is done."""
        self._wait_for_upload()
        arrivals = []
        for target, pinned, device in self._pieces(host):
            self._stream.copy(pinned, device)
            arrivals.append((self._stream.mark(), target, pinned))
        for arrived, target, pinned in arrivals:
            arrived()
            target.copy_(pinned)

    def _pieces(self, host: Tensor) -> Iterator[tuple[Tensor, ...]]:
        return zip(*(torch.split(vector, PIECE) for vector in (host, self._pinned, self._device_vector)), strict=True)
