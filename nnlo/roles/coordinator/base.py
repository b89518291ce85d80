"""The base of rank 0's roles: what it builds, counts and saves in every exchange pattern."""

from __future__ import annotations

import math
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from nnlo.adapter import adapter_of
from nnlo.checkpoint.checkpointer import Checkpointer
from nnlo.checkpoint.restored import RestoredCheckpoint, catch_malformed_checkpoint, describe_resume
from nnlo.comm.base import Transport
from nnlo.data.scheduler import BatchScheduler
from nnlo.errors import NnloError
from nnlo.logs import LOG, announce
from nnlo.reporting.loggers.progress import ProgressLogger
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import StepLog, StepRecorder, UpdateFilter
from nnlo.roles.coordinator.controller import TrainingController
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.roles.heartbeats import HeartbeatReceiver
from nnlo.roles.plan import StepKind
from nnlo.runtime.memory import release_freed_memory
from nnlo.runtime.rng import RngState
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import Arena
from nnlo.training.callbacks import CallbackList
from nnlo.training.history import History
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import EpochRecorder
from nnlo.validation.scheduler import StopRequest, ValidationScheduler


@dataclass(frozen=True, kw_only=True)
class CoordinatorParts:
    """The builders of rank 0's parts. A custom loop gives its own builders, which take the same arguments."""

    recorder: Callable[..., EpochRecorder] = EpochRecorder
    step_recorder: Callable[..., StepRecorder] = StepRecorder
    update_filter: Callable[..., UpdateFilter] = UpdateFilter
    step_log: Callable[..., StepLog] = StepLog
    failure_detector: Callable[..., FailureDetector] = FailureDetector
    validation: Callable[..., ValidationScheduler] = ValidationScheduler
    checkpointer: Callable[..., Checkpointer] = Checkpointer
    batch_scheduler: Callable[..., BatchScheduler] = BatchScheduler
    progress: Callable[..., ProgressLogger] = ProgressLogger
    #: A custom loop's, which its `validation` reads.
    script_heartbeats: HeartbeatReceiver | None = None


def find_parts(context: RankContext) -> CoordinatorParts:
    """Return the parts of the custom loop that `context` belongs to, or else the defaults."""
    return context.loop_parts or CoordinatorParts()


class Observers(NamedTuple):
    """The callbacks of a run, the object on which they request a stop, and the history."""

    callbacks: CallbackList
    stop_request: StopRequest
    history: History


