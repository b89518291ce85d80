"""The engine for an optimizer with a closure, which has the batches of a step computed several times."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from nnlo.comm.base import Transport
from nnlo.data.loader import Batch
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import TrainingError
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.roles.compute.engine import ComputeResult, GradientEngine
from nnlo.roles.compute.step.attempt import BatchHook
from nnlo.tensors.structure import clone_batch, list_arrays
from nnlo.training.plan.job_plan import JobPlan

#: Of the batches of one step, so many bytes stay in memory for the next evaluation; the others are read again.
KEPT_BYTES = 256 << 20


class RepeatingEngine(GradientEngine):
    """An engine that can compute the gradients of an update's batches again, at other weights.

    Attributes:
        loss_sum: The sum of the batches' losses, each times the weight of its batch.
    """

    def __init__(self, transport: Transport, job: JobPlan, *arguments: Any) -> None:
        super().__init__(transport, job, *arguments)
        self.loss_sum = 0.0
        self._has_several_batches = job.step_batches > 1
        self._kept: list[Batch] = []
        self._capacity = math.inf if job.data.makes_batches else KEPT_BYTES  # a generator may not repeat itself
        self._room = self._capacity

    async def compute(self, *arguments: Any, **keywords: Any) -> ComputeResult:
        self._kept = []
        self._room = self._capacity
        self.loss_sum = 0.0
        return await super().compute(*arguments, **keywords)

    async def compute_part(self, batch: Batch, before: BatchHook, after: BatchHook) -> Batch:
        self._room -= sum(array.nbytes for array in list_arrays([batch.x, batch.y]))
        if self._room >= 0 or not self._kept:
            self._kept.append(_clone(batch))
        return await self._evaluate(batch, before, after)

    async def _evaluate(self, batch: Batch, before: BatchHook, after: BatchHook) -> Batch:
        def add_loss(weight: float) -> None:
            self.loss_sum += float(self._loss) * weight
            after(weight)

        batch = await super().compute_part(batch, before, add_loss)
        self._note_progress()
        return batch

    async def _give_up_part(self, start: Snapshot, part: Batch, is_first: bool) -> Batch:
        if self._has_several_batches:  # only the batch that was taken last can be read whole
            raise TrainingError("an optimizer with a closure cannot compute several batches whole: drop --sync-every")
        return _clone(await super()._give_up_part(start, part, is_first))

    async def repeat(self, result: ComputeResult, before: BatchHook, after: BatchHook) -> None:
        """Compute the batches of `result` again, at the current weights, and add the time to `result.busy`."""
        self.metric_sums.zero_()
        self.loss_sum = 0.0
        if not (result.samples or self._may_replace_parts):  # a worker with empty parts takes part in the meetings
            return
        kept = len(self._kept)
        if result.count > kept:
            await self.reassign(
                [BatchSpan(result.epoch, result.first + kept, result.count - kept), *self.prefetcher.spans]
            )
        for index in range(result.count):
            self._watchdog.begin()
            batch = _clone(self._kept[index]) if index < kept else await self._next_batch()
            assert batch is not None
            mark = self._transport.trace.now()
            began = self._transport.clock()
            await self._evaluate(batch, before, after)
            if self._delay is not None:
                await self._transport.wait([], self._transport.clock() + self._delay(self._transport.id))
            result.busy += self._transport.clock() - began - self.waited_seconds
            self.waited_seconds = 0.0
            self._transport.trace.add("compute", mark, batch.samples)
        self._watchdog.end()


def _clone(batch: Batch) -> Batch:
    """A copy of the batch: a step may change it."""
    x, y = clone_batch((batch.x, batch.y))
    return replace(batch, x=x, y=y)
