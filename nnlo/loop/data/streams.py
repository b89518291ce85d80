"""Shards an IterableDataset among the workers, and detects whether it shards itself."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import DataLoader

from nnlo.data.datasets.order_digest import fingerprint
from nnlo.data.datasets.self_sharding import FirstBatches, LocatedStream, depends_on_worker
from nnlo.data.loader import iterate_isolated, mix_seed
from nnlo.errors import DataError
from nnlo.loop.data.reading import BatchMetadata, copy_loader
from nnlo.loop.data.shards import Shard, WorkerRank
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo
from nnlo.storage.serialize import Tree
from nnlo.tensors.structure import count_samples
from nnlo.torch_compat import forget_iterator
from nnlo.training.seeds import SeedPurpose, derive_seed

#: How long the first worker waits for the others' first batches before it assumes that it reads the stream alone.
_PREVIEW_SECONDS = 20.0


class Sharding(Enum):
    """Who shards a loader's batches among the workers: nnlo, or the dataset or sampler itself."""

    UNKNOWN = auto()
    BY_NNLO = auto()
    BY_DATASET = auto()  # which says so, or asks `get_worker_info`
    BY_GROUP = auto()  # the dataset or the sampler asks torch.distributed


class SelfSharding:
    """What is known about whether a loader's dataset or sampler shards itself across the workers.

    Attributes:
        first_batches: Compares the workers' first batches, if there is a process group.
        must_repeat: Whether differing first batches count as sharding only if a second read repeats them. If the script
            knows of no process group, the stream may merely be unseeded.
    """

    def __init__(self, dataset: Any, first_batches: FirstBatches | None = None, must_repeat: bool = False) -> None:
        declared = getattr(dataset, "shards_itself", None)
        self.kind = Sharding.UNKNOWN if declared is None else Sharding.BY_DATASET if declared else Sharding.BY_NNLO
        self.first_batches = first_batches
        self.must_repeat = must_repeat

    @property
    def has_own_batches(self) -> bool:
        """Whether the dataset or sampler shards itself, so that each worker's loader yields different batches."""
        return self.kind in (Sharding.BY_DATASET, Sharding.BY_GROUP)