class Stopwatch:
    """The training time on a transport's clock, which is real or virtual."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._began = transport.clock()

    def add(self, seconds: float) -> None:
        self._began -= seconds

    def seconds(self) -> float:
        return self._transport.clock() - self._began


class Coordinator(ABC):
    """Rank 0: it keeps the history, validates, saves checkpoints, detects lost workers and decides when to stop.

    A subclass provides `arena` before it calls this constructor, which writes the initial weights there. It calls
    `_restore` at the end of its own.

    Attributes:
        samples_done: The samples that workers have processed, including those of rejected updates.
        batches_done: The batches that workers have processed, including those of rejected updates.
        failure: The error that all ranks are to raise once the run has ended in order.
        exit_code: The code with which the script of a custom loop is exiting, if any.
        unseen_outcome: The run's outcome if that script exits with a code that nnlo has not seen; else empty.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, observers: Observers) -> None:
        callbacks, stop_request, history = observers
        self.transport = transport
        self.job = job
        self.plan = context.plan
        self.samples_done = 0
        self.batches_done = 0
        self.failure: NnloError | None = None
        self.exit_code = 0
        self.unseen_outcome = ""
        self._stop_request = stop_request
        self._signals = context.signals
        self._restored = context.restored
        self._history = history
        self._message_order = context.message_order
        self._epoch_samples = context.train_data.samples
        self._rate_schedule = adapter_of(context.module).find_rate_schedule(job)

        self._stopwatch = Stopwatch(transport)
        seconds = self._stopwatch.seconds
        parts = find_parts(context)
        self.recorder = parts.recorder(job.sum_names, seconds, job.loss.step.tracker)
        self._step_recorder = parts.step_recorder(self.recorder, callbacks, self._epoch_samples)
        self._step_recorder.counts_samples = job.loss.step.counts_terms and job.loss.weighs_batches
        self._step_recorder.summed_numbers = job.loss.step.summed_numbers
        self._step_recorder.splits_batches = job.splits_batches
        self._failure_detector = parts.failure_detector(
            transport, job.config.fault_tolerance, self.plan.sync_every, history, seconds
        )
        has_long_steps = self.plan.step is not StepKind.GRADIENT and not parts.script_heartbeats
        senders = job.topology.exchange_group.leads if has_long_steps else ()
        self._heartbeats = HeartbeatReceiver(transport, [transport.peers[rank] for rank in senders])
        self._counted_heartbeats = parts.script_heartbeats or self._heartbeats
        self._update_filter = parts.update_filter(
            self.recorder, job.config.training.max_bad_updates, job.algorithm.rate_flag, transport.rank_in_job
        )
        this = weakref.proxy(self)  # a reference cycle would keep shared memory open after the training
        self.controller = TrainingController(job, context, callbacks, lambda: this._lr_samples())
        if context.checkpointing and not job.kind.is_loop:
            self.controller.note_schedule()
        elif context.rescue and not job.kind.is_loop:
            with suppress(Exception):  # a scheduler whose state cannot be read fails only the checkpoint
                self.controller.note_schedule()
        if callbacks.may_change_steps:
            self._step_recorder.around_hooks = self.controller.attributes.watch
        if every := job.config.observation.log_every:
            self._step_recorder.step_log = parts.step_log(every, this, self._epoch_samples, history, callbacks)
        self.validation = parts.validation(
            transport, job, context, self.recorder, callbacks, stop_request, history, self.controller
        )
        self._sync_points = self.validation.sync_points
        self.checkpointer = parts.checkpointer(transport, job, context, self.validation, stop_request, history, seconds)
        release_freed_memory(self.arena.vector.nbytes)  # that of a checkpoint, and of the probe of the validation
        self.validation.model.copy_to(self.arena)

    @property
    @abstractmethod
    def arena(self) -> Arena:
        """The weights and buffers to validate, to save and to return."""

    @property
    @abstractmethod
    def finished(self) -> bool:
        """Whether all epochs, or all steps of --rounds, are done."""

    @property
    def learning_rate(self) -> float:
        """The learning rate of the last step."""
        if self._rate_schedule:
            return self._rate_schedule(self._count_optimizer_steps(ago=1))
        applied = self.controller.applied_lr
        return self._scheduled_rate() if applied is None else applied

    def _count_optimizer_steps(self, ago: int = 0) -> int:
        """The optimizer's steps until `ago` steps before now, counted from where the script's object stands."""
        steps = self.recorder.total_steps
        if self.job.algorithm.worker_optimizer is not None:
            steps = math.ceil(self.batches_done / self.job.topology.workers)
        return max(0, steps - ago) - self.controller.repeated_steps

    @abstractmethod
    def _scheduled_rate(self) -> float:
        """The learning rate of the last step, if only --schedule has changed it."""

    @abstractmethod
    def algorithm_report(self) -> dict[str, Any]:
        """What the algorithm adds to the history for the epoch that has just ended."""

    @abstractmethod
    def _lr_samples(self) -> int:
        """The position of the learning-rate schedule, in samples."""

    @abstractmethod
    async def _serve(self) -> None:
        """Process the workers' messages until all of them have left."""

    @abstractmethod
    def _load_pattern_state(self, restored: RestoredCheckpoint) -> bool:
        """Restore what a subclass adds to `state_dict`; returns False if the current epoch has to start over."""

    @property
    def stops_at_once(self) -> bool:
        """Whether training is asked to stop after this step, without waiting for a sync point."""
        return self._stop_request.stop_at_once and self.checkpointer.allows_stop

    def seconds(self) -> float:
        """The training time; it continues that of a restored checkpoint."""
        return self._stopwatch.seconds()

    def is_checkpoint_due(self, over: bool, signalled: bool) -> bool:
        """As `Checkpointer.is_due`, but no periodic checkpoint holds settings with which no run could go on."""
        if self.controller.fault and not (over or signalled):
            return False
        return self.checkpointer.is_due(over, signalled)

    def describe_progress(self) -> dict[str, Any]:
        """How far training has come; any thread may ask."""
        progress = {"samples": self.samples_done, "seconds": self.seconds()}
        if count := self._counted_heartbeats.count:
            progress["worker_heartbeats"] = count
        return progress

    async def run(self) -> None:
        """Train. Afterwards, `validation.model` holds the final weights, and `failure` any error that ended the run."""
        self.controller.log_monitors()
        self.controller.publish()
        if self._restored and not self.job.kind.is_loop:  # whose first worker knows the rate
            rate = self.controller.find_rate(self._lr_samples())
            if self._rate_schedule:
                rate = self._rate_schedule(self._count_optimizer_steps())
            place = self._restored.describe_place(self._restored.rounds)
            announce(describe_resume(place, self._restored.master.rate, rate), self.job.config.verbose)
        self.checkpointer.report_start(self.describe_progress())
        await self._serve()
        await self.checkpointer.wait_until_written()
        self.validation.dispatcher.dismiss()
        self.validation.worker_state.dismiss()
        self.validation.model.copy_from(self.arena)
        if self.failure is None:
            self._message_order.finish(self.arena)

    def _end_step(self, is_applied: bool) -> None:
        """After a step of a stepwise training, update the moving average and the controller.

        A step whose updates were all rejected is not applied, and does not count.
        """
        if is_applied and self.job.config.ema is not None:
            self._update_average(self.job.config.ema)
        self.controller.end_step(is_applied)

    def _update_average(self, decay: float) -> None:
        self.validation.model.update_average(self.arena.vector, decay)

    def restore_control(self, after_epoch_begin: bool) -> None:
        """After a resume, undo what callbacks have changed in hooks that had already run before the checkpoint."""
        state = self._restored.master if self._restored else None
        if state is None or state.controller is None:
            return
        if state.announced_epoch == self.validation.announced_epoch or not after_epoch_begin:
            self.controller.load_state_dict(state.controller)

    async def preempt(self) -> None:
        """End the run because of a signal, once the checkpoint under way is on disk."""
        await self.checkpointer.wait_until_written()
        self.failure = self.checkpointer.make_preemption_error(self._signals.caught or "a signal", self.samples_done)

    def state_dict(self) -> Tree:
        """Rank 0's part of a checkpoint. The keys are part of the file format."""
        step_log = self._step_recorder.step_log
        return {
            **({"step_log": step_log.state_dict()} if step_log else {}),
            "clock": self.samples_done,
            "batches": self.batches_done,
            "marks": self._sync_points.state_dict(),
            "recorder": self.recorder.state_dict(),
            "judge": self._update_filter.state_dict(),
            "seconds": self.seconds(),
            "random": RngState().state_dict(),
            "control": self.controller.state_dict(),
            # A schedule within the optimizer may be undefined after the last step.
            "rate": self.learning_rate if self._rate_schedule else self.controller.find_rate(self._lr_samples()),
            "epoch_begun": self.validation.announced_epoch,
            "ema": self.validation.model.average,
        }

    def _warn_of_cut_epoch(self) -> None:
        """Warn if the saved run's last round has ended an epoch early, and stepped a scheduler with that."""
        steps_by_epoch = any(config.interval == "epoch" for config in self.controller.schedulers)
        if steps_by_epoch and self._sync_points.has_cut_epoch(self.samples_done):
            LOG.warning(
                "--restore: the saved run ended within epoch %d and stepped the scheduler there, earlier than an "
                "uninterrupted run: to avoid that, give --rounds that end with an epoch",
                self._sync_points.epochs_closed,
            )

    def _restore(self) -> None:
        """Load rank 0's part of the checkpoint that the run resumes from, if there is one."""
        if self._restored is None:
            return
        state = self._restored.master
        with catch_malformed_checkpoint(self._restored.checkpoint.folder):
            if state.controller:  # first, so that a new scheduler may do what it may before the first step
                self.controller.resume(self._restored)
            self._stopwatch.add(state.seconds)
            self.samples_done = state.samples_done
            self.batches_done = state.batches_done
            self.recorder.total_steps = self._restored.rounds
            self._sync_points.load_state_dict(state.sync_points)
            self._warn_of_cut_epoch()
            if self.job.config.ema is not None:
                self.validation.model.average = state.average
            if self._load_pattern_state(self._restored):
                self.recorder.load_state_dict(state.recorder)
                if self._step_recorder.step_log and state.step_log is not None:
                    self._step_recorder.step_log.load_state_dict(state.step_log)
            steps = self._history.get("steps", [])
            while steps and steps[-1]["samples"] > self.samples_done:  # trained while the checkpoint was completed
                steps.pop()
            self._update_filter.load_state_dict(state.update_filter)
            self.validation.model.copy_from(self.arena)
            RngState.from_state_dict(state.random).restore()
