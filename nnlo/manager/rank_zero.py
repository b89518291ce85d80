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
        await _train(transport, job, context, state, reporting, history)
    record_late_warnings(reporting.files, history, state.warnings)


async def _train(
    transport: Transport, job: JobPlan, context: RankContext, state: RunState, reporting: Reporting, history: History
) -> None:
    files = reporting.files
    log = RunLogger(job, history, transport.job_ranks)
    aliases = history.get("metric_aliases", ())
    make_progress = partial(find_parts(context).progress, aliases=aliases, has_staleness=job.has_staleness)
    progress = [make_progress(job.epochs, context.train_data.samples)] if job.config.verbose else []
    _warn_of_hazards(job, context, history)
    log_separate_states(job)
    callbacks = CallbackList([*reporting.callbacks, log, *progress])
    coordinator = make_coordinator(job, context, Observers(callbacks, state, history))
    model = coordinator.validation.model.module
    for trainer in list_stand_ins(model):
        trainer.locate = partial(_locate_callbacks, coordinator, context.train_data)
    # The callbacks' model gets the weights only at sync points, unless training updates it in place. A custom loop in
    # mode allreduce does so, and leaves the parameters out of the layout.
    if context.layout.numel and not coordinator.validation.validates_centre:
        callbacks.older_weights = OlderWeights(model, f"evaluate and predict {job.kind.where_to_evaluate}")
    state.model = model
    state.span_trace = transport.trace
    state.recorder = coordinator.recorder
    state.restored = context.restored is not None
    state.controller = coordinator.controller
    best = next((callback for callback in reporting.callbacks if isinstance(callback, BestWeightsRestorer)), None)
    if best:
        best.select_tensors(model, context.layout)
        if job.splits_batches or transport.shares_process:  # else this model misses late changes until the end
            best.watch_frozen(model, context.local_state.list_constants())
    with coordinator.controller.follow_callbacks():
        callbacks.on_train_begin({})
        if context.restored is not None:
            if best:
                best.resume(context.restored.record.callbacks, context.restored.num_epochs > 0)
            _restore_callbacks(context.restored, reporting.callbacks, state)
        coordinator.restore_control(after_epoch_begin=False)
        coordinator.checkpointer.check()
        first_epoch = context.restored.num_epochs if context.restored else 0
        callbacks.on_epoch_begin(first_epoch, {})
        coordinator.restore_control(after_epoch_begin=True)
        review_old_scores(coordinator, context, reporting.callbacks)
    if files is not None:
        files.written = ()
    guard = state.guard
    with record_failure(files, history, coordinator, guard, state.warnings), guard.follow(coordinator):
        await coordinator.run()
        guard.verify()
        coordinator.failure = coordinator.failure or (None if job.kind.is_loop else _untrained_error(history))
        failure = coordinator.failure
        coordinator.failure = failure or _describe_exit(coordinator.exit_code)
        is_exit = coordinator.failure is not failure
        _record_outcome(coordinator, state, history)
        restore_best = None
        # Not after a preemption or a lost rank, from which a restart goes on.
        rescues_best = bool(best and best.state_dict()) and type(coordinator.failure) is TrainingError
        has_weights = coordinator.failure is None or rescues_best
        if best and has_weights:
            restore_best = partial(best.restore, model, history)
            restore_best()
        folder = job.config.checkpoints.checkpoint
        last = coordinator.checkpointer.newest
        changes = None
        if state.keeps_result and last and not (coordinator.failure or coordinator.checkpointer.fault):
            changes = watch_all_tensors(model, context.layout)
        writer = ResultWriter(files, job, context, model, reporting.exports) if files is not None else None
        weights_writer = writer if has_weights else None
        weights_error = await _complete_weights(transport, context.local_state, weights_writer, restore_best)
        if rescues_best:
            coordinator.failure = TrainingError(f"{coordinator.failure}; {_locate_best(history, files, weights_error)}")
        write_error = await _write_results(
            transport, coordinator, weights_error, writer, reporting, callbacks, history, state.warnings
        )
        if changes and folder and last:
            save_result(folder / last, changes, history)
        if error := coordinator.failure or write_error:
            guard.report(**describe_ending(error))
        else:
            guard.report(state=history["outcome"], exit_code=None if coordinator.unseen_outcome else 0)
    keep_trained_state(job, context, transport.id)
    if job.instances:
        job.instances.keep_control(coordinator.controller.state_dict())
    if state.to_test:
        attributes = coordinator.controller.attributes
        has_changes = bool(attributes.changes) or attributes.has_unsent_changes
        state.to_test.is_set_by_callbacks = has_changes or callbacks.may_change_result
    state.controller = None  # it holds this rank's context, with its shared memory
    state.span_trace = Trace()
    if coordinator.failure is None and not job.config.is_trial:
        spent = history["time_spent"]
        is_alone = job.topology.workers == job.topology.processes == 1
        parts = [describe_time(spent, job.has_server, context.checkpointing, is_alone)]
        parts.append(coordinator.validation.ranks.describe(is_validation_long(spent)))
        if is_reading_long(spent):
            parts.append(advise_on_reading(job, context.train_data))
        announce("; ".join(filter(None, parts)), job.config.verbose)
    log.log_written(files.written if files else ())
    # An exiting script has its own exception, and may still need the other workers for a file of its own.
    await raise_on_all(transport, write_error if is_exit else coordinator.failure or write_error)
    state.recorder = None


def _locate_callbacks(coordinator: Coordinator, data: TrainingDataPlan) -> WorkerInfo:
    """The epoch that callbacks were last told of, and the step that training has reached."""
    place = data.locator.at(coordinator.job.schedule_epoch(coordinator.samples_done, data.samples))
    return place._replace(epoch=coordinator.validation.announced_epoch)


def _warn_of_hazards(job: JobPlan, context: RankContext, history: History) -> None:
    """Warn of settings that train badly, unless the run only repeats or continues one that has had the warning."""
    restored = context.restored
    if job.config.replay.replay or (restored and restored.ranks >= history["ranks"]):
        return
    warn_of_coarse_codec(job)
    if job.optimizer and estimate_staleness(job):
        vector = torch.empty(context.layout.numel, dtype=context.layout.dtype, device="cpu")
        optimizer = job.optimizer.build(vector, context.optimized).optimizer
        warn_of_stale_momentum(job, optimizer, is_resumed=restored is not None)


def _restore_callbacks(restored: RestoredCheckpoint, callbacks: Sequence[Callback], state: RunState) -> None:
    """Restore the callbacks, and a stop that one of them had requested."""
    warn_of_fresh_starts(load_callback_states(callbacks, restored.record))
    CallbackList([callback for callback in callbacks if callback.retells]).replay_history(restored.history)
    if restored.record.is_stopping and not restored.is_over:
        if restored.record.stop_reason:
            state.stop(restored.record.stop_reason)
        else:  # as the callback had done
            state.stop_training = True


def _untrained_error(history: History) -> TrainingError | None:
    """The error if there was not a single batch, none that could be read, or none with a finite gradient."""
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
    """How a run has ended whose script exits with `code` within its custom loop."""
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
    """Add what only the workers have to the model, and write the weights; returns the error if that fails.

    They are also written before, so that no later failure can lose them.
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
