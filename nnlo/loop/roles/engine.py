"""The engine of a worker whose gradients a user's own loop computes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import Transport
from nnlo.data.scheduler import BatchSpan
from nnlo.loop.handover import Handover, Stage, Stepping, Turn
from nnlo.loop.optimizers import OptimizerLink
from nnlo.loop.roles.step_log import StepLogWriter
from nnlo.loop.state import LoopState
from nnlo.model.metric_sums import update_weight
from nnlo.roles.compute.engine import BatchHook, ComputeResult, GradientEngine
from nnlo.roles.compute.prefetch import Prefetcher
from nnlo.roles.context import RankContext
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo
from nnlo.tensors.flat import Arena, count_elements
from nnlo.tensors.gradients import GradientVector
from nnlo.tensors.named import find_parameter
from nnlo.training.job import Job


class LoopEngine(GradientEngine):
    """Pauses the worker until the script has a turn for it. A turn without a loss counts as a skipped batch.

    Attributes:
        is_idle: Whether the script has nothing to compute before the next sync point.
        is_between_updates: Whether no turn waits for further ones to complete its update.
        has_trained: Whether there has been a turn since the last sync point.
        is_saving: Whether the last sync point has a checkpoint, and the script has not gone on since.
    """

    is_idle = False
    is_between_updates = True
    has_trained = False
    is_saving = False

    def __init__(
        self,
        handover: Handover,
        state: LoopState,
        optimizers: OptimizerLink,
        transport: Transport,
        job: Job,
        context: RankContext,
        *arguments: Any,
    ) -> None:
        super().__init__(transport, job, context, *arguments)
        self._handover = handover
        self._state = state
        self._optimizers = optimizers
        self.prefetcher = _TurnNumbers(transport, self.prefetcher.loader)
        slots = {find_parameter(context.module, slot.name): slot for slot in context.layout.parameters}
        self._gradients = GradientVector(slots, self._gradient)
        self._has_codec = job.algorithm.codec is not None
        self._used_turns = 0
        self._accumulated_weight = 0.0
        self._before_step: BatchHook | None = None
        self._totals = self._metric_sums.numpy() if self._metric_sums.is_cpu else None
        self._step_log = StepLogWriter(transport, self._metric_sums) if job.config.observation.log_every else None
        self.flat.separate_storages()
        if handover.stepping is Stepping.GUIDED:
            optimizers.stand_in.take_step = self._take_guided_step

    def _make_step(self, job: Job, context: RankContext) -> Any:
        return _NoStep()

    async def hand_over(self, stage: Stage) -> None:
        """Let the script run, with the present weights in the model."""
        self.is_saving = False
        self.flat.cast_parameters()
        with WorkerContext(self._locate):
            await self._handover.pause(stage)
        if self._handover.stepping is not Stepping.SENT:
            self.flat.store_parameters()

    def _locate(self) -> WorkerInfo:
        state = self._state
        one = state.passes.lead or state.passes.latest
        step = state.step
        if one is not None and one.is_open and one.source.trains and one.deal.steps:
            step = one.number * one.source.count_batches(one.deal.place) + one.index
        return WorkerInfo(self._locator.worker, self._locator.workers, state.epoch, step)

    # Turns.

    def restart_timer(self) -> None:
        """The script has made progress, from which the watchdog times it anew."""
        self._watchdog.begin()

    def begin_turn(self, turn: Turn) -> None:
        """The script has come to the first backward pass of a turn."""
        self.has_trained = True
        if self._before_step is not None:
            self._before_step(turn.samples)
        if self._handover.stepping is Stepping.AVERAGED and self._has_codec:
            self._follow_settings()

    async def compute(
        self, max_batches: int, before: BatchHook, after: BatchHook, refill: Callable[[], None] | None = None
    ) -> ComputeResult:
        """Take the turns of one update. A result without any is `exhausted`: the worker idles."""
        spans = self.prefetcher.spans
        span = spans[0] if spans else BatchSpan(0, 0, 0)
        result = ComputeResult(span.epoch, span.first)
        self._metric_sums.zero_()
        self.save_buffers()
        self._check_constants()
        self._used_turns = 0
        while result.count < max_batches and not self.is_idle:
            self.is_between_updates = not result.count
            began = self._transport.clock()
            turn = await self._await_turn(before)
            if turn is None:
                self.is_idle = True
                break
            self._take_turn(turn, after)
            result.busy += self._transport.clock() - began - self._team_wait_seconds
            self._transport.trace.add("compute", began, turn.samples)
            result.samples += turn.samples
            result.count += 1
        self._watchdog.end()
        if not self._used_turns:
            result.unread = result.samples
            result.samples = 0
        result.exhausted = not result.count
        if spans:
            spans[:1] = [BatchSpan(span.epoch, span.first + result.count, span.count)] if result.count else []
        return result

    async def _await_turn(self, before: BatchHook) -> Turn | None:
        handover = self._handover
        self._team_wait_seconds = 0.0
        if handover.stepping is Stepping.OWN:  # the algorithm may note the weights before a step, if one follows
            self._before_step = before
        else:
            before(0)
        if self.has_trained:
            self._watchdog.begin()
        await self.hand_over(Stage.TRAINING)
        self._before_step = None
        turn = handover.turn
        handover.turn = None
        return turn

    def _take_turn(self, turn: Turn, after: BatchHook) -> None:
        stepping = self._handover.stepping
        if turn.loss is None:
            return
        self._accumulated_weight += turn.weight
        if stepping is Stepping.SENT and not turn.steps:  # its gradient goes with that of a later turn
            return
        self._used_turns += 1
        weight = self._accumulated_weight if stepping is Stepping.SENT else turn.weight
        self._accumulated_weight = 0.0
        repetitions = min(map(turn.steps.count, turn.steps), default=1)
        self._add_to_sums(turn.loss if repetitions == 1 else turn.loss / repetitions, weight)
        if self._step_log:
            self._step_log.write(self._optimizers.last_rate, self._state.recent_logs)
        if stepping in (Stepping.OWN, Stepping.SENT):
            self._follow_settings()
        if stepping.is_by_role and turn.steps:
            self._gradients.pack()
            self.missing.void()
        if turn.steps or not stepping.is_by_role:
            after(update_weight(turn.samples, [weight], 0))

    def _add_to_sums(self, loss: Tensor, weight: float) -> None:
        if not weight:
            return
        if self._totals is None:
            self._metric_sums[0].add_(loss.to(self._metric_sums.device), alpha=weight)
            self._metric_sums[1].add_(weight)
        else:
            self._totals[0] += loss.item() * weight
            self._totals[1] += weight

    def _follow_settings(self) -> None:
        """Read the optimizer's settings, apply them to this worker, and add them to an update that a server applies."""
        settings = self._optimizers.settings
        row = settings.read()
        self.follow_settings(settings.decode(row))
        if self._handover.stepping is not Stepping.SENT:
            return
        start = len(self._metric_sums) - len(row)
        if self._totals is None:
            self._metric_sums[start:].copy_(torch.tensor(row, dtype=self._metric_sums.dtype), non_blocking=True)
        else:
            self._totals[start:] = row

    def _take_guided_step(self, vector: Tensor, gradient: Tensor) -> None:
        """Have the user's optimizer step `vector`, which need not be the model's weights; `.grad` stays as it is."""
        if self.is_idle and not self._used_turns:
            return
        flat = self.flat
        weights = None
        if vector.data_ptr() != flat.vector.data_ptr():
            weights = flat.vector.clone()
            flat.vector.copy_(vector)
        flat.cast_parameters()
        parameters = self._gradients.parameters
        own_gradients = [parameter.grad for parameter in parameters]
        if gradient.data_ptr() != self._gradient.data_ptr():
            self._gradient.copy_(gradient)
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

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """A context for time within a turn that is spent on waiting for other workers."""
        self._watchdog.end()
        began = self._transport.clock()
        yield
        self._team_wait_seconds += self._transport.clock() - began
        if self.has_trained:
            self._watchdog.begin()

    @contextmanager
    def use_weights(self, arena: Arena) -> Iterator[None]:
        """A context in which the model has the weights and buffers of `arena`."""
        flat = self.flat
        counters = torch.zeros(count_elements(flat.layout.counters), dtype=torch.int64, device=self._device)
        if self._handover.stepping is not Stepping.SENT:
            flat.store_parameters()
        flat.gather(counters)
        own = (flat.vector.to("cpu", copy=True), flat.buffers.clone(), counters)
        flat.load(arena.vector, arena.buffers, arena.counters.to(self._device))
        try:
            yield
        finally:
            flat.load(*own)

    # Checkpoints.

    async def state_dict(self) -> dict[str, Any]:
        """Outside a sync point, rank 0 discards the result, and the script is asked for a sync point."""
        self._handover.wants_checkpoint = not self.is_saving
        if not self.is_saving:
            return {}
        self._state.objects.distributed.reshard()
        return {**await super().state_dict(), "loop": self._state.state_dict()}

    async def close(self) -> None:
        self._optimizers.stand_in.take_step = None
        self.follow_settings = lambda groups: None
        await super().close()


class _TurnNumbers(Prefetcher):
    """Holds the span by which a parameter server numbers the turns until the next sync point; nothing is read."""

    def _fill(self) -> None:
        """Do nothing."""

    def prepare(self) -> None:
        """Do nothing."""


class _NoStep:
    """Stands in for an engine's step when the user's loop takes the step."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """There is nothing to load."""

    def close(self) -> None:
        """There is nothing to free."""
