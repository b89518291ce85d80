"""Batches as tensors, ready to train on: by number if they come from files, in sequence from a user's generator.

A background thread can read them ahead of training.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, partial
from itertools import chain, islice
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from nnlo.data.arrays.masks import fill_masked
from nnlo.data.arrays.named_inputs import name_inputs
from nnlo.data.base import (
    Arrays,
    Data,
    are_empty_labels,
    as_list,
    count_batch,
    count_rows,
    list_input_keys,
    split_batch,
)
from nnlo.data.buffer import ShuffleBuffer, Tensors, map_arrays, storage_dtype
from nnlo.data.cut import ALL_ROWS, BatchCut
from nnlo.data.datasets.layout import BatchLayout
from nnlo.data.datasets.order_digest import OrderDigest
from nnlo.data.index import SampleIndex, SpanTable
from nnlo.data.order.balance import BalanceMonitor
from nnlo.data.order.epoch_starts import EpochStarts
from nnlo.data.order.first_pass import PassWatcher
from nnlo.data.order.shuffle import SampleOrder, WindowSlice, pick_rows
from nnlo.data.scheduler import UNBOUNDED, BatchLocator, BatchSpan
from nnlo.runtime.forks import EndForks
from nnlo.runtime.rng import RNG_LOCK, RngState, derive_numpy_seed, isolated_rng
from nnlo.runtime.worker_info import WorkerContext
from nnlo.tensors.structure import Inputs, count_samples, is_array, map_leaves

__all__ = ["Batch", "BatchLoader", "GeneratorLoader", "IndexedLoader", "PendingBatch", "Tensors", "as_batch"]


@dataclass(frozen=True)
class Batch:
    """Features and labels with their samples along axis 0, or any other batch, whole, in `x`; `y` is then None.

    If the samples could not be read, `x` and `y` are empty, `samples` still counts them, and `fault` says why.
    With split batches, `first_row` is the place of the first sample in the global batch.
    `missing` counts the samples that a `collate_fn` has left out, which are not among the `samples`.
    """

    x: Any
    y: Any
    samples: int
    fault: str | None = None
    first_row: int = 0
    missing: int = 0


#: The part of a worker for which a short batch has no sample left.
EMPTY_PART = Batch([], [], 0)


class NumpyFloats(np.ndarray[Any, Any]):
    """Floats that a dataset has given as numpy's, in a batch of tensors: they wait for the model's type."""


#: Runs functions on a background thread, one after another; returns for each a task with `ready` and `result()`.
Submit: TypeAlias = "Callable[[Callable[[], Any]], Any]"


class PendingBatch:
    """A batch that is being read; it can be assembled without waiting once all its `sources` are ready."""

    def __init__(self, sources: Sequence[Any], assemble: Callable[[], Batch | None]) -> None:
        self.sources = sources
        self._assemble = assemble

    @cached_property
    def batch(self) -> Batch | None:
        """The batch, assembled on first access; None past the epoch's end."""
        return self._assemble()


