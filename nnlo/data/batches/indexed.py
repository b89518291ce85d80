"""Batches of files by their numbers, assembled from the windows of the shuffle buffer.

Windows are read by one background thread. Large batches are assembled by a second one, so that they do not wait behind
the read of the next window. Small batches are assembled by the thread that takes them: handing them over would cost
half as much processor time again, and ranks have time for them while they wait for a reply.

The thread `reading` fills the `ShuffleBuffer` (`data/buffer.py`). It reads the next window while the worker trains on
the current one, also across the end of an epoch. An asynchronous worker reads ahead only as far as it has been assigned
batches. The thread `assembling` copies each sample of a large batch once, into a block of `BatchMemory`.
The training thread then takes the batch from the `Prefetcher`, and itself copies the batches of a window that could
not be read whole.

For a device with streams, the blocks are pinned. `Staging` uploads straight from a block and notes an event on it, and
the block is not reused before that event. Validation fills such blocks on its own thread (`sequential.py`).
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing
from functools import lru_cache, partial
from itertools import chain, islice
from math import prod
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from nnlo.data.arrays.named_inputs import name_inputs
from nnlo.data.base import Data, list_input_keys
from nnlo.data.batches.base import (
    EMPTY_PART,
    Batch,
    BatchLoader,
    PendingBatch,
    Submit,
    cast_floats,
    labels_dtype,
    pair_batch,
)
from nnlo.data.buffer import PendingWindow, ShuffleBuffer, Tensors, map_arrays
from nnlo.data.cut import ALL_ROWS
from nnlo.data.index import SampleIndex, SpanTable
from nnlo.data.order.shuffle import SampleOrder, SequentialOrder, WindowSlice, pick_rows
from nnlo.data.scheduler import BatchSpan
from nnlo.tensors.placement import HOST
from nnlo.tensors.staging import HostBlock

#: From this size on, a worker's batch is large: it is assembled in the background, into memory that is reused.
LARGE_BYTES = 2 << 20
#: The large batches that are assembled ahead take at most this many bytes, unless a single one is larger.
MOST_BYTES_AHEAD = 256 << 20

#: The epoch and the number of a batch.
_Place: TypeAlias = tuple[int, int]
#: Smaller tensors, such as labels, get memory from torch.
_LEAST_BYTES = 256 << 10
#: The most blocks for one kind of sample that wait for reuse, as after a step has dropped many batches that it kept.
_MOST_SPARES = 8


class _Assembly:
    """Makes a batch in the background. The task's result is not the batch, since a transport may keep tasks long."""

    def __init__(self, assemble: Callable[[], Batch | None], submit: Submit) -> None:
        made: list[Batch | None] = []
        self._made = made
        self.task = submit(lambda: made.append(assemble()), name="assembling")

    def take(self) -> Batch | None:
        """Return the batch, once; raises what the task has raised."""
        self.task.result()
        return self._made.pop()


