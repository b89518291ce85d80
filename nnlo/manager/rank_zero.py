"""Rank 0's part of a training: it runs the callbacks and the coordinator of the workers, and writes the results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import torch
from torch import nn

from nnlo.checkpoint.old_scores import review_old_scores, warn_of_fresh_starts
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.state import load_callback_states
from nnlo.comm.agreement import all_gather_object, raise_on_all
from nnlo.comm.base import Transport
from nnlo.comm.trace import Trace
from nnlo.data.plan import TrainingDataPlan
from nnlo.errors import DataError, NnloError, Preempted, ScriptExit, TrainingError
from nnlo.logs import RunWarnings, announce
from nnlo.manager.guard import JobGuard
from nnlo.manager.outputs import ResultWriter, record_failure, record_late_warnings
from nnlo.manager.result import TrainedModel, save_result, watch_all_tensors
from nnlo.manager.setup.instances import keep_trained_state, log_separate_states
from nnlo.manager.setup.lightning import list_stand_ins
from nnlo.manager.setup.own_model import collect_local_state
from nnlo.manager.start_lines import find_script_rate
from nnlo.model.local_state import LocalState
from nnlo.reporting.advice import advise_on_reading, announce_server_wait
from nnlo.reporting.files import OutputFiles
from nnlo.reporting.loggers.run_log import RunLogger
from nnlo.reporting.profiling.session import ProfilingSession
from nnlo.reporting.profiling.timeline import describe_time, is_reading_long, is_validation_long
from nnlo.reporting.tracking.client import TrackingCallback
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator, Observers, find_parts
from nnlo.roles.coordinator.controller import TrainingController
from nnlo.roles.dispatch import make_coordinator
from nnlo.roles.plan import Backend
from nnlo.runtime.status import describe_ending
from nnlo.runtime.worker_info import WorkerInfo
from nnlo.storage.io.atomic import WriteError, merge_write_errors
from nnlo.storage.io.export import ModelExporter
from nnlo.training.best_weights import BestWeightsRestorer
from nnlo.training.callbacks import Callback, CallbackList, OlderWeights
from nnlo.training.hazards import estimate_staleness, warn_of_coarse_codec, warn_of_stale_momentum
from nnlo.training.history import History, describe_outcome
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import EpochRecorder
from nnlo.training.save_best import SaveBest


class RunState(Protocol):
    """What a training and its callbacks share; see the attributes of `MPIManager`."""

    stop_training: bool
    stop_at_once: bool
    stop_reason: str | None
    overwrite: bool
    restored: bool
    model: nn.Module | None
    recorder: EpochRecorder | None
    controller: TrainingController | None
    guard: JobGuard
    span_trace: Trace
    keeps_result: bool
    to_test: TrainedModel | None
    history: History | None
    warnings: RunWarnings

    def stop(self, reason: str, at_once: bool = False) -> None: ...


@dataclass(frozen=True)
class Reporting:
    """Where a training reports to."""

    callbacks: Sequence[Callback]  # the user's, and the stopping rules
    files: OutputFiles | None
    observation: ProfilingSession  # records the timeline and the load
    exports: ModelExporter | None = None  # once the set-up has tried the formats of --export


async def run_rank_zero(
    transport: Transport, job: JobPlan, context: RankContext, state: RunState, reporting: Reporting, history: History
) -> None:
    """Train, fill in `history`, and write the results. If any of that fails, raise NnloError on every rank."""
    with ExitStack() as stack:
        if job.config.tracking.track:
            rate = find_script_rate(job, context)
            rate = job.base_rate(context.layout, context.optimized) if rate is None else rate
            tracking = TrackingCallback(job, history, context.provenance, reporting.files, rate)
            stack.enter_context(closing(tracking))
            reporting = replace(reporting, callbacks=[*reporting.callbacks, tracking])
        await _RankZeroTraining(transport, job, context, state, reporting, history).run()
    record_late_warnings(reporting.files, history, state.warnings)


class _RankZeroTraining:
    """One training on rank 0: the coordinator, the callbacks that it calls, and the callbacks' model."""

    def __init__(
        self,
        transport: Transport,
        job: JobPlan,
        context: RankContext,
        state: RunState,
        reporting: Reporting,
        history: History,
    ) -> None:
        self._transport = transport
        self._job = job
        self._context = context
        self._state = state
        self._reporting = reporting
        self._history = history
        self._log = RunLogger(job, history, transport.job_ranks)
        aliases = history.get("metric_aliases", ())
        make_progress = partial(find_parts(context).progress, aliases=aliases, has_staleness=job.has_staleness)
        progress = [make_progress(job.epochs, context.train_data.samples)] if job.config.verbose else []
        _warn_of_hazards(job, context, history)
        log_separate_states(job)
        self._callbacks = CallbackList([*reporting.callbacks, self._log, *progress])
        self._coordinator = make_coordinator(job, context, Observers(self._callbacks, state, history))
        self._model = self._coordinator.validation.model.module
        restorers = [callback for callback in reporting.callbacks if isinstance(callback, BestWeightsRestorer)]
        self._best = restorers[0] if restorers else None

    async def run(self) -> None:
        """Train and write the results. A failure of either is raised on every rank."""
        coordinator, state, history = self._coordinator, self._state, self._history
        files = self._reporting.files
        self._connect_callbacks()
        self._begin_callbacks()
        if files is not None:
            files.written = ()

        guard = state.guard
        with record_failure(files, history, coordinator, guard, state.warnings), guard.follow(coordinator):
            await coordinator.run()
            guard.verify()
            is_script_exit = self._settle_failure()
            _record_outcome(coordinator, state, history)
            write_error = await self._save_results()
            if error := coordinator.failure or write_error:
                guard.report(**describe_ending(error))
            else:
                guard.report(state=history["outcome"], exit_code=None if coordinator.unseen_outcome else 0)

        self._hand_back_state()
        if coordinator.failure is None and not self._job.config.is_trial:
            self._announce_time_spent()
        self._log.log_written(files.written if files else ())
        # An exiting script has its own exception, and may still need the other workers for a file of its own.
        await raise_on_all(self._transport, write_error if is_script_exit else coordinator.failure or write_error)
        state.recorder = None

    def _connect_callbacks(self) -> None:
        """Give the callbacks access to the model and to the coordinator's records and controls."""
        job, context, coordinator, model = self._job, self._context, self._coordinator, self._model
        for trainer in list_stand_ins(model):
            trainer.locate = partial(_locate_callbacks, coordinator, context.train_data)
        # The callbacks' model gets the weights only at sync points, unless training updates it in place. A custom loop
        # in mode allreduce updates it in place, and leaves the parameters out of the layout.
        if context.layout.numel and not coordinator.validation.validates_centre:
            self._callbacks.older_weights = OlderWeights(model, f"evaluate and predict {job.kind.where_to_evaluate}")
        state = self._state
        state.model = model
        state.span_trace = self._transport.trace
        state.recorder = coordinator.recorder
        state.restored = context.restored is not None
        state.controller = coordinator.controller
        if self._best:
            self._best.select_tensors(model, context.layout)
            # In other jobs, rank 0's model misses late changes until the end.
            if job.splits_batches or self._transport.shares_process:
                self._best.watch_frozen(model, context.local_state.list_constants())

    def _begin_callbacks(self) -> None:
        """Call the hooks that begin the training and its first epoch. A resume restores the callbacks in between."""
        coordinator, restored = self._coordinator, self._context.restored
        with coordinator.controller.follow_callbacks():
            self._callbacks.on_train_begin({})
            if restored is not None:
                if self._best:
                    self._best.resume(restored.record.callbacks, restored.num_epochs > 0)
                _restore_callbacks(restored, self._reporting.callbacks, self._state)
            coordinator.restore_control(after_epoch_begin=False)
            coordinator.checkpointer.check()
            first_epoch = restored.num_epochs if restored else 0
            self._callbacks.on_epoch_begin(first_epoch, {})
            coordinator.restore_control(after_epoch_begin=True)
            review_old_scores(coordinator, self._context, self._reporting.callbacks)

    def _settle_failure(self) -> bool:
        """Fail the run if `fit` has trained nothing, or a script has exited with a code. Returns True for the exit."""
        coordinator = self._coordinator
        if not (coordinator.failure or self._job.kind.is_loop):
            coordinator.failure = _untrained_error(self._history)
        if coordinator.failure:
            return False
        coordinator.failure = _describe_exit(coordinator.exit_code)
        return coordinator.failure is not None

    async def _save_results(self) -> DataError | None:
        """Give the model its final weights, and write all files. Returns the error if a file could not be written."""
        transport, context, coordinator, history = self._transport, self._context, self._coordinator, self._history
        files, best = self._reporting.files, self._best
        # Only a TrainingError itself counts: after a preemption or a lost rank, a restart continues the training.
        rescues_best = bool(best and best.state_dict()) and type(coordinator.failure) is TrainingError
        has_weights = coordinator.failure is None or rescues_best
        restore_best = None
        if best and has_weights:
            restore_best = partial(best.restore, self._model, history)
            restore_best()
        add_result_to_checkpoint = self._watch_result()

        writer = None
        if files is not None:
            writer = ResultWriter(files, self._job, context, self._model, self._reporting.exports)
        weights_writer = writer if has_weights else None
        weights_error = await _complete_weights(transport, context.local_state, weights_writer, restore_best)
        if rescues_best:
            coordinator.failure = TrainingError(f"{coordinator.failure}; {_locate_best(history, files, weights_error)}")
        warnings = self._state.warnings
        write_error = await _write_results(
            transport, coordinator, weights_error, writer, self._reporting, self._callbacks, history, warnings
        )
        if add_result_to_checkpoint:
            add_result_to_checkpoint()
        return write_error

    def _watch_result(self) -> Callable[[], None] | None:
        """Begin to track changes to the model, if the last checkpoint is to keep the result of the training.

        Returns the function that adds these changes and the final history to the checkpoint; else None.
        """
        checkpointer = self._coordinator.checkpointer
        folder, last = self._job.config.checkpoints.checkpoint, checkpointer.newest
        if not (self._state.keeps_result and last) or self._coordinator.failure or checkpointer.fault:
            return None
        changes = watch_all_tensors(self._model, self._context.layout)
        return partial(save_result, folder / last, changes, self._history) if changes and folder else None

    def _hand_back_state(self) -> None:
        """Leave the trained state for the script and for a later test, and let go of the coordinator's controls."""
        job, state, controller = self._job, self._state, self._coordinator.controller
        keep_trained_state(job, self._context, self._transport.id)
        if job.instances:
            job.instances.keep_control(controller.state_dict())
        if state.to_test:
            has_changes = bool(controller.attributes.changes) or controller.attributes.has_unsent_changes
            state.to_test.is_set_by_callbacks = has_changes or self._callbacks.may_change_result
        state.controller = None  # it holds this rank's context, with its shared memory
        state.span_trace = Trace()

    def _announce_time_spent(self) -> None:
        """Say where the time has gone, with advice if validating or reading has taken long."""
        job, spent = self._job, self._history["time_spent"]
        is_alone = job.topology.workers == job.topology.processes == 1
        parts = [describe_time(spent, job.has_server, self._context.checkpointing, is_alone)]
        parts.append(self._coordinator.validation.ranks.describe(is_validation_long(spent)))
        if is_reading_long(spent):
            parts.append(advise_on_reading(job, self._context.train_data))
        announce("; ".join(filter(None, parts)), job.config.verbose)


