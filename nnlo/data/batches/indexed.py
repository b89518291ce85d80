"""Batches of files by their numbers, assembled from the windows of the shuffle buffer."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache, partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.data.arrays.named_inputs import name_inputs
from nnlo.data.base import (
    Data,
    list_input_keys,
)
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
from nnlo.data.buffer import ShuffleBuffer, Tensors, map_arrays
from nnlo.data.cut import ALL_ROWS
from nnlo.data.index import SampleIndex, SpanTable
from nnlo.data.order.shuffle import SampleOrder, WindowSlice, pick_rows
from nnlo.data.scheduler import BatchSpan


class IndexedLoader(BatchLoader):
    """Any batch by its number, read window by window; floats are cast to `dtype`, integers keep their type.

    Only windows are read in the background. Batches are assembled from them on the caller's thread: a background thread
    would need half as much CPU time again, and ranks have time for it while they wait for a reply.
    """

    def __init__(
        self, data: Data, index: SampleIndex, order: SampleOrder, dtype: torch.dtype, rows_per_read: int | None = None
    ) -> None:
        self._order = order
        self._dtype = dtype
        self._buffer = ShuffleBuffer(data, index, order, dtype, rows_per_read)
        self._preloads = data.preloading > 0
        self._input_keys = list_input_keys(data)
        self._pending_windows: dict[tuple[int, int], list[int]] = {}
        self._span_table = lru_cache(maxsize=4 * order.streams)(lambda window: SpanTable(order.spans(window)))

    def read(self, epoch: int, k: int) -> Batch | None:
        return self._assemble(*self._locate(epoch, k)) if k < self._order.batches else None

    def _locate(self, epoch: int, k: int) -> tuple[list[WindowSlice], int]:
        """Where the windows have this worker's rows of a batch, and the first of these rows."""
        if self.cut is None or self.cut.sizes is None:
            rows = self._own_rows(epoch, k, self.batch_size(k))
            self._buffer.reserve_streams(self._order.count_streams(rows))
            return self._order.batch_pieces(epoch, k, rows), rows.start
        self._buffer.reserve_streams(self._order.streams)
        keys = self.list_keys(epoch, k)
        rows = self._own_rows(epoch, k, len(keys), keys)
        return pick_rows(self._order.batch_pieces(epoch, k), self.cut.sizes.argsort(keys)[rows]), rows.start

    def list_keys(self, epoch: int, k: int) -> Any:
        """The numbers of the samples of batch k, as they are counted in the index."""
        pieces = self._order.batch_pieces(epoch, k)
        return np.concatenate([self._span_table(piece.window).rows_at(piece.rows) for piece in pieces])

    def _assemble(self, pieces: Sequence[WindowSlice], first_row: int) -> Batch:
        if not pieces:
            return EMPTY_PART
        samples = sum(piece.stop - piece.start for piece in pieces)
        x, y = self._gather(pieces, samples)
        x = map_arrays(x, partial(cast_floats, dtype=self._dtype))
        y = map_arrays(y, partial(cast_floats, dtype=labels_dtype(self._dtype)))
        return pair_batch(name_inputs(x, self._input_keys), y, samples, first_row)

    def read_ahead(self, epoch: int, k: int, upcoming: Sequence[BatchSpan], submit: Submit) -> PendingBatch | None:
        # A batch may span more windows than there is room for.
        if self._order.shortest_window * self._order.streams < self._order.batch:
            return super().read_ahead(epoch, k, upcoming, submit)
        self._buffer.submit = submit
        pieces, first_row = self._locate(epoch, k)
        windows = [piece.window for piece in pieces]
        self._buffer.reserve_windows(len(set(windows)))
        keep = {*windows, *chain.from_iterable(self._pending_windows.values())}
        reads = [self._buffer.start_reading(window, keep) for window in windows]
        if None in reads:
            return None
        self._pending_windows[epoch, k] = windows
        self.preload(upcoming, keep)
        return PendingBatch(reads, partial(self._take, (epoch, k), pieces, first_row))

    def _take(self, key: tuple[int, int], pieces: Sequence[WindowSlice], first_row: int) -> Batch:
        self._pending_windows.pop(key, None)
        return self._assemble(pieces, first_row)

    def batch_size(self, k: int) -> int:
        start, stop = self._order.batch_span(k)
        return stop - start

    def make_placeholder(self, epoch: int, k: int, fault: str) -> Batch:
        return Batch([], [], self.batch_size(k), fault)

    def cancel_read_ahead(self) -> None:
        self._pending_windows.clear()

    def preload(self, upcoming: Sequence[BatchSpan], keep: Collection[int] = ()) -> None:
        if self._preloads:
            self._buffer.preload((window for span in upcoming for window in self._windows_of(span)), keep)

    def close(self) -> None:
        """Free the shuffle buffer, which would else wait for the garbage collector beside that of the next run."""
        self._buffer.clear()

    def _windows_of(self, span: BatchSpan) -> Iterable[int]:
        rows = ALL_ROWS if self.cut and self.cut.sizes else self._own_rows(span.epoch, span.first, self._order.batch)
        return self._order.windows_of(span, rows)

    def _gather(self, pieces: Sequence[WindowSlice], samples: int) -> tuple[Tensors, Tensors]:
        """Copy the rows of each piece straight to their place in the batch."""
        first = self._buffer[pieces[0].window]
        x, y = (map_arrays(side, lambda stored: stored.new_empty((samples, *stored.shape[1:]))) for side in first)
        targets = _list_tensors(x, y)
        start = 0
        for piece in pieces:  # one at a time, since a window may take over the memory of an earlier one
            sources = _list_tensors(*self._buffer[piece.window])
            index = torch.from_numpy(self._buffer.rows(piece))
            stop = start + piece.stop - piece.start
            for source, target in zip(sources, targets, strict=True):
                torch.index_select(source, 0, index, out=target[start:stop])
            start = stop
        return x, y


def _list_tensors(*sides: Tensors) -> list[Tensor]:
    return [tensor for side in sides for tensor in (side if isinstance(side, list) else [side])]
