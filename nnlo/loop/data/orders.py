"""Computes the batch order of each pass over a map-style DataLoader, alike on all workers and without messages."""

from __future__ import annotations

import copy
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from nnlo.data.arrays.rows import Rows
from nnlo.data.cut import SampleSizes
from nnlo.data.datasets.generators import draw_base_seed, with_generator
from nnlo.data.datasets.lengths import find_length
from nnlo.data.datasets.order_digest import to_numpy
from nnlo.data.datasets.samplers import digest_batches, without_shards
from nnlo.data.datasets.wrappers import DatasetData, rows_of
from nnlo.data.index import SampleIndex
from nnlo.data.loader import iterate_isolated, mix_seed
from nnlo.data.partition import DataSplit
from nnlo.errors import DataError
from nnlo.runtime.rng import isolated_rng
from nnlo.training.seeds import SeedPurpose, derive_seed

#: At most this many of a sampler's keys are listed at once, or this many per sample of the dataset if that is more.
_LISTED_KEYS = 1 << 18
_LISTED_KEYS_PER_SAMPLE = 4
_COMPARED_BATCHES = 8
_TORCHS_SAMPLERS = (RandomSampler, WeightedRandomSampler, DistributedSampler)


@dataclass(frozen=True)
class PassOrder:
    """The sample indices of each batch in one pass. `seed` and the pass's `number` seed the dataset's random draws.

    `noise` varies these draws between evaluations that have the same order. If a sampler is too long to be listed,
    `batches` holds only the first batches, and `later` yields further lists. A batch is read sorted by any `sizes`.
    """

    batches: Sequence[Any]
    seed: int
    number: int
    later: Iterator[list[Any]] | None = None
    noise: int = 0
    sizes: SampleSizes | None = None

    def batch_seed(self, index: int) -> int:
        return mix_seed(self.seed + self.noise, self.number, index + 1)


def count_keys(keys: Any) -> int:
    """Return the number of samples in a batch's `keys`. A single key, as with `batch_size=None`, counts as 1."""
    return len(keys) if isinstance(keys, list | np.ndarray) else 1


