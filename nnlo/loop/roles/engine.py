"""The worker's `GradientEngine` for a custom loop, in which the script, and not nnlo, computes the gradients."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import Transport
from nnlo.comm.trace import Trace
from nnlo.data.scheduler import BatchSpan
from nnlo.loop.handover import CheckpointStatus, Handover, MicroStep, Stage
from nnlo.loop.optimizers import OptimizerLink
from nnlo.loop.roles.step_log import StepLogWriter
from nnlo.loop.state import LoopState
from nnlo.model.metric_sums import update_weight
from nnlo.roles.compute.engine import ComputeResult, GradientEngine
from nnlo.roles.compute.prefetch import Prefetcher
from nnlo.roles.compute.step.attempt import BatchHook
from nnlo.roles.context import RankContext
from nnlo.roles.heartbeats import HeartbeatSender
from nnlo.runtime.clock import WorkClock
from nnlo.runtime.rng import restart_rnn_dropout
from nnlo.runtime.worker_info import ModelContext, WorkerInfo
from nnlo.tensors.flat import Arena, count_elements
from nnlo.tensors.gradients import GradientVector
from nnlo.tensors.named import find_parameter
from nnlo.training.kind import Groups
from nnlo.training.plan.job_plan import JobPlan


class Activity(Enum):
    RESTED = auto()  # there has been no micro-step since the last sync point
    TRAINING = auto()
    IDLE = auto()  # the script has nothing to compute before the next sync point


class LoopEngine(GradientEngine):
    """A `GradientEngine` that, instead of computing, pauses until the script has processed a batch (a micro-step).

    A micro-step without a loss is a skipped batch. Each `Stepping` has a subclass.

    Attributes:
        update: The totals of the micro-steps so far in the current update.
        measures_speed: Whether the workers' shares of a batch follow their measured times.
    """

    activity = Activity.RESTED
    update: ComputeResult
    heartbeats: HeartbeatSender

    def __init__(
        self,
        handover: Handover,
        state: LoopState,
        optimizers: OptimizerLink,
        transport: Transport,
        job: JobPlan,
        context: RankContext,
        *arguments: Any,
    ) -> None:
        super().__init__(transport, job, context, *arguments)
        self._handover = handover
        self._state = state
        self._optimizers = optimizers
        self._follow: Callable[[Groups], None] = lambda groups: None
        self.prefetcher = _MicroStepNumbers(transport, self.prefetcher.loader)
        slots = {find_parameter(context.module, slot.name): slot for slot in context.layout.parameters}
        self._gradients = GradientVector(slots, self.gradient)
        self._offsets = [slots[parameter].offset for parameter in self._gradients.parameters]
        self.measures_speed = job.config.ranks.has_automatic_shares
        self._work_clock = WorkClock(transport.clock, context.shares_cores and self.measures_speed)
        self._has_codec = job.algorithm.codec is not None
        self._used_micro_steps = 0
        self._is_script_training = False  # whether the script runs, and this worker waits for its next micro-step
        self._totals = self.metric_sums.numpy() if self.metric_sums.is_cpu else None
        self._step_log = StepLogWriter(transport, self.metric_sums) if job.config.observation.log_every else None
        self.flat.separate_storages()
        self.flat.allow_resizing()

    @property
    def trace(self) -> Trace:
        return self._transport.trace

    def _prepare_step(self, job: JobPlan, context: RankContext) -> Any:
        return _NoStep()

    def pass_settings_to(self, follow: Callable[[Groups], None]) -> None:
        self._follow = follow

    async def hand_over(self, stage: Stage) -> None:
        """Copy the current weights into the model, and pause the worker at `stage` until the script resumes it."""
        if self._handover.checkpoint is CheckpointStatus.SAVING:
            self._handover.checkpoint = CheckpointStatus.NONE
        self.flat.cast_parameters()
        if self.norms:
            self.norms.begin()
        if self._is_deterministic:
            restart_rnn_dropout(self._device)
        self._is_script_training = stage is Stage.TRAINING
        with ModelContext(self._locate), self.flat.lend_buffers():
            await self._handover.pause(stage)
        self._is_script_training = False
        if self.norms and stage is Stage.TRAINING:
            self.norms.note(is_batch=self._handover.micro_step is not None)
        self._keep_weights()

    def note_early_pass(self) -> None:
        """Count the forward pass that the script has run at a sync point, before it has resumed the worker."""
        if self.norms:
            self.norms.note()

    def set_buffers(self, change: Callable[[], None]) -> None:
        """Call `change`, which sets the model's buffers. The running statistics count no batch for that."""
        change()
        if self.norms:
            self.norms.begin()

    def _keep_weights(self) -> None:
        """Copy the model's parameters, which the script may have changed, back to the flat weights."""
        self.flat.store_parameters()

    def _locate(self) -> WorkerInfo:
        state = self._state
        iterator = state.iterators.lead or state.iterators.latest
        step = None
        if iterator is not None and iterator.is_open and iterator.source.trains and iterator.shard.steps:
            step = iterator.source.find_step(iterator.shard.worker, iterator.seeds.number, iterator.current.index)
        if step is None:
            step = state.step
        return WorkerInfo(self._locator.worker, self._locator.workers, state.data_epoch, step)

    # Micro-steps.

    def restart_timer(self) -> None:
        """Restart the watchdog's stall timer, because the script has made progress."""
        self._watchdog.begin()

    def note_evaluation(self) -> None:
        """Tell the watchdog and rank 0 that the script has evaluated a closure."""
        if self.activity is Activity.TRAINING:
            self.restart_timer()
        self.heartbeats.send_if_due()

    def begin_micro_step(self, micro_step: MicroStep) -> None:
        """Record that the script has reached the first backward pass on a new batch."""
        self.activity = Activity.TRAINING

    def _expect_micro_step(self, before: BatchHook) -> None:
        """Call the algorithm's hook `before`, which may set the weights, before the script runs its next batch."""
        before(0)

    async def compute(
        self, max_batches: int, before: BatchHook, after: BatchHook, refill: Callable[[], None] | None = None
    ) -> ComputeResult:
        """Let the script process up to `max_batches` batches for one update, and return their totals.

        If the script processes none, the result is `exhausted`, and the worker idles.
        """
        spans = self.prefetcher.spans
        span = spans[0] if spans else BatchSpan(0, 0, 0)
        result = self.update = ComputeResult(span.epoch, span.first)
        self.metric_sums.zero_()
        self.saver.begin_update()
        self._check_constants()
        self._used_micro_steps = 0
        while result.count < max_batches and self.activity is not Activity.IDLE:
            began = self._transport.trace.now()
            began_work = self._work_clock.now()
            micro_step = await self._await_micro_step(before)
            if micro_step is None:
                self.activity = Activity.IDLE
                self._transport.trace.add("evaluation", began)  # what the script does after an epoch's last step
                break
            if micro_step.loss is not None:
                self._take_micro_step(micro_step, after)
            result.busy += self._work_clock.now() - began_work - self.waited_seconds
            self._transport.trace.add("compute", began, micro_step.samples)
            result.samples += micro_step.samples
            result.count += 1
        self._watchdog.end()
        if not self._used_micro_steps:
            result.unread = result.samples
            result.samples = 0
        result.exhausted = not result.count
        if spans:
            spans[:1] = [BatchSpan(span.epoch, span.first + result.count, span.count)] if result.count else []
        return result

    async def _await_micro_step(self, before: BatchHook) -> MicroStep | None:
        handover = self._handover
        self.waited_seconds = 0.0
        self._expect_micro_step(before)
        if self.activity is Activity.TRAINING:
            self._watchdog.begin()
        self.heartbeats.postpone()
        self._watchdog.on_restart = self.heartbeats.send_if_due  # for the batches of `nnlo.evaluate`
        try:
            await self.hand_over(Stage.TRAINING)
        finally:
            self._watchdog.on_restart = None
        micro_step = handover.micro_step
        handover.micro_step = None
        return micro_step

    def _take_micro_step(self, micro_step: MicroStep, after: BatchHook) -> None:
        """Add a batch's loss and logs to the current update, then call the algorithm's hook `after` if it is due."""
        assert micro_step.loss is not None
        self._used_micro_steps += 1
        repetitions = min(map(micro_step.steps.count, micro_step.steps), default=1)
        loss = micro_step.loss if repetitions == 1 else micro_step.loss / repetitions
        weight = micro_step.weight
        if weight and self._totals is not None:
            self._totals[0] += loss.item() * weight
            self._totals[1] += weight
        elif weight:
            self.metric_sums[0].add_(loss.to(self.metric_sums.device), alpha=weight)
            self.metric_sums[1].add_(weight)
        if self._step_log:
            self._step_log.write(self._optimizers.last_rate, self._state.recent_logs)
        if self._collect(micro_step):
            after(update_weight(micro_step.samples, [micro_step.weight], 0))

    def _collect(self, micro_step: MicroStep) -> bool:
        """Collect gradients or settings from the script for the algorithm. Return False if there are none yet."""
        return True

    def _pack_gradients(self, micro_step: MicroStep) -> None:
        """Copy `.grad` to the flat gradient, and record on the host which are None, to save a device sync later."""
        self.missing.note([self._offsets[index] for index in self._gradients.pack()])
        if not micro_step.weight:
            self.missing.void()

    def _follow_settings(self) -> list[float]:
        """Pass the optimizer's current hyperparameters to the worker's algorithm, and return them as a flat list."""
        row = self._optimizers.settings.read()
        self._follow(self._optimizers.settings.decode(row))
        return row

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time in this context as waiting for other workers: neither as compute time nor as a stall."""
        was_timed = self._watchdog.is_timing
        self._watchdog.end()
        began = self._work_clock.now()
        with self.device_waiting(), self.trace.span("collective"):
            yield
        self.waited_seconds += self._work_clock.now() - began
        if was_timed or self.activity is Activity.TRAINING:
            self._watchdog.begin()

    def finish_kernels(self) -> None:
        """Block until the device has run all queued kernels, by reading a number from it."""
        self.metric_sums[0].item()

    @contextmanager
    def use_weights(self, arena: Arena) -> Iterator[None]:
        """Give the model the weights and buffers of `arena` within this context, and restore its own afterwards."""
        flat = self.flat
        counters = torch.zeros(count_elements(flat.layout.counters), dtype=torch.int64, device=self._device)
        self._keep_weights()
        flat.gather(counters)
        own = (flat.vector.to("cpu", copy=True), flat.buffers.clone(), counters)
        if self.norms and self._is_script_training:
            self.norms.note()
        self.set_buffers(lambda: flat.load(arena.vector, arena.buffers, arena.counters.to(self._device)))
        try:
            yield
        finally:
            self.set_buffers(lambda: flat.load(*own))

    # Checkpoints.

    async def state_dict(self) -> dict[str, Any]:
        """Return the worker's and the script's state for a checkpoint.

        If the script is not paused at a place from which it can resume, return `{}` and ask it to pause at the next.
        """
        if self._handover.checkpoint is not CheckpointStatus.SAVING:
            self._handover.checkpoint = CheckpointStatus.WANTED
            return {}
        self._state.objects.distributed.reshard()
        with self._state.generators.use_workers():
            return {**await super().state_dict(), "loop": self._state.state_dict()}

    def _restore_local_state(self, saved: dict[str, Any]) -> None:
        self._local_state.restore(saved)  # and watches nothing: a loop looks for removed parameters before any gradient

    async def close(self) -> None:
        self._optimizers.stand_in.take_step = None
        self._follow = lambda groups: None
        await super().close()


class AllreduceEngine(LoopEngine):
    """The engine for `allreduce`, where the script averages and steps. It only passes the learning rate to a codec."""

    def begin_micro_step(self, micro_step: MicroStep) -> None:
        super().begin_micro_step(micro_step)
        if self._has_codec:
            self._follow_settings()


class LocalStepEngine(LoopEngine):
    """The engine for modes such as `local` and `easgd`, in which the script's optimizer steps the local weights.

    The algorithm's `before` hook is delayed until a backward pass shows that a step will follow.
    """

    _before_step: BatchHook | None = None

    def _expect_micro_step(self, before: BatchHook) -> None:
        self._before_step = before

    async def hand_over(self, stage: Stage) -> None:
        await super().hand_over(stage)
        self._before_step = None

    def begin_micro_step(self, micro_step: MicroStep) -> None:
        super().begin_micro_step(micro_step)
        if self._before_step:
            self._before_step(micro_step.samples)

    def _collect(self, micro_step: MicroStep) -> bool:
        self._follow_settings()
        return True


class GuidedEngine(LoopEngine):
    """The engine for modes such as `dsgt`: the algorithm takes `.grad`, and calls the script's optimizer itself."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._optimizers.stand_in.take_step = self._take_guided_step

    def _collect(self, micro_step: MicroStep) -> bool:
        if micro_step.steps:
            self._pack_gradients(micro_step)
        return bool(micro_step.steps)

    def _take_guided_step(self, vector: Tensor, gradient: Tensor) -> None:
        """Apply the flat `gradient` to the flat weights `vector` with the script's optimizer; `.grad` is preserved."""
        if self.activity is Activity.IDLE and not self._used_micro_steps:
            return
        flat = self.flat
        weights = None
        if vector.data_ptr() != flat.vector.data_ptr():
            weights = flat.vector.clone()
            flat.vector.copy_(vector)
        flat.cast_parameters()
        parameters = self._gradients.parameters
        own_gradients = [parameter.grad for parameter in parameters]
        if gradient.data_ptr() != self.gradient.data_ptr():
            self.gradient.copy_(gradient)
        missing = self._gradients.find_marked([index for index, own in enumerate(own_gradients) if own is None])
        for parameter in parameters:
            parameter.grad = None
        self._gradients.unpack(missing)
        self._state.objects.optimizers[0].step()
        flat.store_parameters()
        for parameter, own in zip(parameters, own_gradients, strict=True):
            parameter.grad = own
        if weights is not None:
            vector.copy_(flat.vector)
            flat.vector.copy_(weights)


