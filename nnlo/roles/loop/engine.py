"""The engine of a worker whose gradients a user's own loop computes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import Transport
from nnlo.data.loader import Batch
from nnlo.data.scheduler import UNBOUNDED, BatchSpan
from nnlo.model.metric_sums import update_weight
from nnlo.roles.compute.engine import BatchHook, ComputeResult, GradientEngine
from nnlo.roles.context import RankContext
from nnlo.roles.loop.step_log import StepLogWriter
from nnlo.runtime.worker_info import WorkerContext
from nnlo.tensors.flat import Arena, count_elements
from nnlo.tensors.gradients import GradientVector
from nnlo.training.job import Job
from nnlo.training.loop.handover import Stage, Stepping, Turn, read_logs
from nnlo.training.seeds import get_random_state


class LoopEngine(GradientEngine):
    """Pauses the worker for each batch, so that the user's loop computes it. Unused batches count as skipped.

    Attributes:
        gradients: Connects `.grad` with the worker's flat gradient.
    """

    def __init__(self, transport: Transport, job: Job, context: RankContext, *arguments: Any) -> None:
        assert job.loop is not None and context.follower is not None
        self._loop = loop = job.loop
        super().__init__(transport, job, context, *arguments)
        slots = {context.module.get_parameter(slot.name): slot for slot in context.layout.parameters}
        self.gradients = GradientVector(slots, self._gradient)
        self._used_batches = 0
        self._accumulated_weight = 0.0
        self._state_at_epoch_begin: dict[str, Any] | None = None
        self._totals = self._metric_sums.numpy() if self._metric_sums.is_cpu else None
        self._step_log = StepLogWriter(transport, loop, self._metric_sums) if loop.logs_steps else None
        context.follower.engine = self
        if loop.stepping is Stepping.GUIDED:
            loop.optimizer.take_step = self._take_guided_step

    def _make_step(self, job: Job, context: RankContext) -> Any:
        return _NoStep()

    async def hand_over(self, stage: Stage) -> None:
        """Let the loop run, with the present weights in the model."""
        self.flat.cast_parameters()
        await self._loop.hand_over(stage)
        if self._loop.stepping is not Stepping.SENT:
            self.flat.store_parameters()

    async def _finish_body(self) -> None:
        """Let the loop run what follows its step, such as that of a scheduler."""
        if self._loop.is_in_body:
            await self.hand_over(Stage.STEPPED)

    # Batches.

    async def compute(
        self, max_batches: int, before: BatchHook, after: BatchHook, refill: Callable[[], None] | None = None
    ) -> ComputeResult:
        await self._finish_body()
        span = self.prefetcher.spans[0]
        result = ComputeResult(span.epoch, span.first)
        self._used_batches = 0
        if self._loop.is_leaving:
            self._metric_sums.zero_()
            self.save_buffers()
        else:
            result = await super().compute(max_batches, before, after, refill)
        if not self._used_batches:
            result.unread += result.samples
            result.samples = 0
        if self._loop.is_leaving and refill:  # a node of a graph has announced the load of this round
            while result.count < max_batches:
                refill()
                await self._skip(result, 1)
        elif self._loop.is_leaving and not result.count:
            count = span.count if span.epoch <= self._loop.epoch else 1
            await self._skip(result, count)
        return result

    async def _ends_update(self) -> bool:
        await self._finish_body()
        return self._loop.is_leaving

    async def _skip(self, result: ComputeResult, count: int) -> None:
        """Skip `count` batches of the first span, and add them to `result`. Only those of a stream have to be read."""
        span, *later = self.prefetcher.spans
        if self.prefetcher.loader.count_samples(span.epoch, span.first) is None or span.count == UNBOUNDED:
            batch = await self.prefetcher.next()
            result.exhausted |= batch is None
            sizes = [batch.samples] if batch else []
        else:
            numbers = range(span.first, span.first + count)
            sizes = [self.prefetcher.loader.count_samples(span.epoch, number) or 0 for number in numbers]
            rest = [BatchSpan(span.epoch, numbers.stop, span.count - count)] if count < span.count else []
            self.prefetcher.restart([*rest, *later])
        result.count += len(sizes)
        result.unread += sum(sizes)

    async def compute_given(self, batch: Batch, before: BatchHook, after: BatchHook) -> float:
        """Give the loop a batch that is not among the assigned ones; returns the seconds that it has taken."""
        self._metric_sums.zero_()
        self.save_buffers()
        began = self._transport.clock()
        self._watchdog.begin()
        await self._compute_batch(batch, before, after)
        self._watchdog.end()
        seconds = self._transport.clock() - began - self._team_wait_seconds
        self._team_wait_seconds = 0.0
        return seconds

    async def _compute_batch(self, batch: Batch, before: BatchHook, after: BatchHook) -> None:
        loop = self._loop
        before(batch.samples)
        x, y = self._inputs(batch)
        inputs = x if y is None else [x, y]
        loop.turn = turn = Turn(inputs, batch.samples)
        loop.is_in_body = True
        self._state_at_epoch_begin = None
        if loop.stepping is Stepping.AVERAGED:
            self._follow_settings()
        with WorkerContext(self._locator, *self.prefetcher.taken):
            await self.hand_over(Stage.BATCH)
        if turn.loss is None and not turn.has_stepped:
            return
        self._accumulated_weight += turn.weight
        if loop.stepping is Stepping.SENT and not turn.has_stepped:  # its gradient goes with that of a later batch
            return
        self._used_batches += 1
        weight = self._accumulated_weight if loop.stepping is Stepping.SENT else turn.weight
        self._accumulated_weight = 0.0
        self._add_to_sums(turn.loss, weight)
        if self._step_log:
            self._step_log.write()
        if loop.stepping in (Stepping.OWN, Stepping.SENT):
            self._follow_settings()
        if loop.stepping.resumes_role and turn.has_stepped:
            self._pack_gradients()
        if turn.has_stepped or not loop.stepping.resumes_role:
            after(update_weight(batch.samples, [weight], 0))

    def _add_to_sums(self, loss: Tensor | None, weight: float) -> None:
        if loss is None or not weight:
            return
        if self._totals is None:
            self._metric_sums[0].add_(loss.to(self._metric_sums.device), alpha=weight)
            self._metric_sums[1].add_(weight)
        else:
            self._totals[0] += loss.item() * weight
            self._totals[1] += weight

    def _follow_settings(self) -> None:
        """Read the optimizer's settings, apply them to this worker, and add them to an update that a server applies."""
        loop = self._loop
        row = loop.settings.read()
        loop.follow_settings(loop.settings.decode(row))
        if loop.stepping is not Stepping.SENT:
            return
        start = len(self._metric_sums) - len(row)
        if self._totals is None:
            self._metric_sums[start:].copy_(torch.tensor(row, dtype=self._metric_sums.dtype), non_blocking=True)
        else:
            self._totals[start:] = row

    def _pack_gradients(self) -> None:
        self.gradients.pack()
        self.missing.void()
        scale = getattr(self._loop.objects.optimizers[0], "grad_scale", None)
        if scale is not None:  # a GradScaler leaves it to a fused optimizer to unscale
            self._gradient.div_(scale)

    def _take_guided_step(self, vector: Tensor, gradient: Tensor) -> None:
        """Have the user's optimizer step `vector`, which need not be the model's weights; `.grad` stays as it is."""
        if self._loop.is_leaving:
            return
        flat = self.flat
        weights = None
        if vector.data_ptr() != flat.vector.data_ptr():
            weights = flat.vector.clone()
            flat.vector.copy_(vector)
        flat.cast_parameters()
        parameters = self.gradients.parameters
        own_gradients = [parameter.grad for parameter in parameters]
        if gradient.data_ptr() != self._gradient.data_ptr():
            self._gradient.copy_(gradient)
        missing = self.gradients.find_marked([index for index, own in enumerate(own_gradients) if own is None])
        for parameter in parameters:
            parameter.grad = None
        self.gradients.unpack(missing)
        self._loop.step_optimizer()
        flat.store_parameters()
        for parameter, own in zip(parameters, own_gradients, strict=True):
            parameter.grad = own
        if weights is not None:
            vector.copy_(flat.vector)
            flat.vector.copy_(weights)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """A context for time within a batch that is spent on waiting for other workers."""
        self._watchdog.end()
        began = self._transport.clock()
        yield
        self._team_wait_seconds += self._transport.clock() - began
        self._watchdog.begin()

    # Between epochs.

    @contextmanager
    def use_weights(self, arena: Arena) -> Iterator[None]:
        """A context in which the model has the weights and buffers of `arena`."""
        flat = self.flat
        counters = torch.zeros(count_elements(flat.layout.counters), dtype=torch.int64, device=self._device)
        flat.store_parameters()
        flat.gather(counters)
        own = (flat.vector.to("cpu", copy=True), flat.buffers.clone(), counters)
        flat.load(arena.vector, arena.buffers, arena.counters.to(self._device))
        try:
            yield
        finally:
            flat.load(*own)

    async def end_epoch(self) -> dict[str, Tensor]:
        """Let the loop validate; returns the weights and buffers if all workers share them, and it has changed them."""
        parts = {"vector": self.flat.vector, "buffers": self.flat.buffers} if self._loop.shares_weights else {}
        before = [part.sum().item() for part in parts.values()]
        self._loop.has_ended_epoch = True
        await self.hand_over(Stage.EPOCH_END)
        if before == [part.sum().item() for part in parts.values()]:
            return {}
        return parts

    def begin_epoch(self) -> None:
        """Record the loop's state for a checkpoint before the next batch: a resumed loop begins the epoch again."""
        self._state_at_epoch_begin = self._loop_state() | {"random": get_random_state()}

    # Checkpoints.

    def _loop_state(self) -> dict[str, Any]:
        """What `nnlo.roles.loop.epochs` gives back to a resumed loop. The keys are part of the file format."""
        loop = self._loop
        saves_all = loop.stepping is not Stepping.AVERAGED or loop.collectives.transport.rank == 0
        state = {"objects": loop.objects.state_dict(with_large=saves_all), "logs": read_logs(loop.logs)}
        if loop.recent_logs:
            state["recent_logs"] = read_logs(loop.recent_logs)
        if loop.has_pending_gradients:
            gradients = [parameter.grad for parameter in self.flat.module.parameters()]
            state["gradients"] = [None if gradient is None else gradient.to_dense() for gradient in gradients]
        return state

    async def state_dict(self) -> dict[str, Any]:
        await self._finish_body()
        return {**await super().state_dict(), "loop": self._state_at_epoch_begin or self._loop_state()}

    async def close(self) -> None:
        self._loop.follow_settings = lambda groups: None
        self._loop.optimizer.take_step = None
        self._loop.collectives = None
        await super().close()


class _NoStep:
    """Stands in for an engine's step when the user's loop takes the step."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """There is nothing to load."""

    def close(self) -> None:
        """There is nothing to free."""