class BatchLoader(ABC):
    """Reads the batches of a data source as tensors."""

    #: Whether reading swaps the global random generators, which it may only do on the thread that trains.
    draws_random_numbers = False
    #: Tells the user's code where in the training a batch is; None if the batches are not for training.
    locator: BatchLocator | None = None
    #: Chooses the rows of each batch to read; None for all.
    cut: BatchCut | None = None

    def _own_rows(self, epoch: int, k: int, samples: int, keys: Any = None) -> slice:
        return self.cut.rows(epoch, k, samples, keys) if self.cut else ALL_ROWS

    def _worker_context(self, epoch: int, k: int) -> AbstractContextManager[object]:
        """The context in which the user's code makes batch k of an epoch."""
        return WorkerContext(self.locator, epoch, k) if self.locator else nullcontext()

    @abstractmethod
    def read(self, epoch: int, k: int) -> Batch | None:
        """Batch k of an epoch, in newly allocated memory; None past the epoch's end."""

    def read_ahead(self, epoch: int, k: int, upcoming: Sequence[BatchSpan], submit: Submit) -> PendingBatch | None:
        """Start reading batch k of an epoch in the background, by `submit`; `upcoming` are the spans that follow it.

        None if there is no room for it until an earlier batch is taken, or `cancel_read_ahead` is called.
        """
        if self.draws_random_numbers:
            return PendingBatch([], partial(self.read, epoch, k))
        task = submit(partial(self._read_and_preload, epoch, k, upcoming))
        return PendingBatch([task], task.result)

    def _read_and_preload(self, epoch: int, k: int, upcoming: Sequence[BatchSpan]) -> Batch | None:
        # A generator may draw from numpy, and must not get the stream of a validation.
        with RNG_LOCK, EndForks():
            batch = self.read(epoch, k)
        self.preload(upcoming)
        return batch

    def batch_size(self, k: int) -> int | None:
        """The number of samples in batch k of every epoch; None if only reading it tells."""
        return None

    def count_samples(self, epoch: int, k: int) -> int | None:
        """The number of samples in batch k of `epoch`; None if only reading it tells."""
        return self.batch_size(k)

    def make_placeholder(self, epoch: int, k: int, fault: str) -> Batch | None:
        """A placeholder for batch k, which could not be read; None if its number of samples is not known."""
        return None

    def cancel_read_ahead(self) -> None:  # noqa: B027
        """The batches that were requested ahead will not be taken."""

    def preload(self, upcoming: Sequence[BatchSpan]) -> None:  # noqa: B027
        """Announce the spans that follow the last batch; a loader that preloads starts reading them."""

    def iter_batches(self, epoch: int, first: int = 0, stop: int = UNBOUNDED) -> Iterator[Batch]:
        """The batches [first, stop) of an epoch, or as many of them as there are; preloaded if this loader preloads."""
        for k in range(first, stop):
            with torch.enable_grad():  # a validation may take derivatives by data that require a gradient
                batch = self.read(epoch, k)
            if batch is None:
                return
            self.preload([BatchSpan(epoch, k + 1, stop - k - 1)])
            yield batch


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
        x = map_arrays(x, partial(_cast_floats, dtype=self._dtype))
        y = map_arrays(y, partial(_cast_floats, dtype=labels_dtype(self._dtype)))
        return _pair_batch(name_inputs(x, self._input_keys), y, samples, first_row)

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


@dataclass(eq=False)
class GeneratorLoader(BatchLoader):
    """The batches of `generate_data`, which is called anew for each epoch.

    Epochs and their batches can only be read in order, each once. Empty batches are skipped.

    Args:
        data: Has the generator.
        dtype: The model's type.
        turn: With (i, n), only the batches i, i + n, ... are taken.
        monitor: Is shown the labels.
        epoch_seed: The seed of the generator's random stream in an epoch; None if it needs no stream of its own.
        locator: Places the batches in the training; None if they are for something else.
        digests: Receives the `OrderDigest` of each epoch that has been read to its end.
        numpy_seed: Like `epoch_seed`, but only for the streams of NumPy and Python, so a background thread may read.
        starts: Keeps the order of the files and the random generators of `data`, so that an epoch can begin again.
        watchers: Are shown all batches of the first epoch, also those of other workers.
        end_watcher: Is shown the batches of all epochs.
    """

    data: Data
    dtype: torch.dtype
    turn: tuple[int, int] = (0, 1)
    monitor: BalanceMonitor | None = None
    epoch_seed: Callable[[int], int] | None = None
    locator: BatchLocator | None = None
    digests: dict[int, int] | None = None
    numpy_seed: Callable[[int], int] | None = None
    starts: EpochStarts | None = None
    watchers: Sequence[PassWatcher] = ()
    end_watcher: PassWatcher | None = None

    def __post_init__(self) -> None:
        self.draws_random_numbers = self.epoch_seed is not None
        self._epoch: int | None = None
        self._batches: Iterator[tuple[Arrays, Arrays]] = iter(())

    def read(self, epoch: int, k: int) -> Batch | None:
        with self._worker_context(epoch, k):
            return self._read_next(epoch, k)

    def _read_next(self, epoch: int, k: int) -> Batch | None:
        if epoch != self._epoch:
            self._epoch = epoch
            self._batches = filter(lambda batch: count_batch(*batch) > 0, self._own_batches(epoch))
            if self.epoch_seed:
                self._batches = iterate_isolated(self._batches, self.epoch_seed(epoch))
            elif self.numpy_seed:
                self._batches = _iterate_with_own_numpy(self._batches, self.numpy_seed(epoch))
            deque(islice(self._batches, k), maxlen=0)  # when training resumes within an epoch
        for x, y in self._batches:
            batch = make_batch(self.data, x, y, self.dtype)
            if self.monitor and batch.y is not None:
                self.monitor.observe(map_arrays(batch.y, Tensor.cpu))
            return batch
        if self.monitor:
            self.monitor.finish()
        return None

    def _own_batches(self, epoch: int) -> Iterator[tuple[Arrays, Arrays]]:
        watchers = [] if epoch else list(self.watchers)
        self.watchers = ()  # they count on one pass
        if self.end_watcher:
            watchers.append(self.end_watcher)
        if self.starts:
            self.starts.begin(epoch)
        if self.locator and hasattr(self.data, "set_epoch"):
            self.data.set_epoch(epoch)
        digest = OrderDigest()
        for number, batch in enumerate(self.data.checked_batches()):
            if self.digests is not None:
                digest.update(*batch)
            for watcher in watchers:
                watcher.observe(*batch)
            if number % self.turn[1] == self.turn[0]:
                yield batch
        if self.digests is not None:
            self.digests[epoch] = digest.value
        for watcher in watchers:
            watcher.finish()
        if self.starts:
            self.starts.end(epoch)


