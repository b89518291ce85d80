"""Wraps a user's DataLoader: seeds and shards each pass over it, and remembers how the script uses it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, default_collate

from nnlo.combinations import OWN_SHARDS, UNKNOWN_SIZE, refuse
from nnlo.comm.torch_group import count_group_ranks
from nnlo.data.cut import LEAST_PART, SampleSizes, estimate_size_gain
from nnlo.data.datasets.generators import GatherStates, GeneratorPass, SharedGenerator, find_torch_sampler_generator
from nnlo.data.datasets.layout import UNPREPARED, BatchLayout
from nnlo.data.datasets.lengths import find_length
from nnlo.data.datasets.reading import Reading, has_getitems
from nnlo.data.datasets.samplers import find_distributed_sampler, restore_shards, set_sampler_epoch
from nnlo.data.datasets.self_sharding import FirstBatches
from nnlo.data.datasets.wrappers import set_dataset_epoch
from nnlo.data.loader import mix_seed
from nnlo.data.partition import DataSplit
from nnlo.logs import warn_once
from nnlo.loop.data.orders import (
    LoaderOrders,
    PassOrder,
    count_graph_batches,
    count_keys,
    find_batch_sampler,
    find_rows,
)
from nnlo.loop.data.queue import FetchedBatch
from nnlo.loop.data.reading import BatchReader, Feed, copy_loader, find_arrays, install_proxy, is_plain
from nnlo.loop.data.shards import EndlessShard, GraphShard, PartitionShard, RoundRobinShard, Shard, WorkerRank
from nnlo.loop.data.split import CollatedShard, CollatingShard, RowsShard, SliceCollator, SplitShard, Splitter
from nnlo.loop.data.streams import SelfSharding, Sharding, StreamShard
from nnlo.observer import Observer
from nnlo.runtime.worker_info import WorkerInfo
from nnlo.storage.serialize import Tree
from nnlo.torch_compat import forget_iterator

#: The key of the first loader that is prepared to train on.
FIRST = "0"


@dataclass
class ShardingOptions:
    """The options that decide how batches are divided among the workers.

    Attributes:
        split: Gives each worker a fixed partition of the first loader's samples; None for round-robin batches.
        worker: This worker's initial rank, which selects its partition and stays the same when others are lost.
        graph_batches: In a gossip mode, the number of batches between two exchanges; else 0.
        splitter: Cuts each global batch into the workers' slices, with `split_batches`; else None.
        has_collation: Whether `collate_whole` applies to any prepared loader, as user code makes its batches.
    """

    split: DataSplit | None
    worker: WorkerRank
    graph_batches: int
    splitter: Splitter | None
    micro_batch: int | None = None
    collates_whole: bool = False
    has_collation: bool = False


@dataclass
class PassSeeds:
    """The seeds that determine the batch order of one pass over a loader, and the dataset's random numbers.

    Attributes:
        number: The number of the pass. Only training on a pass gives the next pass another number.
        evaluated: For an evaluation, the whole passes and the batches that earlier evaluations with the same number
            have read; else None.
        draws: What the pass draws from the loader's generator, if the loader has one.
    """

    seed: int
    number: int
    evaluated: tuple[int, int] | None
    draws: GeneratorPass | None = None

    def state_dict(self) -> Tree:
        """Return the seeds, except the run's seed, for a checkpoint. The keys are part of the file format."""
        generator = self.draws and [self.draws.start, self.draws.drawn]
        return {"number": self.number, "evaluated": self.evaluated, "generator": generator}


