"""The loaders that `Run.prepare` returns, and what happens when the script asks one for a batch."""

from __future__ import annotations

import copy
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, NoReturn
from weakref import WeakSet

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

from nnlo.combinations import OTHER_SIZES, OTHER_SPLIT, OWN_SHARDS, UNSPLIT_LOADER, UNSPLIT_LOSS, refuse
from nnlo.comm.torch_group import count_group_ranks
from nnlo.comm.unasked_group import count_script_collectives
from nnlo.data.cut import SampleSizes
from nnlo.data.datasets.micro_batches import CollatedMicroBatches
from nnlo.data.datasets.sharded import ShardedLoader
from nnlo.errors import OptionsError
from nnlo.loop.data.contents import mark_batch
from nnlo.loop.data.iterators import IteratorState, LoaderIterator, LossBatches, Padding, Use
from nnlo.loop.data.joined import join_shards
from nnlo.loop.data.orders import find_rows
from nnlo.loop.data.reading import BatchMetadata, is_plain
from nnlo.loop.data.shards import RoundRobinShard
from nnlo.loop.data.source import FIRST, LoaderSource, ShardingOptions
from nnlo.loop.diagnostics.comparison import OWN_SHUFFLE
from nnlo.loop.generators import LOOSE_PART
from nnlo.loop.handover import MicroStep, Stage
from nnlo.loop.progress import LoopStatus, Progress
from nnlo.loop.rendezvous import name_loader
from nnlo.loop.roles.engine import Activity
from nnlo.manager.setup.batch_cut import with_least_part
from nnlo.manager.setup.held_generators import save_loop_generators
from nnlo.model.global_batch.time_axis import watch_time_axis
from nnlo.observer import Observer
from nnlo.resolve.keywords import name_keywords_in_errors
from nnlo.resolve.training import training_options
from nnlo.runtime.worker_info import WorkerInfo
from nnlo.storage.serialize import Tree
from nnlo.tensors.gather.parts import ListMemory
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.staging import Staging


class PreparedLoader(ShardedLoader):
    """Yields this worker's share of a DataLoader's batches, on its device. Other attributes are the DataLoader's."""

    _source: LoaderSource
    _fetcher: Fetcher

    def __init__(self, source: LoaderSource, fetcher: Fetcher) -> None:
        vars(self).update(_source=source, _fetcher=fetcher, loader=source.loader)

    def __getattr__(self, name: str) -> Any:
        if name in ("loader", "_source"):  # while the object is being copied
            raise AttributeError(name)
        if name == "state_dict" and hasattr(self.loader, name):
            return self._read_state
        self._source.dataset_requests += name == "dataset"
        return getattr(self.loader, name)

    def _read_state(self) -> Any:
        if self._fetcher.is_within_pass(self._source):
            raise OptionsError(
                "state_dict() of a prepared loader lacks its position within a pass, since nnlo shards the batches: "
                "call it between passes, or give nnlo.init() checkpoint= and restore="
            )
        return copy.copy(self.loader).state_dict()  # which may begin a pass of its own

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.loader, name, value)

    def __len__(self) -> int:
        return self._fetcher.count_batches(self._source)

    def __iter__(self) -> Iterator[Any]:
        return _SizedIterator(self._fetcher.iterate(self._source), self)

    @property
    def samples(self) -> int:
        """The size of this worker's current batch of this loader; 0 for a padding (dummy) batch."""
        return self._fetcher.count_samples(self._source)

    def count_shards(self) -> int:
        return self._source.options.worker.world_size

    def get_loop(self) -> LoopStatus:
        return self._fetcher.status

    @contextmanager
    def keep_generators(self) -> Iterator[None]:
        shared = None if self.get_loop().has_ended else self._source.generator
        undoing = shared.undo_draws() if shared else nullcontext()
        with save_loop_generators(self.loader), undoing, self._fetcher.shard_scores.ignoring():
            yield

    def join_shards(self, dtype: torch.dtype, predicts: bool, allows_shard: bool) -> object:
        return join_shards(self._source, dtype, predicts, allows_shard)