class IndexedLoader(BatchLoader):
    """Any batch by its number, read window by window; floats are cast to `dtype`, integers keep their type."""

    def __init__(
        self, data: Data, index: SampleIndex, order: SampleOrder, dtype: torch.dtype, rows_per_read: int | None = None
    ) -> None:
        self._data = data
        self._index = index
        self._order = order
        self._dtype = dtype
        self._buffer = ShuffleBuffer(data, index, order, dtype, rows_per_read)
        self._windows_ahead = _WindowsAhead(self._buffer, order, 1 + data.preloading)
        self._memory = BatchMemory()
        self._preloads = data.preloading > 0
        self._input_keys = list_input_keys(data)
        self._pending_windows: dict[_Place, list[int]] = {}
        self._assemblies: dict[_Place, _Assembly] = {}  # of the pending batches that are large
        self._sample_bytes = 0  # known from the first batch on
        self._usual_rows: slice | None = None  # the rows of a full batch whose windows this worker reads
        self._span_table = lru_cache(maxsize=4 * order.streams)(lambda window: SpanTable(order.spans(window)))

    def pin_for(self, device: torch.device) -> None:
        self._memory.device = device

    def read(self, epoch: int, k: int) -> Batch | None:
        return self._assemble(*self._locate(epoch, k)) if k < self._order.batches else None

    def _locate(self, epoch: int, k: int) -> tuple[list[WindowSlice], int]:
        """Return the slices of windows that hold this worker's rows of batch k, and its first row in the batch."""
        if self.cut is None or self.cut.sizes is None:
            samples = self.batch_size(k)
            rows = self._own_rows(epoch, k, samples)
            if samples == self._order.batch:
                self._usual_rows = rows
            self._buffer.reserve_streams(self._order.count_streams(rows))
            return self._order.batch_pieces(epoch, k, rows), rows.start
        self._usual_rows = ALL_ROWS
        self._buffer.reserve_streams(self._order.streams)
        keys = self.list_keys(epoch, k)
        rows = self._own_rows(epoch, k, len(keys), keys)
        return pick_rows(self._order.batch_pieces(epoch, k), self.cut.sizes.argsort(keys)[rows]), rows.start

    def list_keys(self, epoch: int, k: int) -> Any:
        """The numbers of the samples of batch k, as they are counted in the index."""
        pieces = self._order.batch_pieces(epoch, k)
        return np.concatenate([self._span_table(piece.window).rows_at(piece.rows) for piece in pieces])

    @property
    def fixed_samples(self) -> int:
        return self._index.samples if self._data.has_fixed_samples else 0

    def read_piece(self, number: int, size: int) -> Batch:
        order = SequentialOrder(self._index.samples, size, size)
        with closing(IndexedLoader(self._data, self._index, order, self._dtype)) as loader:
            return loader._assemble(order.batch_pieces(0, number), 0)

    @property
    def _has_long_batches(self) -> bool:
        """Whether a batch may span more windows than there is room for. The reading thread then owns the buffer."""
        return self._order.shortest_window * self._order.streams < self._order.batch

    def read_whole(self, epoch: int, k: int, part: Batch, submit: Submit) -> PendingBatch:
        self._buffer.reserve_streams(self._order.streams)
        assemble = partial(self._assemble, self._order.batch_pieces(epoch, k), 0)
        if not self._has_long_batches:
            return PendingBatch([], assemble)
        task = submit(assemble)
        return PendingBatch([task], task.result)

    def read_ahead(self, epoch: int, k: int, upcoming: Sequence[BatchSpan], submit: Submit) -> PendingBatch | None:
        if self._has_long_batches:
            return super().read_ahead(epoch, k, upcoming, submit)
        self._buffer.submit = submit
        pieces, first_row = self._locate(epoch, k)
        nbytes = _count_samples(pieces) * self._sample_bytes
        if self._assemblies and (len(self._assemblies) + 1) * nbytes > MOST_BYTES_AHEAD:
            return None
        windows = [piece.window for piece in pieces]
        self._buffer.reserve_windows(len(set(windows)))
        keep = {*windows, *chain.from_iterable(self._pending_windows.values())}
        reads = self._windows_ahead.start_batch(windows, keep, is_next=not self._pending_windows)
        if reads is None:
            return None
        self._pending_windows[epoch, k] = windows
        sources: Sequence[Any] = reads
        if nbytes >= LARGE_BYTES:
            assemble = partial(self._assemble_in_background, pieces, reads, first_row)
            self._assemblies[epoch, k] = _Assembly(assemble, submit)
            sources = [*reads, self._assemblies[epoch, k].task]
        if self._usual_rows is not None:
            self._windows_ahead.start_following(upcoming, self._usual_rows, keep)
        return PendingBatch(sources, partial(self._take, (epoch, k), pieces, reads, first_row))

    def _take(
        self, place: _Place, pieces: Sequence[WindowSlice], reads: Sequence[PendingWindow], first_row: int
    ) -> Batch:
        self._pending_windows.pop(place, None)
        assembly = self._assemblies.pop(place, None)
        # After a failure, `_assemble` reads a window again in place of any other, perhaps while that was being copied.
        if assembly and all(map(self._is_in_buffer, pieces, reads)) and (batch := assembly.take()):
            return batch
        return self._assemble(pieces, first_row)

    def _is_in_buffer(self, piece: WindowSlice, read: PendingWindow) -> bool:
        """Whether the window of `piece` has stayed in the buffer since `read`. If it is gone, start to read it."""
        return self._buffer.start_reading(piece.window, ()) is read

    def batch_size(self, k: int) -> int:
        start, stop = self._order.batch_span(k)
        return stop - start

    def make_placeholder(self, epoch: int, k: int, fault: str) -> Batch:
        return Batch([], [], self.batch_size(k), fault)

    def cancel_read_ahead(self) -> None:
        self._pending_windows.clear()
        self._assemblies.clear()
        self._windows_ahead.forget()

    def preload(self, upcoming: Sequence[BatchSpan]) -> None:
        if self._preloads:
            self._buffer.preload(window for span in upcoming for window in self._windows_of(span))

    def close(self) -> None:
        """Free the memory, which would else wait for the garbage collector beside that of the next run."""
        self.cancel_read_ahead()
        self._buffer.clear()
        self._memory.clear()

    def _windows_of(self, span: BatchSpan) -> Iterable[int]:
        rows = ALL_ROWS if self.cut and self.cut.sizes else self._own_rows(span.epoch, span.first, self._order.batch)
        return self._order.windows_of(span, rows)

    def _assemble(self, pieces: Sequence[WindowSlice], first_row: int) -> Batch:
        """Make a batch on this thread, and read its windows unless the buffer has them."""
        if not pieces:
            return EMPTY_PART
        x, y = self._allocate(self._buffer[pieces[0].window], _count_samples(pieces))
        targets = _list_tensors(x, y)
        start = 0
        for piece in pieces:  # one at a time, since a window may take over the memory of an earlier one
            sources = _list_tensors(*self._buffer[piece.window])
            index = torch.from_numpy(self._buffer.rows(piece))
            stop = start + piece.stop - piece.start
            for source, target in zip(sources, targets, strict=True):
                torch.index_select(source, 0, index, out=target[start:stop])
            start = stop
        return self._finish(x, y, start, first_row)

    def _assemble_in_background(
        self, pieces: Sequence[WindowSlice], reads: Sequence[PendingWindow], first_row: int
    ) -> Batch | None:
        """Make a batch without the buffer, which belongs to the thread that trains.

        Returns None if a window has samples that could not be read. `_assemble` then raises the error, or skips them.
        """
        try:
            windows = [read.result() for read in reads]
        except Exception:
            return None
        if any(window.unreadable is not None for window in windows):
            return None
        x, y = self._allocate(windows[0].tensors, _count_samples(pieces))
        targets = [tensor.numpy() for tensor in _list_tensors(x, y)]
        start = 0
        for piece, window in zip(pieces, windows, strict=True):
            stop = start + piece.stop - piece.start
            for source, target in zip(_list_tensors(*window.tensors), targets, strict=True):
                # On one thread, this takes two thirds of the time of `index_select`. The default mode copies twice.
                np.take(source.numpy(), piece.rows, axis=0, out=target[start:stop], mode="clip")
            start = stop
        return self._finish(x, y, start, first_row)

    def _allocate(self, window: tuple[Tensors, Tensors], samples: int) -> tuple[Tensors, Tensors]:
        """Memory for so many samples, in the form in which a window stores them."""
        if not self._sample_bytes:
            self._sample_bytes = sum(stored[0].nbytes for stored in _list_tensors(*window))
        is_large = samples * self._sample_bytes >= LARGE_BYTES

        def allocate(stored: Tensor) -> Tensor:
            shape = (samples, *stored.shape[1:])
            return self._memory.allocate(shape, stored.dtype) if is_large else stored.new_empty(shape)

        return map_arrays(window[0], allocate), map_arrays(window[1], allocate)

    def _finish(self, x: Tensors, y: Tensors, samples: int, first_row: int) -> Batch:
        """The batch of these stored samples, with the model's types."""
        cast = self._cast_large if samples * self._sample_bytes >= LARGE_BYTES else cast_floats
        x = map_arrays(x, partial(cast, dtype=self._dtype))
        y = map_arrays(y, partial(cast, dtype=labels_dtype(self._dtype)))
        return pair_batch(name_inputs(x, self._input_keys), y, samples, first_row)

    def _cast_large(self, tensor: Tensor, dtype: torch.dtype) -> Tensor:
        """Like `cast_floats`, into memory that is reused."""
        if tensor.dtype is dtype or not tensor.is_floating_point():
            return tensor
        return self._memory.allocate(tensor.shape, dtype).copy_(tensor)


