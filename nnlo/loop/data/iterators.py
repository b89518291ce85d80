"""Tracks the open iterators over prepared loaders, and finds the batches that a backward pass belongs to.

An iterator only reads until `run.backward` follows one of its batches. Only then does its pass count as training: the
next pass gets another order, and checkpoints hold the iterator's position.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from nnlo.errors import OptionsError
from nnlo.loop.data.contents import Contents, describe_contents, find_differences
from nnlo.loop.data.queue import ANY_DEPTH, WATCHED_BATCHES, BatchQueue, FetchedBatch
from nnlo.loop.data.reading import BatchMetadata
from nnlo.loop.data.shards import Shard
from nnlo.loop.data.source import LoaderSource, PassSeeds
from nnlo.observer import Observer
from nnlo.storage.serialize import Tree
from nnlo.tensors.structure import list_arrays
from nnlo.torch_compat import is_compiler_imported, outside_compiler


class IteratorState(Enum):
    OPEN = auto()
    EXHAUSTED = auto()  # it has yielded all batches, some of which may still wait in its queue
    REPEATED = auto()  # training goes on without a fetch, as behind `itertools.cycle`
    CLOSED = auto()  # the script has dropped it before its end


class Use(Enum):
    """Whether the script trains on an iterator's batches, or only reads them, as for an evaluation."""

    READING = auto()
    RESUMING = auto()  # it has trained on the pass before the checkpoint, and not yet since
    TRAINING = auto()


class Padding(IntEnum):
    """When a worker that has run out of batches gets a dummy batch, so that it can join the others' collectives."""

    IF_EMPTY = 0  # only a worker without any batch asks whether the others wait for it
    IF_AWAITED = 1  # every worker asks, since a model that needs all workers has run on a batch
    ALWAYS = 2  # the workers make a collective call for each batch


