"""Batches as tensors, ready to train on: by number if they come from files, in sequence from a user's generator.

A background thread can read them ahead of training.

A `generate_data` whose batches the workers share never runs during a step, since the model draws from the same global
generators.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.data.arrays.masks import fill_masked
from nnlo.data.base import Arrays, Data, as_list, count_batch, count_rows, split_batch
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
from nnlo.data.batches.indexed import IndexedLoader
from nnlo.data.buffer import Tensors, map_arrays, storage_dtype
from nnlo.data.datasets.layout import BatchLayout
from nnlo.data.datasets.order_digest import OrderDigest
from nnlo.data.order.epoch_starts import EpochStarts
from nnlo.data.order.first_pass import PassWatcher
from nnlo.data.order.replay_check import ReplayCheck
from nnlo.data.scheduler import BatchLocator, BatchSpan
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.runtime.rng import RNG_LOCK, DataRngState, derive_numpy_seed, isolated_rng
from nnlo.tensors.structure import clone_batch, count_samples, is_array, isolate_batch, map_leaves

__all__ = ["EMPTY_PART", "Batch", "BatchLoader", "IndexedLoader", "PendingBatch", "Submit", "Tensors", "labels_dtype"]


class NumpyFloats(np.ndarray[Any, Any]):
    """Marks a dataset's NumPy floats in a batch, until `cast_numpy_floats` gives them the model's type."""


@dataclass(eq=False)
class GeneratorLoader(BatchLoader):
    """The batches of `generate_data`, which is called anew for each epoch.

    Epochs and their batches can only be read in order, each once. Empty batches are skipped.

    Args:
        turn: With (i, n), only the batches i, i + n, ... are taken.
        epoch_seed: The seed of the generator's random stream in an epoch; None if it needs no stream of its own.
        locator: Tells the user's code where in the training a batch is; None if the batches are not for training.
        digests: Receives the `OrderDigest` of each epoch that has been read to its end.
        numpy_seed: Like `epoch_seed`, but only for the streams of NumPy and Python, so a background thread may read.
        starts: Keeps the order of the files and the random generators of `data`, so that an epoch can begin again.
        replay_check: Is told the order of each epoch.
        watchers: Are shown all batches of the first epoch, also those of other workers.
        end_watcher: Is shown the batches of all epochs.
        keeps_reading_thread: With `epoch_seed`, whether the generator runs on the background thread while training
            waits. A `torch.no_grad()` or `torch.autocast` around its `yield` then stays out of the step.
    """

    data: Data
    dtype: torch.dtype
    turn: tuple[int, int] = (0, 1)
    epoch_seed: Callable[[int], int] | None = None
    locator: BatchLocator | None = None
    digests: dict[int, int] | None = None
    numpy_seed: Callable[[int], int] | None = None
    starts: EpochStarts | None = None
    replay_check: ReplayCheck = field(default_factory=ReplayCheck)
    watchers: Sequence[PassWatcher] = ()
    end_watcher: PassWatcher | None = None
    keeps_reading_thread: bool = False
    #: Is added to the digests that checkpoints keep.
    digest_kind = 0

    def __post_init__(self) -> None:
        self.draws_random_numbers = self.epoch_seed is not None
        self._epoch: int | None = None
        self._batches: Iterator[Any] = iter(())

    def read(self, epoch: int, k: int) -> Batch | None:
        with self._worker_context(epoch, k):
            return self._read_next(epoch, k)

    def read_ahead(self, epoch: int, k: int, upcoming: Sequence[BatchSpan], submit: Submit) -> PendingBatch | None:
        if self.draws_random_numbers and self.keeps_reading_thread:
            return PendingBatch([], lambda: submit(partial(self.read, epoch, k)).result())
        return super().read_ahead(epoch, k, upcoming, submit)

    def _read_next(self, epoch: int, k: int) -> Batch | None:
        if epoch != self._epoch:
            # After a resume, make the passes that other workers have yet to finish, and drop their batches.
            for missed in self.starts.take_missed_epochs(epoch) if self.starts else ():
                with self._worker_context(missed, 0):
                    deque(self._start_pass(missed), maxlen=0)
            self._epoch = epoch
            if k:
                self.replay_check.resume_within(epoch, k * self.turn[1])
            self._batches = self._start_pass(epoch)
            deque(islice(self._batches, k), maxlen=0)  # when training resumes within an epoch
        for item in self._batches:
            return self._make_batch(item)
        return None

    def _generate(self, epoch: int) -> Iterator[Any]:
        """An item for each batch of a pass."""
        return self.data.checked_batches()

    def _describe(self, item: Any) -> tuple[Any, Any]:
        """The features and labels of an item, by which workers compare their orders."""
        x, y = item
        return x, y

    def _make_batch(self, item: Any) -> Batch:
        x, y = item
        return make_batch(self.data, x, y, self.dtype)

    def _start_pass(self, epoch: int) -> Iterator[Any]:
        batches = filter(lambda item: count_batch(*self._describe(item)) > 0, self._own_batches(epoch))
        if self.epoch_seed:
            return iterate_isolated(batches, self.epoch_seed(epoch))
        if self.numpy_seed:
            return _iterate_with_own_numpy(batches, self.numpy_seed(epoch))
        return batches

    def _own_batches(self, epoch: int) -> Iterator[Any]:
        watchers = [] if epoch else list(self.watchers)
        self.watchers = ()  # they count on one pass
        if self.end_watcher:
            watchers.append(self.end_watcher)
        if self.starts:
            self.starts.begin(epoch)
        if self.locator and hasattr(self.data, "set_epoch"):
            self.data.set_epoch(epoch)
        digest = OrderDigest()
        check = self.replay_check
        for number, item in enumerate(self._generate(epoch)):
            batch = self._describe(item)
            if self.digests is not None or check.is_active:
                digest.update(*batch)
            if check.is_active:
                check.note(epoch, digest.batches, digest.value + self.digest_kind)
            for watcher in watchers:
                watcher.observe(*batch)
            if number % self.turn[1] == self.turn[0]:
                yield item
        if self.digests is not None:
            self.digests[epoch] = digest.value
        if check.is_active:
            check.note(epoch, digest.batches, digest.value + self.digest_kind, is_complete=True)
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

    A batch that cannot be cut goes whole to the worker that has its first row.

    Args:
        make_whole: Builds the loader of one process from `dtype` and `options`.
        layout: Knows the first batch; None if the batches cannot be cut, and go to the first worker.
    """

    def __init__(
        self, make_whole: Callable[..., BatchLoader], layout: BatchLayout | None, dtype: torch.dtype, **options: Any
    ) -> None:
        self._whole = make_whole(dtype, **options)
        self._layout = layout
        self._warns_of_whole = layout is not None and layout.warns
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
        if self._layout and not self._whole.count_samples(epoch, k):
            samples = self._layout.count(join_sides(batch.x, batch.y), samples)
        whole = replace(batch, samples=samples)
        part = self._take_rows(whole, self._own_rows(epoch, k, samples))
        if not self.keeps_whole:
            return part
        x, y = clone_batch((part.x, part.y))  # they are views, and a step may write to them
        return replace(part, x=x, y=y, make_whole=lambda: whole)

    def _take_rows(self, whole: Batch, rows: slice) -> Batch:
        if rows.start == rows.stop:
            return EMPTY_PART
        if self._layout is None or (self.cut and self.cut.is_whole):
            return whole
        try:
            part = take_samples(whole, rows, self._layout)
        except OptionsError as refusal:  # whatever the rows are, so all workers agree
            if self._warns_of_whole:
                self._warns_of_whole = False
                LOG.warning("one worker computes some batches whole: %s", refusal)
            return EMPTY_PART if rows.start else whole
        return replace(part, missing=whole.missing) if whole.missing and not rows.start else part

    def cancel_read_ahead(self) -> None:
        self._whole.cancel_read_ahead()

    def preload(self, upcoming: Sequence[BatchSpan]) -> None:
        self._whole.preload(upcoming)