def _locate_callbacks(coordinator: Coordinator, data: TrainingDataPlan) -> WorkerInfo:
    """The epoch that callbacks were last told of, and the step that training has reached."""
    place = data.locator.at(coordinator.job.schedule_epoch(coordinator.samples_done, data.samples))
    return place._replace(epoch=coordinator.validation.announced_epoch)


def _warn_of_hazards(job: JobPlan, context: RankContext, history: History) -> None:
    """Warn of settings that train badly, unless the run replays or resumes a run that was warned already."""
    restored = context.restored
    if job.config.replay.replay or (restored and restored.ranks >= history["ranks"]):
        return
    warn_of_coarse_codec(job)
    if job.optimizer and estimate_staleness(job):
        vector = torch.empty(context.layout.numel, dtype=context.layout.dtype, device="cpu")
        optimizer = job.optimizer.build(vector, context.optimized).optimizer
        warn_of_stale_momentum(job, optimizer, is_resumed=restored is not None)


def _restore_callbacks(restored: RestoredCheckpoint, callbacks: Sequence[Callback], state: RunState) -> None:
    """Restore the callbacks, and a stop that a callback had requested before the checkpoint."""
    warn_of_fresh_starts(load_callback_states(callbacks, restored.record))
    CallbackList([callback for callback in callbacks if callback.retells]).replay_history(restored.history)
    if restored.record.is_stopping and not restored.is_over:
        if restored.record.stop_reason:
            state.stop(restored.record.stop_reason)
        else:  # as the callback had done
            state.stop_training = True


