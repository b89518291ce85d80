"""`Data` for sources whose items are whole batches: Keras' `PyDataset`, and plain iterables."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, IterableDataset

from nnlo.data.base import Data, count_batch, split_batch
from nnlo.data.datasets.order_digest import fingerprint
from nnlo.data.datasets.wrappers import IterableData
from nnlo.data.loader import mix_seed
from nnlo.errors import OptionsError
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo


@dataclass
class _CalledHooks:
    """How far the hooks of a dataset have come. Copies for virtual ranks share this, as they share the dataset."""

    epochs: int = 0
    has_reshuffled: bool = False


class PyDatasetData(Data):
    """Yields the batches of a `PyDataset` in each epoch's order; each worker loads only its own.

    Attributes:
        seed: What the order and the random numbers of the dataset's hooks follow from. None in a run that began with
            version 0.4.0 or earlier, whose hooks are seeded with the number of the epoch.
        shuffles: Whether each epoch has a random order of batches, which needs a `seed`; else that of the dataset.

    Raises:
        OptionsError: If it has no end.
    """

    shards_itself = True
    seed: int | None = None
    shuffles = False

    def __init__(self, dataset: Any, name: str) -> None:
        if not dataset.num_batches:
            raise OptionsError(f"{name}: the PyDataset has no number of batches, and so no epochs: give it a __len__")
        first = dataset[0]
        super().__init__(count_batch(*split_batch(first)))
        self.class_name = type(dataset).__name__
        self.first_fingerprint = fingerprint(first)
        self._dataset = dataset
        self._epoch = 0
        self._hooks = _CalledHooks()

    def set_epoch(self, epoch: int) -> None:
        """Call the dataset's hooks up to the start of that epoch, with the same random numbers on every worker."""
        self._epoch = epoch
        for number in range(self._hooks.epochs, epoch + 1):
            self._hooks.epochs += 1
            with isolated_rng(self._seed_of_hooks(number), as_stored=True):
                if number:
                    self._dataset.on_epoch_end()
                self._dataset.on_epoch_begin()

    def reshuffle(self) -> None:
        """End an epoch and begin another before the first, once, with the same random numbers on every rank."""
        if self._hooks.has_reshuffled:
            return
        self._hooks.has_reshuffled = True
        with isolated_rng(self._seed_of_hooks(0), as_stored=True):
            self._dataset.on_epoch_end()
            self._dataset.on_epoch_begin()

    def _seed_of_hooks(self, epoch: int) -> int:
        return epoch if self.seed is None else mix_seed(self.seed, epoch, 1)  # apart from the stream of the batches

    def take_fingerprints(self) -> list[list[float]]:
        """The `fingerprint` of the first and of the last batch under a fixed seed, to compare ranks by."""
        with isolated_rng(0, as_stored=True):
            return [fingerprint(self._dataset[number]) for number in (0, self._dataset.num_batches - 1)]

    def generate_data(self) -> Iterator[Any]:
        order = np.arange(self._dataset.num_batches)
        if self.shuffles and self.seed is not None:
            np.random.default_rng([self.seed, self._epoch]).shuffle(order)
        for number in order[self.worker :: self.num_workers].tolist():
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


def find_batch_source(data: Data) -> Any:
    """The user's iterable, if `data` is a result of `wrap_batches`; else None."""
    stream = data.stream if isinstance(data, IterableData) else None
    return stream.source if isinstance(stream, _BatchStream) else None


def wrap_batches(source: Any) -> IterableData:
    """The `Data` of an iterable of batches. Its batch size is that of the first batch."""
    data = IterableData(DataLoader(_BatchStream(source), batch_size=None), 1)
    data.guesses_batch_size = True
    with isolated_rng(0), WorkerContext(WorkerInfo):
        if first := next(data.checked_batches(), None):
            data.batch_size = count_batch(*first)
    return data
