"""The engine for steps that need the other workers: manual steps, BatchNorm, `nnlo.gather` and shared weights."""

from __future__ import annotations

import math
import weakref
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import cached_property, partial
from typing import Any, TypeVar

import torch
from torch import Tensor

from nnlo.adapter import adapter_of
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.data.loader import Batch
from nnlo.errors import TrainingError
from nnlo.model import BatchGradient
from nnlo.model.global_batch.backflow import Backflow, join_with_gradients, stop_nan
from nnlo.model.global_batch.step_group import list_warnings, read_part
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.manual.step import ManualStep
from nnlo.model.sync_norm.layers import BatchCounts, SyncNorms, list_norms
from nnlo.roles.compute.engine import GradientEngine
from nnlo.roles.compute.loss_joiner import describe_unequal_parts
from nnlo.roles.compute.step.attempt import AttemptKind, BatchHook
from nnlo.roles.compute.step_calls import LOSS_SCALE, WEIGHTS, NormCalls, StepCalls
from nnlo.roles.compute.step_thread import StepThread
from nnlo.roles.context import RankContext
from nnlo.roles.plan import StepKind
from nnlo.runtime.accelerator import has_streams
from nnlo.tensors.gather.joining import Joined, Joining
from nnlo.tensors.gather.parts import Part
from nnlo.tensors.gather.rows import TensorParts
from nnlo.tensors.placement import upload
from nnlo.torch_compat import read_backward_pass
from nnlo.training.plan.job_plan import JobPlan

T = TypeVar("T")

#: A call has room for the sums of a layer with this many channels, or of the model's widest buffer up to the second.
_LEAST_CHANNELS = 64
_MOST_CHANNELS = 4096