@dataclass(eq=False)
class LoaderIterator:
    """The state of one pass over a prepared loader, that is, of one `iter(loader)`.

    Attributes:
        epoch: The epoch of `Run.epochs` in which the script has asked for the iterator; None outside `Run.epochs`.
        shard: This worker's batches, from the first fetch on.
        is_threaded: Whether another thread than the script's fetches.
        evaluates: Whether the pass has begun without gradients, or on a loader that is not known to be trained on.
        earlier_reads: The previews and evaluations of the same loader before this pass in its epoch.
        sampler_epoch: The sampler's `epoch` when the pass began; None if it has none.
        first_asked: How many batches were waiting when the script first asked about its batch; 0 before that.
        is_joined: Whether the script has logged a result, or combined one across workers, within the pass.
        is_combined: Whether such a call has given the script a result for all workers' samples.
        collectives: The `count_script_collectives` when the pass began.
        dataset_requests: The source's `dataset_requests` when the pass began.
        stepped: The shard's position after the batches of the last optimizer step.
        contents: The dataset's fingerprint when training on the pass began, to compare workers and resumed runs.
    """

    source: LoaderSource
    epoch: int | None
    shard: Shard = field(init=False)
    seeds: PassSeeds = field(init=False)
    queue: BatchQueue = field(default_factory=BatchQueue)
    state: IteratorState = IteratorState.OPEN
    use: Use = Use.READING
    padding: Padding = Padding.IF_EMPTY
    is_threaded: bool = False
    evaluates: bool = False
    earlier_reads: int = 0
    sampler_epoch: int | None = None
    first_asked: int = 0
    is_joined: bool = False
    is_combined: bool = False
    collectives: float = 0
    dataset_requests: int = 0
    stepped: int = 0
    contents: Contents = field(default_factory=dict)

    @property
    def is_open(self) -> bool:
        return self.state is IteratorState.OPEN

    @property
    def is_exhausted(self) -> bool:
        return self.state in (IteratorState.EXHAUSTED, IteratorState.REPEATED)

    @property
    def is_trained(self) -> bool:
        return self.use is Use.TRAINING

    @property
    def is_active(self) -> bool:
        """Whether the script may still use a batch of this iterator: it is open, or prefetched batches remain."""
        return self.is_open or (self.is_exhausted and bool(self.queue.waiting))

    @property
    def has_asked_for_dataset(self) -> bool:
        """Whether the script has taken the loader's `dataset` since the pass began, as for its length."""
        return self.source.dataset_requests > self.dataset_requests

    @property
    def has_steps_left(self) -> bool:
        """Whether the pass has batches that no optimizer step has followed, also if the script has dropped it."""
        return self.stepped != self.shard.steps and (self.is_active or not self.is_exhausted)

    @property
    def spans_epochs(self) -> bool | None:
        """Whether the script goes on with this pass in a new epoch; None until that is known."""
        return self.epoch is None or self.source.spans_epochs

    @property
    def prefetch_depth(self) -> int:
        """How many batches the script fetches before it needs them."""
        return self.source.prefetch_depth or 0

    @property
    def may_be_ahead(self) -> bool:
        """Whether several batches are waiting, and nothing says whether the script holds them or has skipped them."""
        return self.source.prefetch_depth is None and not self.is_threaded and len(self.queue.waiting) > 1

    @property
    def current(self) -> FetchedBatch:
        """The batch that the script is working on, which with prefetching is not the latest batch fetched."""
        return self.queue.find_current(ANY_DEPTH if self.is_exhausted or self.is_threaded else self.prefetch_depth)

    def ask_current(self) -> FetchedBatch:
        """Return the script's current batch, on which a result depends.

        An evaluation has no loss to show that it fetches ahead. So it is refused with an OptionsError if it asks about
        one batch after another, but has not begun to do so at its first batch.
        """
        waiting = len(self.queue.waiting)
        self.first_asked = self.first_asked or waiting
        is_late = 1 < self.first_asked <= WATCHED_BATCHES
        if self.evaluates and self.may_be_ahead and is_late and waiting == self.first_asked + 1:
            raise OptionsError(_describe_depth("an evaluation", self.first_asked, "result"))
        return self.current

    def note_join(self) -> None:
        """Record that the script has logged a result of its current batch, or combined one across workers."""
        self.is_joined = True
        self.ask_current()

    def pad_every_step(self) -> None:
        """Give every worker a batch in every step of this pass, a dummy if need be, as each step has a collective."""
        if self.padding is not Padding.ALWAYS:
            self.padding = Padding.ALWAYS
            self.shard.cut_last_step(self.source.least_part)

    def note_contents(self) -> None:
        if not self.source.is_stream:
            self.contents = describe_contents(self.source.loader.dataset)

    def note_caches(self) -> None:
        """Record in `source.caches` which of the dataset's lists and arrays have changed in this unfinished pass."""
        if self.contents and not self.is_exhausted:
            self.source.caches.update(find_differences(self.contents, describe_contents(self.source.loader.dataset)))

    def list_steady_contents(self) -> Contents:
        """Return the dataset's fingerprint without the lists and arrays that reading changes, such as caches."""
        self.note_caches()
        return {name: numbers for name, numbers in self.contents.items() if name not in self.source.caches}

    def state_dict(self) -> Tree:
        """Return this pass's position for a checkpoint, not counting prefetched batches. The keys are a file format."""
        waiting = len(self.queue.waiting)
        return {
            "loader": self.source.key,
            "index": self.queue.fetched - waiting,
            "earlier_reads": self.earlier_reads,
            "batch_size": self.source.batch_size,
            "contents": self.list_steady_contents(),
            "spans_epochs": self.spans_epochs,
            "sampler_epoch": self.sampler_epoch,
            **self.seeds.state_dict(),
            **self.shard.state_dict(max(0, self.shard.position - waiting)),
        }