def _count_samples(pieces: Sequence[WindowSlice]) -> int:
    return sum(piece.stop - piece.start for piece in pieces)


def _list_tensors(*sides: Tensors) -> list[Tensor]:
    return [tensor for side in sides for tensor in (side if isinstance(side, list) else [side])]


class _WindowsAhead:
    """Keeps the reading thread busy: starts to read the next windows, as far as the shuffle buffer has room.

    A window is expected from the start of its read until a batch asks for it. Expected windows give way only to the
    very next batch, since they would have to be read twice.
    """

    def __init__(self, buffer: ShuffleBuffer, order: SampleOrder, depth: int) -> None:
        self.buffer = buffer
        self.order = order
        self.depth = depth  # the windows to expect for each stream
        self._expected: set[int] = set()
        self._last_request: object = None

    def start_batch(self, windows: Sequence[int], keep: set[int], is_next: bool) -> list[PendingWindow] | None:
        """Start to read a batch's windows, which `keep` must include. Returns None if there is no room for them."""
        protected = keep | self._expected
        reads = []
        for window in windows:
            read = self.buffer.start_reading(window, protected)
            if read is None and is_next:
                read = self.buffer.start_reading(window, keep)
                self.forget()  # some expected window is gone
            if read is None:
                return None
            reads.append(read)
        self._expected.difference_update(windows)
        return reads

    def start_following(self, upcoming: Sequence[BatchSpan], rows: slice, keep: Collection[int]) -> None:
        """Start to read the next windows for `rows` of the `upcoming` batches. The windows in `keep` stay."""
        request = keep, [(span.epoch, span.stop) for span in upcoming]
        if request == self._last_request:  # as for most batches, which use the windows of the batch before
            return
        self._last_request = request
        most = self.depth * self.order.count_streams(rows)
        windows = (window for span in upcoming for window in self.order.windows_of(span, rows))
        # The streams change windows at different batches, so an expected window may come later than the first `most`.
        following = list(islice((window for window in windows if window not in keep), 3 * most))
        self._expected.intersection_update(following)
        for window in following:
            if len(self._expected) >= most or self.buffer.start_reading(window, {*keep, *self._expected}) is None:
                return
            self._expected.add(window)

    def forget(self) -> None:
        """Stop expecting windows. Windows that have been read stay in the buffer until their room is needed."""
        self._expected = set()
        self._last_request = None