class StreamShard(Shard):
    """Every worker reads the whole stream and takes every n-th batch, unless the stream shards itself.

    Args:
        loader: A copy of the user's loader.
        sharding: Whether the stream shards itself; detected from the first batch if unknown.
        info: The worker, and where the pass begins in the training.
        seeds: The seed of the loader, and the number of the pass.
        may_seed: False on the thread of a prefetcher, which shares the global generators with the training.
    """

    def __init__(
        self, loader: DataLoader[Any], sharding: SelfSharding, info: WorkerInfo, seeds: tuple[int, int], may_seed: bool
    ) -> None:
        self.worker = WorkerRank(info.id, info.num_workers)
        self._loader = loader
        self._sharding = sharding
        start = partial(self._open, info, *seeds, may_seed)
        self._step: list[Any] = []
        self._read = 0
        self._steps: int | None = None
        self._first_batch: list[float] = []
        self._unread: Any = None  # a shallow copy of the dataset from before the first fetch, until the verdict
        start()
        if sharding.kind is Sharding.UNKNOWN and info.num_workers > 1:
            self._observe_first_batch(start, mix_seed(*seeds))

    def _open(self, info: WorkerInfo, seed: int, number: int, may_seed: bool) -> None:
        stream = info.id if self._sharding.kind is Sharding.BY_DATASET else 0
        seed = mix_seed(derive_seed(seed, SeedPurpose.SHUFFLE, stream), number)
        if not may_seed:
            self._loader.generator = torch.Generator().manual_seed(seed)
        forget_iterator(self._loader)
        batches = iterate_isolated(self._loader, seed) if may_seed else chain.from_iterable([self._loader])
        self._stream = LocatedStream(batches, info, self._reader.world_size)
        self._batches: Iterator[Any] = self._stream

    def _observe_first_batch(self, start: Callable[[], None], seed: int) -> None:
        sharding = self._sharding
        self._unread = copy.copy(self._loader.dataset)
        first = list(islice(self._stream, 1))
        self._batches = chain(first, self._stream)
        if self._stream.was_asked and depends_on_worker(self._read_again):
            sharding.kind = Sharding.BY_DATASET
            if self.worker.rank:  # which has random numbers of its own
                vars(self._loader.dataset).update(vars(self._unread))
                start()
        elif sharding.first_batches is None:
            sharding.kind = Sharding.BY_NNLO
        else:
            sharding.first_batches.publish(seed, fingerprint(first))
        if self.worker.rank or sharding.kind is not Sharding.UNKNOWN:  # the first batch is the first worker's anyway
            self._decide()

    def _read_again(self, rank: int) -> list[float]:
        loader = copy_loader(self._loader, None, dataset=copy.copy(self._unread), generator=None)
        with isolated_rng(0), WorkerContext(WorkerInfo, rank, self.worker.world_size):
            return fingerprint(list(islice(loader, 1)))

    def _decide(self, seconds: float | None = None) -> None:
        """Decide whether the stream shards itself, waiting up to `seconds` for the other workers' first batches."""
        sharding = self._sharding
        if self._unread is None:
            return
        if sharding.kind is Sharding.UNKNOWN and sharding.first_batches:
            differ = sharding.first_batches.differ(seconds)
            if differ is None and seconds is None:
                raise DataError("only some workers read a prepared stream: give its dataset `shards_itself`")
            if differ is None:
                return
            if differ and sharding.must_repeat:
                differ = self._read_again(0) == self._read_again(0)
            sharding.kind = Sharding.BY_GROUP if differ else Sharding.BY_NNLO
        self._unread = None
        self._stream.step_batches = self._reader.world_size
        self._read += len(list(islice(self._batches, self.position * (self._reader.world_size - 1))))

    def begin_training(self) -> None:
        self._decide()

    @property
    def _reader(self) -> WorkerRank:
        """This worker's rank among the workers that read the same stream; rank 0 of 1 if it has its own."""
        return WorkerRank(0, 1) if self._sharding.has_own_batches or self._unread is not None else self.worker

    @property
    def steps(self) -> int | None:
        return self._steps

    @property
    def is_short(self) -> bool:
        return 0 < self._read < self._reader.world_size

    @property
    def is_beyond_others(self) -> bool:
        return self.position > self._read // self._reader.world_size

    def ends_within(self, fetches: int) -> bool:
        return self._steps is not None

    def describe_order(self) -> list[float]:
        return [] if self._sharding.has_own_batches else self._first_batch

    def take(self) -> tuple[Any, BatchMetadata] | None:
        if self.position == 1:
            self._decide(_PREVIEW_SECONDS)
        rank, workers = self._reader
        step = list(islice(self._batches, workers))
        if step and self.worker.world_size > 1 and not self._read:
            self._first_batch = fingerprint(step[0])
        self._step = step or self._step
        self._read += len(step)
        if len(step) < workers and workers == self.worker.world_size:
            self._steps = self.position + bool(step)
        if rank >= len(step):
            return None
        self.position += 1
        sizes = list(map(count_samples, step))
        return step[rank], BatchMetadata(self.position - 1, sizes[rank], sizes[rank] * workers / max(1, sum(sizes)))

    def take_padding(self) -> tuple[Any, BatchMetadata]:
        if not self._step:
            raise DataError("the stream yields nothing for a worker: start fewer workers, or give each a shard")
        self.position += 1
        return self._step[0], BatchMetadata(0, 0, 0.0)

    def regroup(self, worker: WorkerRank, steps: int) -> None:
        self.worker = worker

    def state_dict(self, done: int) -> Tree:
        return {"position": done, "read": self._read - (self.position - done) * self._reader.world_size}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        self._decide()
        if own is None and self._sharding.has_own_batches:  # other workers have other shards, and begin the pass again
            return
        readers = self._reader.world_size
        self._read = min(state.get("read", state["position"] * readers) for state in ([own] if own else states))
        self._step = list(deque(islice(self._batches, self._read), maxlen=1))

    def convert_states(self, states: Sequence[Tree], old_size: int, new_size: int) -> Sequence[Tree]:
        return [{**state, "read": state["read"] * old_size // new_size} for state in states]

    def close(self) -> None:
        forget_iterator(self._loader)
        self._stream.close()
        self._batches = iter(())
        self._step = []
