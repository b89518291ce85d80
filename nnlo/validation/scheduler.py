"""Validation at sync points: a background thread evaluates a copy of the weights while training goes on."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, TypeAlias

from torch import Tensor, nn

from nnlo.adapter import adapter_of
from nnlo.comm.background import run_now
from nnlo.comm.base import Task, Transport, Waitable
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.logs import LOG
from nnlo.model.inspect.step_state import get_step_state
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.controller import TrainingController
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.roles.plan import StepKind
from nnlo.roles.sync_points import SnapshotSchedule, schedule_sync_points
from nnlo.runtime.accelerator import has_streams
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import Arena
from nnlo.tensors.placement import HOST
from nnlo.training.callbacks import CallbackList
from nnlo.training.history import History
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import EpochRecorder, split_metrics
from nnlo.training.score_rules import mark_extra_validation
from nnlo.training.snapshots import SnapshotKeeper
from nnlo.validation.model import ValidationModel
from nnlo.validation.ranks import ValidationRanks
from nnlo.validation.scorer import BatchFallback
from nnlo.validation.sharing import LOST_WORKER
from nnlo.validation.validator import Sharing, Validator
from nnlo.validation.worker_state import StateReceiver

#: An epoch or a validation in the history.
Entry: TypeAlias = "dict[str, Any]"

#: The keys of a validation that say when it was.
_POSITION_KEYS = ("samples", "epoch", "seconds")
#: The key under which the history, and with it a checkpoint, has the size on which validations have fallen back.
_KEPT_BATCH = "kept_val_batch"
#: While waiting for a validation: seconds between two checks whether the job is preempted.
_PREEMPTION_POLL_SECONDS = 1.0


class StopRequest(Protocol):
    """The object on which callbacks request a stop: at the next sync point, or at once."""

    stop_training: bool
    stop_at_once: bool


class TrainingProgress(Protocol):
    """What a sync point needs to know of the run; see `Coordinator`."""

    samples_done: int
    batches_done: int

    @property
    def arena(self) -> Arena: ...
    @property
    def finished(self) -> bool: ...
    @property
    def learning_rate(self) -> float: ...
    def algorithm_report(self) -> dict[str, Any]: ...


@dataclass
class PendingValidation:
    """A validation in progress: the entry of the epoch that it ends (None within one), and when it was due."""

    task: Task[dict[str, Any]]
    entry: Entry | None
    samples: int
    seconds: float


class ValidationScheduler:
    """Closes epochs and starts validations at sync points, and reports both to the history and to callbacks.

    Only one validation runs at a time, and none that is due is skipped: each sync point waits for the validation of
    the previous one. If that makes a callback stop training, it takes effect here, however far training has gone.
    If a scheduler or a callback may change the training, a sync point also waits for its own validation. With split
    batches, it waits for a stopping rule too, and a stop takes effect at the validation that has caused it.

    Attributes:
        validates_centre: Whether the model's weights are the centre weights themselves, and no copy.
        dispatcher: Shares a validation with the workers while training waits for it.
        worker_state: Gives the model what the first worker has changed in its own, but no update carries.
        announced_epoch: The last epoch, from 0, for which `on_epoch_begin` was called.
        on_finished: Called once, when the validation under way has ended.
        is_awaited: Whether rank 0 is blocked until the validation ends, and cannot even save a checkpoint.
    """

    is_awaited = False

    def __init__(
        self,
        transport: Transport,
        job: JobPlan,
        context: RankContext,
        recorder: EpochRecorder,
        callbacks: CallbackList,
        stop_request: StopRequest,
        history: History,
        controller: TrainingController,
    ) -> None:
        self._transport = transport
        self._controller = controller
        self._recorder = recorder
        self._callbacks = callbacks
        self._stop_request = stop_request
        self._history = history
        self._evaluates_training_set = job.config.training.model_accuracy
        self.epoch_samples = context.train_data.samples
        self._job = job
        self._locator = context.train_data.locator
        self.sync_points = schedule_sync_points(job, self.epoch_samples)
        centre = _find_centre_to_validate(transport, job, context, callbacks)
        self.validates_centre = centre is not None
        self.model = ValidationModel(context.module, context.layout, centre)
        self.validator = Validator(job, context, _open_val_data(job, context, history))
        self._variables = get_step_state(context.module)
        self._shared_state = context.local_state if context.turn else None
        self.on_finished: Callable[[], None] | None = None
        allows_one_thread = context.device != HOST and not has_streams(context.device)
        self._needs_main_thread = allows_one_thread and job.config.devices.master_gpu
        if context.optimized.steps_module and job.optimizer is not None and not isinstance(transport, VirtualTransport):
            self.validator.is_exclusive = True
            self._needs_main_thread = True  # where the master's optimizer steps, with the same parameters
        detector = FailureDetector(transport, job.config.fault_tolerance, 1, history, recorder.seconds)
        timeout = replace(detector, sync_every=context.plan.sync_every)
        self.worker_state = StateReceiver(transport, job, context, timeout)
        self.ranks = ValidationRanks(
            transport, job, context, self.validator, self.model, controller.attributes, self.worker_state, detector
        )
        self.dispatcher = self.ranks.dispatcher
        self._lost_workers = len(history["lost"])
        self._has_val_data = context.val_data is not None
        self._validates_within_epochs = self._has_val_data and job.validate_every is not None
        self._validation_freq = (job.config.training.validation_freq or 1) if self._has_val_data else 1
        self._signals = context.signals
        self._val_samples = (context.val_data.samples or 0) if context.val_data else 0
        self._pending: PendingValidation | None = None
        self._latest = _latest_validation(context.restored.history["validations"] if context.restored else [])
        self._warned = False
        self._stops_between_epochs = False
        self.announced_epoch = context.restored.num_epochs if context.restored else 0

    @property
    def is_running(self) -> bool:
        return self._pending is not None

    def sources(self) -> list[Waitable]:
        """What becomes ready when `collect` has something to do."""
        return [self._pending.task] if self._pending else []

    async def run_sync_point(self, progress: TrainingProgress, is_preempted: Callable[[], bool] | None = None) -> bool:
        """Pass a sync point that is due, and close the epochs that end there.

        Returns whether training is to stop here. If `is_preempted` turns true while the previous validation is running,
        the sync point stays due, unless it is the final one.
        """
        finished = progress.finished
        if not finished and self._pending:
            await self._wait_unless_preempted(self._pending.task, is_preempted)
            if self.is_running:
                return False
        if isinstance(self.sync_points, SnapshotSchedule) and not await self._keep_snapshot(self.sync_points, progress):
            return False
        while self.sync_points.has_skipped_epoch(progress.samples_done, finished):
            await self._advance(progress, False)
        await self._advance(progress, finished)
        stop = self._stop_request.stop_training
        self._stops_between_epochs = stop and not self._recorder.has_steps
        awaits_result = self._controller.awaits_validation
        # The last sync point waits too: its checkpoint needs what the result changes, for a run that is extended.
        if self._pending and (awaits_result or (self.validates_centre and not finished)):
            can_preempt = self._pending.entry is not None and not (finished or stop)
            await self._wait_unless_preempted(self._pending.task, is_preempted if can_preempt else None)
        self.ranks.note_delivery()
        self.ranks.warn_of_obstacle()
        # Other runs stop at the next sync point, whether or not they happen to have waited for this validation.
        stops_on_result = awaits_result and self._job.config.ranks.split_batches
        if stops_on_result and self._stop_request.stop_training and not (finished or stop):
            await self._write_snapshot(progress.samples_done / self.epoch_samples, progress)
            return True
        return stop

    async def _keep_snapshot(self, schedule: SnapshotSchedule, progress: TrainingProgress) -> bool:
        """Write a snapshot if one is due or training ends; returns whether a validation is due as well."""
        await self.wait()
        position = (progress.samples_done, progress.batches_done, progress.finished)
        validates = schedule.is_validation_due(*position)
        is_last = progress.finished or (validates and self._stop_request.stop_training)
        epoch = progress.samples_done / self.epoch_samples if is_last else schedule.due_snapshot(progress.samples_done)
        if epoch is not None:
            await self._write_snapshot(epoch, progress)
        if not validates:
            schedule.advance(*position)
        return validates

    async def _write_snapshot(self, epoch: float, progress: TrainingProgress) -> None:
        """Write the present weights as the snapshot of `epoch`, if the run keeps snapshots."""
        for keeper in self._callbacks.callbacks:
            if isinstance(keeper, SnapshotKeeper):
                with self._controller.replacing_weights():
                    await self._update_model(progress)
                with self._transport.trace.span("saving"):
                    keeper.keep(epoch)

    async def _update_model(self, progress: TrainingProgress) -> None:
        """Give the model the centre's weights and buffers, and the first worker's other state."""
        await self.worker_state.fetch()
        if self.worker_state.latest and self._callbacks.may_change_steps:
            # The worker has not yet followed what the hooks of the last steps have set, and must not undo it.
            self._controller.attributes.restore(self.ranks.list_new_attributes())
        self.model.copy_from(progress.arena)

    async def _wait_unless_preempted(self, task: Task[Any], is_preempted: Callable[[], bool] | None) -> None:
        began = self._transport.trace.now()
        self.is_awaited = is_preempted is None
        while not (task.ready or (is_preempted and is_preempted())):
            await self.dispatcher.wait([task], self._transport.clock() + _PREEMPTION_POLL_SECONDS)
        self.is_awaited = False
        self._transport.trace.add("validation wait", began)
        self.collect()

    async def _advance(self, progress: TrainingProgress, finished: bool) -> None:
        await self.wait()
        self._controller.check_callbacks()
        entry = None
        if self.sync_points.advance(progress.samples_done, progress.batches_done, finished):
            entry = self._close_epoch(self.sync_points.epochs_closed, progress)
            self._controller.end_epoch()
        await self._update_model(progress)
        # Right after a loss, workers may be a round behind rank 0.
        has_lost = len(self._history["lost"]) > self._lost_workers
        self._lost_workers = len(self._history["lost"])
        absence = LOST_WORKER if has_lost else ""
        if entry is None or entry["epoch"] % self._validation_freq == 0 or finished or self._is_stopping:
            await self._start(entry, progress.samples_done, absence)
            return
        self._publish(entry)
        if self._is_stopping:  # a callback has made it the last epoch, which is validated after all
            await self._start(None, progress.samples_done, absence)
            await self.wait()
            _, results = self._latest
            entry.update(results)

    @property
    def _is_stopping(self) -> bool:
        """Whether a callback ends the training. A run that a signal interrupts goes on later."""
        return self._stop_request.stop_training and self._signals.caught is None

    def _close_epoch(self, epoch: int, progress: TrainingProgress) -> Entry:
        entry = self._recorder.close_epoch(epoch, progress.samples_done, progress.learning_rate)
        if self._shares_round(entry):
            previous = self._history["epochs"][-1]
            training_metrics, _ = split_metrics(entry)
            entry.update(
                {name: previous[name] for name in (*training_metrics, "samples_per_second") if name in previous}
            )
        entry.update(progress.algorithm_report())
        return entry

    def _shares_round(self, entry: Entry | None) -> bool:
        """Whether an unpublished epoch ends with the same round as the epoch before it, whose scores it repeats."""
        epochs = self._history["epochs"]
        if entry is None or not epochs or not self._job.cycles_data:
            return False
        return bool(entry["samples"] == epochs[-1]["samples"])

    def close_partial_epoch(self, progress: TrainingProgress) -> None:
        """Close the epoch within which training was stopped, if it has begun; its last validation is taken for it.

        Called at the very end: a checkpoint keeps the epoch open, for a run that resumes from there.
        The Hogwild! updates that are under way at a stop do not begin an epoch by themselves.
        """
        if self._stops_between_epochs or not self._recorder.has_steps:
            return
        entry = self._close_epoch(self.sync_points.epochs_closed + 1, progress)
        validated_at, results = self._latest
        if validated_at > max((epoch["samples"] for epoch in self._history["epochs"]), default=0):
            entry.update(results)
        self._publish(entry)

    async def _start(self, entry: Entry | None, samples: int, absence: str) -> None:
        """Start to validate `model` after so many `samples`. `entry` is that of the epoch that ends here, if one does.

        `absence` says why the workers of a collective are not waiting with the same weights; it is empty if they are.
        """
        with_training_set = entry is not None or self._validates_within_epochs
        validated_at, results = self._latest
        has_all_results = not self._evaluates_training_set or (self._shares_round(entry) and "training_set" in results)
        if entry is not None and samples == validated_at and has_all_results:
            entry.update(results)  # the end of a user's generator is known only after its last batch
            self._publish(entry)
            return
        if not self.validator.has_data(with_training_set):
            self._publish(entry)
            return
        if self._has_val_data:
            with self._controller.follow_callbacks():
                self._callbacks.on_test_begin({})
        seconds = entry["seconds"] if entry else self._recorder.seconds()
        self.validator.locate = partial(self._locator.at, self._job.schedule_epoch(samples, self.epoch_samples))
        self.is_awaited = True  # it may run on this thread
        with self._transport.trace.span("validation wait"):
            task = await self._begin_task(with_training_set, absence)
            self._pending = PendingValidation(task, entry, samples, seconds)
        self.is_awaited = False

    async def _begin_task(self, with_training_set: bool, absence: str) -> Task[dict[str, Any]]:
        validator = self.validator
        cost = self._val_samples
        if with_training_set and self._evaluates_training_set:
            cost += self.epoch_samples
        validator.copy_objects()
        if lead := self.ranks.choose_lead(absence):
            began = self._transport.trace.now()
            with self._variables.save_for_validation():
                means = await lead.validate(self.ranks.list_new_attributes())
            task = run_now(partial(validator.complete, means, with_training_set))
            self._transport.trace.add("validation", began, cost)
            return task
        if self.dispatcher.begin(can_share=not self.ranks.obstacle):
            sharing = Sharing(self.dispatcher.begin_pass, self.model, self.epoch_samples)
            return self._transport.offload_steps(
                validator.evaluate_in_steps(with_training_set, sharing), "validation", cost
            )
        work: Callable[[], dict[str, Any]] = partial(validator.evaluate, with_training_set)
        if self._shared_state:
            work = self._shared_state.keep_unsent()(work)
        if self._needs_main_thread:
            return run_now(self._transport.trace.wrap(work, "validation", cost))
        if validator.is_exclusive:
            return self._transport.run_exclusive(work, "validation", cost)
        return self._transport.offload(work, "validation", cost)

    def score_weights(self, load: Callable[[nn.Module], None], epoch: float) -> dict[str, float]:
        """Validate the stored weights of `epoch`, which `load` gives the module; the model then has its own again."""
        samples = round(epoch * self.epoch_samples)
        self.validator.locate = partial(self._locator.at, self._job.schedule_epoch(samples, self.epoch_samples))
        with self.model.keep_weights():
            return self.validator.score_alone(load)

    @property
    def can_defer(self) -> bool:
        """Whether a validation reads nothing but `model`, so that it can be started over."""
        return self.validator.extra_models is None

    def defer(self) -> Tree | None:
        """Cancel the validation under way; returns what `resume` needs to start it over, None if it goes on."""
        pending = self._pending
        if pending is None or (pending.task.ready and not self._controller.awaits_validation) or not self.can_defer:
            return None
        self._pending = None
        self.validator.cancelled = True
        deferred = {"entry": pending.entry, "samples": pending.samples, "weights": self.model.state_dict()}
        if self.worker_state.latest:
            deferred["local"] = self.worker_state.latest
        return deferred

    async def resume(self, deferred: Tree | None) -> None:
        """Start over a validation that was deferred, if there is one."""
        if deferred is not None:
            self.worker_state.load(deferred.get("local", {}))
            self.model.load_state_dict(deferred["weights"])
            await self._start(deferred["entry"], deferred["samples"], "it was left over from the resumed run")
            if self._controller.awaits_validation:
                await self.wait()

    async def wait(self) -> None:
        """Wait for the validation under way, if there is one, and process its result."""
        if self._pending:
            began = self._transport.trace.now()
            self.is_awaited = True
            await self.dispatcher.wait([self._pending.task])
            self.is_awaited = False
            self._transport.trace.add("validation wait", began)
            self.collect()

    def collect(self) -> None:
        """Process the result of the validation under way, if it has ended."""
        ended = self._pending
        if ended is None or not ended.task.ready:
            return
        self._pending = None
        results = ended.task.result()
        if self.validator.val_data and self.validator.val_data.size:
            self._history[_KEPT_BATCH] = self.validator.val_data.size
        if ended.entry is not None:
            ended.entry.update(results)
        # An extra validation is one that `validation_freq` would have skipped, if the training had not ended there.
        freq = self._validation_freq
        is_extra = freq > 1 if ended.entry is None else bool(ended.entry["epoch"] % freq)
        with self._controller.follow_callbacks(), mark_extra_validation(self._callbacks.callbacks, is_extra):
            if self._has_val_data:
                self._publish_validation(results, ended)
            self._publish_epoch(ended.entry, is_extra)
        if on_finished := self.on_finished:
            self.on_finished = None
            on_finished()

    def _publish_validation(self, results: Entry, ended: PendingValidation) -> None:
        position = {"samples": ended.samples, "epoch": ended.samples / self.epoch_samples, "seconds": ended.seconds}
        validation = {**position, **results}
        if not self._validates_within_epochs:  # the epochs have all these results
            validation.pop("training_set", None)
        self._history["validations"].append(validation)
        self._latest = (ended.samples, results)
        if not (self._warned or math.isfinite(validation["val_loss"])):
            self._warned = True
            LOG.warning(
                "val_loss is %g: if the training loss is finite, check the data with --check-data, or give a larger "
                "--val-batch if the loss masks all labels of some batch",
                validation["val_loss"],
            )
        with self._transport.trace.span("callbacks"):
            self._callbacks.on_test_end(validation)

    def _publish(self, entry: Entry | None) -> None:
        """Pass a sync point that needs no validation."""
        # Repeated scores must not use up the patience of a stopping rule.
        is_repeated = self._shares_round(entry)
        with self._controller.follow_callbacks(), mark_extra_validation(self._callbacks.callbacks, is_repeated):
            self._publish_epoch(entry, is_repeated)

    def _publish_epoch(self, entry: Entry | None, has_extra_validation: bool = False) -> None:
        """Add an epoch's finished entry, if any, to the history, and call the callbacks."""
        if entry is None:
            return
        self._history["epochs"].append(entry)
        self._controller.report_epoch(entry, has_extra_validation)
        if entry["epoch"] - 1 != self.announced_epoch:  # training went on to its end, though it was asked to stop
            self._callbacks.on_epoch_begin(entry["epoch"] - 1, {})
        with self._transport.trace.span("callbacks"):
            self._callbacks.on_epoch_end(entry["epoch"] - 1, entry)
        if entry["epoch"] < self.sync_points.epochs and not self._stop_request.stop_training:
            self.announced_epoch = entry["epoch"]
            self._callbacks.on_epoch_begin(self.announced_epoch, {})


