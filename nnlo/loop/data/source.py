"""A user's DataLoader as the source of passes: how a pass is dealt out, and what the passes so far have shown."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import count, islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from nnlo.comm.torch_group import count_group_ranks
from nnlo.data.datasets.fingerprint import fingerprint
from nnlo.data.datasets.samplers import set_sampler_epoch
from nnlo.data.datasets.wrappers import set_dataset_epoch
from nnlo.data.loader import iterate_isolated, mix_seed
from nnlo.data.partition import DataSplit
from nnlo.loop.data.deals import Deal, GraphDeal, LongDeal, PartDeal, Place, SharedDeal, StreamDeal
from nnlo.loop.data.orders import LoaderOrders, PassOrder, count_graph_batches, find_batch_sampler, find_rows
from nnlo.loop.data.reading import BatchReader, Feed, copy_loader, is_plain
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo
from nnlo.torch_compat import forget_iterator
from nnlo.training.seeds import SeedPurpose, derive_seed

#: The key of the first loader that is prepared to train on.
FIRST = "0"


@dataclass(frozen=True)
class Sharing:
    """How the mode shares the samples of the first training loader.

    Attributes:
        split: Gives each worker a part of its own; None if workers take the batches in turn.
        place: This worker's part, which stays the same when others are lost.
        graph_batches: On a graph, the batches of a round; else 0.
        has_checkpoints: Whether the position in a pass is saved.
    """

    split: DataSplit | None
    place: Place
    graph_batches: int
    has_checkpoints: bool


class LoaderSource:
    """A prepared DataLoader.

    Args:
        loader: The user's.
        key: Names it alike on all workers, and in checkpoints.
        trains: Whether the loop trains on it; None until that shows.
        ahead: How many batches the loop fetches before it needs them; None until that shows.

    Attributes:
        passes: The number of its next pass, from which the order follows. Only training on a pass raises it.
        last_samples: The samples of the last batch that it has given.
        spans_epochs: Whether the loop has carried a pass from one epoch into the next; None until that shows.
        drops_last_step: Whether a last step is left out unless it has a batch for each worker.
        is_resumed: Whether one of its passes has gone on from a checkpoint.
        caches: The tables of the dataset that have changed within a pass, and so may differ between workers.
    """

    def __init__(self, loader: DataLoader[Any], key: str, trains: bool | None, ahead: int | None) -> None:
        self.loader = loader
        self.key = key
        self.trains = trains
        self.ahead = ahead
        self.passes = 0
        self.last_samples = 0
        self.spans_epochs: bool | None = None
        self.drops_last_step = False
        self.is_resumed = False
        self.caches: set[str] = set()
        self.orders = LoaderOrders(loader)
        self._copy: tuple[DataLoader[Any], Feed] | None = None
        self._shards_itself: bool | None = getattr(loader.dataset, "shards_itself", None)
        self._shards_by_group = False

    @property
    def is_stream(self) -> bool:
        """Whether the batches are known only by reading them."""
        return isinstance(self.loader.dataset, IterableDataset) or self._shards_by_group

    @property
    def batch_size(self) -> int:
        """The samples of a full batch; 0 if the loader does not say."""
        size = getattr(self.loader.batch_sampler, "batch_size", None)
        return size if isinstance(size, int) else 0

    def count_batches(self, place: Place) -> int:
        """The batches of this worker; for training, the most that any worker gets."""
        batches = len(self.loader if self.is_stream else find_batch_sampler(self.loader))
        if self._shards_by_group:
            return batches
        if self.drops_last_step:
            return batches // place.workers
        return len(range(0 if self.trains else place.worker, batches, place.workers))

    def follow_group(self, workers: int, is_scripts: bool) -> None:
        """Find out whether the stream or the sampler takes its share by torch.distributed; all workers call this.

        Args:
            workers: Their number.
            is_scripts: Whether the script has the group already. If nnlo has started it later, the script may have
                been written without one, and a stream that is merely unseeded is still dealt out.
        """
        loader = self.loader
        if workers == 1 or count_group_ranks() != workers:
            return
        if is_scripts and self._shards_itself and self.orders.has_users_sampler and not self.is_stream:
            self._shards_by_group = True
        if self.has_own_batches or hasattr(loader.dataset, "shards_itself"):
            return
        if self.is_stream:
            loader = copy_loader(loader, None, dataset=copy.copy(loader.dataset), generator=None)
            first = _fingerprint_first_batch(loader, 0, workers)
            if not is_scripts and first != _fingerprint_first_batch(loader, 0, workers):
                first = []
        elif is_scripts and self.orders.has_users_sampler:
            first = self.orders.describe_start()
        else:
            return
        firsts: list[Any] = [None] * workers
        torch.distributed.all_gather_object(firsts, first)
        self._shards_by_group = all(firsts) and not np.allclose(firsts, firsts[0])

    @property
    def has_own_batches(self) -> bool:
        """Whether each worker's loader yields other batches, which are not dealt out."""
        return bool(self._shards_itself) or self._shards_by_group

    def read_epoch(self) -> int | None:
        """The epoch that the sampler was last given, if it tells."""
        epochs = (getattr(one, "epoch", None) for one in (self.loader.sampler, self.loader.batch_sampler))
        return next((epoch for epoch in epochs if isinstance(epoch, int)), None)

    def set_epoch(self, epoch: int) -> None:
        """Call `set_epoch` of the sampler and the dataset. A later call by the script overrides that."""
        loader = self.loader
        set_sampler_epoch(loader.sampler if loader.batch_sampler is None else loader.batch_sampler, epoch)
        set_dataset_epoch(loader.dataset, epoch)

    def end_processes(self) -> None:
        """Let persistent processes end; a later pass starts new ones."""
        if self._copy is not None:
            forget_iterator(self._copy[0])

    def find_least_part(self, has_batch_norm: bool) -> float:
        """The smallest part of a batch: BatchNorm refuses one sample, and a loop with `drop_last` expects all."""
        if self.loader.drop_last:
            return math.inf
        return 2 if has_batch_norm else 1

    def deal(
        self, number: int, seed: int, info: WorkerInfo, sharing: Sharing, dtype: torch.dtype, may_seed: bool
    ) -> Deal:
        """Begin a pass.

        Args:
            number: Decides the order.
            seed: The seed of the run.
            info: The worker, and where the pass begins in the training.
            sharing: Applies to the first training loader.
            dtype: The model's type, which the first training loader gives to floats of numpy.
            may_seed: False on the thread of a prefetcher, which shares the global generators with the training.
        """
        is_first = self.key == FIRST
        place = Place(info.id, info.num_workers)
        numpy_dtype = dtype if is_first else None
        if not is_first:
            seed = mix_seed(seed, *self.key.encode())
        if self.is_stream:
            return self._deal_stream(copy_loader(self.loader, numpy_dtype), number, seed, info, may_seed)
        if self._copy is None or not self.loader.persistent_workers:
            feed = Feed(self.loader)
            name = "sampler" if self.loader.batch_sampler is None else "batch_sampler"
            self._copy = copy_loader(self.loader, numpy_dtype, generator=feed.generator, **{name: feed}), feed
        reader = BatchReader(*self._copy, self.loader, info, is_first and may_seed and is_plain(self.loader))
        order = self.orders.draw(seed, number)
        if order.later:
            return LongDeal(order, reader, place)
        if sharing.split is None or not is_first:
            if self.drops_last_step:
                order = replace(order, batches=order.batches[: len(order.batches) // place.workers * place.workers])
            return SharedDeal(order, reader, place)
        return self._deal_parts(order, reader, seed, sharing.split, sharing)

    def _deal_parts(self, whole: PassOrder, reader: BatchReader, seed: int, split: DataSplit, sharing: Sharing) -> Deal:
        worker, workers = sharing.place
        number = whole.number
        parts = self.orders.draw_parts(whole, seed, split, workers)
        if not sharing.graph_batches:
            return PartDeal(parts, reader, sharing.place)
        rows = find_rows(self.loader)

        @cache
        def draw(repetition: int) -> PassOrder:
            if repetition == number:
                return parts[worker]
            return self.orders.draw_parts(self.orders.draw_repetition(whole, repetition), seed, split, workers)[worker]

        samples = math.inf if rows is None else len(rows)
        start, stop = (
            count_graph_batches(parts, samples, done, sharing.graph_batches) for done in (number, number + 1)
        )
        return GraphDeal(parts, reader, sharing.place, range(start, stop), draw)

    def _deal_stream(self, loader: DataLoader[Any], number: int, seed: int, info: WorkerInfo, may_seed: bool) -> Deal:
        if self._shards_itself is None:
            may_probe = self.key == FIRST and info.num_workers > 1 and not self._shards_by_group
            self._shards_itself = may_probe and _shards_by_worker_info(loader, info.num_workers)
        seed = mix_seed(derive_seed(seed, SeedPurpose.SHUFFLE, info.id if self._shards_itself else 0), number)
        if not may_seed:
            loader.generator = torch.Generator().manual_seed(seed)
        batches = iterate_isolated(loader, seed) if may_seed else iter(loader)
        step_batches = 1 if self.has_own_batches else info.num_workers
        return StreamDeal(_locate(batches, info, step_batches), Place(info.id, info.num_workers), self.has_own_batches)


def _locate(batches: Iterator[Any], info: WorkerInfo, step_batches: int) -> Iterator[Any]:
    """The batches of a stream, whose dataset may call `get_worker_info`."""
    for number in count():
        with WorkerContext(WorkerInfo, *info._replace(step=info.step + number // step_batches)):
            taken = list(islice(batches, 1))
        if not taken:
            return
        yield taken.pop()


def _shards_by_worker_info(loader: DataLoader[Any], workers: int) -> bool:
    """Whether the first batch of a stream depends on the `id` of `get_worker_info()`, and is otherwise repeatable."""
    first = _fingerprint_first_batch(loader, 0, workers)
    return _fingerprint_first_batch(loader, 1, workers) != first == _fingerprint_first_batch(loader, 0, workers)


def _fingerprint_first_batch(loader: DataLoader[Any], worker: int, workers: int) -> list[float]:
    with isolated_rng(0), WorkerContext(WorkerInfo, worker, workers):
        return fingerprint(list(islice(copy_loader(loader, None), 1)))