class LossBatches(NamedTuple):
    """The batches that a backward pass belongs to.

    Attributes:
        new: For each iterator, the batch that no backward pass has taken yet. The first of them weights the loss.
        ended: Iterators that the script has read and left since the last backward pass, as `next(iter(loader))`.
        samples: The number of samples that the history counts.
        weight: The weight of the loss in means over the workers.
        is_known: Whether the batches are from a prepared loader or from `Run.split`.
        is_summed: Whether the workers' losses are added, instead of averaged by `weight`.
        divisor: With split batches, the count that the loss is a mean over, such as its tokens. The workers' parts
            are then weighted by their divisors instead of `weight`, unless some worker's divisor is NaN.
        reads_terms: Whether the terms of the loss are to count by their own divisors; see `LoopTerms`.
        is_zipped: Whether the loss may have terms of several loaders, and the script has not named its batch.
    """

    new: dict[LoaderIterator, FetchedBatch]
    ended: list[LoaderIterator]
    samples: int
    weight: float
    is_known: bool = True
    is_summed: bool = False
    divisor: float | None = None
    reads_terms: bool = False
    is_zipped: bool = False


def _describe_depth(subject: str, fetched: int, use: str) -> str:
    return (
        f"{subject} has fetched {fetched} batches before its first {use}: write run.prepare(loader, "
        f"ahead={fetched - 1}) if it prefetches, or run.prepare(loader, ahead=0) if it skips batches"
    )