def _untrained_error(history: History) -> TrainingError | None:
    """Return an error if the data had no batch, no readable batch, or no batch with a finite gradient; else None."""
    epochs = history["epochs"]
    if epochs and not epochs[-1]["samples"]:
        return TrainingError("generate_data() yielded nothing to train on: it must begin anew in each call")
    if any(entry["updates"] for entry in epochs):
        return None
    if any(entry["refused"] for entry in epochs):
        return TrainingError(
            "every step was skipped for inf or nan, so nothing was trained: look for such values in the data"
        )
    if not any(entry["skipped"] for entry in epochs):
        return None
    return TrainingError("no batch could be read, so nothing was trained: --check-data names the files")


def _describe_exit(code: int) -> NnloError | None:
    """Return the failure of a run whose script has exited with `code` within its custom loop; None for code 0."""
    if code == Preempted.exit_code:
        return Preempted(f"the script has exited with code {code}")
    return ScriptExit(code) if code else None


def _locate_best(history: History, files: OutputFiles | None, write_error: WriteError | None) -> str:
    """Say where the best weights of a failed training are."""
    written = [path for path in files.weights if path in files.written] if files else []
    place = written[-1] if written else "the model"
    text = f"the best weights, of epoch {history['best_weights']['epoch']:g}, are in {place}"
    return f"{text}; {write_error}" if write_error else text


