"""Copies between the host's memory and a device's, none of which blocks the host before it needs the values.

A device transfers data by itself, and at full speed, only to and from pinned host memory. The memory that ranks
exchange updates through is not pinned, so vectors go through pinned pieces: while one is being transferred, the host
copies the next. torch's allocator reuses a pinned piece only once its transfer has ended.

A batch that a loader has assembled in a pinned `HostBlock` is uploaded from there, without a copy on the host.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from nnlo.runtime.accelerator import has_streams, use_device
from nnlo.tensors.placement import remember_host_values, supported_dtype
from nnlo.tensors.structure import map_movable, to_device

#: The size of a piece.
PIECE_BYTES = 4 << 20
#: On a device without streams, so many bytes may be on their way before an upload waits.
_MOST_IN_FLIGHT = 256 << 20
#: A smaller upload counts with this size, which limits their number.
_LEAST_UPLOAD_BYTES = 16 << 10
#: The host queues batches of about twice so many bytes ahead of the device, since each holds memory on both sides.
_BYTES_AHEAD = 4 << 20


class _Download(NamedTuple):
    """A copy from `source` to `target`; with streams, `pinned` has the values after the event `arrival`."""

    target: Tensor
    source: Tensor
    pinned: Any = None
    arrival: Any = None


class HostBlock:
    """Memory for a tensor of a batch that goes to `device`; pinned if that has streams.

    Whoever fills the block must not write to it again while it `is_being_uploaded`.

    Attributes:
        arrivals: The events that follow its uploads.
    """

    def __init__(self, nbytes: int, device: torch.device) -> None:
        self.memory = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        self.arrivals: list[Any] = []
        if has_streams(device):
            use_device(device)  # on a thread of its own, pinning would make a context on the first GPU
            self.memory = self.memory.pin_memory()
            _PINNED_BLOCKS[self.memory.data_ptr()] = self

    def is_being_uploaded(self) -> bool:
        """Whether the device may still read the block. This never waits."""
        self.arrivals = [arrival for arrival in self.arrivals if not arrival.query()]
        return bool(self.arrivals)


#: The pinned blocks by their addresses, by which the block of any view is found.
_PINNED_BLOCKS = WeakValueDictionary[int, HostBlock]()


class StagedBatch(NamedTuple):
    """A batch whose `tensors` are on the device after the event `arrival`, if there is one."""

    batch: Any
    tensors: list[Tensor]
    arrival: Any


class Staging:
    """The copies of one rank to and from `device`. A copy between two tensors that are the same is left out.

    Pinned memory and side streams are used if the device has streams. Downloads end in the order of their calls.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._module: Any = torch.get_device_module(device)
        self.has_streams = has_streams(device)
        self._batch_stream: Any = self._module.Stream(device) if self.has_streams else None
        self._download_stream: Any = self._module.Stream(device) if self.has_streams else None
        self._downloads = deque[_Download]()
        self._finished_downloads = 0
        self._spare_pieces: defaultdict[int, list[Tensor]] = defaultdict(list)  # by their bytes
        self._sources: list[Tensor] = []  # without streams, those of the uploads that may not have ended
        self._source_bytes = 0
        self._last_mark: Any = None  # an event among the steps
        self._bytes_since_mark = 0

    def mirror(self, host: Tensor) -> Tensor:
        """Zeros like `host` on the device, in float32 if that has no float64; `host` itself on the CPU."""
        if host.device.type == self.device.type:
            return host
        return torch.zeros(host.shape, dtype=supported_dtype(host.dtype, self.device), device=self.device)

    def upload(self, target: Tensor, host: Tensor) -> None:
        """Copy `host`, shape (n,), which may change after the call. Kernels that are queued later see the values."""
        if self.device.type == "cpu":
            _copy_on_host(target, host)
            return
        for piece, values in _pair_pieces(target, host):
            self._start_upload(piece, values)

    def _start_upload(self, target: Tensor, host: Tensor, may_change: bool = True) -> None:
        if self.has_streams:
            target.copy_(host.to(target.dtype, copy=may_change and host.is_pinned()).pin_memory(), non_blocking=True)
        elif self._source_bytes < _MOST_IN_FLIGHT:
            self._sources.append(host.to(target.dtype, copy=True))
            self._source_bytes += max(target.nbytes, _LEAST_UPLOAD_BYTES)
            target.copy_(self._sources[-1], non_blocking=True)
        else:
            target.copy_(host)
            self._release_sources()

    def _release_sources(self) -> None:
        self._sources.clear()
        self._source_bytes = 0

    def start_download(self, host: Tensor, source: Tensor) -> None:
        """Begin to copy `source`, shape (n,) or (), as the kernels that are queued by now leave it.

        It must not change before `finish_downloads`. Only that and `collect_downloads` write to `host`, unless
        `source` is on the CPU.
        """
        if source.is_cpu:
            _copy_on_host(host, source)
            return
        pieces = list(_pair_pieces(host, source))
        if not (pieces and self.has_streams):
            self._downloads += [_Download(*pair) for pair in pieces]
            return
        stream = self._download_stream
        stream.wait_stream(self._module.current_stream(self.device))
        with self._module.stream(stream):
            for target, values in pieces:
                spare = self._spare_pieces[values.nbytes]
                if not spare:
                    spare.append(torch.empty(values.nbytes, dtype=torch.uint8, device="cpu").pin_memory())
                pinned = spare.pop().view(values.dtype)
                pinned.copy_(values, non_blocking=True)
                self._downloads.append(_Download(target, values, pinned, stream.record_event()))

    @property
    def started_downloads(self) -> int:
        """The number of pieces whose downloads have ever been started."""
        return self._finished_downloads + len(self._downloads)

    def collect_downloads(self) -> int:
        """With streams, complete the downloads that have arrived; returns how many pieces have ever been completed."""
        while self._downloads and self._downloads[0].arrival.query():
            self._complete_oldest()
        return self._finished_downloads

    def _complete_oldest(self) -> None:
        target, _, pinned, _ = self._downloads.popleft()
        target.copy_(pinned)
        self._spare_pieces[pinned.nbytes].append(pinned.view(torch.uint8))
        self._finished_downloads += 1

    def prepare_wait(self) -> Callable[[], None]:
        """With streams, a function that blocks until all downloads have arrived; another thread may collect them."""
        return self._downloads[-1].arrival.synchronize if self._downloads else lambda: None

    def finish_downloads(self) -> None:
        """Complete all downloads, with one blocking call."""
        if not self._downloads:
            return
        if self.has_streams:
            self.collect_downloads()
            self.prepare_wait()()
            while self._downloads:
                self._complete_oldest()
            return
        downloads = self._downloads
        arrived = [
            target if target.dtype == source.dtype else torch.empty(source.shape, dtype=source.dtype, device="cpu")
            for target, source, _, _ in downloads
        ]
        # Without streams, copies end in the order of their calls, so only the last one has to block.
        for values, download in zip(arrived, downloads, strict=True):
            values.copy_(download.source, non_blocking=download is not downloads[-1])
        for values, download in zip(arrived, downloads, strict=True):
            download.target.copy_(values)
        self._release_sources()
        self._finished_downloads += len(downloads)
        downloads.clear()

    def download(self, *pairs: tuple[Tensor, Tensor]) -> None:
        """Copy the second tensor of each pair to the first, and finish all downloads."""
        for host, source in pairs:
            self.start_download(host, source)
        self.finish_downloads()

    def start_batch(self, batch: Any, remembers: bool = True, may_change: bool = True) -> StagedBatch:
        """Begin to copy the tensors of a batch, beside the kernels that are queued.

        With `remembers`, `host_values` finds the original of each copy. If the batch `may_change` after the call, as
        in a buffer that a dataset reuses, even its pinned tensors are first copied on the host, unless they are in a
        `HostBlock`.
        """
        tensors: list[Tensor] = []
        blocks: list[HostBlock] = []

        def start(part: Any) -> Any:
            if type(part) is not Tensor or not part.is_cpu or part.layout is not torch.strided or part.requires_grad:
                return part
            moved = torch.empty_like(part, dtype=supported_dtype(part.dtype, self.device), device=self.device)
            source = part if part.stride() == moved.stride() else part.contiguous()
            if block := _PINNED_BLOCKS.get(source.untyped_storage().data_ptr()):
                blocks.append(block)
                # By a view of the block's own storage, torch's allocator knows what the upload reads.
                place = (block.memory.untyped_storage(), source.storage_offset(), source.shape, source.stride())
                self._start_upload(moved, source.new_empty(0).set_(*place), may_change=False)
            else:
                self._start_upload(moved, source, may_change)
            tensors.append(remember_host_values(moved, part) if remembers else moved)
            return moved

        if not self.has_streams:
            return StagedBatch(map_movable(batch, start), tensors, None)
        with self._module.stream(self._batch_stream):
            staged = StagedBatch(map_movable(batch, start), tensors, self._batch_stream.record_event())
        for block in blocks:
            block.arrivals.append(staged.arrival)
        return staged

    def finish_batch(self, staged: StagedBatch) -> Any:
        """The batch on the device, for the kernels that are queued from now on. Objects with `.to()` move only now."""
        if staged.arrival is not None:
            stream = self._module.current_stream(self.device)
            stream.wait_event(staged.arrival)
            for tensor in staged.tensors:
                tensor.record_stream(stream)  # else the side stream could reuse its memory too early
                self._bytes_since_mark += tensor.nbytes
            if self._bytes_since_mark >= _BYTES_AHEAD:
                if self._last_mark is not None:
                    self._last_mark.synchronize()  # the device does not idle, since at least a step lies behind it
                self._last_mark = stream.record_event()
                self._bytes_since_mark = 0
        return to_device(staged.batch, self.device, non_blocking=self.has_streams)


def _copy_on_host(target: Tensor, source: Tensor) -> None:
    if target is not source and target.data_ptr() != source.data_ptr():
        target.copy_(source)


def _pair_pieces(first: Tensor, second: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Corresponding pieces of two contiguous tensors; none if they are empty."""
    if not first.numel():
        return iter(())
    length = PIECE_BYTES // first.itemsize
    return zip(torch.split(first.view(-1), length), torch.split(second.view(-1), length), strict=True)