class SendingEngine(LoopEngine):
    """The engine for modes such as `downpour`: sends gradients and hyperparameters, and receives new weights."""

    _accumulated_weight = 0.0

    def _keep_weights(self) -> None:
        """Ignore the script's changes to the weights, since the received weights replace them."""

    def _take_micro_step(self, micro_step: MicroStep, after: BatchHook) -> None:
        micro_step.weight += self._accumulated_weight
        self._accumulated_weight = 0.0 if micro_step.steps else micro_step.weight
        if micro_step.steps:  # else its gradient goes with that of a later micro-step
            super()._take_micro_step(micro_step, after)

    def _collect(self, micro_step: MicroStep) -> bool:
        row = self._follow_settings()
        start = len(self.metric_sums) - len(row)
        if self._totals is None:
            settings = torch.tensor(row, dtype=self.metric_sums.dtype, device="cpu")
            self.metric_sums[start:].copy_(settings, non_blocking=True)
        else:
            self._totals[start:] = row
        self._pack_gradients(micro_step)
        return True


class _MicroStepNumbers(Prefetcher):
    """A `Prefetcher` that reads no data, and only holds the batch numbers that a parameter server has assigned."""

    def _fill(self) -> None:
        """Read nothing, since the script fetches its own batches."""

    def assemble_next(self) -> None:
        """Assemble no batch, since the script fetches its own."""


class _NoStep:
    """A stateless placeholder for the engine's training step, which the custom loop performs itself."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load nothing, since this placeholder has no state."""

    def close(self) -> None:
        """Free nothing, since this placeholder holds no resources."""