class RewindingGeneratorLoader(GeneratorLoader):
    """To read a batch again, as after the loss of a worker, runs the generator from the start of the epoch."""

    _next = (0, 0)

    def read(self, epoch: int, k: int) -> Batch | None:
        if (epoch, k) != self._next:
            self._epoch = None
        self._next = (epoch, k + 1)
        return super().read(epoch, k)


class RowsLoader(BatchLoader):
    """Reads every batch whole, as one process does, and keeps this worker's rows.

    Args:
        make_whole: Builds the loader of one process from `dtype` and `options`.
        layout: Knows the first batch.
    """

    def __init__(
        self, make_whole: Callable[..., BatchLoader], layout: BatchLayout, dtype: torch.dtype, **options: Any
    ) -> None:
        self._whole = make_whole(dtype, **options)
        self._layout = layout
        self.draws_random_numbers = self._whole.draws_random_numbers

    def read(self, epoch: int, k: int) -> Batch | None:
        return self._keep_rows(epoch, k, self._whole.read(epoch, k))

    def read_ahead(self, epoch: int, k: int, upcoming: Sequence[BatchSpan], submit: Submit) -> PendingBatch | None:
        whole = self._whole.read_ahead(epoch, k, upcoming, submit)
        return whole and PendingBatch(whole.sources, lambda: self._keep_rows(epoch, k, whole.batch))

    def _keep_rows(self, epoch: int, k: int, batch: Batch | None) -> Batch | None:
        if batch is None:
            return None
        samples = batch.samples
        if not self._whole.count_samples(epoch, k):
            samples = self._layout.count(join_sides(batch.x, batch.y), samples)
        rows = self._own_rows(epoch, k, samples)
        if rows.start == rows.stop:
            return EMPTY_PART
        part = take_samples(replace(batch, samples=samples), rows, self._layout)
        return replace(part, missing=batch.missing) if batch.missing and not rows.start else part

    def cancel_read_ahead(self) -> None:
        self._whole.cancel_read_ahead()

    def preload(self, upcoming: Sequence[BatchSpan]) -> None:
        self._whole.preload(upcoming)


def join_sides(x: Any, y: Any) -> Any:
    """The inverse of `split_batch`: one batch from its inputs and labels."""
    return x if y is None else (x, y)


def take_samples(batch: Batch, rows: slice, layout: BatchLayout | None = None) -> Batch:
    """Some samples of a batch, by its loader's `layout`, or else the rows of every array. Raises OptionsError."""
    part = (layout or BatchLayout(stacks=True)).take(join_sides(batch.x, batch.y), rows, batch.samples)
    x, y = part if batch.y is not None and len(part) == 2 else (part, None)  # two samples may look like (x, y)
    taken = range(batch.samples)[rows]
    return Batch(x, y, len(taken), first_row=batch.first_row + taken.start)


def make_batch(data: Data, x: Any, y: Any, dtype: torch.dtype, samples: int | None = None) -> Batch:
    """The tensors for a model of type `dtype`, from `split_batch` of a batch of `data`; `samples` if that is known."""
    if not data.keeps_types:
        batch = as_batch(x, y, dtype)
        return replace(batch, samples=samples) if samples else batch
    batch = adopt_batch(join_sides(x, y), samples)
    return cast_numpy_floats(batch, dtype) if data.marks_numpy_floats else batch


