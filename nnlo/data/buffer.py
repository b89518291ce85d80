"""Blocks of samples in reused memory, since reading into fresh pages costs more than reading into old ones."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.data.base import Array, Arrays, Data, Span, part, put
from nnlo.data.index import Index, within
from nnlo.data.shuffle import Order, Piece, counted
from nnlo.errors import DataError

Tensors: TypeAlias = "Tensor | list[Tensor]"

#: Blocks that one feed keeps in memory, in addition to those that are read ahead.
KEPT_BLOCKS = 2
#: If all blocks together take at most this many bytes, all of them are kept, so that each is read only once.
KEPT_BYTES = 256 << 20
#: Samples that cannot be read are found to within this fraction of a file's samples in a block.
PIECES = 256


@dataclass(frozen=True)
class Slot:
    """Memory for the samples of a block: arrays to read into, and tensors that share their memory.

    `lost`: for each sample whether it could not be read, because of `fault`; None if all were.
    """

    arrays: tuple[Arrays, Arrays]
    tensors: tuple[Tensors, Tensors]
    lost: NDArray[np.bool_] | None = None
    fault: str = ""

    @classmethod
    def like(cls, samples: tuple[Arrays, Arrays], size: int, dtype: torch.dtype) -> Slot:
        """Memory for `size` samples of the same form as `samples`, for a model of type `dtype`."""

        def room(array: Array) -> Array:
            return np.empty((size, *np.shape(array)[1:]), stored_type(np.asarray(array).dtype, dtype))

        arrays = each(samples[0], room), each(samples[1], room)
        return cls(arrays, (each(arrays[0], torch.from_numpy), each(arrays[1], torch.from_numpy)))

    @property
    def nbytes(self) -> int:
        arrays = [array for value in self.arrays for array in (value if isinstance(value, list) else [value])]
        return sum(np.asarray(array).nbytes for array in arrays)

    def part(self, start: int, stop: int) -> tuple[Arrays, Arrays]:
        return part(self.arrays[0], start, stop), part(self.arrays[1], start, stop)


class Reading(Protocol):
    """A block that is being read or has been read; `result` waits for it."""

    def result(self) -> Slot: ...


class Blocks:
    """A cache of recently used blocks of `order`; floats have the model's `dtype` (float32 if that is narrower).

    A block is read when it is first used. If `data` asks for preloading, a thread does all the reading, and reads
    expected blocks ahead of use. `aside` is the function that runs each read, and can be replaced. Only the reader
    writes into a block, and only before anyone has been given that block. `rows_per_read` limits the samples that are
    asked of `data` at once, since reading may copy them.
    """

    aside: Callable[[Callable[[], Slot]], Reading]

    def __init__(
        self, data: Data, index: Index, order: Order, dtype: torch.dtype, rows_per_read: int | None = None
    ) -> None:
        self._data, self._index, self._order, self._dtype = data, index, order, dtype
        self._rows_per_read = rows_per_read or order.buffer
        self._kept: OrderedDict[int, Reading] = OrderedDict()
        self._room = KEPT_BLOCKS + data.preloading
        thread = ThreadPoolExecutor(1, "preloading") if data.preloading else None
        self.aside = thread.submit if thread else settled
        self._expected: list[int] = []
        self._sorted = (counted(0), counted(0))  # the last order that was changed, and what it became

    def __getitem__(self, block: int) -> tuple[Tensors, Tensors]:
        """(x, y) of a block, in the order of the file list; rows beyond the end of the last block are undefined."""
        reading = self.begin(block, ())
        assert reading is not None
        try:
            return reading.result().tensors
        except Exception:
            del self._kept[block]
            raise

    def rows(self, piece: Piece) -> NDArray[np.int64]:
        """The positions of a piece's samples in its block, which has been read.

        Samples that could not be read are moved to the end of the block's order, so that they fill as few batches as
        possible. Raises DataError if the piece has one of them.
        """
        slot = self._kept[piece.block].result()
        if slot.lost is None:
            return piece.rows
        if self._sorted[0] is not piece.order:
            self._sorted = piece.order, piece.order[np.argsort(slot.lost[piece.order], kind="stable")]
        rows = self._sorted[1][piece.start : piece.stop]
        if slot.lost[rows].any():
            raise DataError(slot.fault)
        return rows

    def begin(self, block: int, keep: Collection[int | None]) -> Reading | None:
        """Start to read a block unless it is in the cache; None if the cache is full of blocks to `keep`.

        It replaces the least recently used block, if possible one that is not expected, and reuses its memory.
        """
        if block not in self._kept:
            victim = None
            if len(self._kept) >= self._room:
                free = [one for one in self._kept if one not in keep]
                if not free:
                    return None
                victim = self._kept.pop(next((one for one in free if one not in self._expected), free[0]))
            self._kept[block] = self.aside(partial(self._read_into, block, victim))
        self._kept.move_to_end(block)
        return self._kept[block]

    def expect(self, coming: Iterable[int], keep: Collection[int] = ()) -> None:
        """Start to read the next blocks of `coming`, as many as `data` preloads, not counting those in use.

        In use are the block that was requested last and those to `keep`.
        """
        last = next(reversed(self._kept), None)
        used = {last, *keep}
        ahead = (block for block in coming if block not in used)
        self._expected = [block for block, _ in zip(ahead, range(self._data.preloading), strict=False)]
        for block in self._expected:
            if block not in self._kept:
                self.begin(block, {*used, *self._expected})
        if last is not None:
            self._kept.move_to_end(last)

    def _read_into(self, block: int, victim: Reading | None) -> Slot:
        return self._read(block, memory_of(victim))

    def _read(self, block: int, slot: Slot | None) -> Slot:
        begin, end = self._order.bounds(block)
        at, lost, faults = 0, np.zeros(end - begin, np.bool_), list[str]()
        for file, in_file in self._index.locate(self._order.spans(block)):
            for first in range(0, size(in_file), self._rows_per_read):
                spans = list(within(in_file, first, first + self._rows_per_read))
                slot, fault = self._read_all(file, spans, slot, at, lost)
                faults += [fault] if fault and fault not in faults else []
                at += size(spans)
        if slot is None:
            raise DataError(faults[0] if faults else f"block {block} of the training data holds no sample")
        return replace(slot, lost=lost if faults else None, fault="; ".join(faults))

    def _read_all(
        self, file: str, spans: list[Span], slot: Slot | None, at: int, lost: NDArray[np.bool_], least: int = 0
    ) -> tuple[Slot | None, str]:
        """Read these spans into the slot, from place `at` on; returns the slot, new if there was none, and a fault.

        If samples are to be skipped, those that cannot be read are found by halves, down to `least` samples at a time,
        and marked in `lost`.
        """
        count = size(spans)
        least = least or max(1, count // PIECES)
        try:
            return self._fill(file, spans, slot, at), ""
        except (DataError, OSError) as error:
            if not self._data.skips:
                raise
            fault = str(error)
        if count <= least:
            lost[at : at + count] = True
            return slot, fault
        for first, last in ((0, count // 2), (count // 2, count)):
            slot, _ = self._read_all(file, list(within(spans, first, last)), slot, at + first, lost, least)
        return slot, fault

    def _fill(self, file: str, spans: list[Span], slot: Slot | None, at: int) -> Slot:
        until = at + size(spans)
        if slot is not None:
            self._data.fill_spans(file, spans, *slot.part(at, until))
            return slot
        samples = self._data.read_spans(file, spans)
        slot = Slot.like(samples, min(self._order.buffer, self._order.samples), self._dtype)
        for arrays, into in zip(samples, slot.part(at, until), strict=True):
            put(file, arrays, into)
        if can_keep_all(slot.nbytes * self._order.blocks):
            self._room = max(self._room, self._order.blocks)
        return slot


def can_keep_all(nbytes: int) -> bool:
    """Whether data of this size stay in memory once they have been read."""
    return nbytes <= KEPT_BYTES


def size(spans: Sequence[Span]) -> int:
    return sum(stop - start for start, stop in spans)


def memory_of(victim: Reading | None) -> Slot | None:
    """The memory of a block that is replaced; None if there is none, or if reading it failed."""
    try:
        return victim.result() if victim else None
    except Exception:
        return None


def settled(work: Callable[[], Slot]) -> Future[Slot]:
    """Do `work` at once, on this thread, and return its result or exception as a completed future."""
    future: Future[Slot] = Future()
    try:
        future.set_result(work())
    except Exception as error:
        future.set_exception(error)
    return future


def stored_type(given: np.dtype[Any], model: torch.dtype) -> np.dtype[Any]:
    """The dtype in which data of dtype `given` are kept in memory: floats as the model's, integers as torch has them.

    Raises DataError if they are not numbers.
    """
    if given.kind not in "biufc":
        raise DataError(f"arrays of type {given} cannot be trained on: turn them into numbers")
    if given.kind == "f":
        return np.dtype(np.float64 if model == torch.float64 else np.float32)
    if given.kind == "u" and given.itemsize > 1:
        return np.dtype(np.int32 if given.itemsize == 2 else np.int64)
    return given.newbyteorder("=")


def each(value: Any, change: Callable[[Any], Any]) -> Any:
    """`change` applied to an array or tensor, or to each of a list."""
    return [change(one) for one in value] if isinstance(value, (list, tuple)) else change(value)