class _SizedIterator:
    """An iterator that supports `len()`, as the iterators of a DataLoader do."""

    def __init__(self, batches: Iterator[Any], loader: PreparedLoader) -> None:
        self._batches = batches
        self._loader = loader

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return len(self._loader)


def _may_be_awaited(iterator: LoaderIterator) -> bool:
    """Return whether a worker that has run out of batches must ask if the others still make a collective call."""
    shard = iterator.shard
    has_used_no_batch = iterator.queue.fetched <= (iterator.source.prefetch_depth or 0) > 0
    if has_used_no_batch and shard.steps is not None and not count_group_ranks():
        return shard.position < shard.steps  # the others have to go on to their first call
    return shard.is_short or (iterator.padding is Padding.IF_AWAITED and not shard.has_equal_counts)


def _refuse_time_axis(finding: str) -> NoReturn:
    raise OptionsError(
        f"mode='split': {finding}: put the samples first, and transpose them in the loop; or prepare a "
        "DataLoader of single samples, without collate_whole"
    )


class Fetcher:
    """Fetches the batches of all prepared loaders, and tracks which batch the script is working on.

    A fetch also tells the worker role that the script is done with the previous training batch.

    Attributes:
        first: The first loader that is prepared to train on.
        splitter: Cuts each global batch into the workers' slices, with `split_batches`; else None.
        gathered_lists: What is known of the lists that the script gathers, which may be those of its batches.
        has_own_collation: Whether the user's code makes the batches of some loader that may be trained on.
        on_part: Called before the script gets slices of batches, with an ExitStack that closes after their use.
    """

    def __init__(self, progress: Progress, options: ShardingOptions) -> None:
        self._progress = progress
        self._driver = progress.driver
        self._handover = progress.driver.handover
        self._state = progress.state
        self._iterators = progress.state.iterators
        self._rendezvous = progress.rendezvous
        self._warnings = progress.warnings
        self._options = options
        self.status = LoopStatus(progress)
        self.shard_scores = progress.state.shard_scores
        self.splitter = options.splitter
        self._thread = threading.current_thread()
        self._staging = None if self._driver.device.type == "cpu" else Staging(self._driver.device)
        self._prepared: Counter[str] = Counter()
        self._unbegun: WeakSet[LoaderIterator] = WeakSet()
        self._open = self._iterators.open
        self._resuming: dict[LoaderSource, WeakSet[LoaderIterator]] = {}  # only these may take a saved position
        self._has_trained = False  # whether a backward pass has run since the last fetch
        self.first: LoaderSource | None = None
        self.gathered_lists = ListMemory()
        self._time_axis_watches = self._driver.at_end.enter_context(ExitStack())
        self._has_stepped = False
        self.has_own_collation = False
        self.on_part: Callable[[ExitStack], None] = lambda until: None
        self._driver.at_close.callback(setattr, self, "on_part", self.on_part)
        progress.on_start.append(self._follow_start)
        self._driver.at_end.callback(self._iterators.end_processes)
        self._driver.at_end.callback(self._iterators.stop_tracking)

    def prepare(self, loader: DataLoader[Any] | PreparedLoader, trains: bool | None, ahead: int | None) -> Any:
        """Wrap a DataLoader, or the prepared loader of an earlier run, in a `PreparedLoader` of this run."""
        if isinstance(loader, PreparedLoader):
            return loader if loader._fetcher is self else self.prepare(loader.loader, trains, ahead)
        moment = self._progress.policy.moment
        self._prepared[moment] += 1
        is_first = self.first is None and trains is not False and self._handover.stage is Stage.SETUP
        key = FIRST if is_first else f"{moment}, {self._prepared[moment]}"
        source = LoaderSource(loader, key, is_first or trains, ahead, self._options, self._driver.is_like_torchrun)
        if is_first:
            if self.splitter and source.batch_size and self.splitter.ready_size not in (None, source.batch_size):
                raise OptionsError(f"the loader has batch_size={source.batch_size}: drop nnlo.init()'s batch=")
            self.first = source
            source.set_epoch(0)
        source.follow_group(self._driver.worker.world_size, is_scripts=self._driver.has_scripts_group)
        source.share_generator(self._iterators.sources.values(), self._gather_states)
        self._iterators.add_source(source)
        self.has_own_collation |= trains is not False and not source.stacks
        return PreparedLoader(source, self)

    def sort_by_size(self, loader: PreparedLoader, sizes: SampleSizes) -> None:
        """Have the training passes over `loader` sort and cut their batches by `sizes`. All workers call this."""
        self._progress.end_pass_if_over()
        answers = self._rendezvous.exchange("prepares a loader with sample_sizes", zlib.crc32(sizes.values.data))
        if len({answer.value for answer in answers}) > 1:
            refuse(OTHER_SIZES)
        loader._source.sizes = sizes
        loader._source.trains = True

    def _gather_states(self, own: torch.Tensor) -> list[torch.Tensor]:
        self._progress.end_pass_if_over()
        call = "prepares a loader with a generator, or begins a pass after seeding the generator"
        return [answer.value for answer in self._rendezvous.exchange(call, own)]

    def count_batches(self, source: LoaderSource) -> int:
        return source.count_batches(self._driver.worker, len(source.all_batches))

    def is_within_pass(self, source: LoaderSource) -> bool:
        """Return whether a pass over `source` is unfinished; False while nnlo saves, since it keeps the position."""
        shards = [iterator.shard for iterator in self._open if iterator.source is source]
        return any(shard.position != shard.steps for shard in shards) and not self._state.objects.is_internal

    # The current batch.

    def note_drawn_part(self, part: Any, samples: int) -> None:
        """Record a local batch of `Run.split`, whose lists no loader has stacked, for later gathers."""
        self._state.close_scores()
        self.gathered_lists.stacks = False
        self.gathered_lists.note_batch(part, samples)
        self._watch_time_axis(part, samples)

    def _watch_time_axis(self, part: Any, rows: int) -> None:
        """Until the first step, refuse a slice of a collated batch if the models read its first axis as the time."""
        self._has_stepped |= self._progress.micro_steps > 0
        if self._has_stepped:
            self._time_axis_watches.close()
        elif self._driver.worker.world_size > 1 and not Observer.current:  # `nnlo check` gives its own answer
            watch = watch_time_axis(self._state.objects.modules, part, rows, _refuse_time_axis)
            self._time_axis_watches.enter_context(watch)

    def find_reading(self) -> LoaderIterator | None:
        """Return the iterator of the script's latest batch, for training or not; None if the script is done with it."""
        latest = self._iterators.latest
        if latest is None or not latest.is_trained:
            return latest if latest is not None and latest.is_active else None
        return self.find_training()

    def find_training(self) -> LoaderIterator | None:
        """Return the iterator of the current training batch, or of the batch that a backward pass would take now."""
        lead = self._iterators.lead
        if lead is not None and (lead.is_active or self._handover.micro_step is not None):
            return lead
        advanced = (iterator for iterator in self._iterators.list_advanced() if iterator.source.trains)
        return self._iterators.draining or next(advanced, None)

    def count_samples(self, source: LoaderSource | None = None) -> int:
        """Return the size of this worker's current batch from `source`, or by default from any loader."""
        for iterator in (self.find_reading(), self.find_training(), *reversed(self._open if source else ())):
            if iterator and source in (None, iterator.source):
                return iterator.ask_current().samples
        if source is not None:
            return source.last_batch.samples if source.last_batch else 0
        repeated = self._iterators.repeated
        is_current = repeated and (repeated is self._iterators.latest or repeated.state is IteratorState.REPEATED)
        if repeated and is_current and not self._iterators.drawn.fetched:
            return repeated.queue.largest
        return self._iterators.drawn.find_current(0).samples

    # The start of a pass.

    def iterate(self, source: LoaderSource) -> Iterator[Any]:
        iterator = LoaderIterator(source, self._progress.policy.epoch)
        partners = sum(other.source is source for other in self._unbegun)  # as in zip(loader, loader)
        self._unbegun.add(iterator)
        if any(other.source.trains for other in self._unbegun):
            for other in self._unbegun:
                other.source.is_zipped = True
        source.note_iterator(iterator)
        return self._yield_batches(iterator, partners)

    def _yield_batches(self, iterator: LoaderIterator, partners: int) -> Iterator[Any]:
        self._unbegun.discard(iterator)
        with name_keywords_in_errors(training_options):
            self._begin(iterator, partners)
        # A loop over a plain range draws the random numbers of its first step before it calls nnlo.
        may_start = self._handover.stage is Stage.SETUP and iterator.source is self.first and not iterator.is_threaded
        if may_start and self._state.objects.modules:
            self._progress.seeding.begin_stream()
        self._open[iterator] = None
        try:
            with name_keywords_in_errors(training_options), ExitStack() as until_end:
                if iterator.shard.is_split:
                    self.on_part(until_end)
                yield from self._yield_timed(iterator)
        finally:
            del self._open[iterator]
            if iterator.is_open:
                iterator.state = IteratorState.CLOSED
            iterator.shard.close()
            if may_start and self._handover.stage is Stage.SETUP:
                self._progress.seeding.end_stream()
            if not iterator.is_threaded:
                generators = self._state.generators
                if iterator.is_active and not iterator.evaluates:  # prefetched batches still need the worker's state
                    generators.hold(LOOSE_PART)
                elif iterator.is_trained:
                    generators.release_others(self._iterators.trained)
                generators.release(iterator)
                self._iterators.track_padding()

    def _yield_timed(self, iterator: LoaderIterator) -> Iterator[Any]:
        """Yield the batches. A batch that is not trained on is timed as validation, until the next fetch."""
        while True:
            trace = self._driver.trace
            began = trace.now()
            micro_steps = self._progress.micro_steps
            resumes = self._driver.resumes
            batches = self._fetch(iterator)
            if not batches:
                return
            yield batches.pop()
            has_gone_on = (micro_steps, resumes) != (self._progress.micro_steps, self._driver.resumes)
            if iterator.evaluates and not (iterator.is_trained or iterator.is_threaded or has_gone_on):
                trace.add("evaluation", began)

    def _take(self, iterator: LoaderIterator) -> tuple[Any, BatchMetadata] | None:
        if iterator.is_threaded or (iterator.evaluates and not iterator.is_trained):
            return iterator.shard.take()
        with self._driver.trace.span("batch wait"):
            return iterator.shard.take()

    def _begin(self, iterator: LoaderIterator, partners: int) -> None:
        source = iterator.source
        progress = self._progress
        iterator.collectives, iterator.dataset_requests = count_script_collectives(), source.dataset_requests
        iterator.is_threaded = threading.current_thread() is not self._thread
        if not (iterator.is_threaded or partners):
            progress.end_pass_if_over()
            progress.count_skipped_pass()
            progress.policy.begin_pass()
        if progress.policy.epoch is not None:
            iterator.earlier_reads = 0 if iterator.epoch is None else self._iterators.reads[source.key] - partners
            if partners or self._iterators.lead is None:  # a resumed script does not repeat a read within a pass
                self._iterators.reads[source.key] += 1
            if not (progress.micro_steps or iterator.is_threaded):
                self._state.values.note("epoch")
        if saved := self._find_saved(iterator, partners):
            self._resume(iterator, saved)
            return
        stage = self._handover.stage
        iterator.evaluates = evaluates = not (source.trains and torch.is_grad_enabled()) or stage is Stage.DONE
        can_meet = (self._driver.allreduce or stage is Stage.SYNC_POINT) and source.trains and not iterator.is_threaded
        gather = self._gather_states if can_meet else lambda own: [own]
        number = max(source.passes, iterator.epoch or 0) + partners
        iterator.seeds = source.seed_pass(iterator, progress.seeding.seeds.training, number, evaluates, gather)
        iterator.sampler_epoch = source.read_epoch()
        self._open_shard(iterator)

    def _open_shard(self, iterator: LoaderIterator) -> None:
        source = iterator.source
        worker = self._driver.worker
        number = iterator.seeds.number
        epoch = self._progress.policy.epoch
        step = source.find_step(worker, number)
        info = WorkerInfo(*worker, number if epoch is None else epoch, self._state.step if step is None else step)
        dtype = parameter_dtype(nn.ModuleList(self._state.objects.list_trained()))
        if source.sizes:  # the script may prepare its models after the loader
            source.sizes = with_least_part(source.sizes, nn.ModuleList(self._state.objects.modules))
        iterator.shard = source.open_shard(iterator.seeds, info, dtype, may_seed=not iterator.is_threaded)
        if iterator.is_threaded and source.trains and self.splitter and self.splitter.schedule.is_automatic:
            self._warnings.warn("batch_shares='auto' has no effect on a loader that a thread reads: list the shares")
        if source.trains and self._rendezvous.is_lockstep:
            iterator.shard.cut_last_step(source.least_part)
            # A prefetcher may come to the last step before the first backward pass.
            if iterator.use is Use.RESUMING or source.prefetch_depth or iterator.is_threaded:
                iterator.pad_every_step()

    def _find_saved(self, iterator: LoaderIterator, partners: int) -> Tree | None:
        """Return the checkpointed position from which `iterator` should resume; None if it starts anew."""
        states = [] if self._state.passes.to_skip else self._iterators.resumed.get(iterator.source.key, [])
        if partners >= len(states) or iterator not in self._resuming.get(iterator.source, [iterator]):
            return None
        saved = states[partners]
        if saved["spans_epochs"] or (self._state.is_within_epoch and iterator.earlier_reads >= saved["earlier_reads"]):
            return saved
        return None

    def _resume(self, iterator: LoaderIterator, saved: Tree) -> None:
        source = iterator.source
        iterator.use = Use.RESUMING
        iterator.seeds = source.resume_pass(iterator, self._progress.seeding.seeds.training, saved)
        index = saved["index"]
        if self._progress.policy.epoch is None:
            source.set_epoch(saved["number"])
        iterator.sampler_epoch = saved.get("sampler_epoch")
        with source.use_sampler_epoch(iterator.sampler_epoch):
            self._open_shard(iterator)
        shard = iterator.shard
        old_size = saved.get("batch_size")
        if old_size and source.batch_size not in (0, old_size):
            if shard.is_split:
                raise OptionsError(
                    f"restore: the saved run had a global batch of {old_size}: give the loader that size"
                )
            shard.load_state_dict(shard.convert_states(saved["all"], old_size, source.batch_size), None)
        else:
            shard.load_state_dict(saved["all"], saved["own"])
        if saved["own"] is None and type(shard) is RoundRobinShard:
            index = shard.fit_rest(source.drops_last_step)
        iterator.queue.renumber(index)
        if self._progress.policy.epoch is not None:
            self._progress.reload()
        iterator.note_contents()
        self._warnings.check_resumed_pass(iterator, saved)

    def _follow_start(self, _: object) -> None:
        """Once training starts, reopen the open iterators with the run's seed, or at their checkpointed positions."""
        seed = self._progress.seeding.seeds.training
        if not self._driver.has_scripts_group:  # the workers of GPUs have one now
            for source in list(self._iterators.sources.values()):
                source.follow_group(self._driver.worker.world_size, is_scripts=False)
        for iterator in self._open:
            saved = self._find_saved(iterator, 0)
            if iterator.is_threaded or not (saved["spans_epochs"] if saved else iterator.seeds.seed != seed):
                continue
            taken = iterator.shard.position
            iterator.shard.close()
            iterator.seeds.seed = seed
            if saved:
                self._resume(iterator, saved)
                self._warnings.warn(
                    "restore: a batch that was fetched before the loop comes from the start of the data, not from the "
                    "checkpoint's position"
                )
            else:
                self._open_shard(iterator)
            for _ in range(taken):
                iterator.shard.take()

    # A fetch.

    def _fetch(self, iterator: LoaderIterator) -> list[Any]:
        """Fetch this worker's next batch, move it to the device, and add it to the iterator's queue.

        Returns:
            `[batch]`, or `[]` at the end of the pass. The caller pops the batch, so that no variable keeps it alive.
        """
        workers = 1 if iterator.shard.is_split else iterator.shard.worker.world_size
        step_batches = workers if self._rendezvous.is_lockstep or workers == 1 else None
        self._progress.count_skipped_pass()
        while iterator.is_open:
            if not iterator.is_threaded:
                self._state.generators.hold(iterator)
                self._leave_batch(iterator)
                iterator.queue.release_batches(bool(iterator.source.trains))
            iterator.queue.release_unused()
            iterator.source.count_fetch(iterator.seeds, iterator.queue.fetched, step_batches, iterator.is_trained)
            is_halted = iterator.is_trained and self._progress.is_halted and not self._progress.is_finished
            taken = None if is_halted else self._take(iterator) or self._take_padding(iterator)
            self._iterators.advance(iterator)
            if taken is not None:
                batch, metadata = taken
                if iterator.shard.cuts_rows:
                    self._watch_time_axis(batch, metadata.samples)
                batch = self._upload(batch, iterator)
                entry = iterator.source.last_batch = self._iterators.append(iterator.queue, batch, metadata)
                entry.yielded = batch if iterator.source.trains is not False and torch.is_grad_enabled() else None
                self.gathered_lists.stacks = iterator.source.stacks
                self.gathered_lists.note_batch(batch, entry.size)
                if metadata.micro_batches:
                    micro_batches = CollatedMicroBatches(metadata.micro_batches, metadata.micro_rows)
                    entry.collate = partial(self._upload, micro_batches, iterator)
                    entry.marks = mark_batch(batch)
                if not iterator.is_threaded:
                    self._iterators.track_padding()
                iterator.source.awaits_loss |= not iterator.evaluates
                if not (iterator.evaluates or iterator.is_threaded):
                    self._state.close_scores()
                if iterator.use is Use.READING and iterator.shard.ends_within(iterator.queue.fetched):
                    iterator.source.count_whole_pass(iterator.seeds)
                if self._state.has_checkpoints and self._begins_step(iterator):
                    self._progress.watch.begin_step()
                return [batch]
            self._end(iterator)
        return []

    def _begins_step(self, iterator: LoaderIterator) -> bool:
        """Return whether a fetch from `iterator` begins a step. Within `Run.steps`, the loop's body does."""
        keys = self._state.passes.keys
        trains = (iterator.is_trained or not iterator.evaluates) and (iterator.source.key in keys or not keys)
        return trains and not (iterator.is_threaded or self._progress.policy.counts_steps)

    def _upload(self, batch: Any, iterator: LoaderIterator) -> Any:
        if self._staging is None:
            return batch
        worker = self._driver.allreduce
        if worker and not (self._staging.has_streams or iterator.is_threaded):
            worker.rendezvous.read_postponed()  # later, the host would wait for this batch's kernels too
        staged = self._staging.start_batch(batch, remembers=False, may_change=not iterator.source.loader.pin_memory)
        return self._staging.finish_batch(staged)

    def _leave_batch(self, iterator: LoaderIterator) -> None:
        """Before a fetch, tell the worker role that the script has trained on or skipped its previous batch."""
        handover = self._handover
        progress = self._progress
        iterators = self._iterators
        queue = iterator.queue
        iterators.draining = None
        if iterator.is_trained and progress.policy.epoch not in (None, iterator.epoch):
            iterator.source.spans_epochs = True
        if handover.stage is Stage.TRAINING:
            engine = self._driver.engine
            if iterator.source.trains or engine.activity is Activity.TRAINING:
                engine.restart_timer()
            if not iterator.is_trained:
                engine.heartbeats.send_if_due()
        is_next_pass = not queue.fetched and iterators.lead is None and handover.micro_step is None
        is_next = self._has_trained and (iterator.is_trained or is_next_pass)
        skips = iterator is iterators.lead and queue.is_advanced and len(queue.waiting) > iterator.prefetch_depth
        if not (is_next or skips):
            return
        self._has_trained = False
        self._state.count_step()
        self._rendezvous.end_micro_step()
        if iterator is iterators.lead and iterator.shard.position != iterator.shard.steps:
            progress.leave_sync_point()
        iterators.forget_reading(keeps_training_loaders=not is_next)
        if skips:
            queue.take(iterator.current)
            if handover.stage is Stage.TRAINING and not progress.is_halted:
                handover.micro_step = MicroStep(queue.taken.samples)
                self._rendezvous.end_micro_step()
        passes = self._state.passes
        begins_step = is_next and not skips and iterator.is_trained and iterator.source.key in passes.keys
        if begins_step and not progress.is_halted and passes.has_more:
            if self._state.has_checkpoints and not progress.policy.can_resume:
                self._warnings.warn_of_waiting_checkpoint()
            progress.pause_if_wanted()

    def _take_padding(self, iterator: LoaderIterator) -> tuple[Any, BatchMetadata] | None:
        """Return a dummy batch if this worker has run out while others still need it for collectives; else None."""
        shard = iterator.shard
        if iterator.padding is Padding.ALWAYS and shard.steps is not None:
            is_needed = shard.position < shard.steps
        else:
            may_be_awaited = iterator.use is Use.READING and _may_be_awaited(iterator)
            is_unknown = iterator.padding is Padding.ALWAYS or may_be_awaited
            is_needed = is_unknown and not iterator.is_threaded and self._rendezvous.is_followed(iterator)
        if not is_needed:
            return None
        iterator.padding = Padding.ALWAYS
        return shard.take_padding()

    def _end(self, iterator: LoaderIterator) -> None:
        """Handle the end of this worker's batches. The iterator stays open if it gets a lost worker's batches."""
        source = iterator.source
        queue = iterator.queue
        source.count_whole_pass(iterator.seeds)
        if not (iterator.is_threaded and source.trains):
            queue.keep_last(iterator.prefetch_depth)
        goes_on = self._progress.policy.counts_steps and torch.is_grad_enabled()  # a step may reach into the next pass
        if iterator.use is Use.RESUMING and (goes_on or not (queue.samples or queue.waiting)):
            self._iterators.begin_training(iterator)
            self._state.passes.note_resumed_end(iterator)
            for other in (*self._open, *self._unbegun):  # zip() drops these, and their positions with them
                self._resuming.setdefault(other.source, WeakSet()).add(other)
        ends_pass = iterator is self._iterators.lead and not (queue.waiting or iterator.is_threaded)
        if ends_pass:
            self._rendezvous.reduce_gradients()
            if self._progress.policy.end_pass(iterator):
                return
        elif iterator.is_trained and self._progress.policy.epoch is None:
            source.set_epoch(source.passes)
        elif not (iterator.is_trained or queue.waiting) and iterator.shard.worker.world_size > 1:
            self._warnings.has_read = True
            if not iterator.is_joined:
                self._iterators.unjoined = iterator
            if self._state.objects.modules and not (self._state.is_in_train_mode or iterator.is_threaded):
                self.shard_scores.add(iterator)
        iterator.note_caches()
        iterator.state = IteratorState.EXHAUSTED
        if ends_pass:
            self._progress.note_end_of_pass()

    # Training.

    def train_on(self, batches: LossBatches) -> None:
        """Record that a backward pass consumes `batches`, and count their iterators as training passes."""
        if self.splitter:
            self._check_split(batches)
        new = [iterator for iterator in batches.new if not iterator.is_trained]
        for iterator in new:
            if not iterator.is_threaded:
                iterator.source.prefetch_depth = iterator.prefetch_depth
        fresh = [iterator for iterator in new if iterator.use is Use.READING]
        if not self._progress.policy.counts_steps:
            self._state.passes.note_loss(list(batches.new))
        self._iterators.take(batches)
        for iterator in fresh:
            if iterator.shard.worker.world_size > 1 or self._state.has_checkpoints:
                self._progress.comparison.note_pass(iterator)
        self._has_trained = True
        for iterator in () if self._progress.is_halted else new:
            self._begin_training(iterator, is_alone=len(batches.new) == 1)

    def _check_split(self, batches: LossBatches) -> None:
        """With `split_batches`, raise OptionsError unless the loss comes from slices of the same global batches."""
        if not batches.is_known:
            refuse(UNSPLIT_LOSS)
        if len(batches.new) > 1 and len({iterator.source.sizes is None for iterator in batches.new}) > 1:
            self._warnings.warn(
                "sample_sizes sorts the batches of only one of the loaders behind this loss: if their rows belong "
                "together, prepare each of them with the same sample_sizes"
            )
        for iterator in batches.new:
            splitter = iterator.source.splitter
            is_cut_for_evaluation = splitter is not None and splitter is not self.splitter
            if is_cut_for_evaluation or not iterator.shard.is_split:
                refuse(UNSPLIT_LOADER)
            if not (iterator.is_trained or self._progress.is_halted):
                self._warnings.check_batch_size(iterator.source.batch_size)
                answers = self._rendezvous.exchange("begins a pass", iterator.shard.describe_order(), iterator)
                if not np.allclose([answer.value for answer in answers], answers[0].value, rtol=1e-4):
                    refuse(OWN_SHARDS, fault=f"a prepared loader yields other batches on each worker ({OWN_SHUFFLE})")

    def _begin_training(self, iterator: LoaderIterator, is_alone: bool) -> None:
        source = iterator.source
        shard = iterator.shard
        progress = self._progress
        iterators = self._iterators
        roles = self._driver.roles
        if progress.micro_steps == 1 and iterators.resumed.keys() - iterators.sources.keys():
            self._warnings.warn("restore: the checkpoint is from within another loader, so this loader starts over")
        if self._rendezvous.is_lockstep:
            iterator.pad_every_step()
        if shard.worker.world_size == 1 or iterator is not iterators.lead:
            return
        if roles.follower:
            roles.follower.take_arrived()
        split = self._options.split
        if split and split.name != "even" and (source is not self.first or find_rows(source.loader) is None):
            refuse(OTHER_SPLIT, split=split)
        is_fixed = split or iterator.is_threaded or iterator.is_exhausted or progress.policy.counts_steps
        if roles.claims and is_alone and not is_fixed and is_plain(source.loader) and type(shard) is RoundRobinShard:
            shard.share_by_speed(partial(self._claim, name_loader(iterator), iterator.seeds.number))

    def _claim(self, loader: int, number: int, in_turn: int, batches: int) -> tuple[int, range]:
        self._progress.leave_sync_point()
        claims = self._driver.roles.claims
        if claims is None or self._progress.is_halted:
            return in_turn, range(batches, batches)
        answer: tuple[int, range] = self._driver.ask(partial(claims.claim, loader, number, in_turn, batches))
        return answer