def _record_outcome(coordinator: Coordinator, state: RunState, history: History) -> None:
    """Record in the history how long training took and how it ended."""
    stopped = state.stop_training and not coordinator.finished
    is_left = coordinator.unseen_outcome == "stopped" and not coordinator.failure
    history["seconds"] = coordinator.seconds()
    history["outcome"] = describe_outcome(coordinator.failure, stopped or is_left)
    if "attempts" in history:
        history["attempts"][-1]["cause"] = history["outcome"].partition(":")[0]
    history["stop_reason"] = "the script, which has left its loop with an unknown exit code" if is_left else None
    if stopped:
        history["stop_reason"] = state.stop_reason or "a callback"
    if stopped and not (state.stop_at_once or coordinator.failure):
        coordinator.validation.close_partial_epoch(coordinator)


async def _complete_weights(
    transport: Transport, local_state: LocalState, writer: ResultWriter | None, restore_best: Callable[[], None] | None
) -> WriteError | None:
    """Add the state that only the workers have to the model, and write the weights. Returns the error of the write.

    The weights are also written before the workers are asked, so that a failure of a worker cannot lose them.
    """

    def write() -> WriteError | None:
        with transport.trace.span("saving"):
            return writer.write_weights() if writer else None

    error = write()
    if not await collect_local_state(transport, local_state):
        return error
    if restore_best:  # the workers' state is that of the last step
        restore_best()
    return write()


async def _write_results(
    transport: Transport,
    coordinator: Coordinator,
    weights_error: WriteError | None,
    writer: ResultWriter | None,
    reporting: Reporting,
    callbacks: CallbackList,
    history: History,
    warnings: RunWarnings,
) -> DataError | None:
    """Write the other results, with what the workers report; returns the error if any file could not be written."""
    files = reporting.files
    failed = coordinator.failure is not None
    for callback in reporting.callbacks:
        if isinstance(callback, SaveBest):
            callback.has_failed = failed
    if coordinator.job.config.training.worker_accuracy:
        await raise_on_all(transport, None)
        history["workers"] = dict(filter(None, await all_gather_object(transport, None)))
    measurements, spans = await reporting.observation.end(transport)
    history.update(measurements)
    reports = await all_gather_object(transport, [None, []])
    waits = [seconds for seconds, _ in reports if seconds is not None]
    warnings.extend(text for _, texts in reports for text in texts)
    if coordinator.plan.backend is Backend.MESSAGES and not (failed or transport.is_one_process):
        earlier = history["restored"][-1]["seconds"] if history.get("restored") else 0.0
        is_long = is_validation_long(history["time_spent"])
        announce_server_wait(coordinator.job, waits, history["seconds"] - earlier, is_long)
    try:
        with callbacks.lend(coordinator.validation.model.module, trains_on=False):
            callbacks.on_train_end(history["epochs"][-1] if history["epochs"] else {})
    finally:
        history.update(warnings.recorded())
        other_errors = writer.write_other_files(history, spans, failed) if writer else []
        write_error: DataError | None = merge_write_errors([weights_error, *other_errors])
        is_only_copy = files and not files.selection.weights and coordinator.checkpointer.has_folder
        if is_only_copy and not failed:  # only the last checkpoint holds the weights
            write_error = write_error or coordinator.checkpointer.fault
    return write_error