class Iterators:
    """Tracks all prepared loaders and their iterators, and matches each backward pass with its batches.

    Attributes:
        sources: The loaders by their keys, as long as the script has them.
        open: The iterators that have begun, and have neither ended nor been closed.
        trained: The iterators that the script trains on.
        lead: The main training iterator: its batches weight the losses, and the workers meet at its end.
        latest: The iterator that has yielded the last batch, or has just ended.
        draining: The exhausted iterator whose batch a prefetcher has given the script, until the next fetch.
        unjoined: The last iterator that was read to its end without training, until the workers combine its results.
            Its samples weight a `val_` metric that is logged meanwhile.
        of_last_loss: The iterators of the last backward pass.
        drawn: The queue of the batch slices that `Run.split` has returned for training.
        drawn_size: The size of the largest global batch that `Run.split` has got for training.
        reads: How often each loader has been read in this epoch, without training and outside the training passes.
        resumed: For each loader, the saved positions from which passes go on.
        padding_tracker: Runs while the script holds both a padding (dummy) batch and a real batch; else None.
    """

    def __init__(self) -> None:
        self.sources: weakref.WeakValueDictionary[str, LoaderSource] = weakref.WeakValueDictionary()
        self.open: dict[LoaderIterator, None] = {}
        self.trained: list[LoaderIterator] = []
        self.lead: LoaderIterator | None = None
        self.latest: LoaderIterator | None = None
        self.draining: LoaderIterator | None = None
        self.unjoined: LoaderIterator | None = None
        self.of_last_loss: list[LoaderIterator] = []
        self.drawn = BatchQueue()
        self.drawn_size = 0
        self.reads: Counter[str] = Counter()
        self.resumed: dict[str, list[Tree]] = {}
        self.padding_tracker: PaddingTracker | None = None
        self._latest_trained: LoaderIterator | None = None
        self._sizes: list[int] = []  # of the batches of the last backward pass
        self._advanced: dict[LoaderIterator, None] = {}  # since the last backward pass, by their last fetches
        self._batches: Any = WeakIdKeyDictionary()  # by each of their tensors
        self._saved_sources: dict[str, list[Any]] = {}
        self._saved_draws: dict[str, Tree] | None = {}

    def add_source(self, source: LoaderSource) -> None:
        self.sources[source.key] = source
        source.load_draws(self._saved_draws)
        if saved := self._saved_sources.pop(source.key, None):
            source.passes, source.trains, depth, source.spans_epochs = saved
            source.prefetch_depth = source.prefetch_depth if depth is None else depth

    def end_processes(self) -> None:
        for source in self.sources.values():
            source.end_processes()

    # Fetches.

    def advance(self, iterator: LoaderIterator) -> None:
        """Record that the script has asked `iterator` for a batch, which the next backward pass may then take."""
        self.latest = iterator
        if iterator.is_trained:
            self._latest_trained = iterator
        if iterator.source.trains is False:
            return
        for earlier in self.trained:
            earlier.queue.is_advanced |= earlier.source is iterator.source and earlier.is_exhausted
        iterator.queue.is_advanced = True
        self._advanced.pop(iterator, None)
        self._advanced[iterator] = None

    def append(self, queue: BatchQueue, batch: Any, metadata: BatchMetadata) -> FetchedBatch:
        """Add a batch that the script is about to get to `queue`, index it by its tensors, and return its entry."""
        if Observer.current and metadata.rows:
            Observer.current.see_batch(batch, metadata.rows, metadata.global_samples)
        arrays = list_arrays(batch)
        entry = queue.append(arrays, metadata.samples, metadata.share)
        entry.rows = metadata.rows or slice(0, metadata.samples or metadata.count_padding())
        for array in arrays:
            self._batches[array] = entry
        return entry

    @outside_compiler
    def track_padding(self) -> None:
        """Run the `padding_tracker` if the script may hold both a dummy batch and a real batch; otherwise stop it."""
        held = list(self.drawn.waiting)
        for iterator in {*self.open, *self.trained}:
            if iterator.is_active and iterator.queue.fetched:
                held += [iterator.current] if iterator.evaluates and not iterator.is_trained else iterator.queue.waiting
        if len({batch.samples > 0 for batch in held}) < 2:
            self.stop_tracking()
            return
        self.padding_tracker = self.padding_tracker or PaddingTracker()
        self.padding_tracker.add((array, not batch.samples) for array, batch in self._batches.items() if batch in held)

    def stop_tracking(self) -> None:
        if self.padding_tracker:
            self.padding_tracker.running.close()
            self.padding_tracker = None

    def forget_reading(self, keeps_training_loaders: bool = True) -> None:
        """Forget the iterators that were only read, so that the next loss is not attributed to their batches."""
        for iterator in list(self._advanced):
            if not (iterator.is_trained or (keeps_training_loaders and iterator.source.trains and iterator.is_active)):
                del self._advanced[iterator]

    @property
    def repeated(self) -> LoaderIterator | None:
        """The exhausted iterator whose batches the script presumably reuses, as by `itertools.cycle`; else None."""
        for iterator in self.trained:
            has_just_ended = iterator is self._latest_trained and iterator.is_exhausted and iterator.queue.fetched > 1
            if has_just_ended or iterator.state is IteratorState.REPEATED:
                return iterator
        return None

    # Backward passes.

    def list_advanced(self) -> list[LoaderIterator]:
        """Return the iterators that have a new batch for the next backward pass, with training loaders first."""
        found = []
        for iterator in self.trained:
            takes_next = iterator.queue.is_advanced or iterator.is_threaded
            if iterator.is_active and iterator.queue.waiting and takes_next:
                found.append(iterator)
        for iterator in reversed(list(self._advanced)):
            numbers = [other.seeds.number for other in found if other.source is iterator.source]
            is_replaced = any(number <= iterator.seeds.number for number in numbers)
            if iterator.is_active and iterator.queue.waiting and not (iterator.is_trained or is_replaced):
                found.append(iterator)
        if len(found) > 1:
            keys = list(self.sources)
            found.sort(key=lambda other: (not other.source.trains, keys.index(other.source.key), other.seeds.number))
        return found

    def select(self, batch: Any, samples: float | None) -> LossBatches:
        """Return the batches that a backward pass belongs to, given `Run.backward`'s arguments. Call `take` next."""
        named = None if batch is None else self.find_batch(batch)
        if batch is not None and named is None:
            raise OptionsError(
                "run.backward(): batch= is not from a prepared loader: give the object that the loader has yielded, or "
                "one of its tensors before any conversion"
            )
        new = self._find_new_batches(named)
        ended = self._list_ended(new)
        self._remember_loss(new, ended)

        sizes = [named.samples, *self._sizes] if named else self._sizes
        if not sizes and self.drawn.fetched:
            sizes = [self.drawn.find_current(0).samples]
        if not sizes:
            return self._guess_batches(new, ended, samples)
        weight = sizes[0] if samples is None or not any(sizes) else samples
        return LossBatches(new, ended, sizes[0] or max(sizes), weight)

    def _find_new_batches(self, named: FetchedBatch | None) -> dict[LoaderIterator, FetchedBatch]:
        """Return `LossBatches.new`. `named` is the batch that the script has given `Run.backward`, if any.

        Raises:
            OptionsError: If several batches of a loader are waiting, and nothing tells which of them the loss is for.
        """
        new = {}
        for iterator in self.list_advanced():
            if iterator.may_be_ahead and named:  # loaders that are zipped are equally far ahead
                iterator.source.prefetch_depth = named.queue.fetched - 1 - named.index
            elif iterator.may_be_ahead:
                fault = _describe_depth("the loop", len(iterator.queue.waiting), "run.backward()")
                raise OptionsError(f"{fault}; for groups of batches, write run.backward(loss, batch=batch)")
            iterator.queue.is_advanced = True
            new[iterator] = iterator.current
        return self._put_first(named, new) if named else new

    def _list_ended(self, new: dict[LoaderIterator, FetchedBatch]) -> list[LoaderIterator]:
        """Return `LossBatches.ended`. If there are `new` batches, only iterators read after the first batch count."""
        advanced = list(self._advanced)
        if first := next(iter(new), None):
            advanced = advanced[advanced.index(first) + 1 :] if first in advanced else []
        return [iterator for iterator in advanced if not (iterator.is_active or iterator.is_trained)]

    def _remember_loss(self, new: dict[LoaderIterator, FetchedBatch], ended: list[LoaderIterator]) -> None:
        """Record the iterators and batch sizes of a loss. A further loss for the same batches keeps the last record."""
        if new or not any(iterator.is_open or iterator is self.draining for iterator in self.of_last_loss):
            self.of_last_loss = list(new)
            self._sizes = [entry.samples for entry in new.values()]
        for left in ended:
            if left.queue.fetched == 1 and (self._sizes or left.source.trains):  # as by `next(iter(loader))`
                self._sizes.append(left.queue.samples)

    def _guess_batches(
        self, new: dict[LoaderIterator, FetchedBatch], ended: list[LoaderIterator], samples: float | None
    ) -> LossBatches:
        """Return the result of `select` for a loss that follows no fetch: its batch is reused, or unknown to nnlo."""
        size = weight = 1
        if repeated := self.repeated:
            repeated.state = IteratorState.REPEATED
            size = repeated.queue.largest
            weight = size if repeated.source.batch_size else 1
        if samples is None:
            return LossBatches(new, ended, size, weight, bool(repeated))
        return LossBatches(new, ended, max(1, round(samples)), samples, bool(repeated))

    def find_batch(self, batch: Any) -> FetchedBatch | None:
        """Return the queue entry of a fetched batch, given the batch or any of its tensors; None if it is unknown.

        A tensor that all batches share points to the newest batch, so the oldest match is taken.
        """
        arrays = list_arrays(batch)
        found: list[FetchedBatch] = [self._batches[array] for array in arrays if array in self._batches]
        if found:
            return min((entry for entry in found if entry.queue is found[0].queue), key=lambda entry: entry.index)
        for iterator in reversed([*self.trained, *self._advanced]):
            for entry in reversed([iterator.queue.taken, *iterator.queue.waiting]):
                if entry.yielded is batch and batch is not None:
                    return entry
        return None

    def list_arrays(self) -> list[Any]:
        """Return the tensors of fetched batches that are still alive."""
        return list(self._batches.keys())

    def list_held(self, reading: LoaderIterator | None) -> list[FetchedBatch]:
        """Return the batches that the script may be working on, beginning with that of `reading`."""
        iterators = [*filter(None, [reading]), *self.list_advanced()]
        iterators += [iterator for iterator in self.of_last_loss if iterator.is_active]
        iterators += [iterator for iterator in self._advanced if iterator.state is IteratorState.CLOSED]
        held = [iterator.current for iterator in iterators] + [self.drawn.find_current(0), *self.drawn.waiting]
        return [batch for batch in dict.fromkeys(held) if batch.size]

    def _put_first(
        self, named: FetchedBatch, new: dict[LoaderIterator, FetchedBatch]
    ) -> dict[LoaderIterator, FetchedBatch]:
        """Return `new` with the batch from `Run.backward(batch=)` first, in place of its loader's current batch."""
        begun = [other for other in self.open if other.source.trains]  # a group may reach into the next pass
        known = (*self.trained, *self._advanced, *begun)
        iterator = next((other for other in known if other.queue is named.queue), None)
        if iterator is None or iterator.state is IteratorState.CLOSED:
            return new
        source = iterator.source
        if iterator.is_open and not iterator.is_threaded:
            source.prefetch_depth = max(source.prefetch_depth or 0, iterator.queue.fetched - 1 - named.index)
        source.prefetch_depth = source.prefetch_depth or 0
        if new.pop(iterator, None) is None:
            new = {other: entry for other, entry in new.items() if other.source is not source}
        return new if named is iterator.queue.taken else {iterator: named, **new}

    def take(self, batches: LossBatches) -> None:
        """Remove the batches of a backward pass from their queues, and mark their iterators as trained on."""
        self._saved_draws = self._saved_draws and {}  # loaders that are prepared from now on are new
        for iterator in batches.ended:
            iterator.source.count_training(iterator.seeds)
        for iterator in self.of_last_loss:
            iterator.source.awaits_loss = False
        for iterator, batch in batches.new.items():
            iterator.queue.take(batch)
            if not iterator.is_trained:
                self.begin_training(iterator, list(batches.new))
        for iterator in list(self._advanced):
            if iterator.is_trained or not (iterator.is_active and iterator.is_threaded):
                self._advanced.pop(iterator, None)
        if first := next(iter(batches.new), None):
            self.lead = self.lead or first
            self.draining = first if first.is_exhausted else self.draining
        if self.unjoined and (self.unjoined.is_trained or (self.unjoined.source.trains and not batches.new)):
            self.unjoined = None  # the script trains on `list(loader)`

    def note_step(self) -> None:
        """Record that an optimizer has stepped, so that all batches taken by backward passes so far are done."""
        for iterator in self.trained:
            iterator.stepped = iterator.shard.position - len(iterator.queue.waiting)
        if self.drawn.waiting:
            self.drawn.take(self.drawn.waiting[-1])

    def begin_training(self, iterator: LoaderIterator, partners: Sequence[LoaderIterator] = ()) -> None:
        """Mark `iterator` as trained on. It replaces earlier iterators over the same loader, except its `partners`."""
        source = iterator.source
        iterator.use = Use.TRAINING
        iterator.stepped = max(0, iterator.shard.position - len(iterator.queue.waiting) - 1)
        source.trains = True
        source.count_training(iterator.seeds)
        self.resumed.pop(source.key, None)
        self.reads[source.key] = min(self.reads[source.key], iterator.earlier_reads)
        for other in list(self.trained):
            is_dropped = other.is_open or source.spans_epochs is None
            if other.source is source and other.epoch != iterator.epoch and is_dropped:
                source.spans_epochs = False
            if not other.is_active or (other.source is source and other not in partners):
                self.trained.remove(other)
        self.trained.append(iterator)
        if self.lead not in self.trained:
            self.lead = iterator
        iterator.shard.begin_training()

    # Epochs and checkpoints.

    def skip_dropped_batches(self) -> None:
        """At an epoch's end, count as done the batch of a cycled loader that `zip` drops when a later loader ends."""
        for iterator in list(self.open):
            is_cycled = iterator.is_trained or (iterator.source.spans_epochs and not iterator.evaluates)
            if is_cycled and not iterator.is_threaded:
                iterator.queue.keep_last(iterator.prefetch_depth)
                if not iterator.is_trained:
                    self.begin_training(iterator)

    def end_epoch(self) -> None:
        self.stop_tracking()
        self.lead = None
        self._latest_trained = None
        self.resumed = {key: states for key, states in self.resumed.items() if states[0]["spans_epochs"]}

    def state_dict(self) -> Tree:
        """Return all loaders' positions and shuffle states for a checkpoint. The keys are part of the file format.

        If "draws" is None, batch orders follow the run's seed, and not the loaders' generators.
        """
        sources = dict(self._saved_sources)
        for key, source in self.sources.items():
            if source.passes:
                sources[key] = [source.passes, source.trains, source.prefetch_depth, source.spans_epochs]
        passes = [iterator.state_dict() for iterator in self.trained if iterator.is_active]
        passes += [saved["own"] or saved["all"][0] for states in self.resumed.values() for saved in states]
        draws = self.save_draws()
        return {
            "loaders": sources,
            "passes": passes,
            "draws": None if self._saved_draws is None else draws,
            "drawn_size": self.drawn_size,
        }

    def save_draws(self) -> dict[str, Tree]:
        return {key: source.save_draws() for key, source in self.sources.items()}

    def follow_draws(self, first: dict[str, Tree]) -> None:
        """Adopt the first worker's shuffle states, from its `save_draws`, so that all workers' next orders agree."""
        for key, source in self.sources.items():
            if key in first:
                source.follow_draws(first[key])

    def load_draws(self, state: Tree) -> None:
        """Restore each loader's generator and its count of evaluation passes from the checkpoint's `state`."""
        self._saved_draws = state.get("draws")
        for source in list(self.sources.values()):
            source.load_draws(self._saved_draws)

    def load_state_dict(self, state: Tree, all_passes: Sequence[Tree], is_own: bool) -> None:
        """Restore the loaders' saved positions; `all_passes` are the unfinished passes of all workers.

        `is_own` says that the workers are the same as in the saved run, so that `state` is this worker's own.
        """
        self._saved_sources = dict(state["loaders"])
        self.drawn_size = state.get("drawn_size", 0)
        self.resumed = {}
        for source in list(self.sources.values()):
            self.add_source(source)
        for saved in state["passes"]:
            same = [other for other in all_passes if all(other[key] == saved[key] for key in ("loader", "number"))]
            position = {**saved, "all": same, "own": saved if is_own else None}
            self.resumed.setdefault(saved["loader"], []).append(position)