class LoaderSource:
    """nnlo's state for one prepared DataLoader, from which it opens this worker's shard of each pass.

    Args:
        key: Names the loader alike on all workers, and in checkpoints.
        trains: Whether the loop trains on the loader; None until that is known.
        prefetch_depth: How many batches the loop fetches before it needs them; None until that is known.
        is_like_torchrun: Whether the script may count on the batches that it would get under torchrun.

    Attributes:
        passes: The number of the next pass.
        joins: The number of calls of `nnlo.evaluate` and `nnlo.predict` that have got the loader.
        dataset_requests: How often the script has taken the prepared loader's `dataset`.
        stacks: Whether torch's `default_collate` makes the batches.
        is_zipped: Whether a pass has begun together with a pass over a training loader, and so is sharded alike.
        least_part: The smallest slice into which a last step's batches are cut; infinite with `drop_last`.
        spans_epochs: Whether the loop has carried a pass from one epoch into the next; None until that is known.
        caches: The dataset's lists and arrays that have changed within a pass, and so may differ between workers.
        generator: Keeps the loader's generator alike on all workers; None if the order follows the run's seed.
        first_generator: A copy of the generator as it was prepared.
        sizes: The sizes of the samples, by which the batches of a training pass are sorted and cut; else None.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        key: str,
        trains: bool | None,
        prefetch_depth: int | None,
        options: ShardingOptions,
        is_like_torchrun: bool,
    ) -> None:
        self.loader = loader
        self.key = key
        self.trains = trains
        self.prefetch_depth = prefetch_depth
        self.options = options
        self.awaits_loss = False  # whether a batch has been fetched for training since the last loss
        way = f"state the true batch size (--batch), or {UNPREPARED}" if loader.batch_sampler is None else UNPREPARED
        self.stacks = is_plain(loader) and loader.collate_fn is default_collate
        self._layout = BatchLayout(way, self.stacks)
        self.passes = 0
        self.joins = 0
        self.dataset_requests = 0
        self.is_zipped = False
        self.least_part = math.inf if loader.drop_last else LEAST_PART
        self.last_batch: FetchedBatch | None = None
        self.spans_epochs: bool | None = None
        self.caches: set[str] = set()
        self.orders = LoaderOrders(loader)
        self.sharding = SelfSharding(loader.dataset)
        self.generator: SharedGenerator | None = None
        self.first_generator: torch.Generator | None = None
        self.sizes: SampleSizes | None = None
        self._is_like_torchrun = is_like_torchrun and not options.splitter
        self._evaluated: dict[int, tuple[int, int]] = {}  # by the number of the pass
        self._copy: tuple[DataLoader[Any], Feed] | None = None
        self._collates_whole = options.collates_whole and find_arrays(loader) is None
        options.has_collation |= self._collates_whole

    @property
    def is_stream(self) -> bool:
        """Whether the batches are known only by reading them: an IterableDataset, or a sampler that shards itself."""
        return isinstance(self.loader.dataset, IterableDataset) or self.sharding.kind is Sharding.BY_GROUP

    @property
    def splitter(self) -> Splitter | None:
        """The `Splitter` that slices this loader's batches; None if the workers get whole batches in turn.

        With `split_batches`, that is the case only for an evaluation on a stream, or on batches that are smaller than
        the number of workers or of unknown size.
        """
        splitter = self.options.splitter
        if splitter is None or self.trains or self.is_zipped:
            return splitter
        workers = self.options.worker.world_size
        has_parts = not self.is_stream and self.batch_size >= workers
        return splitter.for_evaluation(self.batch_size, workers) if has_parts else None

    @property
    def drops_last_step(self) -> bool:
        """Whether the final batches are dropped unless each worker gets one, as with `drop_last` under torchrun."""
        drops_last = getattr(self.loader.batch_sampler, "drop_last", False)
        return drops_last and self._is_like_torchrun and not (self.is_stream or self.options.split)

    @property
    def kept_sampler(self) -> DistributedSampler[Any] | None:
        """A validation loader's `DistributedSampler`, if nnlo keeps the shards it gives under torchrun; else None."""
        if self.trains or self.is_zipped or not self._is_like_torchrun:
            return None
        return find_distributed_sampler(self.loader.batch_sampler, self.options.worker.world_size)

    @property
    def batch_size(self) -> int:
        """The loader's batch size; 0 if its batch sampler does not state one."""
        size = getattr(self.loader.batch_sampler, "batch_size", None)
        return size if isinstance(size, int) else 0

    @property
    def all_batches(self) -> Any:
        """The loader or sampler whose length, if it has one, is the number of all workers' batches in a pass."""
        return self.loader if self.is_stream else find_batch_sampler(self.loader)

    def find_step(self, worker: WorkerRank, number: int, index: int = 0) -> int | None:
        """Return the step of this worker's batch `index` of pass `number`; None if the loader has no length."""
        batches = find_length(self.all_batches)
        return None if batches is None else number * self.count_batches(worker, batches) + index

    def count_batches(self, worker: WorkerRank, batches: int) -> int:
        """Return how many of all `batches` this worker gets, or for training the most that any worker gets."""
        is_settled = self.passes or self._evaluated or not self.sharding.first_batches  # on all workers
        if self.splitter or (self.sharding.kind is Sharding.BY_GROUP and is_settled):
            return batches
        if self.drops_last_step:
            return batches // worker.world_size
        if (sampler := self.kept_sampler) is not None:
            samples = min(sampler.total_size, len(sampler.dataset))  # type: ignore[arg-type]
            return len(range(worker.rank, samples, worker.world_size * self.batch_size))
        return len(range(0 if self.trains else worker.rank, batches, worker.world_size))

    def follow_group(self, workers: int, is_scripts: bool) -> None:
        """Detect, or prepare to detect, whether the dataset or sampler shards itself by its torch.distributed rank.

        All workers call this. `is_scripts` is False for a group that nnlo has started, unknown to the script.
        """
        dataset = self.loader.dataset
        if workers == 1 or count_group_ranks() != workers:
            return
        if isinstance(dataset, IterableDataset):
            self.sharding = SelfSharding(dataset, FirstBatches(self.key), must_repeat=not is_scripts)
        elif is_scripts and self.orders.has_users_sampler and self.sharding.kind is not Sharding.BY_NNLO:
            starts: list[Any] = [None] * workers
            torch.distributed.all_gather_object(starts, self.orders.describe_start())
            if self.sharding.has_own_batches or (all(starts) and not np.allclose(starts, starts[0])):
                self.sharding.kind = Sharding.BY_GROUP

    def estimate_size_gain(self, seed: int) -> str:
        """Say what `sizes` gain in the first pass; empty without sizes."""
        if self.sizes is None or self.options.splitter is None:
            return ""
        is_known = find_rows(self.loader) is not None
        batches = self.orders.draw(seed, 0).batches if is_known else self.orders.preview(seed, self.first_generator)
        if not batches:  # asking a sampler of the user's could change its order
            return "the gain depends on your sampler"
        return estimate_size_gain(self.sizes, batches, self.options.splitter.schedule.current, self.options.micro_batch)

    # Random numbers.

    def share_generator(self, others: Iterable[LoaderSource], gather: GatherStates) -> None:
        """Adopt the loader's `torch.Generator`, which `others` may share. If it shuffles, agree on its state."""
        ordering = find_torch_sampler_generator(self.loader)
        original = ordering or (None if self.orders.has_users_sampler else self.loader.generator)
        if self.options.split and self.key == FIRST:  # each worker shuffles its own part
            self.orders.loader_generator = None
        elif original is not None and original is not torch.default_generator and not self.is_stream:
            known = (other.generator for other in others if other.generator and other.generator.original is original)
            self.generator = next(known, None) or SharedGenerator(original)
            if ordering:
                self.generator.agree(gather(original.get_state()))
                self.first_generator = self.generator.clone(self.generator.get_state())

    def note_iterator(self, iterator: object) -> None:
        """Record a call of `iter(loader)`, which draws a seed from the generator unless the processes persist."""
        if self.generator:
            has_processes = self.loader.persistent_workers and (self.passes or self._evaluated)
            draws_seed = self.loader.generator is self.generator.original and not has_processes
            self.generator.note_iterator(iterator, draws_seed)

    def seed_pass(self, iterator: object, seed: int, number: int, evaluates: bool, gather: GatherStates) -> PassSeeds:
        """Return the seeds for a new pass. If it `evaluates`, they differ from the seeds of earlier evaluations."""
        sampler = find_batch_sampler(self.loader) if self.first_generator else None
        draws = self.generator.begin(iterator, self.key, sampler, gather) if self.generator else None
        return PassSeeds(seed, number, self._evaluated.get(number, (0, 0)) if evaluates else None, draws)

    def resume_pass(self, iterator: object, seed: int, saved: Tree) -> PassSeeds:
        """Return the seeds for a pass that resumes from the checkpointed position `saved`."""
        seeds = PassSeeds(seed, saved["number"], saved.get("evaluated"))
        sampler = find_batch_sampler(self.loader) if self.first_generator else None
        if self.generator and saved.get("generator"):
            seeds.draws = self.generator.resume(iterator, sampler, *saved["generator"])
        return seeds

    def count_fetch(self, seeds: PassSeeds, earlier: int, step_batches: int | None, is_trained: bool) -> None:
        """Advance the loader's generator and evaluation count for a fetch that follows `earlier` fetches in its pass.

        `step_batches` is the number of batches that all workers take per step; None if each fetches at its own pace.
        """
        if self.generator and seeds.draws:
            requested = earlier + 1 + self.loader.num_workers * (self.loader.prefetch_factor or 0)
            batches = requested * step_batches if step_batches else seeds.draws.length + 1
            self.generator.advance(seeds.draws, batches, self.key if is_trained else None)
        if seeds.evaluated and earlier and not is_trained:
            self._evaluated = {seeds.number: (seeds.evaluated[0], seeds.evaluated[1] + earlier)}

    def count_whole_pass(self, seeds: PassSeeds) -> None:
        """Record that a pass was read to its end, so that its random draws count, unlike those of a brief preview."""
        if self.generator and seeds.draws:
            self.generator.advance(seeds.draws, seeds.draws.length + 1, None)
            self.generator.keep()
        if seeds.evaluated:
            self._evaluated = {seeds.number: (seeds.evaluated[0] + 1, 0)}

    def count_training(self, seeds: PassSeeds) -> None:
        """Record that the script trains on the pass with these `seeds`, so that the next pass is shuffled anew."""
        self.passes = max(self.passes, seeds.number + 1)
        if self.generator:
            self.generator.keep(self.key)

    def save_draws(self) -> Tree:
        """Return the generator's state and the count of evaluation passes. The keys are part of the file format."""
        return {"evaluated": self._evaluated, "generator": self.generator and self.generator.state_dict()}

    def follow_draws(self, first: Tree) -> None:
        """Adopt the first worker's `save_draws`, since the states diverge if only some workers have read a pass."""
        self._evaluated = first["evaluated"]
        if self.generator and not torch.equal(self.generator.get_state(), first["generator"]["state"]):
            self.generator.set_state(first["generator"]["state"])

    def load_draws(self, draws: dict[str, Tree] | None) -> None:
        """Restore this loader's entry of the saved `draws`. With None, from an old release, ignore its generator."""
        if draws is None:
            self.generator = self.orders.loader_generator = None
            return
        own = draws.get(self.key, {})
        self._evaluated = own.get("evaluated", {})
        if self.generator:
            self.generator.load_state_dict(own.get("generator"), [saved["generator"] for saved in draws.values()])

    # Passes.

    def read_epoch(self) -> int | None:
        """Return the `epoch` attribute of the sampler or batch sampler; None if neither has one."""
        epochs = (getattr(sampler, "epoch", None) for sampler in (self.loader.sampler, self.loader.batch_sampler))
        return next((epoch for epoch in epochs if isinstance(epoch, int)), None)

    def set_epoch(self, epoch: int) -> None:
        """Call `set_epoch` of the sampler and the dataset. A later call by the script overrides that."""
        self._set_sampler_epoch(epoch)
        set_dataset_epoch(self.loader.dataset, epoch)

    def _set_sampler_epoch(self, epoch: int) -> None:
        loader = self.loader
        set_sampler_epoch(loader.sampler if loader.batch_sampler is None else loader.batch_sampler, epoch)

    @contextmanager
    def use_sampler_epoch(self, epoch: int | None) -> Iterator[None]:
        """Give the sampler, within this context, the result of an earlier `read_epoch`."""
        current = self.read_epoch()
        if epoch is None or current is None or epoch == current:
            yield
            return
        self._set_sampler_epoch(epoch)
        yield
        self._set_sampler_epoch(current)

    def end_processes(self) -> None:
        """Shut down the loader's persistent worker processes; a later pass starts new processes."""
        if self._copy is not None:
            forget_iterator(self._copy[0])

    def open_shard(self, seeds: PassSeeds, info: WorkerInfo, dtype: torch.dtype, may_seed: bool) -> Shard:
        """Open and return this worker's shard of a new pass over the loader.

        The first training loader casts NumPy floats to `dtype`, the model's. `may_seed` is False on the thread of a
        prefetcher, which shares the global generators with the training.
        """
        worker = WorkerRank(info.id, info.num_workers)
        splitter = self._choose_splitter(worker, may_seed)
        if self.options.collates_whole and self.trains and not worker.rank:
            self._warn_of_collation(worker, may_seed)
        evaluations, noise = seeds.evaluated or (0, 0)
        seed = self._derive_seed(seeds.seed, evaluations)
        numpy_dtype = dtype if self.key == FIRST else None

        open_shard: Callable[[WorkerInfo], Shard]
        if self.is_stream:
            loader = copy_loader(self.loader, numpy_dtype)
            open_shard = partial(StreamShard, loader, self.sharding, seeds=(seed, seeds.number), may_seed=may_seed)
        else:
            order = self._draw_order(seeds, seed, noise)
            read = self._prepare_reader(splitter, numpy_dtype, may_seed)
            if splitter and all(isinstance(keys, list | np.ndarray) for keys in order.batches[:1]):
                return self._open_slices_of_keys(order, read, splitter, info)
            open_shard = partial(self._open_map_shard, order, read, seed)
        if splitter is None:
            return open_shard(info)
        return self._open_slices_of_batches(open_shard, splitter, info, seed, seeds, may_seed)

    def _choose_splitter(self, worker: WorkerRank, may_seed: bool) -> Splitter | None:
        """Return the `splitter` for a new pass. Raises OptionsError if the data shard themselves as well."""
        splitter = self.splitter
        if splitter is None:
            return None
        if self.sharding.has_own_batches:
            refuse(OWN_SHARDS, fault="the training data shard themselves")
        if splitter.schedule.is_automatic and not may_seed:  # a thread fetches in no certain round
            return splitter.with_shares((1,) * worker.world_size)
        return splitter

    def _derive_seed(self, run_seed: int, evaluations: int) -> int:
        """Return the seed of this loader, for a pass that follows so many whole `evaluations` with the same number."""
        seed = run_seed if self.key == FIRST else mix_seed(run_seed, *self.key.encode())
        return mix_seed(seed, evaluations) if evaluations else seed

    def _prepare_reader(
        self, splitter: Splitter | None, dtype: torch.dtype | None, may_seed: bool
    ) -> Callable[[WorkerInfo], BatchReader]:
        """Return the function that opens the `BatchReader` for a pass over a dataset with keys."""
        isolates = may_seed and bool(self.key == FIRST or (splitter and self.trains)) and is_plain(self.loader)
        collates_whole = bool(splitter and self._collates_whole)
        isolates |= collates_whole and may_seed and not self.loader.num_workers  # processes get seeds anyway
        return partial(self._open_reader, dtype, isolates, collates_whole, self._choose_reading(may_seed))

    def _open_slices_of_keys(
        self, order: PassOrder, read: Callable[[WorkerInfo], BatchReader], splitter: Splitter, info: WorkerInfo
    ) -> Shard:
        """Open this worker's slices of batches whose keys are known, so that they can be cut before they are read."""
        worker = WorkerRank(info.id, info.num_workers)
        if splitter.fixed_size and self.trains:
            full = self.batch_size or max(map(count_keys, order.batches), default=0)
            splitter.warn_of_uneven_parts(full, worker)
        if self._collates_whole:
            alone = info._replace(id=0, num_workers=1)
            return CollatedShard(order, read(alone), worker, splitter, self.batch_size, layout=self._layout)
        return SplitShard(order, read(info), worker, splitter, self.batch_size)

    def _open_slices_of_batches(
        self,
        open_shard: Callable[[WorkerInfo], Shard],
        splitter: Splitter,
        info: WorkerInfo,
        seed: int,
        seeds: PassSeeds,
        may_seed: bool,
    ) -> Shard:
        """Open this worker's slices of batches that every worker has to read whole, such as the batches of a stream.

        `open_shard` opens the whole batches, and `seed` is the result of `_derive_seed`.
        """
        worker = WorkerRank(info.id, info.num_workers)
        alone = info._replace(id=0, num_workers=1)
        full = self.batch_size or splitter.ready_size or refuse(UNKNOWN_SIZE)
        splitter.warn_of_uneven_parts(full, worker)
        arguments = worker, splitter, full, self._layout, not self.passes
        # A stream's `collate_fn`, if it is the user's own, gets each worker's samples by themselves.
        has_samples = isinstance(self.loader.dataset, IterableDataset) and self.batch_size > 0
        if not (has_samples and is_plain(self.loader)) or self.stacks or self._collates_whole:
            return RowsShard(partial(open_shard, alone), *arguments)
        reading = self._choose_reading(may_seed)
        assert reading is not None

        def open_parts(rank: WorkerRank) -> Shard:
            own_seed = mix_seed(seed, seeds.number)
            collator = SliceCollator(self.loader.collate_fn, reading, own_seed, splitter, full, rank)
            parts = copy_loader(self.loader, None, collate_fn=collator)
            return StreamShard(parts, self.sharding, alone, (seed, seeds.number), may_seed)

        return CollatingShard(open_parts, *arguments)

    def _warn_of_collation(self, worker: WorkerRank, may_seed: bool) -> None:
        """Warn if `collate_whole` has no effect or cannot seed. It is no error, as a later loader may need it."""
        is_shared = self.options.splitter and worker.world_size > 1
        if not self.options.has_collation:
            warn_once("collate_whole=True has no effect on loaders of a TensorDataset without a collate_fn: drop it")
        elif self._collates_whole and is_shared and not (may_seed or self.loader.num_workers):
            warn_once(
                "collate_whole=True cannot give the workers the same random numbers in a loader that a thread reads: "
                "if it draws any, give it num_workers=1 or more"
            )

    def _choose_reading(self, may_seed: bool) -> Reading | None:
        """Return how to seed the samples and collate the micro-batches of a pass; None if the loader needs neither."""
        loader = self.loader
        options = self.options
        takes_batches = loader.batch_sampler is None
        has_own_collation = takes_batches or loader.collate_fn is not default_collate
        is_own = has_own_collation and is_plain(loader)  # a subclass calls its `collate_fn` itself
        if not (options.splitter or (options.micro_batch and is_own)) or find_arrays(loader) is not None:
            return None
        is_seeded = bool(options.splitter and (may_seed or loader.num_workers))
        is_fixed = bool(options.splitter and options.splitter.has_fixed_reading and not self._collates_whole)
        if is_fixed and self.trains and not options.worker.rank:
            if not is_seeded:
                warn_once(
                    "fixed_micro_batches=True cannot seed the samples of a loader that a thread reads: if it draws "
                    "random numbers, give it num_workers=1 or more"
                )
            if has_own_collation and not is_plain(loader):
                warn_once(
                    f"fixed_micro_batches=True cannot collate the micro-batches of a {type(loader).__name__}, which "
                    "has an __iter__ of its own: if its collate_fn pads or draws, give collate_whole=True"
                )
        may_train = torch.is_grad_enabled() if self.trains is None else self.trains
        collates_apart = is_own and may_train and not self._collates_whole
        size = options.micro_batch if collates_apart or is_fixed else None
        reading = Reading(is_seeded, collates_apart, takes_batches, has_getitems(loader.dataset), size)
        return replace(reading, keeps_whole=True, is_fixed=is_fixed)

    def _draw_order(self, seeds: PassSeeds, seed: int, noise: int) -> PassOrder:
        generator = None
        if self.generator and self.first_generator and seeds.draws:
            generator = self.generator.clone(seeds.draws.start)
        order = self.orders.draw(seed, seeds.number, generator)
        if seeds.draws:
            seeds.draws.length = len(order.batches)
        return replace(order, noise=noise, sizes=None if seeds.evaluated else self.sizes)

    def _open_reader(
        self, dtype: torch.dtype | None, isolates: bool, collates_whole: bool, reading: Reading | None, info: WorkerInfo
    ) -> BatchReader:
        if self._copy is None or not self.loader.persistent_workers:
            feed = Feed(self.loader)
            name = "sampler" if self.loader.batch_sampler is None else "batch_sampler"
            self._copy = copy_loader(self.loader, dtype, generator=feed.generator, **{name: feed}), feed
            if reading:  # `nnlo check` also follows the `collate_fn` of a subclass
                install_proxy(self._copy[0], collates=is_plain(self.loader) or Observer.current is not None)
        return BatchReader(*self._copy, self.loader, info, isolates, collates_whole, reading)

    def _open_map_shard(
        self, order: PassOrder, read: Callable[[WorkerInfo], BatchReader], seed: int, info: WorkerInfo
    ) -> Shard:
        worker = WorkerRank(info.id, info.num_workers)
        reader = read(info)
        split = self.options.split if self.key == FIRST else None
        if order.later:
            return EndlessShard(order, reader, worker)
        if split is not None:
            return self._open_partition(order, reader, seed, split)
        if self.drops_last_step:
            steps = len(order.batches) // worker.world_size
            order = replace(order, batches=order.batches[: steps * worker.world_size])
        if (sampler := self.kept_sampler) is not None:
            order = replace(order, batches=restore_shards(order.batches, sampler))
        return RoundRobinShard(order, reader, worker)

    def _open_partition(self, whole: PassOrder, reader: BatchReader, seed: int, split: DataSplit) -> Shard:
        options = self.options
        worker, workers = options.worker
        number = whole.number
        parts = self.orders.draw_parts(whole, seed, split, workers)
        if not options.graph_batches:
            return PartitionShard(parts, reader, options.worker)
        rows = find_rows(self.loader)

        @cache
        def draw(repetition: int) -> PassOrder:
            if repetition == number:
                return parts[worker]
            return self.orders.draw_parts(self.orders.draw_repetition(whole, repetition), seed, split, workers)[worker]

        samples = math.inf if rows is None else len(rows)
        start, stop = (
            count_graph_batches(parts, samples, done, options.graph_batches) for done in (number, number + 1)
        )
        return GraphShard(parts, reader, options.worker, range(start, stop), draw)