class PausingEngine(GradientEngine):
    """Runs the step in a thread that pauses whenever it needs the other workers. It is the `StepGroup` of `fit`.

    At each pause, the workers make a *call* together, such as a gather or a sum of BatchNorm's statistics. Through the
    calls, a worker's gradient includes what its samples do to the other workers' losses. So the gradient must count in
    the mean even if the worker's own loss has no weight. The workers therefore divide the weight of a batch in
    proportion to their samples, and each worker scales its loss by its true weight over its share.

    Attributes:
        step_samples: The number of samples in the batch that is being computed; 0 if it does not count.
        follows_later: Whether the worker follows the others' remaining calls when it exchanges the round's statistics,
            by `StepCalls.finish_end`. That saves a collective in a round of one batch.
        sums_on_device: Whether BatchNorm's sums are made on the devices. A worker that times its device sets this.
    """

    is_in_step = True
    sums_on_device = False
    step_samples = 0
    follows_later = False
    _holds_buckets = False

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, *arguments: Any) -> None:
        super().__init__(transport, job, context, *arguments)
        widths = [len(buffer) for buffer in context.module.buffers() if buffer.dim() == 1]
        self._room = 1 + 2 * max([_LEAST_CHANNELS, *(width for width in widths if width <= _MOST_CHANNELS)])
        # A manual step has collectives of its own between the calls, so a worker without samples runs it too.
        self._follows = context.plan.step is not StepKind.MANUAL
        self._follows_batches = self._follows and job.divides_batches
        self._follows_rounds = self._follows and not job.divides_batches
        self._torch_group = context.torch_group
        self._shared_weight = 0.0
        self._derivative_pass: int | None = None  # the last backward pass in which a gather has taken a plain sum
        self._rule = job.loss_rule
        self._syncs_norms = context.plan.syncs_norms
        includes_plain = job.syncs_plain_norms
        self._counts = BatchCounts(list_norms(context.module, includes_plain) if self._syncs_norms else [])
        self._release_model = adapter_of(context.module).release_model
        group = weakref.proxy(self)  # a cycle would hold the engine's memory
        self._norms = SyncNorms(context.module, group, includes_plain) if self._syncs_norms else None
        if isinstance(self._step, BatchGradient):
            self._step.share_loss_scale(lambda vector: group.add_up(LOSS_SCALE, vector))

    @cached_property
    def _thread(self) -> StepThread:
        return StepThread(device=self._device)

    def _make_calls(self, workers: CollectiveTransport) -> StepCalls:
        if not self._syncs_norms:
            return StepCalls(workers)
        return NormCalls(workers, self._room, self._torch_group, self._device)

    async def _attempt(self, batch: Batch, before: BatchHook, after: BatchHook, way: AttemptKind) -> None:
        self.step_samples = batch.samples
        self._holds_buckets = False
        if batch.samples:
            await super()._attempt(batch, before, after, way)
        elif self._follows_batches:
            before(0)
        if self._follows_batches and not self.follows_later:
            await self._wait(self._end_batch)

    async def _give_up_part(self, start: Snapshot, part: Batch, is_first: bool) -> Batch:
        self.calls.has_followers = True
        return await super()._give_up_part(start, part, is_first)

    async def _end_batch(self) -> None:
        """Follow the other workers to the end of a divided batch."""
        await self.calls.follow()

    def may_start_bucket(self) -> bool:
        """In a backward pass, whether a bucket may leave by a collective whose start can block until all start it.

        Once this has returned False, the worker's buckets wait until the step has made its last call.
        """
        if not self._holds_buckets:
            self._holds_buckets = not self.wait_for(self.calls.may_start_bucket, is_device_idle=True)
        return not self._holds_buckets

    async def end_round(self) -> None:
        """Take part in the calls of workers that have more batches in this round."""
        if self._follows_rounds and not self.follows_later:
            await self.calls.follow()

    async def _run(self, work: Callable[[], T], samples: int) -> T:
        if samples:
            await self._transport.compute(lambda: None, samples)  # the time of the step on a virtual clock
        return await self._thread.run(partial(self._run_with_norms, work))

    def _run_with_norms(self, work: Callable[[], T]) -> T:
        with self._norms.synchronize() if self._norms else nullcontext():
            return work()

    async def accompany(self, batch: Batch) -> None:
        """Run the step on a batch that does not count, in order to make the same calls as the other workers."""
        self.step_samples = 0
        self.flat.cast_parameters()
        sums = torch.zeros_like(self.metric_sums)
        with self.flat.lend_buffers():
            await self._run(partial(self._run_step, *self._inputs(batch), sums, batch.samples), 0)
        self._watchdog.end()
        self.waited_seconds = 0.0

    def wait_for(self, operation: Callable[[], Awaitable[T]], is_device_idle: bool = False) -> T:
        """Await `operation()` from within the step, and return its result. The wait does not count as computing.

        `is_device_idle` says that the caller has just waited for the device.
        """
        if self._staging and not is_device_idle:
            self.metric_sums.cpu()  # waits for the queued kernels now, so that their time counts as computing
        with self._transport.background.paused(), self._release_model():  # rank 0 may need the model for its other role
            return self._thread.wait_for(partial(self._wait, operation))

    # The weight of a batch.

    def _run_step(self, x: Any, y: Any, sums: Tensor, samples: int) -> Tensor:
        self._lists.note_batch((x, y), samples)
        if self._weight_index is None or not self._follows:
            return super()._run_step(x, y, sums, samples)
        step = self.batch_gradient.step
        step.weigh = self._share_weight
        try:
            loss = super()._run_step(x, y, sums, samples)
        finally:  # the cycle would hold the engine's memory
            step.weigh = None
        sums[self._weight_index].fill_(self._shared_weight)
        return loss

    def _share_weight(self, loss: Tensor) -> Tensor:
        weight = self.batch_gradient.step.batch_weight or 0.0
        own = torch.tensor([weight, self.step_samples], dtype=torch.float64, device="cpu")
        total_weight, total_samples = self.add_up(WEIGHTS, own).tolist()
        self._shared_weight = total_weight * self.step_samples / total_samples
        divisor = self.batch_gradient.step.divisor
        if not (divisor and self._shared_weight):
            stop_nan(loss)
            return (loss * 0.0).requires_grad_()  # a step may give a constant for rows without labels
        return loss * (divisor / self._shared_weight)

    def get_batch_weight(self) -> float | None:
        return self._shared_weight if self._follows else super().get_batch_weight()

    def _read_weight(self, sums: Tensor) -> float:
        return self._shared_weight if self._follows else super()._read_weight(sums)

    # What the step calls.

    def counts(self, x: Tensor) -> bool:
        return bool(self.step_samples)

    def add_up(self, layer: float, vector: Tensor) -> Tensor:
        add = partial(self.calls.add_up, layer, vector)
        if has_streams(vector.device):  # the role's thread queues the sum, and the model may be on a stream of its own
            add = partial(add, stream=torch.get_device_module(vector.device).current_stream(vector.device))
        return self.wait_for(add, is_device_idle=True)

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        if read_backward_pass() == self._derivative_pass:  # a derivative has the same scale on all workers
            return self.add_up(-layer, vector)
        # Each worker's gradient is later multiplied by its share of the samples, and so must be this part of it.
        return self.add_up(-layer, vector * self.step_samples) / (self.step_samples or 1)

    def _gather(self, value: Any) -> Joined | None:
        if self._has_whole_batches:
            return None
        if not self.step_samples:
            return self._follow_gather(read_part(value, [], self._lists))
        part = read_part(value, [self.step_samples], self._lists)
        gather = partial(self.calls.gather, part.on_host(), self.step_samples, math.inf)
        parts = self.wait_for(gather, is_device_idle=True)
        assert parts is not None
        if not parts.can_join:
            raise TrainingError(f"nnlo.gather(): {describe_unequal_parts(part.tensors, self._rule)}")
        joining = parts.joining
        joining.check(part)
        own = joining.pack_own(part)
        by_tensor = parts.by_tensor()
        for text in list_warnings(joining, by_tensor, self.step_samples):
            self._warn(text)
        return Joined(joining, join_with_gradients(by_tensor, own, self._make_backflow()))

    def _follow_gather(self, dummy: Part) -> Joined:
        """Join a gather with a batch that does not count. Its rows stay as they are, unless lists are gathered."""
        parts = self.wait_for(partial(self.calls.follow_gather, dummy), is_device_idle=True)
        joining = parts.joining if parts else Joining()
        own = joining.pack_own(dummy)
        rows = parts.by_tensor() if parts else [TensorParts([tensor.detach()], [True], 0) for tensor in own]
        return Joined(joining, join_with_gradients(rows, own, self._make_backflow()))

    def _make_backflow(self) -> Backflow:
        return Backflow(self._exchange_gradients, self._is_training)

    def _exchange_gradients(self, rows: Tensor, flags: list[bool], is_derivative: bool) -> tuple[Tensor, list[bool]]:
        scale = self.step_samples
        if is_derivative:  # a derivative has the same scale on all workers
            self._derivative_pass = read_backward_pass()
            scale = min(scale, 1)
        exchange = partial(self.calls.exchange_gradients, rows.cpu(), flags, scale)
        received, flags = self.wait_for(exchange, is_device_idle=True)
        return upload(received, rows.device), flags

    def _is_training(self) -> bool:
        """Whether the running backward pass trains the model, and is no derivative that a forward pass takes.

        In a step with its own optimizers, any `backward()` trains. With micro-batches, the passes run within the step.
        """
        if isinstance(self._step, ManualStep) or self._accumulation is not None:
            return True
        return not self._step.step.is_in_forward