def join_sides(x: Any, y: Any) -> Any:
    """The inverse of `split_batch`: one batch from its inputs and labels."""
    return x if y is None else (x, y)


def take_samples(batch: Batch, rows: slice, layout: BatchLayout | None = None) -> Batch:
    """Return the samples `rows` of a batch. Raises OptionsError if the batch cannot be cut.

    The loader's `layout` tells which arrays have a row for each sample. Without a layout, every array is cut.
    """
    part = (layout or BatchLayout(stacks=True)).take(join_sides(batch.x, batch.y), rows, batch.samples)
    x, y = part if batch.y is not None and len(part) == 2 else (part, None)  # two samples may look like (x, y)
    taken = range(batch.samples)[rows]
    return Batch(x, y, len(taken), first_row=batch.first_row + taken.start, whole_samples=batch.samples)


def make_batch(data: Data, x: Any, y: Any, dtype: torch.dtype, samples: int | None = None) -> Batch:
    """Convert a batch of `data` to tensors for a model of the type `dtype`.

    `x` and `y` are the result of `split_batch`. `samples` is the size of the batch, if the caller knows it.
    """
    if not data.keeps_types:
        batch = as_batch(x, y, dtype)
        return replace(batch, samples=samples) if samples else batch
    batch = adopt_batch(isolate_batch(join_sides(x, y)), samples)
    return cast_numpy_floats(batch, dtype) if data.marks_numpy_floats else batch


def as_batch(x: Any, y: Arrays | None, dtype: torch.dtype) -> Batch:
    """A batch with copies of the arrays, since a generator may reuse them while this batch waits.

    Floats are cast to `dtype`. Without `y`, `x` is a batch of any structure, whose tensors keep their types.
    """
    if y is None:
        whole = map_leaves(x, is_array, lambda a: a.clone() if isinstance(a, Tensor) else copy_to_tensor(a, dtype))
        return Batch(isolate_batch(whole), None, count_samples(whole))
    return pair_batch(
        map_arrays(x, lambda a: copy_to_tensor(a, dtype)),
        map_arrays(y, lambda a: copy_to_tensor(a, labels_dtype(dtype))),
        count_rows(y),
    )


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
    with isolated_rng(seed, as_stored=as_stored, for_data=True):
        iterator = iter(batches)
        state = DataRngState()
    while True:
        with isolated_rng(seed, for_data=True):
            state.restore()
            taken = list(islice(iterator, 1))
            state = DataRngState()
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


def copy_to_tensor(array: Any, dtype: torch.dtype) -> Tensor:
    """A copy of an array or tensor, with floats in `dtype`."""
    if isinstance(array, Tensor):
        return cast_floats(array.detach().clone(), dtype)
    array = np.asarray(fill_masked(array))
    return cast_floats(torch.from_numpy(np.array(array, storage_dtype(array.dtype, dtype), order="C")), dtype)