class PaddingTracker(TorchFunctionMode):
    """Tells which tensors derive from a padding (dummy) batch, while a worker holds both a dummy and a real batch.

    The tracker passes a mark from a batch's tensors to every tensor computed from them. Marking slows torch down, so
    it is used only in those rare steps. The tracker is active from its creation until `running` is closed.
    """

    def __init__(self) -> None:
        super().__init__()
        self._marks: Any = WeakIdKeyDictionary()
        self.running = ExitStack()
        self.running.enter_context(self)
        if is_compiler_imported():  # compiled code would pass on no marks
            self.running.enter_context(torch.compiler.set_stance("force_eager"))

    def add(self, tensors: Iterable[tuple[Any, bool]]) -> None:
        """Mark each tensor, given as a pair of the tensor and whether it belongs to a padding (dummy) batch."""
        for tensor, is_padding in tensors:
            self._marks[tensor] = {is_padding}

    def read(self, value: Any) -> set[bool]:
        """Return the marks of the tensors in `value`: True if derived from a dummy batch, False if from a real one."""
        return set().union(*(self._marks.get(tensor, ()) for tensor in _list_tensors(value)))

    def forget(self, tensors: Iterable[Tensor]) -> None:
        """Remove the marks of tensors that are the same on all workers, such as the results of a gather."""
        for tensor in tensors:
            self._marks.pop(tensor, None)

    def __torch_function__(
        self, function: Any, types: Any, arguments: Sequence[Any] = (), keywords: Mapping[str, Any] | None = None
    ) -> Any:
        result = function(*arguments, **keywords or {})
        if marks := self.read([arguments, list((keywords or {}).values())]):
            for tensor in _list_tensors(result):
                self._marks[tensor] = marks
        return result


def _list_tensors(value: Any) -> list[Tensor]:
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in _list_tensors(item)]
    return [value] if isinstance(value, Tensor) else []