def find_batch_sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler that yields the keys of each batch, with any sharding by a `DistributedSampler` undone."""
    return without_shards(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)


def find_rows(loader: DataLoader[Any]) -> Rows | None:
    """Return the sample indices of a loader that reads each once, in order or shuffled; None for other samplers."""
    if type(loader.batch_sampler) is not BatchSampler:
        return None
    sampler: Any = loader.batch_sampler.sampler
    if type(sampler) in (SubsetRandomSampler, list, range):
        return to_numpy(getattr(sampler, "indices", sampler))
    if type(sampler) not in (SequentialSampler, RandomSampler) or getattr(sampler, "replacement", False):
        return None
    samples = len(sampler)
    is_whole = samples == find_length(sampler.data_source) == find_length(loader.dataset)
    return np.arange(samples) if is_whole else None


class LoaderOrders:
    """Computes the batch order of each pass over a loader from the run's seed and the number of the pass.

    Without a generator, nnlo shuffles by itself, as `fit` does. Any other sampler is asked anew for each pass.

    Attributes:
        epochs: The number of epochs of the training, once it is known.
        loader_generator: The generator from which `iter(loader)` draws a seed, before a sampler that shares it draws.
    """

    epochs: int | None = None

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = loader
        self.loader_generator = loader.generator
        self._drawn = 0  # the passes that the sampler has gone through
        self._generator_states: dict[int, torch.Tensor] = {}
        self._repetition_states: list[torch.Tensor] = []  # of the sampler's generator, before each repetition
        self._split: tuple[object, list[Rows]] = (None, [])

    @property
    def _has_torchs_sampler(self) -> bool:
        batching: Any = self._loader.batch_sampler
        return type(batching) is BatchSampler and type(batching.sampler) in _TORCHS_SAMPLERS

    @property
    def has_users_sampler(self) -> bool:
        """Whether the user's code or indices choose the samples."""
        batching: Any = self._loader.batch_sampler
        is_in_order = type(batching) is BatchSampler and type(batching.sampler) is SequentialSampler
        return not (is_in_order or self._has_torchs_sampler)

    def copy_sampler(self) -> Any:
        """Return a copy of `find_batch_sampler` with a state of its own; None if it cannot be copied."""
        dataset = self._loader.dataset
        try:
            return copy.deepcopy(find_batch_sampler(self._loader), {id(dataset): dataset})
        except (TypeError, RuntimeError):
            return None

    def seems_endless(self) -> bool:
        """Return whether the sampler has no length, and a copy of it is too long to be listed."""
        with isolated_rng(0):
            sampler = self.copy_sampler()
            return find_length(sampler) is None and self._list_order(sampler, 0, 0).later is not None

    def describe_start(self) -> list[float]:
        """Return a digest of the sampler's first batches, drawn from a copy of it; empty if it cannot be copied."""
        sampler = self.copy_sampler()
        if sampler is None:
            return []
        with isolated_rng(0, as_stored=True):
            batches = [list(keys) if np.iterable(keys) else [keys] for keys in islice(sampler, _COMPARED_BATCHES)]
        return list(digest_batches(batches).to_bytes(4))

    def draw(self, seed: int, number: int, generator: torch.Generator | None = None) -> PassOrder:
        """Return all workers' batches for pass `number`. A given `generator` replaces the sampler's own."""
        seed = derive_seed(seed, SeedPurpose.SHUFFLE)
        if generator is not None:
            return self._list_order(with_generator(find_batch_sampler(self._loader), generator), seed, number)
        rows = find_rows(self._loader)
        if rows is not None:
            return self._batch_rows(rows, seed, number)
        while self._drawn < number:  # after a resume, a sampler with a state of its own has to catch up
            self._ask_sampler(seed, self._drawn)
        return self._ask_sampler(seed, number)

    def preview(self, seed: int, generator: torch.Generator | None) -> Sequence[Any] | None:
        """Return the batches of the first pass; None for an endless sampler, or a custom one, which may have state."""
        order = self.draw(seed, 0, generator) if self._has_torchs_sampler else None
        return order.batches if order and not order.later else None

    def draw_repetition(self, whole: PassOrder, repetition: int) -> PassOrder:
        """Return the order of pass `repetition`, for a gossip worker that is ahead of or behind the pass `whole`.

        The result is for `draw_parts`. The sampler is not changed, and a custom sampler is not iterated again.
        """
        number = repetition if self.epochs is None else min(repetition, self.epochs - 1)
        if number == whole.number or find_rows(self._loader) is not None or not self._has_torchs_sampler:
            return replace(whole, number=repetition)
        batching = copy.copy(find_batch_sampler(self._loader))
        sampler = batching.sampler = copy.copy(batching.sampler)
        if isinstance(sampler, DistributedSampler):
            sampler.epoch += number - whole.number
        elif states := self._repetition_states:
            sampler.generator = torch.Generator(sampler.generator.device)
            while len(states) <= number:
                sampler.generator.set_state(states[-1])
                list(sampler)
                states.append(sampler.generator.get_state())
            sampler.generator.set_state(states[number])
        with isolated_rng(mix_seed(whole.seed, number), as_stored=True):
            return PassOrder(list(batching), whole.seed, repetition)

    def draw_parts(self, whole: PassOrder, seed: int, split: DataSplit, workers: int) -> list[PassOrder]:
        """Partition the samples, and return each worker's batch order. Raise DataError if a worker gets no batch."""
        rows = find_rows(self._loader)
        number = whole.number
        if rows is None:
            parts = [
                PassOrder(whole.batches[worker::workers], mix_seed(whole.seed, worker), number)
                for worker in range(workers)
            ]
        else:
            parts = [
                self._batch_rows(rows[part], derive_seed(seed, SeedPurpose.SHUFFLE, worker), number)
                for worker, part in enumerate(self._split_rows(rows, seed, split, workers))
            ]
        if not all(part.batches for part in parts):
            raise DataError(
                f"the loader has no batch for one of {workers} workers: lower batch_size, or start fewer workers; if "
                "it is only for validation, write run.prepare(loader, train=False)"
            )
        return parts

    def _split_rows(self, rows: Rows, seed: int, split: DataSplit, workers: int) -> list[Rows]:
        key = (len(rows), seed, workers)
        if self._split[0] != key:  # a split by classes reads all labels
            data = DatasetData(Subset(self._loader.dataset, rows.tolist()), self._loader.batch_size or 1, self._loader)
            index = SampleIndex.of(["the dataset"], [len(rows)])
            parts = split.parts(data, index, workers, derive_seed(seed, SeedPurpose.PARTS))
            data.close_files()
            self._split = (key, [rows_of(part.spans(0)) for part in parts])
        return self._split[1]

    def _batch_rows(self, rows: Rows, seed: int, number: int) -> PassOrder:
        batching: Any = self._loader.batch_sampler
        if type(batching.sampler) in (RandomSampler, SubsetRandomSampler):
            rows = np.random.default_rng([seed, number]).permutation(rows)
        size = batching.batch_size
        stop = len(rows) - len(rows) % size if batching.drop_last else len(rows)
        return PassOrder([rows[start : start + size] for start in range(0, stop, size)], seed, number)

    def _ask_sampler(self, seed: int, number: int) -> PassOrder:
        sampler = find_batch_sampler(self._loader)
        generator = getattr(getattr(sampler, "sampler", sampler), "generator", None)
        if isinstance(generator, torch.Generator):  # a pass that was only read leaves it as it was
            state = self._generator_states.get(number, generator.get_state())
            generator.set_state(state)
            self._generator_states = {number: state}
            self._repetition_states = self._repetition_states or [state]
            if generator is self.loader_generator and not (number and self._loader.persistent_workers):
                draw_base_seed(generator)
        self._drawn = max(self._drawn, number + 1)
        return self._list_order(sampler, seed, number)

    def _list_order(self, sampler: Any, seed: int, number: int) -> PassOrder:
        lists = iterate_isolated(self._list_batches(sampler), mix_seed(seed, number), as_stored=True)
        batches, is_all = next(lists)
        return PassOrder(batches, seed, number, None if is_all else (batches for batches, _ in lists if batches))

    def _list_batches(self, sampler: Any) -> Iterator[tuple[list[Any], bool]]:
        """Yield the sampler's batches in lists of a limited size, each with a flag that is true for the last list."""
        limit = max(_LISTED_KEYS, _LISTED_KEYS_PER_SAMPLE * (find_length(self._loader.dataset) or 0))
        batches: list[Any] = []
        listed = 0
        for keys in sampler if self._loader.batch_sampler is None else filter(None, map(list, sampler)):
            if listed >= limit:
                yield batches, False
                batches = []
                listed = 0
            batches.append(keys)
            listed += count_keys(keys)
        yield batches, True


def count_graph_batches(parts: Sequence[PassOrder], samples: float, passes: int, sync_every: int) -> int:
    """Return how many batches each worker of a gossip mode takes in `passes` passes over the data.

    A worker cannot skip an exchange, so it cycles through its partition. A pass ends with the round in which all
    workers together have reached another `samples` samples.
    """
    totals = [[0, *accumulate(map(count_keys, part.batches))] for part in parts]

    def count_samples(rounds: int) -> int:
        places = [divmod(rounds * sync_every, len(part.batches)) for part in parts]
        return sum(whole * sums[-1] + sums[rest] for (whole, rest), sums in zip(places, totals, strict=True))

    wanted = passes * int(min(samples, sum(sums[-1] for sums in totals)))
    return sync_every * max(passes, bisect_left(range(wanted + 1), wanted, key=count_samples))
