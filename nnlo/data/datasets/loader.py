"""Reads the batches of a map-style dataset. The samples of a batch follow from the seed, the epoch and its number."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from itertools import islice
from typing import Any

import numpy as np
import torch

from nnlo.data.arrays.rows import Rows
from nnlo.data.base import split_batch
from nnlo.data.datasets.micro_batches import CollatedMicroBatches
from nnlo.data.datasets.processes import LoaderPass
from nnlo.data.datasets.reading import Collations, PartKeys, Reading, TeamKeys, take_keys
from nnlo.data.datasets.samplers import SampledEpochs
from nnlo.data.datasets.template import EpochStart
from nnlo.data.datasets.wrappers import DatasetData, rows_of
from nnlo.data.index import SampleIndex
from nnlo.data.loader import EMPTY_PART, Batch, BatchLoader, PendingBatch, Submit, join_sides, make_batch, mix_seed
from nnlo.data.order.shuffle import count_training_batches
from nnlo.data.scheduler import UNBOUNDED, BatchLocator, BatchSpan, interleave_shares
from nnlo.runtime.worker_info import WorkerInfo

#: The batches that are requested ahead from each loader process.
PREFETCH_FACTOR = 2


class BatchOrder(ABC):
    """Which samples of a dataset make up each batch.

    Args:
        batches: The number of batches in the first epoch.
        samples: The number of samples in them.
        seed: Determines the order and the random draws of the dataset.
        trains: False for evaluation, where each epoch is the same.
    """

    def __init__(self, batches: int, samples: int, seed: int, trains: bool) -> None:
        self.batches = batches
        self.samples = samples
        self._seed = seed
        self._trains = trains

    def count_batches(self, epoch: int) -> int:
        """The number of batches in an epoch."""
        return self.batches

    @abstractmethod
    def rows(self, epoch: int, k: int) -> Any:
        """The samples of batch k."""

    def seed(self, epoch: int, k: int) -> int:
        """The seed of the random draws for batch k."""
        return mix_seed(self._seed, epoch if self._trains else 0, k + 1)


class DatasetOrder(BatchOrder):
    """Batches of the dataset's samples that are in `index`; an evaluation takes them in the order of the dataset."""

    def __init__(self, data: DatasetData, index: SampleIndex, seed: int, trains: bool = True) -> None:
        super().__init__(*count_epoch(data, index.samples, trains), seed, trains)
        self._rows = rows_of(index.spans(0))
        self._blocks = np.split(self._rows, np.searchsorted(self._rows, data.block_starts))
        self._batch = data.batch_size
        self._shuffles = trains and data.shuffles
        self._epoch_rows = lru_cache(maxsize=2)(self._permute)

    def _permute(self, epoch: int) -> Rows:
        if not self._shuffles:
            return self._rows
        rng = np.random.default_rng([self._seed, epoch])
        return np.concatenate([rng.permutation(block) for block in self._blocks])

    def rows(self, epoch: int, k: int) -> Any:
        return self._epoch_rows(epoch)[k * self._batch :][: self.batch_size(k)]

    def batch_size(self, k: int) -> int:
        """The number of samples in batch k."""
        return self._batch if k + 1 < self.batches else self.samples - k * self._batch


class SampledOrder(BatchOrder):
    """The batches that a sampler chooses.

    With the `turn` (i, n), the order has only the sampler's batches i, i + n, i + 2n and so on, as for a gossip node.
    """

    def __init__(self, sampler: SampledEpochs, seed: int, trains: bool = True, turn: tuple[int, int] = (0, 1)) -> None:
        self._sampler = sampler
        self._start, self._step = turn
        self._first_epoch = sampler.batches(0)[self._start :: self._step]
        super().__init__(len(self._first_epoch), sum(map(len, self._first_epoch)), seed, trains)

    def count_batches(self, epoch: int) -> int:
        if not self._trains:
            return self.batches
        return len(range(self._start, self._sampler.count_batches(epoch), self._step))

    def rows(self, epoch: int, k: int) -> Any:
        if not self._trains:
            return self._first_epoch[k]
        return self._sampler.batches(epoch)[self._start + k * self._step]


def make_evaluation_order(data: DatasetData, index: SampleIndex, seed: int) -> BatchOrder:
    """Return the order of a pass that does not train: the dataset's own order, or its sampler's first epoch."""
    if data.sampler:
        return SampledOrder(data.sampler, seed, trains=False)
    return DatasetOrder(data, index, seed, trains=False)


