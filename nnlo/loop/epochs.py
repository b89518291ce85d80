"""The three kinds of loop, each with its own kind of epoch: a plain range, `Run.epochs` and `Run.steps`."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from weakref import WeakSet

import numpy as np

from nnlo.checkpoint.script_exits import ExitPlace
from nnlo.combinations import ENDED, RANGE_RESUME, refuse
from nnlo.errors import OptionsError
from nnlo.loop.calls.scores import START_OF_EPOCH, Score
from nnlo.loop.data.iterators import LoaderIterator
from nnlo.loop.data.source import LoaderSource
from nnlo.loop.generators import STEPS
from nnlo.loop.handover import OPEN_END, Stage
from nnlo.loop.logs import Means
from nnlo.loop.objects import OUTSIDE_LOOP
from nnlo.loop.progress import EpochPolicy, Progress
from nnlo.loop.rendezvous import END_EPOCH, END_PHASE, FINISH, FOLLOW
from nnlo.loop.roles.setup import Length
from nnlo.loop.roles.step_rendezvous import RECORD, Call
from nnlo.runtime.forks import is_exit_for_error, is_exiting
from nnlo.runtime.rng import RngState


def _start_at_loss(progress: Progress, length: Length, iterator: LoaderIterator | None) -> None:
    """Start the training at the first loss, keeping the gradients and the random state that the script has."""
    gradients = {parameter: parameter.grad for parameter in progress.state.objects.list_optimized()}
    for parameter in gradients:
        parameter.grad = None
    progress.seeding.begin_stream()
    with RngState():
        progress.start(length, iterator)
        if progress.restoring:
            refuse(RANGE_RESUME)
    if progress.driver.handover.stage is not Stage.DONE:
        for parameter, gradient in gradients.items():
            parameter.grad = gradient


class PlainLoop(EpochPolicy):
    """The policy for a loop without `Run.epochs` or `Run.steps`, such as `for epoch in range(n)`.

    An epoch ends when the script trains on a new pass over its loader. `epochs` is the option of `nnlo.init`.
    """

    moment = OUTSIDE_LOOP

    def __init__(self, progress: Progress, epochs: int | None) -> None:
        super().__init__(progress)
        self._epochs = epochs
        self._before_pass: dict[int, tuple[Means, Callable[[], None]]] = {}  # the logs and buffers, by the epoch
        self._scores_before_pass: dict[str, Score] = {}

    @property
    def is_interrupted(self) -> bool:
        has_epochs_left = self._epochs is not None and self._state.epoch + 1 < self._epochs
        return has_epochs_left or super().is_interrupted

    @property
    def is_complete(self) -> bool | None:
        if self.is_interrupted:
            return False
        return None if self._epochs is None else True

    def begin_pass(self) -> None:
        progress = self._progress
        state = self._state
        if (progress.ended_passes or progress.is_halted) and not progress.is_finished:
            self._before_pass = {state.epoch: (Means(state.logs), state.objects.save_tensors(with_parameters=False))}
            self._scores_before_pass = dict(state.scores.latest)

    def begin_micro_step(self, iterator: LoaderIterator | None) -> None:
        progress = self._progress
        stage = self._handover.stage
        if progress.phase_policy is not self:
            if self._state.phase >= progress.phases > 0 and not progress.is_halted:
                refuse(RANGE_RESUME)
            progress.phase_policy = self
            self._state.begin_phase(progress.phases)
            progress.phases += 1
        if stage is Stage.SETUP:
            length = Length(self._epochs or OPEN_END, is_plain_range=True)
            progress.keep_buffers(partial(_start_at_loss, progress, length, iterator))
        elif stage is Stage.DONE:
            self._return_to_pass()
        elif stage is Stage.SYNC_POINT and (self._handover.is_over or (iterator and progress.ended_passes)):
            progress.keep_buffers(partial(self._end_epoch, iterator))
        else:
            super().begin_micro_step(iterator)

    def _return_to_pass(self) -> Means:
        """Restore the model's buffers from before the current pass over the loader, and return that time's logs."""
        logs, restore_buffers = self._before_pass.get(self._state.epoch, (self._state.logs, lambda: None))
        restore_buffers()
        return logs

    def _end_epoch(self, iterator: LoaderIterator | None) -> None:
        state = self._state
        earlier_logs = self._return_to_pass()
        later_logs = state.logs.without(earlier_logs)
        state.logs = earlier_logs
        scores = state.scores.latest
        later_scores = {name: Score(START_OF_EPOCH, scores[name].weights) for name in scores.keys() & later_logs}
        scores.update(self._scores_before_pass)
        self._scores_before_pass = {}
        self._progress.end_epoch(FINISH if state.epoch + 1 == self._epochs else END_EPOCH, iterator=iterator)
        if not self._progress.is_halted:
            state.logs = later_logs
            state.scores.latest = later_scores

    def end_step(self) -> None:
        self._progress.pause_if_wanted()

    def end_pass(self, lead: LoaderIterator) -> bool:
        lead.source.set_epoch(lead.source.passes)
        goes_on = super().end_pass(lead)
        if not goes_on:
            self._progress.note_trained_weights()
        return goes_on


class CountedLoop(EpochPolicy):
    """The base of `Run.epochs` and `Run.steps`: counts from `start` to `stop`, then ends training if `finishes`."""

    call: str
    is_open = True

    def __init__(self, progress: Progress, start: int, stop: int, finishes: bool) -> None:
        super().__init__(progress)
        for number in (start, stop):
            if isinstance(number, bool) or not isinstance(number, int | np.integer) or number < 0:
                raise OptionsError(f"{self.call} takes a whole number, 0 or more, not {number!r}")
        self._start = int(start)
        self._count = OPEN_END if stop == OPEN_END else len(range(start, stop))
        self._finishes = finishes
        length = self._count if finishes else OPEN_END
        self._length = Length(steps=length) if self.counts_steps else Length(length)

    @property
    def is_interrupted(self) -> bool:
        # An error that the script has caught may be this worker's alone.
        return is_exit_for_error() or (self.is_open and super().is_interrupted)

    def begin_micro_step(self, iterator: LoaderIterator | None) -> None:
        self._start_if_postponed(iterator)
        super().begin_micro_step(iterator)

    def _start_if_postponed(self, iterator: LoaderIterator | None = None) -> None:
        """Start a training that has waited for the first forward pass of lazy layers."""
        if self._handover.stage is Stage.SETUP:
            self._progress.keep_buffers(partial(_start_at_loss, self._progress, self._length, iterator))

    def run(self) -> Generator[int, None, None]:
        """Yield the remaining epoch or step numbers. Closing the generator counts as a `break` from the loop."""
        progress = self._progress
        outer = progress.policy
        if progress.is_finished:
            refuse(ENDED, call=self.call)
        if isinstance(outer, CountedLoop):
            raise OptionsError(f"{self.call} is called within {outer.call}: use range() for inner loops")
        progress.policy = self
        try:
            self._begin_phase()
            if progress.phases == self._state.phase:  # else the checkpoint is from a later phase
                for number in self._iterate():
                    yield number
                    self._start_if_postponed()
            progress.driver.repeat_swallowed_error()
            self.is_open = False
            progress.watch.begin_epoch()
            if self._finishes:
                progress.finish()
        except GeneratorExit:
            if progress.trained_sums is None:
                progress.note_trained_weights()
            self._state.step += self.counts_steps
            raise
        finally:
            progress.policy = outer
            progress.rendezvous.step = None
            self._state.generators.release(STEPS)
            progress.phases += 1

    def _begin_phase(self) -> None:
        progress = self._progress
        state = self._state
        state.values.note(f"phase {progress.phases}")
        if self._handover.stage is Stage.SETUP:
            state.start = self._start
        if self._handover.stage is Stage.SETUP and self._count:
            progress.seeding.end_stream()
            if progress.awaits_first_loss():
                progress.seeding.begin_stream()
            else:
                progress.start(self._length)
        if progress.phases > state.phase:
            if state.is_within_epoch:  # after a `break`, or a plain range
                progress.end_epoch(END_PHASE, is_resumable=False)
            state.begin_phase(progress.phases, self._start)
        if progress.phases == state.phase and self._start != state.start:
            raise OptionsError(
                f"restore: the saved run began with start={state.start}: give run.epochs() the same start"
            )
        progress.phase_policy = self

    @abstractmethod
    def _iterate(self) -> Iterator[int]:
        """Yield the epoch or step numbers that remain, from the checkpoint's position if the run is resumed."""


