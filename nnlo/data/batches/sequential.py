"""Batches of files in the order of the list, for a validation, with a single window in memory.

A window is read straight into a block of `BatchMemory`, and a large batch is a part of that block. The block is used
for the next window only if the caller has dropped those batches. So a loop over the batches must drop each batch before
it asks for the next, or else it holds two windows.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from nnlo.data.base import Array, Data
from nnlo.data.batches.base import Batch
from nnlo.data.batches.indexed import LARGE_BYTES, IndexedLoader
from nnlo.data.buffer import Tensors, WindowMemory, can_keep_all, map_arrays, storage_dtype
from nnlo.data.index import SampleIndex
from nnlo.data.order.shuffle import SequentialOrder
from nnlo.data.plan import LoaderFactory, ProbeBatch
from nnlo.errors import DataError

#: torch aligns its tensors to so many bytes. The rounding of some kernels depends on the alignment.
_ALIGNMENT = 64


def plan_sequential_loader(
    data: Data, index: SampleIndex, order: SequentialOrder, form: ProbeBatch, sample_bytes: int
) -> LoaderFactory:
    """What builds the loader for `order`. Windows are kept only for preloading, or for a small set of small samples."""
    stays_in_memory = sample_bytes < LARGE_BYTES and can_keep_all(sample_bytes * order.samples)
    if stays_in_memory or data.preloading:
        return partial(IndexedLoader, data, index, order)
    return partial(SequentialLoader, data, index, order, form)


class SequentialLoader(IndexedLoader):
    """Any batch by its number. A large batch is read anew each time, since the caller may have changed it in place."""

    def __init__(
        self, data: Data, index: SampleIndex, order: SequentialOrder, form: ProbeBatch, dtype: torch.dtype
    ) -> None:
        super().__init__(data, index, order, dtype)
        self._form = form  # samples `without_rows`, which tell the types and shapes
        self._window: WindowMemory | None = None
        self._window_number = 0
        self._lent_rows: set[int] = set()  # the first rows of the batches that have been given the window's memory

    def read(self, epoch: int, k: int) -> Batch | None:
        if k >= self._order.batches:
            return None
        start, stop = self._order.batch_span(k)
        number = start // self._order.buffer
        begin, end = self._order.bounds(number)
        rows = slice(start - begin, stop - begin)
        if self._window is None or number != self._window_number or rows.start in self._lent_rows:
            self._window = None  # so that its block can be reused
            self._window = self._read_window(number, end - begin)
            self._window_number = number
            self._lent_rows.clear()
        x, y = (map_arrays(side, partial(self._take_rows, rows=rows)) for side in self._window.tensors)
        return self._finish(x, y, stop - start, 0)

    def close(self) -> None:
        self._window = None
        super().close()

    def _read_window(self, number: int, samples: int) -> WindowMemory:
        def allocate(array: Array) -> Tensor:
            stored = torch.from_numpy(array.astype(storage_dtype(array.dtype, self._dtype)))
            return self._memory.allocate((samples, *stored.shape[1:]), stored.dtype)

        x: Tensors = map_arrays(self._form.x, allocate)
        y: Tensors = map_arrays(self._form.y, allocate)
        empty = WindowMemory((map_arrays(x, Tensor.numpy), map_arrays(y, Tensor.numpy)), (x, y))
        self._sample_bytes = empty.nbytes // samples
        window = self._buffer.read_into(number, empty)
        if window.unreadable is not None:
            raise DataError(window.error)
        return window

    def _take_rows(self, stored: Tensor, rows: slice) -> Tensor:
        """Rows of the window. Small tensors are copied, since a metric that keeps labels would keep their window."""
        part = stored[rows]
        if part.nbytes < LARGE_BYTES or part.data_ptr() % _ALIGNMENT:
            return part.clone()
        self._lent_rows.add(rows.start)
        # A view refuses `detach_()`.
        return part.new_empty(0).set_(part.untyped_storage(), part.storage_offset(), part.shape, part.stride())