def count_epoch(data: DatasetData, samples: int, trains: bool = True) -> tuple[int, int]:
    """Return the number of batches in an epoch over so many `samples`, and the number of samples that they use."""
    if data.drop_last or (trains and data.drops_last_in_training):
        return samples // data.batch_size, samples - samples % data.batch_size
    if trains and data.joins_single_sample:
        return count_training_batches(samples, data.batch_size), samples
    return -(-samples // data.batch_size), samples


class RecutOrder(BatchOrder):
    """The samples of an evaluation's `order`, in batches of another size."""

    def __init__(self, order: BatchOrder, batch: int, seed: int) -> None:
        self._keys = [key for k in range(order.batches) for key in order.rows(0, k)]
        self._batch = batch
        super().__init__(-(-len(self._keys) // batch), len(self._keys), seed, trains=False)

    def rows(self, epoch: int, k: int) -> Any:
        return self._keys[k * self._batch : (k + 1) * self._batch]


@dataclass(eq=False)
class DatasetLoader(BatchLoader):
    """Reads any batch by its number: in loader processes if there are any, else on the thread that takes it.

    Args:
        dtype: The model's type, to which the floats of numpy arrays are cast.
        stride: The number of workers in lockstep. Each worker is assigned an `even_share` of the batch numbers. The
            numbers are mapped to `order` so that the workers take consecutive batches in each step.
        may_draw: Whether the dataset may draw random numbers.
        locator: Tells the user's code where in the training a batch is; None if the batches are not for training.
        reading: How to seed samples and collate micro-batches; None if neither is needed.
    """

    data: DatasetData
    order: BatchOrder
    dtype: torch.dtype
    stride: int = 1
    may_draw: bool = True
    locator: BatchLocator | None = None
    reading: Reading | None = None

    def __post_init__(self) -> None:
        self._requests: dict[tuple[int, int], Future[Any]] = {}
        self._passes: dict[int, tuple[LoaderPass, set[int]]] = {}  # by epoch, with the batches that each was asked for
        self._next_pass: LoaderPass | None = None
        self._evaluations = 0
        self._uncut: DatasetLoader | None = None
        self.draws_random_numbers = self.may_draw and not self.data.indexes_arrays and not self.data.processes.count

    def _position(self, epoch: int, k: int) -> int:
        return interleave_shares(k, self.order.count_batches(epoch), self.stride)

    def list_keys(self, epoch: int, k: int) -> Any:
        """The indices, or a sampler's keys, of all samples of batch k."""
        return self.order.rows(epoch, self._position(epoch, k))

    def _own_keys(self, epoch: int, k: int) -> Any:
        """Return the keys of this worker's samples in batch k; with a `reading`, as `PartKeys` that follow it."""
        keys = self.list_keys(epoch, k)
        rows = self._own_rows(epoch, k, len(keys), keys)
        sorting = self.cut.sizes.argsort(keys) if self.cut and self.cut.sizes else None
        if self.reading is None:
            return take_keys(keys, rows, sorting)
        if self.reading.is_for_team and self.cut and not self.cut.is_whole:
            return TeamKeys(keys, rows, self.cut.parts(epoch, k, len(keys)), self.reading)
        return PartKeys(keys, rows, self.reading, self.order.seed(epoch, self._position(epoch, k)), sorting)

    def _first_row(self, epoch: int, k: int) -> int:
        if self.cut is None:
            return 0
        keys = self.list_keys(epoch, k)
        return int(self.cut.rows(epoch, k, len(keys), keys).start)

    def _seed(self, epoch: int, k: int) -> int:
        """The seed of the dataset's random draws, which differs between the parts of a split batch."""
        if self.reading and self.reading.is_seeded:  # samples have their own seeds, so only `set_epoch` uses this seed
            return self.order.seed(epoch, -1)
        seed = self.order.seed(epoch, self._position(epoch, k))
        return seed if self.reading and self.reading.is_for_team else seed + self._first_row(epoch, k)

    def batch_size(self, k: int) -> int | None:
        return self.order.batch_size(self._position(0, k)) if isinstance(self.order, DatasetOrder) else None

    def read(self, epoch: int, k: int) -> Batch | None:
        if k >= self.order.count_batches(epoch):
            return None
        keys = self._own_keys(epoch, k)
        if not len(keys):
            return EMPTY_PART
        if self.data.processes.count:
            return self._receive(keys, self._first_row(epoch, k), self._take_request(epoch, k))
        seed = self._seed(epoch, k) if self.draws_random_numbers else None
        with self._worker_context(epoch, k):
            collated = self.data.read_batch(keys, seed, epoch if self.locator else None)
            return self._make_batch(collated, len(keys), self._first_row(epoch, k))

    def read_whole(self, epoch: int, k: int, part: Batch, submit: Submit) -> PendingBatch:
        self._uncut = self._uncut or replace(self)  # `cut` is no field, so the copy reads all rows
        return self._uncut.read_ahead(epoch, k, (), submit)

    def count_samples(self, epoch: int, k: int) -> int:
        return len(self._own_keys(epoch, k))

    def _make_batch(self, collated: Any, samples: int, first_row: int = 0) -> Batch:
        if isinstance(collated, Collations):
            assert self.reading is not None
            return join_collations(collated, self.reading, samples, first_row, self._make_batch)
        batch = make_batch(self.data, *split_batch(collated), self.dtype, samples)
        return replace(batch, first_row=first_row) if first_row else batch

    def read_ahead(self, epoch: int, k: int, upcoming: Sequence[BatchSpan], submit: Submit) -> PendingBatch:
        if not (self.data.processes.count and self.count_samples(epoch, k)):
            return PendingBatch([], partial(self.read, epoch, k))
        keys = self._own_keys(epoch, k)
        task = submit(partial(self._receive, keys, self._first_row(epoch, k), self._take_request(epoch, k)))
        self.preload(upcoming)
        return PendingBatch([task], task.result)

    def preload(self, upcoming: Sequence[BatchSpan]) -> None:
        count = self.order.count_batches
        keys = ((span.epoch, k) for span in upcoming for k in range(span.first, min(span.stop, count(span.epoch))))
        wanted = islice(keys, PREFETCH_FACTOR * self.data.processes.count)
        self._requests = {key: self._take_request(*key) for key in wanted if self.count_samples(*key)}

    def iter_batches(self, epoch: int, first: int = 0, stop: int = UNBOUNDED) -> Iterator[Batch]:
        yield from super().iter_batches(epoch, first, stop)
        # Another validation is likely. Its loader processes start during the training, so that it need not wait.
        if self._evaluations > 1:
            self._next_pass = self._next_pass or self.data.processes.begin_pass(self.data.process_seed)
            if first == 0 and stop >= self.order.batches:
                self._passes.clear()

    def cancel_read_ahead(self) -> None:
        self._requests.clear()

    def _take_request(self, epoch: int, k: int) -> Future[Any]:
        """Return the request for batch k that `preload` has sent to a loader process, or else send it now."""
        if (epoch, k) in self._requests:
            return self._requests.pop((epoch, k))
        seed = self._seed(epoch, k)
        info = self.locator(epoch, k) if self.locator else None
        return self._choose_pass(epoch, k, info).submit(k, "read_for", info, self._own_keys(epoch, k), seed)

    def _choose_pass(self, epoch: int, k: int, info: WorkerInfo | None) -> LoaderPass:
        """Return loader processes that have not read batch k yet, since reading may change their datasets."""
        begin_pass = partial(self.data.processes.begin_pass, self.data.process_seed)
        if epoch not in self._passes or k in self._passes[epoch][1]:
            if info is not None:
                processes = begin_pass(EpochStart(epoch, self.order.seed(epoch, -1), info))
            else:
                processes, self._next_pass = self._next_pass or begin_pass(), None
                self._evaluations += 1
            self._passes = {other: kept for other, kept in self._passes.items() if other > epoch}
            self._passes[epoch] = processes, set()
        processes, asked = self._passes[epoch]
        asked.add(k)
        return processes

    def _receive(self, keys: Any, first_row: int, request: Future[Any]) -> Batch:
        return self._make_batch(self.data.finish_batch(request.result(), keys), len(keys), first_row)


def join_collations(
    collations: Collations, reading: Reading, given: int, first_row: int, adopt: Callable[[Any, int], Batch]
) -> Batch:
    """Build one `Batch` from the micro-batches that the user's `collate_fn` has made of a worker's part.

    Args:
        given: The number of samples in the part. `collate_fn` may have left some of them out.
        first_row: The row of the global batch at which the part begins.
        adopt: Makes a `Batch` of one result of `collate_fn` and its number of samples.
    """
    sizes = [rows.stop - rows.start for rows in collations.rows]
    batches = list(map(adopt, collations.batches, sizes))
    batch = batches[0] if batches else EMPTY_PART
    if batches and len(reading.cut(given)) > 1:
        micro_batches = CollatedMicroBatches([join_sides(one.x, one.y) for one in batches], collations.rows)
        if fallback := list(map(adopt, collations.fallback, sizes)):
            parts = [join_sides(one.x, one.y) for one in fallback]
            micro_batches.fallback = CollatedMicroBatches(parts, collations.rows)
        batch = Batch(micro_batches, None, sum(sizes))
    return replace(batch, first_row=first_row, missing=given - batch.samples)
