"""The order that a DataLoader with a `generator` has in a plain loop, which --split-batches keeps."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, SubsetRandomSampler

from nnlo.data.base import Data
from nnlo.data.datasets.generators import draw_base_seed
from nnlo.data.datasets.samplers import SampledEpochs, set_sampler_epoch
from nnlo.data.datasets.wrappers import DatasetData


@dataclass
class _PlainPasses:
    """A batch sampler, with all that a plain loop draws from its generator in an epoch.

    Attributes:
        val_loader: A loader that shares the generator, and is read once in each validation.
        validation_freq: The epochs from one validation to the next.
    """

    sampler: Iterable[Any]
    loader: DataLoader[Any]
    val_loader: DataLoader[Any] | None
    validation_freq: int
    epoch: int = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        set_sampler_epoch(self.sampler, epoch)

    def __iter__(self) -> Iterator[Any]:
        yield from self._begin_pass(self.loader, self.sampler, self.epoch == 0)
        if self.val_loader is not None and (self.epoch + 1) % self.validation_freq == 0:
            is_first = self.epoch < self.validation_freq
            deque(self._begin_pass(self.val_loader, self.val_loader.batch_sampler or (), is_first), maxlen=0)

    def _begin_pass(self, loader: DataLoader[Any], sampler: Iterable[Any], is_first: bool) -> Iterator[Any]:
        """`iter(loader)` draws a seed for the loader's processes, unless they persist from the pass before."""
        batches = iter(sampler)
        if loader.generator is not None and (is_first or not loader.persistent_workers):
            draw_base_seed(loader.generator)
        return batches


def find_sampler_generator(loader: DataLoader[Any]) -> torch.Generator | None:
    """The `generator` of the sampler in the user's DataLoader, or of one that it wraps; None if there is none.

    A sampler of any class counts, since the caller runs the user's own sampler.
    """
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    while sampler is not None:
        if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            return generator
        sampler = getattr(sampler, "sampler", None)
    return None


def with_seeded_order(data: Data, val_data: Data | None, validation_freq: int) -> Data:
    """A copy of the training data in the order that their `generator` gives; without a generator, `data` itself."""
    if not isinstance(data, DatasetData) or data.loader is None:
        return data
    loader: Any = data.loader
    generator = find_sampler_generator(loader)
    if generator is None:
        return data
    val_loader = val_data.loader if isinstance(val_data, DatasetData) else None
    if val_loader is not None and generator not in (val_loader.generator, find_sampler_generator(val_loader)):
        val_loader = None
    if data.sampler:
        batches = data.sampler.source
    elif data.is_loaders_subset:
        batches = BatchSampler(
            SubsetRandomSampler(range(len(data.dataset)), generator), data.batch_size, data.drop_last
        )
    else:
        batches = BatchSampler(loader.batch_sampler.sampler, data.batch_size, data.drop_last)
    data = copy.copy(data)
    data.sampler = SampledEpochs(batches)
    data.sampler.source = _PlainPasses(batches, loader, val_loader, validation_freq)
    return data
