"""The loaders that `Run.prepare` returns, and what happens when the script asks one for a batch."""

from __future__ import annotations

import copy
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakSet

from torch import nn
from torch.utils.data import DataLoader

from nnlo.comm.torch_group import count_group_ranks
from nnlo.compatibility import OTHER_SPLIT, refuse
from nnlo.logs import warn_once
from nnlo.loop.course import Clock, Course
from nnlo.loop.data.contents import find_differences
from nnlo.loop.data.deals import SharedDeal
from nnlo.loop.data.orders import find_rows
from nnlo.loop.data.passes import Pass
from nnlo.loop.data.reading import Ticket, is_plain
from nnlo.loop.data.source import FIRST, LoaderSource, Sharing
from nnlo.loop.driver import RoleDriver
from nnlo.loop.handover import Stage, Stepping, Turn
from nnlo.loop.meetings import Meetings, name_loader
from nnlo.loop.seeding import Seeding
from nnlo.loop.state import LoopState
from nnlo.runtime.worker_info import WorkerInfo
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.structure import to_device
from nnlo.torch_compat import BATCH_NORMS


class PreparedLoader:
    """Yields this worker's share of a DataLoader's batches, on its device. Other attributes are the DataLoader's."""

    _source: LoaderSource
    _fetcher: Fetcher

    def __init__(self, source: LoaderSource, fetcher: Fetcher) -> None:
        vars(self).update(_source=source, _fetcher=fetcher, loader=source.loader)

    def __getattr__(self, name: str) -> Any:
        if name == "loader":  # while the object is being copied
            raise AttributeError(name)
        if name == "state_dict" and hasattr(self.loader, name):
            return self._read_state
        return getattr(self.loader, name)

    def _read_state(self) -> Any:
        warn_once(
            "state_dict() of a prepared loader does not have its position, since nnlo deals the batches out: to "
            "resume, give nnlo.init() checkpoint= and restore="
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
        """The samples in the current batch of this loader; 0 for a filler batch."""
        return self._fetcher.count_samples(self._source)


class _SizedIterator:
    """Has the length of its loader, as torch's iterators do."""

    def __init__(self, batches: Iterator[Any], loader: PreparedLoader) -> None:
        self._batches = batches
        self._loader = loader

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return len(self._loader)


class Fetcher:
    """Gives the script its batches. A fetch completes the turn of the batch before, if the script has trained on that.

    Attributes:
        first: The first loader that is prepared to train on.
        before_end: Called when the script has used all batches of the leading pass.
    """

    def __init__(
        self,
        driver: RoleDriver,
        state: LoopState,
        meetings: Meetings,
        course: Course,
        seeding: Seeding,
        sharing: Sharing,
    ) -> None:
        self._driver = driver
        self._handover = driver.handover
        self._state = state
        self._passes = state.passes
        self._meetings = meetings
        self._course = course
        self._seeding = seeding
        self._sharing = sharing
        self._thread = threading.current_thread()
        self._prepared: Counter[str] = Counter()
        self._unbegun: WeakSet[Pass] = WeakSet()
        self._open: dict[Pass, None] = {}
        self._resuming: dict[LoaderSource, WeakSet[Pass]] = {}  # the only passes that may go on from a checkpoint
        self._knows_fillers = False
        self._has_trained = False  # since the last fetch
        self.first: LoaderSource | None = None
        self.before_end: Callable[[], None] = lambda: None
        course.on_start.append(self._follow_start)
        driver.at_end.callback(state.passes.end_processes)

    def prepare(self, loader: DataLoader[Any], trains: bool | None, ahead: int | None) -> PreparedLoader:
        when = self._course.moment
        self._prepared[when] += 1
        if self.first is None and trains is not False and self._handover.stage is Stage.SETUP:
            source = self.first = LoaderSource(loader, FIRST, True, ahead)
            source.set_epoch(0)
        else:
            source = LoaderSource(loader, f"{when}, {self._prepared[when]}", trains, ahead)
        self._passes.add_source(source)
        source.follow_group(self._driver.place.workers, is_scripts=self._driver.has_scripts_group)
        if self._driver.is_like_torchrun and not (source.is_stream or self._sharing.split):
            source.drops_last_step = getattr(loader.batch_sampler, "drop_last", False)
        return PreparedLoader(source, self)

    def count_batches(self, source: LoaderSource) -> int:
        return source.count_batches(self._driver.place)

    # The current batch.

    def find_reading(self) -> Pass | None:
        """The pass whose batch the script has fetched last; None if that pass has ended."""
        latest = self._passes.latest
        if latest is None or not latest.is_trained:
            return latest if latest is not None and latest.is_active else None
        return self.find_training()

    def find_training(self) -> Pass | None:
        """The leading pass, or the one that a backward pass would make that, while the script has a batch of it."""
        lead = self._passes.lead
        if lead is not None and (lead.is_active or self._handover.turn is not None):
            return lead
        sources = (one for one in self._passes.find_sources() if one.source.trains)
        return self._passes.last_tail or next(sources, None)

    def count_samples(self, source: LoaderSource | None = None) -> int:
        """The samples in the current batch of a loader, or of any."""
        self._knows_fillers = True
        candidates = (self.find_reading(), self.find_training(), *reversed(self._open))
        if source is None:
            return next((one.current.samples for one in candidates[:2] if one), self._passes.kept_batch_size)
        return next((one.current.samples for one in candidates if one and one.source is source), source.last_samples)

    def keep_in_step(self, one: Pass) -> None:
        """The workers make a common call for a batch of this pass, so each needs one in every step."""
        if not one.is_in_step:
            one.is_in_step = True
            self._cut_last_step(one)

    def _cut_last_step(self, one: Pass) -> None:
        has_batch_norm = any(
            isinstance(part, BATCH_NORMS) for part in nn.ModuleList(self._state.objects.modules).modules()
        )
        one.deal.keep_in_step(one.source.find_least_part(has_batch_norm and bool(one.source.trains)))

    # A pass.

    def iterate(self, source: LoaderSource) -> Iterator[Any]:
        one = Pass(source, self._state.epoch if self._course.clock is Clock.EPOCHS else None)
        partners = sum(other.source is source for other in self._unbegun)  # as in zip(loader, loader)
        self._unbegun.add(one)
        return self._yield_batches(one, partners)

    def _yield_batches(self, one: Pass, partners: int) -> Iterator[Any]:
        self._unbegun.discard(one)
        self._begin(one, partners)
        # A loop over a plain range draws the random numbers of its first step before it calls nnlo.
        may_begin_training = self._handover.stage is Stage.SETUP and one.source is self.first and not one.is_threaded
        if may_begin_training and self._state.objects.modules:
            self._seeding.use_workers()
        self._open[one] = None
        try:
            while batches := self._fetch(one):
                yield batches.pop()
        finally:
            del self._open[one]
            one.is_open = False
            one.deal.close()
            if may_begin_training and self._handover.stage is Stage.SETUP:
                self._seeding.use_scripts()

    def _begin(self, one: Pass, partners: int) -> None:
        source = one.source
        passes = self._passes
        one.is_threaded = threading.current_thread() is not self._thread
        if not (one.is_threaded or partners):
            self._course.begin_pass()
        if self._course.clock is Clock.EPOCHS:
            one.earlier_reads = 0 if one.epoch is None else passes.reads[source.key] - partners
            passes.reads[source.key] += 1
        one.number = max(source.passes, one.epoch or 0) + partners
        self._deal(one, self._find_saved(one, partners))

    def _find_saved(self, one: Pass, partners: int) -> Tree | None:
        """The position in a checkpoint from which this pass goes on, if there is one."""
        states = self._passes.resumed.get(one.source.key, [])
        if partners >= len(states) or one not in self._resuming.get(one.source, [one]):
            return None
        saved = states[partners]
        if saved["spans_epochs"] or (self._state.is_within_epoch and one.earlier_reads >= saved["earlier_reads"]):
            return saved
        if saved["spans_epochs"] is None and not self._state.is_within_epoch:
            self._meetings.warn("--restore: a pass over a loader was left open at the end of an epoch, and begins anew")
        return None

    def _deal(self, one: Pass, saved: Tree | None) -> None:
        source = one.source
        place = self._driver.place
        if saved is not None:
            one.number = saved["number"]
            if self._course.clock is not Clock.EPOCHS:
                source.set_epoch(one.number)
        elif source.is_resumed and self._course.clock is not Clock.EPOCHS and source.read_epoch() in range(one.number):
            source.is_resumed = False
            self._meetings.warn(
                f"--restore: the sampler has the epoch {source.read_epoch()} in pass {one.number}, and repeats an "
                "earlier order, since a counter of your own starts over: leave set_epoch to nnlo"
            )
        first_step = self._state.step
        with suppress(TypeError, NotImplementedError):  # a stream or a sampler may have no length
            first_step = one.number * source.count_batches(place)
        info = WorkerInfo(*place, self._state.epoch if self._course.clock is Clock.EPOCHS else one.number, first_step)
        models = nn.ModuleList(self._state.objects.list_trained())
        one.seed = self._seeding.seed
        one.deal = source.deal(one.number, one.seed, info, self._sharing, parameter_dtype(models), not one.is_threaded)
        if source.trains and self._handover.stepping is Stepping.AVERAGED:
            self._cut_last_step(one)
            # A prefetcher may come to the last step before the first backward pass.
            one.is_in_step |= bool(saved or source.ahead or one.is_threaded)
        if saved is not None:
            self._resume(one, saved)

    def _resume(self, one: Pass, saved: Tree) -> None:
        source = one.source
        source.is_resumed = True
        if source.has_own_batches and saved["own"] is None:
            self._meetings.warn("--restore: a loader that shards itself starts its pass over, since the workers differ")
        one.is_resumed = True
        one.fetched = saved["index"]
        old_size = saved.get("batch_size")
        if old_size and source.batch_size not in (0, old_size):
            one.deal.load_state_dict(one.deal.convert_states(saved["all"], old_size, source.batch_size), None)
        else:
            one.deal.load_state_dict(saved["all"], saved["own"])
        if saved["own"] is None and type(one.deal) is SharedDeal:
            one.fetched = one.deal.fit_rest(source.drops_last_step)
        if one.epoch is not None and not saved["spans_epochs"]:
            self._course.reload()
            self._meetings.warn(
                f"--restore: the epoch goes on with batch {one.fetched}, as run.batch_index does; enumerate() and "
                "sums of your own start over. An inner loop over range(n) takes all n steps again, unless it is "
                "range(run.step, (epoch + 1) * n)"
            )
        one.note_contents()
        for name in find_differences(saved.get("contents", {}), one.list_steady_contents())[:1]:
            self._meetings.warn(
                f"--restore: {name} is not as it was at the checkpoint, so this pass may repeat some samples and "
                "miss others: make it depend on the epoch alone, as by sorting it before each shuffle"
            )

    def _follow_start(self, _: object) -> None:
        """Passes that have begun before the training go on with its seed, and from their places in its checkpoint."""
        if not self._driver.has_scripts_group:  # the workers of GPUs have one now
            for source in list(self._passes.sources.values()):
                source.follow_group(self._driver.place.workers, is_scripts=False)
        for one in self._open:
            saved = self._find_saved(one, 0)
            if one.is_threaded or not (saved["spans_epochs"] if saved else one.seed != self._seeding.seed):
                continue
            taken = one.deal.position
            one.deal.close()
            self._deal(one, saved)
            if saved:
                one.fetched += taken
                self._meetings.warn("--restore: a batch that was fetched before the loop is one from the very start")
            for _ in range(taken):
                one.deal.take()

    def _fetch(self, one: Pass) -> list[Any]:
        """The next batch in a list, which is empty at the end of the pass."""
        while True:
            if not one.is_threaded:
                self._complete_turn(one)
            is_halted = one.is_trained and self._course.is_halted and not self._course.is_finished
            taken = None if is_halted else one.deal.take() or self._take_filler(one)
            self._passes.note_fetch(one)
            if taken is not None:
                batch, ticket = taken
                one.add(batch, ticket)
                return [batch if self._driver.device.type == "cpu" else to_device(batch, self._driver.device)]
            if not self._end(one):
                return []

    def _complete_turn(self, one: Pass) -> None:
        handover = self._handover
        course = self._course
        self._passes.last_tail = None
        if handover.stage is Stage.TRAINING and (one.source.trains or self._driver.engine.has_trained):
            self._driver.engine.restart_timer()
        is_next = self._has_trained and (one.is_trained or self._is_after_end(one))
        has_skipped = one is self._passes.lead and one.is_fresh and bool(one.pending)
        if not (is_next or has_skipped):
            return
        self._has_trained = False
        self._state.count_step()
        self._meetings.end_turn()
        if one is self._passes.lead and one.deal.position != one.deal.steps:
            course.leave_sync_point()
        self._passes.forget_reading(keeps_training_loaders=not is_next)
        if has_skipped:
            one.use_current()
            if handover.stage is Stage.TRAINING and not course.is_halted:
                handover.turn = Turn(one.current.samples)
                self._meetings.end_turn()
        elif one in course.opening_passes and one.deal.position != one.deal.steps:
            course.pause_if_wanted()
        if one.epoch not in (None, self._state.epoch):
            one.source.spans_epochs = True

    def _is_after_end(self, one: Pass) -> bool:
        """Whether the script has left the pass of its last turn, and begins another."""
        return not one.fetched and self._passes.lead is None and self._handover.turn is None

    def _take_filler(self, one: Pass) -> tuple[Any, Ticket] | None:
        deal = one.deal
        if one.is_in_step and deal.steps is not None:
            is_needed = deal.position < deal.steps
        else:
            may_be_awaited = deal.is_short or (one.is_evaluated_together and not deal.has_equal_counts)
            is_unknown = one.is_in_step or (may_be_awaited and not (one.is_trained or one.is_resumed))
            is_needed = is_unknown and not one.is_threaded and self._meetings.is_followed(one)
        if not is_needed:
            return None
        one.is_in_step = True
        if not self._knows_fillers and one.fetched:
            self._meetings.warn(
                "the last step of a pass has no samples for this worker, which gets a filler batch. nnlo leaves that "
                "out of gradients, logs, run.mean() and run.gather(): in sums of your own, count by run.samples",
                everywhere=True,
            )
        return deal.take_filler()

    def _end(self, one: Pass) -> bool:
        """This worker has no more batches; returns whether it gets some of a lost worker."""
        passes = self._passes
        if not (one.is_threaded and one.source.trains):
            one.keep_pending(one.ahead if one.is_joined else one.source.ahead or 0)
        if one.is_resumed and not (one.is_trained or one.samples):
            passes.begin_training(one)
            self._course.opening_passes.append(one)
            for other in (*self._open, *self._unbegun):  # zip() drops these, and their positions with them
                self._resuming.setdefault(other.source, WeakSet()).add(other)
        if one is passes.lead and not (one.pending or one.is_threaded):
            self.before_end()
            if self._course.end_pass(one):
                return True
        elif one.is_trained and self._course.clock is not Clock.EPOCHS:
            one.source.set_epoch(one.source.passes)
        elif not (one.is_trained or one.pending) and one.deal.place.workers > 1:
            self._meetings.has_read = True
            if not (one.is_joined or count_group_ranks()):
                self._meetings.unjoined = one
        one.note_caches()
        one.is_exhausted = True
        return False

    # Training.

    def use(self, sources: Sequence[Pass], ended: Sequence[Pass], has_samples: bool) -> None:
        """A backward pass belongs to the current batches of `sources`; `has_samples` if the script has counted them."""
        passes = self._passes
        course = self._course
        new = [one for one in sources if not one.is_trained]
        for one in new:
            self._learn_lead(one)
        passes.use(sources, ended)
        self._has_trained = True
        if sources and passes.lead is None:
            passes.lead = sources[0]
        if sources and sources[0].is_exhausted:
            passes.last_tail = sources[0]
        if course.is_halted:
            return
        if course.turns == 1 and course.clock is not Clock.STEPS:
            course.opening_passes += [one for one in new if one.epoch is not None or course.clock is Clock.PASSES]
        for one in new:
            if one is passes.lead and course.turns == 1 and passes.resumed.keys() - passes.sources.keys():
                self._meetings.warn("--restore: the checkpoint is from within another loader, so this one starts over")
            self._begin_training(one, is_alone=len(sources) == 1)
        if not has_samples and any(abs(one.current.share - sources[0].current.share) > 1e-9 for one in sources):
            self._meetings.warn(
                "the batches of two loaders are shared unequally among the workers, and the loss counts by the first: "
                "give each loss its own run.backward(loss, samples=loader.samples)",
                everywhere=True,
            )
        self._check_kept_batches([*ended, *passes.trained], sources, has_samples)

    def _learn_lead(self, one: Pass) -> None:
        """The first backward pass on a loader shows how far the script fetches ahead."""
        if one.source.ahead is not None or one.is_threaded:
            return
        one.source.ahead = one.observe_ahead()
        if len(one.pending) > 1 and (one.deal.place.workers > 1 or self._sharing.has_checkpoints):
            self._meetings.warn(
                f"the loop has taken {len(one.pending)} batches before its first run.backward(), and nnlo assumes that "
                f"it fetches ahead by {one.ahead}: say how far with run.prepare(loader, ahead={one.ahead})"
            )

    def _begin_training(self, one: Pass, is_alone: bool) -> None:
        source = one.source
        deal = one.deal
        roles = self._driver.roles
        if not one.is_resumed and (deal.place.workers > 1 or self._sharing.has_checkpoints):
            self._course.comparison.note_pass(one)
        if deal.place.workers == 1:
            return
        if self._handover.stepping is Stepping.AVERAGED:
            self.keep_in_step(one)
        if one is not self._passes.lead:
            return
        if roles.follower:
            roles.follower.take_arrived()
        split = self._sharing.split
        if split and split.name != "even" and (source is not self.first or find_rows(source.loader) is None):
            refuse(OTHER_SPLIT, split=split)
        may_share = is_alone and not (split or one.is_threaded or one.is_exhausted) and is_plain(source.loader)
        if roles.claims and may_share and type(deal) is SharedDeal and self._course.clock is not Clock.STEPS:
            deal.share_by_speed(partial(self._claim, name_loader(one), one.number))

    def _claim(self, loader: int, number: int, in_turn: int, batches: int) -> tuple[int, range]:
        self._course.leave_sync_point()
        claims = self._driver.roles.claims
        if claims is None or self._course.is_halted:
            return in_turn, range(batches, batches)
        answer: tuple[int, range] = self._driver.ask(partial(claims.claim, loader, number, in_turn, batches))
        return answer

    def _check_kept_batches(self, candidates: Sequence[Pass], sources: Sequence[Pass], has_samples: bool) -> None:
        """Warn if the script trains on batches of a pass that has ended, where their sizes or their position matter."""
        for one in candidates:
            if not one.is_exhausted or one.is_joined or one in sources or one is self._passes.last_tail:
                continue
            if not one.is_kept:
                continue
            if self._meetings.unjoined is one:
                self._meetings.unjoined = None
            if (one.is_uneven and not has_samples) or (one.is_trained and self._sharing.has_checkpoints):
                self._meetings.warn(
                    "the loop trains on batches that it has kept, as itertools.cycle() and list() do, so nnlo knows "
                    "neither their sizes nor their position: write `while True: yield from loader`",
                    everywhere=one.is_uneven,
                )
