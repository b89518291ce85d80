"""Undoes the sharding of a prepared loader, for `nnlo.evaluate` and `nnlo.predict`, which share the work themselves."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
)

from nnlo.data.base import Data
from nnlo.data.batches.library_loaders import has_own_iterator
from nnlo.data.datasets.generators import with_generator
from nnlo.data.datasets.self_sharding import LocatedStream
from nnlo.data.loader import iterate_isolated
from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.loop.data.orders import find_batch_sampler, find_rows
from nnlo.loop.data.reading import copy_loader
from nnlo.loop.data.source import FIRST, LoaderSource
from nnlo.loop.data.streams import Sharding
from nnlo.runtime.worker_info import WorkerInfo


def join_shards(source: LoaderSource, dtype: torch.dtype, predicts: bool, allows_shard: bool) -> object:
    """Implement `ShardedLoader.join_shards`."""
    original = source.loader
    sharding = source.sharding
    is_stream = isinstance(original.dataset, IterableDataset)
    samplers = {} if is_stream else _join_samplers(source)
    # The run draws its order from the loader's generator, so the copy gets none.
    make_copy = partial(copy_loader, original, generator=None, persistent_workers=False, **samplers)
    source.joins += 1
    stream = _Batches(make_copy(dtype=dtype if source.key == FIRST else None), seed=source.joins)
    batches = _BatchData(stream) if predicts else stream
    if sharding.kind is Sharding.BY_GROUP:
        _report_own_shard(allows_shard)
        return batches
    if is_stream and sharding.kind is Sharding.BY_DATASET and source.options.worker.world_size > 1:
        stream.on_unasked = partial(_report_own_shard, allows_shard)
        return batches
    loader = make_copy(dtype=None)
    if has_own_iterator(loader) or (predicts and find_rows(loader) is None):
        return batches
    loader.worker_init_fn = original.worker_init_fn  # without one, a prediction needs no loader processes
    return loader


@dataclass
class _Batches:
    """The batches that a loader makes for worker 0 of 1."""

    loader: DataLoader[Any]
    seed: int  # of the loader's random numbers, which must differ between calls for test-time augmentation
    #: Called if the dataset has not asked `get_worker_info` by its first batch.
    on_unasked: Callable[[], None] | None = None

    def __iter__(self) -> Iterator[Any]:
        stream = LocatedStream(iterate_isolated(self.loader, self.seed), WorkerInfo(), step_batches=1)
        first = list(islice(stream, 1))
        if self.on_unasked and not stream.was_asked:
            self.on_unasked()
        yield from first
        yield from stream


class _BatchData(Data):
    """Batches for a prediction, which would otherwise read them by a DataLoader that draws a random number."""

    keeps_types = True

    def __init__(self, batches: _Batches) -> None:
        super().__init__(batches.loader.batch_size or 1)
        self._batches = batches

    def generate_data(self) -> Iterator[Any]:
        yield from self._batches


def _report_own_shard(is_allowed: bool) -> None:
    text = (
        "the dataset or sampler of this prepared loader shards itself, so a rank can read only its own samples: "
        "give a loader of all samples, or go through this one in your loop"
    )
    if not is_allowed:
        raise OptionsError(text)
    warn_once(text)


def _join_samplers(source: LoaderSource) -> dict[str, Any]:
    """Return the `sampler` and the `batch_sampler` for a copy of a map-style loader."""
    batching = find_batch_sampler(source.loader)
    if source.loader.batch_sampler is None:
        return {"sampler": _unshuffle(batching) or _copy_sampler(source)}
    if type(batching) is not BatchSampler:
        return {"batch_sampler": _copy_sampler(source)}
    sampler = _unshuffle(batching.sampler) or _copy_sampler(source).sampler
    return {"sampler": sampler, "batch_sampler": BatchSampler(sampler, batching.batch_size, batching.drop_last)}


def _unshuffle(sampler: Any) -> Iterable[Any] | None:
    """Return the keys of one of torch's samplers in their own order; None unless it yields each of them once."""
    kind = type(sampler)
    if kind is SequentialSampler:
        return SequentialSampler(sampler.data_source)
    if kind is SubsetRandomSampler:
        return list(sampler.indices)
    if kind is DistributedSampler:
        return SequentialSampler(sampler.dataset)
    if kind is RandomSampler and not sampler.replacement and len(sampler) == len(sampler.data_source):
        return SequentialSampler(sampler.data_source)
    return None


def _copy_sampler(source: LoaderSource) -> Any:
    """Return a copy of the sampler of all workers' batches, whose epoch and generator are not those of the run."""
    sampler = source.orders.copy_sampler()
    if sampler is None:
        warn_once("the sampler of this prepared loader cannot be copied, so this call advances it: give its dataset")
        return find_batch_sampler(source.loader)
    if source.orders.seems_endless():
        raise OptionsError("the sampler of this prepared loader has no length, and seems endless: give its dataset")
    if source.generator and source.first_generator:  # on whose state the workers have agreed
        return with_generator(sampler, source.generator.clone(source.first_generator.get_state()))
    return sampler
