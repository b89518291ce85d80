"""The batches of a map-style dataset by their numbers: a pure function of seed, epoch and number."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from functools import lru_cache, partial
from itertools import islice
from typing import Any

import numpy as np
import torch

from nnlo.data.base import split_batch
from nnlo.data.datasets.wrappers import DatasetData, Rows, rows_of
from nnlo.data.index import SampleIndex
from nnlo.data.loader import Batch, BatchLoader, PendingBatch, Submit, adopt_batch, as_batch, mix_seed
from nnlo.data.scheduler import BatchSpan
from nnlo.data.shuffle import count_training_batches

#: The batches that are requested ahead from each loader process.
_PREFETCH_FACTOR = 2


class DatasetOrder:
    """Which samples of a dataset make up each batch.

    Args:
        data: The dataset.
        index: Those of its samples that are used.
        seed: Determines the order and the random draws of the dataset.
        trains: False for evaluation, where each epoch is the same and has the order of the dataset.

    Attributes:
        batches: The number of batches in an epoch.
        samples: The number of samples in them.
    """

    def __init__(self, data: DatasetData, index: SampleIndex, seed: int, trains: bool = True) -> None:
        self.batches, self.samples = count_epoch(data, index.samples, trains)
        self._rows = rows_of(index.spans(0))
        self._blocks = np.split(self._rows, np.searchsorted(self._rows, data.block_starts))
        self._batch = data.batch_size
        self._seed = seed
        self._trains = trains
        self._shuffles = trains and data.shuffles
        self._epoch_rows = lru_cache(maxsize=2)(self._permute)

    def _permute(self, epoch: int) -> Rows:
        if not self._shuffles:
            return self._rows
        rng = np.random.default_rng([self._seed, epoch])
        return np.concatenate([rng.permutation(block) for block in self._blocks])

    def rows(self, epoch: int, k: int) -> Rows:
        """The samples of batch k."""
        return self._epoch_rows(epoch)[k * self._batch :][: self.batch_size(k)]

    def batch_size(self, k: int) -> int:
        """The number of samples in batch k."""
        return self._batch if k + 1 < self.batches else self.samples - k * self._batch

    def seed(self, epoch: int, k: int) -> int:
        """The seed of the random draws for batch k."""
        return mix_seed(self._seed, epoch if self._trains else 0, k + 1)


def count_epoch(data: DatasetData, samples: int, trains: bool = True) -> tuple[int, int]:
    """The batches that an epoch makes of so many samples, and the samples in them."""
    if data.drop_last:
        return samples // data.batch_size, samples - samples % data.batch_size
    if trains and data.joins_single_sample:
        return count_training_batches(samples, data.batch_size), samples
    return -(-samples // data.batch_size), samples


class DatasetLoader(BatchLoader):
    """Reads any batch by its number: in loader processes if there are any, else on the thread that takes it.

    Args:
        data: The dataset.
        order: The samples of each batch.
        dtype: The model's type, to which the floats of numpy arrays are cast.
        stride: The number of workers in lockstep. Each is assigned an `even_share` of the numbers; these are mapped to
            the order in such a way that the workers take consecutive batches in each step.
        may_draw: Whether the dataset may draw random numbers.
    """

    def __init__(
        self, data: DatasetData, order: DatasetOrder, dtype: torch.dtype, stride: int = 1, may_draw: bool = True
    ) -> None:
        self._data = data
        self._order = order
        self._dtype = dtype
        self._stride = stride
        self._requests: dict[tuple[int, int], Future[Any]] = {}
        self.draws_random_numbers = may_draw and not data.indexes_arrays and not data.processes.count

    def _position(self, k: int) -> int:
        size, longer = divmod(self._order.batches, self._stride)
        if k < longer * (size + 1):
            worker, step = divmod(k, size + 1)
        else:
            worker, step = divmod(k - longer, size)
        return step * self._stride + worker

    def batch_size(self, k: int) -> int:
        return self._order.batch_size(self._position(k))

    def read(self, epoch: int, k: int) -> Batch | None:
        if k >= self._order.batches:
            return None
        if self._data.processes.count:
            return self._receive(epoch, k, self._take_request(epoch, k))
        position = self._position(k)
        rows = self._order.rows(epoch, position)
        batch = self._data.read_batch(rows, self._order.seed(epoch, position) if self.draws_random_numbers else None)
        return adopt_batch(batch, len(rows)) if self._data.keeps_types else as_batch(*split_batch(batch), self._dtype)

    def read_ahead(self, epoch: int, k: int, upcoming: Sequence[BatchSpan], submit: Submit) -> PendingBatch:
        if not self._data.processes.count:
            return PendingBatch([], partial(self.read, epoch, k))
        task = submit(partial(self._receive, epoch, k, self._take_request(epoch, k)))
        self.preload(upcoming)
        return PendingBatch([task], task.result)

    def preload(self, upcoming: Sequence[BatchSpan]) -> None:
        keys = ((span.epoch, k) for span in upcoming for k in range(span.first, min(span.stop, self._order.batches)))
        wanted = islice(keys, _PREFETCH_FACTOR * self._data.processes.count)
        self._requests = {key: self._take_request(*key) for key in wanted}

    def _take_request(self, epoch: int, k: int) -> Future[Any]:
        """The request for batch k to a loader process, which is made unless `preload` has made it."""
        if (epoch, k) in self._requests:
            return self._requests.pop((epoch, k))
        position = self._position(k)
        return self._data.processes.submit(
            k, "read", self._order.rows(epoch, position), self._order.seed(epoch, position)
        )

    def _receive(self, epoch: int, k: int, request: Future[Any]) -> Batch:
        return adopt_batch(request.result(), len(self._order.rows(epoch, self._position(k))))