class EpochLoop(CountedLoop):
    """The policy for `Run.epochs`: each iteration of the script's loop is an epoch."""

    call = "run.epochs()"
    _left_open: Sequence[LoaderSource] = ()  # the loaders with a pass that the last epoch has not finished

    @property
    def moment(self) -> str:
        return f"epoch {self.epoch}"

    @property
    def epoch(self) -> int:
        return self._state.data_epoch

    @property
    def can_resume(self) -> bool:
        return self._state.passes.can_resume(self._state.iterators.trained)

    def begin_micro_step(self, iterator: LoaderIterator | None) -> None:
        super().begin_micro_step(iterator)
        if iterator is not None and not iterator.is_threaded:
            return
        passes = self._state.passes
        if not any(other.is_active and not other.is_threaded for other in passes.current):
            if passes.has_other_steps and self._state.has_checkpoints:  # one may be a regularisation
                self._progress.warnings.warn(
                    "a checkpoint waits for the end of the epoch, also on a preemption, since the steps do not take "
                    "their batches from a pass over a prepared loader: run.steps() saves after any step"
                )
            passes.has_other_steps = True

    def find_exit_place(self) -> ExitPlace:
        if any(source.spans_epochs is None for source in self._left_open):  # the script may have gone on with the pass
            return ExitPlace.EARLIER_CHECKPOINT
        return super().find_exit_place()

    def end_pass(self, lead: LoaderIterator) -> bool:
        if self._state.passes.to_skip:
            self._state.iterators.lead = None
            return False
        return super().end_pass(lead)

    def _iterate(self) -> Iterator[int]:
        progress = self._progress
        state = self._state
        iterators = state.iterators
        stop = state.first_epoch + self._count
        if not state.is_within_epoch:
            progress.reload()
        elif state.epoch_random and (iterators.resumed or state.passes.to_skip):
            state.generators.load_state_dict(state.epoch_random)
        while self._handover.stage is not Stage.DONE and state.epoch < stop:
            state.generators.release_others(iterator for iterator in iterators.trained if iterator.queue.waiting)
            state.epoch_random = state.generators.state_dict()
            iterators.forget_reading(keeps_training_loaders=False)
            iterators.reads.clear()
            if iterators.latest and not iterators.latest.is_trained:  # a preview, whose iterator the script has kept
                iterators.latest = None
            for source in list(iterators.sources.values()):
                if source.trains:
                    source.set_epoch(self.epoch)
            state.passes.begins_at_step = False
            self._left_open = [other.source for other in iterators.trained if other.is_open and other.has_steps_left]
            progress.watch.begin_epoch()
            yield self._start + state.epoch - state.first_epoch
            if state.passes.to_skip:
                raise OptionsError("restore: the saved run had more passes in this epoch: resume with the same loop")
            iterators.skip_dropped_batches()
            if not (state.is_within_epoch or progress.is_halted):
                progress.warnings.warn("an epoch has trained nothing: call run.backward(loss) in it")
            state.is_within_epoch = True
            if state.epoch + 1 == stop:
                progress.end_epoch(END_PHASE, self._finishes)
            else:
                progress.end_epoch(END_EPOCH, is_resumable=not self._should_await_next_step())
        state.generators.release_others(iterators.trained)

    def _should_await_next_step(self) -> bool:
        """Return whether a checkpoint should follow the next step, which shows whether an open pass goes on."""
        state = self._state
        if state.epoch > state.first_epoch or self._progress.is_halted:
            return False
        unfinished = (other for other in list(state.iterators.open) if other.shard.position != other.shard.steps)
        is_unknown = any(other.source.trains and other.spans_epochs is None for other in unfinished)
        return is_unknown and (state.passes.begins_at_step or any(other.is_exhausted for other in state.passes.current))


