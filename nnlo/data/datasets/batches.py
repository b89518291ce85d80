"""`Data` for sources whose items are whole batches: Keras' `PyDataset`, and plain iterables."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from nnlo.data.base import Data, count_batch, split_batch
from nnlo.data.datasets.fingerprint import fingerprint
from nnlo.data.datasets.wrappers import IterableData
from nnlo.errors import OptionsError
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo


class PyDatasetData(Data):
    """Yields the batches of a `PyDataset` in their order; each worker loads only its own.

    Raises:
        OptionsError: If it has no end.
    """

    shards_itself = True

    def __init__(self, dataset: Any, name: str) -> None:
        if not dataset.num_batches:
            raise OptionsError(f"{name}: the PyDataset has no number of batches, and so no epochs: give it a __len__")
        first = dataset[0]
        super().__init__(count_batch(*split_batch(first)))
        self.class_name = type(dataset).__name__
        self.first_fingerprint = fingerprint(first)
        self._dataset = dataset
        self._begun: list[int] = []  # the epochs; copies for virtual ranks share this, as they share the dataset

    def set_epoch(self, epoch: int) -> None:
        """Call the dataset's hooks up to the start of that epoch, with the same random numbers on every worker."""
        for number in range(len(self._begun), epoch + 1):
            self._begun.append(number)
            with isolated_rng(number):
                if number:
                    self._dataset.on_epoch_end()
                self._dataset.on_epoch_begin()

    def reshuffle(self) -> None:
        """End an epoch and begin another, with the same random numbers on every rank."""
        with isolated_rng(0):
            self._dataset.on_epoch_end()
            self._dataset.on_epoch_begin()

    def take_fingerprints(self) -> list[list[float]]:
        """The `fingerprint` of the first and of the last batch under a fixed seed, to compare ranks by."""
        with isolated_rng(0):
            return [fingerprint(self._dataset[number]) for number in (0, self._dataset.num_batches - 1)]

    def generate_data(self) -> Iterator[Any]:
        for number in range(self.worker, self._dataset.num_batches, self.num_workers):
            yield self._dataset[number]


class _BatchStream(IterableDataset[Any]):
    def __init__(self, source: Any) -> None:
        self.source = source
        self.shards_itself = getattr(source, "shards_itself", False)
        if hasattr(source, "set_epoch"):
            self.set_epoch = source.set_epoch

    def __iter__(self) -> Iterator[Any]:
        batches: Iterator[Any] = iter(self.source)
        # An object that is its own iterator has one position, and passes may overlap.
        return copy.copy(batches) if batches is self.source else batches


def wrap_batches(source: Any) -> IterableData:
    """The `Data` of an iterable of batches. Its batch size is that of the first batch."""
    data = IterableData(DataLoader(_BatchStream(source), batch_size=None), 1)
    data.guesses_batch_size = True
    with isolated_rng(0), WorkerContext(WorkerInfo):
        if first := next(data.checked_batches(), None):
            data.batch_size = count_batch(*first)
    return data