def as_batch(x: Any, y: Arrays | None, dtype: torch.dtype) -> Batch:
    """A batch with copies of the arrays, since a generator may reuse them while this batch waits.

    Floats are cast to `dtype`. Without `y`, `x` is a batch of any structure, whose tensors keep their types.
    """
    if y is None:
        whole = map_leaves(x, is_array, lambda a: a.clone() if isinstance(a, Tensor) else copy_to_tensor(a, dtype))
        return Batch(whole, None, count_samples(whole))
    return _pair_batch(
        map_arrays(x, lambda a: copy_to_tensor(a, dtype)),
        map_arrays(y, lambda a: copy_to_tensor(a, labels_dtype(dtype))),
        count_rows(y),
    )


def _pair_batch(x: Tensors | dict[str, Tensor], y: Tensors, samples: int, first_row: int = 0) -> Batch:
    """The batch (x, y); of files without labels, x alone."""
    if are_empty_labels(y):
        return Batch(Inputs(x) if isinstance(x, list) else x, None, samples, first_row=first_row)
    return Batch(x, y, samples, first_row=first_row)


def adopt_batch(batch: Any, samples: int | None = None) -> Batch:
    """The batch that a collate function has made, unchanged; `samples` is their number, if that is known."""
    x, y = split_batch(batch)
    if y is not None and not all(isinstance(array, (Tensor, NumpyFloats)) for array in (*as_list(x), *as_list(y))):
        return Batch(batch, None, samples or count_rows(y))
    return Batch(x, y, samples or count_batch(x, y))


def cast_numpy_floats(batch: Batch, dtype: torch.dtype) -> Batch:
    """The batch with tensors of the model's type in place of its `NumpyFloats`."""

    def cast(side: Any, dtype: torch.dtype) -> Any:
        return map_leaves(side, lambda part: isinstance(part, NumpyFloats), partial(copy_to_tensor, dtype=dtype))

    return replace(batch, x=cast(batch.x, dtype), y=cast(batch.y, labels_dtype(dtype)))


def iterate_isolated(batches: Iterable[Any], seed: int, *, as_stored: bool = False) -> Iterator[Any]:
    """Iterate with a random stream that starts from `seed`, and neither disturbs the caller's nor depends on it."""
    with isolated_rng(seed, as_stored=as_stored):
        iterator = iter(batches)
        state = RngState()
    while True:
        with isolated_rng(seed):
            state.restore()
            taken = list(islice(iterator, 1))
            state = RngState()
        if not taken:
            return
        yield taken[0]


def _iterate_with_own_numpy(batches: Iterator[Any], seed: int) -> Iterator[Any]:
    """As `iterate_isolated`, but leaves torch's generators alone, from which another thread may be drawing."""

    def swap(states: tuple[Any, Any]) -> tuple[Any, Any]:
        previous = np.random.get_state(legacy=False), random.getstate()
        np.random.set_state(states[0])
        random.setstate(states[1])
        return previous

    with RNG_LOCK:
        outer = np.random.get_state(legacy=False), random.getstate()
        np.random.seed(derive_numpy_seed(seed))
        random.seed(seed)
        own = swap(outer)
    while True:
        with RNG_LOCK:
            outer = swap(own)
            try:
                taken = list(islice(batches, 1))
            finally:
                own = swap(outer)
        if not taken:
            return
        yield taken[0]


def mix_seed(*numbers: int) -> int:
    """A 63-bit seed that depends on all of these numbers."""
    return int(np.random.SeedSequence(numbers).generate_state(1, np.uint64)[0]) >> 1


def labels_dtype(model_dtype: torch.dtype) -> torch.dtype:
    """The dtype of labels that are floats: narrower ones would round the numbers of classes."""
    return torch.float64 if model_dtype == torch.float64 else torch.float32


def copy_to_tensor(array: Any, dtype: torch.dtype) -> Tensor:
    """A copy of an array or tensor, with floats in `dtype`."""
    if isinstance(array, Tensor):
        return _cast_floats(array.detach().clone(), dtype)
    array = np.asarray(fill_masked(array))
    return _cast_floats(torch.from_numpy(np.array(array, storage_dtype(array.dtype, dtype), order="C")), dtype)


def _cast_floats(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """Floats in the model's dtype; integers unchanged."""
    return tensor.to(dtype) if tensor.dtype is not dtype and tensor.is_floating_point() else tensor
