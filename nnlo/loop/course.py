"""The course of a user's own loop: its start, the ends of its passes, epochs and steps, and its end."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from enum import Enum, auto
from functools import partial

import numpy as np

from nnlo.compatibility import ENDED, RANGE_RESUME, refuse
from nnlo.errors import OptionsError
from nnlo.loop.comparison import Comparison
from nnlo.loop.data.deals import SharedDeal
from nnlo.loop.data.passes import Pass
from nnlo.loop.driver import RoleDriver
from nnlo.loop.handover import OPEN_END, Report, Stage, Stepping, Turn
from nnlo.loop.logs import Means
from nnlo.loop.meetings import END_EPOCH, END_PASS, END_PHASE, FINISH, FOLLOW, PAUSE, START, TRAIN, Meetings
from nnlo.loop.objects import OUTSIDE_LOOP
from nnlo.loop.roles.collectives import RECORD, Call
from nnlo.loop.roles.setup import Length
from nnlo.loop.seeding import Seeding, load_generators, save_generators
from nnlo.loop.state import LoopState
from nnlo.training.seeds import keep_random_state

#: A checkpoint waits for the step that ends an accumulation of gradients, but at most this many batches.
_MOST_DEFERRED_BATCHES = 256


class Clock(Enum):
    """What ends an epoch."""

    PASSES = auto()  # in a loop over a plain range, training on another pass
    EPOCHS = auto()  # `Run.epochs`
    STEPS = auto()  # within `Run.steps`, a validation


class _Numbers:
    """The numbers of epochs or steps. A `break` shows even if the script still holds this, as a progress bar does."""

    def __init__(self, numbers: Generator[int, None, None], on_break: Callable[[], None]) -> None:
        self._numbers = numbers
        self._on_break = on_break
        self._is_left = False

    def __next__(self) -> int:
        self._is_left = False
        return next(self._numbers)

    def __iter__(self) -> Iterator[int]:
        try:
            while (number := next(self, None)) is not None:
                yield number
        except GeneratorExit:
            self._is_left = True
            self._on_break()
            raise

    def close_if_left(self) -> None:
        if self._is_left:
            self._numbers.close()


class Course:
    """Follows the script through the training, and has the worker's role keep up with it.

    Args:
        driver: Resumes the role.
        state: The script's state.
        meetings: The calls of all workers.
        seeding: The random numbers.
        epochs: The option of that name, if it was given.

    Attributes:
        clock: What ends an epoch at present.
        before_start: Called before the training is set up.
        on_start: Called once the training is set up, with its length.
        at_finish: Is closed when the script ends the training.
        turns: The turns of this epoch.
        opening_passes: The passes that began with its first turn: the script's inner loop, within which it can resume.
        comparison: Compares the workers when the epoch ends.
        is_finished: Whether the script has ended the training.
    """

    def __init__(
        self, driver: RoleDriver, state: LoopState, meetings: Meetings, seeding: Seeding, epochs: int | None
    ) -> None:
        self._driver = driver
        self._handover = driver.handover
        self._state = state
        self._meetings = meetings
        self._seeding = seeding
        self._epochs = epochs
        self._phase = 0  # the phases that the script has left
        self._phase_clock: Clock | None = None  # of the last phase that it has begun
        self._iterators: weakref.WeakSet[_Numbers] = weakref.WeakSet()
        self._deferred_batches = 0
        self._has_ended_pass = False
        self._before_pass: tuple[Means, Callable[[], None]] | None = None
        self._trained_sums: list[list[float]] | None = None
        self._reload: ExitStack | None = None
        self.clock = Clock.PASSES
        self.before_start: Callable[[], None] = lambda: None
        self.on_start: list[Callable[[Length], None]] = []
        self.at_finish = ExitStack()
        self.turns = 0
        self.opening_passes: list[Pass] = []
        self.comparison = Comparison(state.objects, meetings)
        self.is_finished = False

    @property
    def is_halted(self) -> bool:
        """Whether nothing more is trained in this epoch."""
        worker = self._driver.allreduce
        is_cut_short = worker is not None and worker.collectives.is_cut_short
        return self._handover.stage is Stage.DONE or self._handover.is_over or is_cut_short

    @property
    def moment(self) -> str:
        """Where the script is, in words; this names what it prepares there."""
        if self.clock is Clock.PASSES:
            return OUTSIDE_LOOP
        return f"epoch {self._state.epoch}" if self.clock is Clock.EPOCHS else f"step {self._state.step}"

    # The start.

    def _start(self, length: Length | None, one: Pass | None = None) -> None:
        """Set the training up; without a length, end the run without any."""
        driver = self._driver
        if driver.group is None:
            driver.ask(partial(driver.servers.foresee, START))
            driver.serve()
        driver.ask(partial(driver.servers.tell, START))
        driver.servers.close()
        self._meetings.meet(START, one=one)
        driver.at_end.callback(self._seeding.use_scripts)
        if length is None:
            driver.resume()
            return
        self._state.objects.distributed.reshard()
        self.before_start()
        self._seeding.use_workers()
        driver.start(length, self._seeding.seed)
        self._seeding.fix(driver.roles.seed)
        for on_start in self.on_start:
            on_start(length)
        saved = driver.roles.restored
        driver.roles.restored = None
        if self._handover.stage is Stage.DONE:
            self._state.logs.clear()
        elif saved is not None and self.clock is Clock.PASSES:
            refuse(RANGE_RESUME)
        elif saved is not None:
            self._reload = ExitStack()
            self._reload.enter_context(keep_random_state())
            self._reload.callback(self._state.objects.load_late_objects)
            self._reload.callback(self._state.objects.load_trainable, saved["objects"])
            self._reload.callback(self._state.load_state_dict, saved)
            self._reload.callback(self._state.objects.save_tensors(with_parameters=True))
            self._reload.callback(self._state.objects.distributed.reshard)

    def reload(self) -> None:
        """The script is back where its checkpoint was saved, which has the effects of the code on the way already."""
        if self._reload is not None:
            self._reload.close()
            self._reload = None

    def _start_within_step(self, one: Pass | None) -> None:
        """Start after the first forward pass of a plain range, whose gradients and random draws stay."""
        gradients = {parameter: parameter.grad for parameter in self._state.objects.list_optimized()}
        for parameter in gradients:
            parameter.grad = None
        self._seeding.use_workers()
        with keep_random_state():
            self._start(Length(self._epochs or OPEN_END), one)
        if self._handover.stage is not Stage.DONE:
            for parameter, gradient in gradients.items():
                parameter.grad = gradient

    # Turns.

    def begin_turn(self, samples: int, one: Pass | None) -> Turn | None:
        """The script trains on a new batch, perhaps of the pass `one`; returns None if that counts for nothing."""
        handover = self._handover
        self._meetings.end_turn()
        self.settle()
        if one is not None:
            self._state.count_step()
        if self.clock is Clock.PASSES and self._phase_clock is not Clock.PASSES:
            self._begin_plain_phase()
        if handover.stage in (Stage.SETUP, Stage.SYNC_POINT):
            self._go_on(one)
        elif handover.stage is Stage.DONE and self._before_pass is not None:
            _, restore_buffers = self._before_pass  # the forward pass came after the end of the training
            restore_buffers()
        if self.is_halted:
            return None
        state = self._state
        if not self.turns:
            self._reload = None
            for warning in state.objects.end_restoring():
                self._meetings.warn(f"--restore: {warning}")
        self.turns += 1
        self._trained_sums = None
        state.is_within_epoch = True
        handover.turn = Turn(samples)
        self._driver.engine.begin_turn(handover.turn)
        return handover.turn

    def _begin_plain_phase(self) -> None:
        """The script trains outside `Run.epochs` and `Run.steps`, and so cannot skip what a checkpoint has already."""
        if self._state.phase >= self._phase > 0 and not self.is_halted:
            refuse(RANGE_RESUME)
        self._phase_clock = Clock.PASSES
        self._state.begin_phase(self._phase)
        self._phase += 1

    def _go_on(self, one: Pass | None) -> None:
        """Leave the set-up or a sync point after a forward pass, whose changes to the buffers stay."""
        restore_buffers = self._state.objects.save_tensors(with_parameters=False)
        common = one if self._handover.stepping is Stepping.AVERAGED else None
        if self._handover.stage is Stage.SETUP:
            self._start_within_step(common)
        elif self.clock is Clock.PASSES and (self._handover.is_over or (one and self._has_ended_pass)):
            logs = self._state.logs
            if self._before_pass is not None:
                self._state.logs, restore_earlier_buffers = self._before_pass
                restore_earlier_buffers()
            later_logs = logs.without(self._state.logs)
            is_last = self._state.epoch + 1 == self._epochs
            self._end_epoch(FINISH if is_last else END_EPOCH, one=common)
            if not self.is_halted:
                self._state.logs = later_logs
        elif not self._handover.is_over:
            self._meetings.meet(TRAIN, one=common)
        if not self.is_halted:
            restore_buffers()

    def leave_sync_point(self) -> None:
        """The script goes on with the training."""
        if self._handover.stage is Stage.SYNC_POINT and not self.is_halted:
            self._meetings.meet(TRAIN)

    def pause_if_wanted(self) -> None:
        """Let rank 0 save the checkpoint that it waits for, if any: the script could resume from here."""
        handover = self._handover
        if not handover.wants_checkpoint or self.is_halted or handover.turn is not None:
            return
        self._deferred_batches += 1
        if self._state.has_pending_gradients and self._deferred_batches <= _MOST_DEFERRED_BATCHES:
            return
        if self._driver.engine.is_between_updates:
            self._deferred_batches = 0
            self._meetings.meet(PAUSE, is_resumable=True)

    # Passes.

    def begin_pass(self) -> None:
        """A pass begins. In a plain range, an epoch will have ended here if the script trains on it."""
        self.settle()
        if self.clock is Clock.PASSES and (self._has_ended_pass or self.is_halted) and not self.is_finished:
            self._before_pass = Means(self._state.logs), self._state.objects.save_tensors(with_parameters=False)

    def settle(self) -> None:
        """End the leading pass if the script has left it, as by `break`."""
        lead = self._state.passes.lead
        if lead is not None and not lead.is_active and not self._is_within_last_step(lead):
            self.end_pass(lead)

    def _is_within_last_step(self, lead: Pass) -> bool:
        """Behind a prefetcher, a pass has ended before the script has stepped for its last batch."""
        turn = self._handover.turn
        return lead.is_exhausted and turn is not None and not turn.steps and self._state.has_pending_gradients

    def end_pass(self, lead: Pass) -> bool:
        """Wait until all workers' updates have arrived; returns whether the pass goes on with those of lost workers."""
        passes = self._state.passes
        if self.clock is not Clock.EPOCHS:
            lead.source.set_epoch(lead.source.passes)
        if self.clock is Clock.STEPS:
            passes.lead = None
            return False
        is_resumable = lead.is_open and lead in self.opening_passes
        answers = self._meetings.meet(END_PASS, lead.is_open, is_resumable)
        if answers and all(answer.call == END_PASS and answer.value for answer in answers) and self._take_over(lead):
            return True
        passes.lead = None
        self._has_ended_pass = True
        if self.clock is Clock.PASSES:
            self._note_trained_weights()
        return False

    def _take_over(self, lead: Pass) -> bool:
        deal = lead.deal
        group = self._driver.group
        follower = self._driver.roles.follower
        if not (group and follower and isinstance(deal, SharedDeal)) or len(group.peers) == deal.place.workers:
            return False
        if self._handover.stepping is Stepping.AVERAGED:  # which has dealt them out at once
            return False
        arrived = follower.take_arrived()
        own = deal.list_done(arrived[group.transport.id])
        done = {number for answer in self._meetings.meet("takes over batches", own) for number in answer.value}
        lost_samples = sum(samples for peer, samples in arrived.items() if peer not in group.peers)
        if not deal.take_over(self._driver.place, done, lost_samples):
            return False
        self._meetings.meet(TRAIN)
        return True

    # Epochs and steps.

    def iterate(self, clock: Clock, count: int | None, finishes: bool) -> Iterator[int]:
        """See `Run.epochs` and `Run.steps`."""
        numbers = _Numbers(self._run_phase(clock, count, finishes), self._note_trained_weights)
        self._iterators.add(numbers)
        return numbers

    def _close_left_phase(self) -> None:
        for numbers in list(self._iterators):
            numbers.close_if_left()

    def _run_phase(self, clock: Clock, count: int | None, finishes: bool) -> Generator[int, None, None]:
        self._close_left_phase()
        state = self._state
        name = f"run.{clock.name.lower()}()"
        if count is None:
            count = (self._epochs if clock is Clock.EPOCHS else None) or OPEN_END
        if isinstance(count, bool) or not isinstance(count, int | np.integer) or count < 0:
            raise OptionsError(f"{name} takes a whole number, 0 or more, not {count!r}")
        if self.is_finished:
            refuse(ENDED, call=name)
        if self.clock is not Clock.PASSES:
            raise OptionsError(f"{name} is called within run.{self.clock.name.lower()}(): use range() for inner loops")
        self.clock = clock
        try:
            if self._handover.stage is Stage.SETUP and count:
                self._seeding.use_scripts()
                length = int(count) if finishes else OPEN_END
                self._start(Length(length) if clock is Clock.EPOCHS else Length(steps=length))
            if self._phase > state.phase:
                if state.is_within_epoch:  # after a `break`, or a plain range
                    self._end_epoch(END_PHASE, is_resumable=False)
                state.begin_phase(self._phase)
            self._phase_clock = clock
            if self._phase == state.phase:  # else the checkpoint is from a later one
                iterate = self._iterate_epochs if clock is Clock.EPOCHS else self._iterate_steps
                yield from iterate(int(count), finishes)
            self._driver.repeat_swallowed_error()
            if finishes:
                self.finish()
        except GeneratorExit:
            if self._trained_sums is None:
                self._note_trained_weights()
            state.step += clock is Clock.STEPS
            raise
        finally:
            self.clock = Clock.PASSES
            self._meetings.step = None
            self._phase += 1

    def _iterate_epochs(self, count: int, finishes: bool) -> Iterator[int]:
        state = self._state
        stop = state.first_epoch + count
        if not state.is_within_epoch:
            self.reload()
        elif state.epoch_random and state.passes.resumes_inner_loop:
            load_generators(state.epoch_random)
        while self._handover.stage is not Stage.DONE and state.epoch < stop:
            state.epoch_random = save_generators()
            state.passes.forget_reading(keeps_training_loaders=False)
            state.passes.reads.clear()
            for source in list(state.passes.sources.values()):
                if source.trains:
                    source.set_epoch(state.epoch)
            yield state.epoch - state.first_epoch
            if not (state.is_within_epoch or self.is_halted):
                self._meetings.warn("an epoch has trained nothing: call run.backward(loss) in it")
            state.is_within_epoch = True
            self._end_epoch(END_PHASE if state.epoch + 1 == stop else END_EPOCH, finishes)

    def _iterate_steps(self, count: int, finishes: bool) -> Iterator[int]:
        state = self._state
        stop = state.first_step + count
        self.reload()
        while not self.is_halted and state.step < stop:
            self._meetings.step = state.step
            state.passes.forget_reading()
            yield state.step - state.first_step
            has_validated = self._has_any_validated()
            state.step += 1
            if state.step < stop and has_validated:
                self._end_epoch(END_EPOCH)
                self.leave_sync_point()
            elif state.step < stop:
                self.leave_sync_point()
                self.pause_if_wanted()
            if self._handover.stage is Stage.TRAINING:
                self._driver.engine.restart_timer()
        self._meetings.step = None
        if self._handover.stage is not Stage.SETUP:
            self._end_epoch(END_PHASE, finishes)

    def _has_any_validated(self) -> bool:
        """At the end of a step, whether any worker is known to have logged a validation."""
        self._meetings.end_turn()
        has_validated = self._state.has_validated
        while (worker := self._driver.allreduce) and not self.is_halted:
            if rows := self._driver.ask(partial(worker.collectives.call, Call.NEXT_STEP, record=[has_validated])):
                return any(row[RECORD] for row in rows)
            self._meetings.end_turn()
        group = self._driver.group
        if self._handover.stage is Stage.SYNC_POINT and not (has_validated or self.is_halted):
            return any(answer.call == END_EPOCH for answer in self._meetings.meet(FOLLOW))
        if has_validated or group is None or self.is_halted or not group.is_awaited(self._state.step + 1):
            return has_validated
        if self._driver.roles.claims is None and self._driver.place.worker == 1:
            self._meetings.warn(
                "the first worker evaluates alone, and the step in which the others notice that depends on timing: for "
                "a repeatable run, call run.barrier() on all workers before the evaluation",
                everywhere=True,
            )
        return True

    def _end_epoch(self, call: str, finishes: bool = False, is_resumable: bool = True, one: Pass | None = None) -> None:
        """End the epoch together with all workers. With END_PHASE, wait until all are done with theirs."""
        state = self._state
        state.count_step()
        self._meetings.rest()
        if self._handover.stage is Stage.DONE:
            return
        is_averaged = self._handover.stepping is Stepping.AVERAGED
        value = self.comparison.describe(with_weights=is_averaged and self._driver.place.workers > 1)
        value["is_used"] = state.is_within_epoch or bool(state.logs)
        answers = self._meetings.meet(call, value, call == END_PHASE and self.clock is Clock.STEPS, one)
        if not answers:
            return
        state.objects.distributed.reshard()
        self._meetings.warn_of_unjoined()
        calls = [answer.call for answer in answers]
        are_alike = calls.count(call) == len(calls)
        if FINISH in calls and call != FINISH:
            self._meetings.warn(f"worker {calls.index(FINISH)} has left its loop, so training ends", everywhere=True)
        if are_alike and call != FINISH:
            self.comparison.check_weights([answer.value for answer in answers])
        self.comparison.warn_of_differences([answer.value for answer in answers])
        is_complete = are_alike and call == END_PHASE and finishes
        is_used = any(answer.value["is_used"] for answer in answers)
        report = Report(
            is_resumable, state.logs.read() if is_used else None, is_complete or FINISH in calls, is_complete
        )
        report.is_remainder = self._phase_clock is Clock.STEPS and calls.count(END_EPOCH) < len(calls)
        state.epoch += is_used
        self._begin_epoch()
        self._meetings.leave(report)
        if call == END_PHASE and not are_alike:
            self._end_epoch(call, finishes, is_resumable)

    def _begin_epoch(self) -> None:
        state = self._state
        state.logs = Means()
        state.is_within_epoch = False
        state.epoch_random = None
        if self.clock is not Clock.STEPS:
            state.passes.end_epoch()
        self._has_ended_pass = False
        self._before_pass = None
        self.turns = 0
        self.opening_passes = []
        self.comparison.begin_epoch()

    # The end.

    def _note_trained_weights(self) -> None:
        """The script has left its loop, so that further changes to the weights are no part of the training."""
        if self._handover.stage is not Stage.DONE and self._handover.stepping is not Stepping.AVERAGED:
            self._trained_sums = self._state.objects.sum_weights()

    def note_step(self) -> None:
        """An optimizer has changed the weights, which is a part of the training."""
        self._trained_sums = None

    def finish(self) -> None:
        """End the training, on all workers. Weights that the script has loaded after its loop stay."""
        objects = self._state.objects
        self._close_left_phase()
        if self._handover.stage is Stage.SETUP:
            self._start(None)
        objects.load_late_objects()
        objects.end_restoring()
        if self._handover.stage is not Stage.DONE:
            with ExitStack() as afterwards:
                if self._trained_sums is not None and self._trained_sums != objects.sum_weights():
                    afterwards.callback(objects.save_tensors(with_parameters=True))
                self._end_epoch(FINISH)
        self.is_finished = True
        self.at_finish.close()
