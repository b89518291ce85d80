"""Engines for steps that do more than use one gradient: manual steps, and those of an optimizer with a closure."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, TypeVar

import torch

from nnlo.comm.base import Transport
from nnlo.data.loader import Batch
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.compute.engine import BatchHook, ComputeResult, GradientEngine
from nnlo.roles.compute.step_thread import StepThread
from nnlo.tensors.structure import list_arrays, map_tensors
from nnlo.training.job import Job

T = TypeVar("T")

#: Of the batches of one step, so many bytes stay in memory for the next evaluation; the others are read again.
KEPT_BYTES = 256 << 20


class PausingEngine(GradientEngine):
    """Runs a step that pauses whenever it needs the other workers: a manual one, or one with `SyncBatchNorm`.

    Attributes:
        step_samples: The number of samples in the batch that is being computed; 0 if it does not count.
    """

    step_samples = 0

    @property
    def step_weight(self) -> float:
        """During a backward pass, what its gradient counts with in the mean over the workers."""
        weight = None if self._weight_index is None else self.batch_gradient.step.batch_weight
        return self.step_samples if weight is None else weight

    @cached_property
    def _thread(self) -> StepThread:
        return StepThread(device=self._device)

    async def _compute_batch(self, batch: Batch, before: BatchHook, after: BatchHook) -> None:
        self.step_samples = batch.samples
        if not batch.samples:
            return
        await self._transport.compute(lambda: None, batch.samples)  # the time of the step on a virtual clock
        await self._thread.run(partial(self._forward_backward, batch, before, after))

    async def accompany(self, batch: Batch) -> None:
        """Run the step on a batch that does not count, in order to make the same calls as the other workers."""
        self.step_samples = 0
        self.flat.cast_parameters()
        await self._thread.run(
            partial(self._run_step, *self._inputs(batch), torch.zeros_like(self._metric_sums), batch.samples)
        )
        self._watchdog.end()
        self._team_wait_seconds = 0.0

    def wait_for(self, operation: Callable[[], Awaitable[T]], is_device_idle: bool = False) -> T:
        """Await `operation()` from within the step, and return its result. The wait does not count as computing.

        `is_device_idle` says that the caller has just waited for the device.
        """
        if self._staging and not is_device_idle:
            self._metric_sums.cpu()  # waits for the kernels that are queued, whose time is its own
        self._watchdog.end()
        began = self._transport.clock()
        result = self._thread.wait_for(operation)
        self._team_wait_seconds += self._transport.clock() - began
        self._watchdog.begin()
        return result


class RepeatingEngine(GradientEngine):
    """An engine that can compute the gradients of an update's batches again, at other weights.

    Attributes:
        loss_sum: The sum of the batches' losses, each times the weight of its batch.
    """

    def __init__(self, transport: Transport, job: Job, *arguments: Any) -> None:
        super().__init__(transport, job, *arguments)
        self.loss_sum = 0.0
        self._kept: list[Batch] = []
        self._capacity = math.inf if job.data.makes_batches else KEPT_BYTES  # a generator may not repeat itself
        self._room = self._capacity

    async def compute(self, *arguments: Any, **keywords: Any) -> ComputeResult:
        self._kept = []
        self._room = self._capacity
        self.loss_sum = 0.0
        return await super().compute(*arguments, **keywords)

    async def _compute_batch(self, batch: Batch, before: BatchHook, after: BatchHook) -> None:
        self._room -= sum(array.nbytes for array in list_arrays([batch.x, batch.y]))
        if self._room >= 0 or not self._kept:
            self._kept.append(_clone(batch))
        await super()._compute_batch(batch, before, after)

    def _forward_backward(self, batch: Batch, before: BatchHook, after: BatchHook) -> None:
        def add_loss(weight: float) -> None:
            self.loss_sum += float(self._loss) * weight
            after(weight)

        super()._forward_backward(batch, before, add_loss)

    async def repeat(self, result: ComputeResult, before: BatchHook, after: BatchHook) -> None:
        """Compute the batches of `result` again, at the current weights, and add the time to `result.busy`."""
        self._metric_sums.zero_()
        self.loss_sum = 0.0
        if not result.samples:
            return
        kept = len(self._kept)
        if result.count > kept:
            await self.reassign(
                [BatchSpan(result.epoch, result.first + kept, result.count - kept), *self.prefetcher.spans]
            )
        for index in range(result.count):
            self._watchdog.begin()
            batch: Batch | None
            if index < kept:
                batch = _clone(self._kept[index])
            else:
                batch = await self._next_batch()
            assert batch is not None
            began = self._transport.clock()
            await super()._compute_batch(batch, before, after)
            if self._delay is not None:
                await self._transport.wait([], self._transport.clock() + self._delay(self._transport.id))
            result.busy += self._transport.clock() - began
            self._transport.trace.add("compute", began, batch.samples)
        self._watchdog.end()


def _clone(batch: Batch) -> Batch:
    """A copy of the batch: a step may change it."""
    x, y = map_tensors((batch.x, batch.y), torch.Tensor.clone)
    return replace(batch, x=x, y=y)