def _open_val_data(job: JobPlan, context: RankContext, history: History) -> BatchFallback | None:
    """The validation data, in the smaller batches of the resumed run if it had those, and `val_batch` is not given."""
    if job.config.data.val_batch:
        history.pop(_KEPT_BATCH, None)
    if context.val_data is None:
        return None
    rank_batch = None
    if job.config.ranks.split_batches:
        batch = min(context.train_data.generated_size or job.data.batch_size, context.train_data.samples)
        rank_batch = job.find_rank_batch(job.topology.workers, batch)
    elif job.request.search_val_batch:  # which may be too large for this trial's model
        rank_batch = job.find_rank_batch(workers=1)
    data = BatchFallback(context.val_data, context.layout.input_dtype, rank_batch)
    data.use_size(history.get(_KEPT_BATCH))
    return data


def _find_centre_to_validate(
    transport: Transport, job: JobPlan, context: RankContext, callbacks: CallbackList
) -> Tensor | None:
    """The centre weights, if they can be validated in place; None if the validation needs a copy.

    A process that trains does not do so while it validates. It still needs a copy if the validated weights may differ
    from the centre's, or if callbacks look at the model between two sync points.
    """
    if context.device != HOST or context.plan.is_in_place:
        return None
    is_deferred = context.restored is not None and context.restored.master.deferred_validation is not None
    if is_deferred or job.config.ema is not None or context.layout.mutated or adapter_of(context.module).is_keras:
        return None
    if callbacks.may_change_training:
        return None
    if job.config.restores_best and job.config.training.worker_accuracy:  # which needs the last ones
        return None
    if context.common_weights and context.plan.step is not StepKind.MANUAL:  # whose gradient may outlast a round
        return context.common_weights.arena.vector
    if transport.is_one_process and context.shared is not None:
        return Arena(context.layout, len(job.sum_names), context.shared.weights).vector
    return None


def _latest_validation(validations: Sequence[Entry]) -> tuple[int, Entry]:
    """The samples done at the last validation, and its results; -1 if there is none."""
    if not validations:
        return -1, {}
    last = validations[-1]
    return last["samples"], {name: value for name, value in last.items() if name not in _POSITION_KEYS}