class BatchMemory:
    """Reuses the memory of large batches, since copying into fresh pages takes up to five times as long.

    A tensor borrows a block through a NumPy array that only the tensor's storage refers to. The block returns when the
    array dies, and so only after the last view, `detach()`, `numpy()` or saved tensor of autograd. Any thread may
    allocate tensors, and any thread may drop them.
    """

    def __init__(self) -> None:
        self.device = HOST  # where the batches go; blocks are pinned if this device has streams
        # By the bytes of a sample. A block may return during a garbage collection, where a lock could deadlock.
        self._spares: dict[int, deque[HostBlock]] = {}

    def allocate(self, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        """Like `torch.empty` on the CPU, with the samples along axis 0; the storage may not be resizable."""
        sample_bytes = prod(shape[1:]) * dtype.itemsize
        nbytes = shape[0] * sample_bytes
        if nbytes < _LEAST_BYTES:
            return torch.empty(shape, dtype=dtype, device=HOST)
        spares = self._spares.setdefault(sample_bytes, deque(maxlen=_MOST_SPARES))
        block = _take_block(spares, nbytes) or HostBlock(nbytes, self.device)
        loan = block.memory.numpy()[:nbytes]
        weakref.finalize(loan, _return_block, weakref.ref(spares), block)
        view = torch.from_numpy(loan).view(dtype).view(shape)
        return view.new_empty(0).set_(view.untyped_storage(), 0, shape, view.stride())  # a view refuses `detach_()`

    def clear(self) -> None:
        """Free the spare blocks now, and those on loan when they return."""
        self._spares = {}


def _take_block(spares: deque[HostBlock], nbytes: int) -> HostBlock | None:
    """A spare block that no upload reads. Blocks that are too small are freed."""
    for _ in range(len(spares)):
        try:
            block = spares.popleft()
        except IndexError:  # another thread has taken the last block
            break
        if block.is_being_uploaded():
            spares.append(block)
        elif block.memory.nbytes >= nbytes:
            return block
    return None


def _return_block(home: weakref.ref[deque[HostBlock]], block: HostBlock) -> None:
    if (spares := home()) is not None:
        spares.append(block)