class StepLoop(CountedLoop):
    """The policy for `Run.steps`: an epoch ends after each step in which a worker has logged a `val_` metric."""

    call = "run.steps()"
    counts_steps = True
    _earlier_micro_steps = 0  # of this epoch, before the current step
    _open_step: int | None = None  # the step that the script is in, or has left by `break`

    @property
    def moment(self) -> str:
        return f"step {self._state.step}"

    @property
    def is_interrupted(self) -> bool:
        is_step_done = self._progress.micro_steps > self._earlier_micro_steps and not self._state.has_pending_gradients
        return is_exit_for_error() or (self._open_step is not None and not is_step_done)

    def find_exit_place(self) -> ExitPlace:
        state = self._state
        watch = self._progress.watch
        if self._open_step is None:
            return super().find_exit_place()
        if watch.is_untouched:
            state.step = self._open_step
            return ExitPlace.NEXT_STEP
        if not watch.is_whole(validates=state.has_validated or state.epoch > state.first_epoch):
            return ExitPlace.EARLIER_CHECKPOINT
        state.step = self._open_step + 1
        return ExitPlace.NEXT_EPOCH if state.has_validated else ExitPlace.NEXT_STEP

    def end_pass(self, lead: LoaderIterator) -> bool:
        lead.source.set_epoch(lead.source.passes)
        self._state.iterators.lead = None
        return False

    def _iterate(self) -> Iterator[int]:
        progress = self._progress
        state = self._state
        stop = state.first_step + self._count
        progress.reload()
        progress.watch.begin_epoch()
        while not progress.is_halted and state.step < stop:
            progress.rendezvous.step = state.step
            state.iterators.forget_reading()
            state.generators.hold(STEPS)
            self._earlier_micro_steps = progress.micro_steps
            self._open_step = state.step
            if state.has_checkpoints:
                progress.watch.begin_step()
            yield state.step - state.first_step
            self._open_step = None
            has_validated = self._has_any_validated()
            state.step += 1
            if state.step < stop and has_validated:
                progress.end_epoch(END_EPOCH)
                progress.leave_sync_point()
            elif state.step < stop:
                progress.leave_sync_point()
                progress.pause_if_wanted()
            if self._handover.stage is Stage.TRAINING:
                progress.driver.engine.restart_timer()
        progress.rendezvous.step = None
        if self._handover.stage is not Stage.SETUP:
            progress.end_epoch(END_PHASE, self._finishes)

    def _has_any_validated(self) -> bool:
        """Return whether any worker is known to have logged a `val_` metric. Call this at the end of each step."""
        progress = self._progress
        driver = progress.driver
        progress.rendezvous.end_micro_step()
        has_validated = self._state.has_validated
        while (worker := driver.allreduce) and not progress.is_halted:
            rows = driver.ask(partial(worker.rendezvous.call, Call.NEXT_STEP, record=[has_validated]))
            if rows is not None:
                return bool(rows[:, RECORD].any())
            progress.rendezvous.end_micro_step()
        if has_validated or progress.is_halted:
            return has_validated
        if self._handover.stage is Stage.SYNC_POINT:
            return any(answer.call == END_EPOCH for answer in progress.rendezvous.meet(FOLLOW))
        if driver.group is None or not driver.group.is_awaited(self._state.step + 1):
            return False
        if driver.roles.claims is None and driver.worker.rank == 1:
            progress.warnings.warn(
                "the first worker evaluates alone, and the step in which the others notice that depends on timing: for "
                "a repeatable run, call run.barrier() on all workers before the evaluation",
                everywhere=True,
            )
        return True


class LoopNumbers:
    """The iterator that `Run.epochs` and `Run.steps` return. It detects a `break` even if tqdm still holds it."""

    def __init__(
        self, progress: Progress, numbers: Generator[int, None, None], left: WeakSet[Generator[int, None, None]]
    ) -> None:
        self._progress = progress
        self._numbers = numbers  # from `CountedLoop.run`
        self._left = left  # the generators that the script has left, and may still continue

    def __next__(self) -> int:
        self._progress.is_in_loop_body = False
        self._left.discard(self._numbers)
        while self._left:
            self._left.pop().close()
        number = next(self._numbers)
        self._progress.is_in_loop_body = True
        return number

    def __iter__(self) -> Iterator[int]:
        try:
            while (number := next(self, None)) is not None:
                yield number
        except GeneratorExit:
            self._progress.is_in_loop_body = is_exiting()
            self._left.add(self._numbers)
            self._progress.note_trained_weights()
            self._progress.state.generators.release(STEPS)
            raise
