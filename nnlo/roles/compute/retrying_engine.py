"""Computes a divided batch whole if the workers take different ways through a model with synchronised BatchNorm.

With LayerDrop, or a head for flagged rows, the parts of a batch may reach different layers. A part without a loss term
lacks their backward calls. The end of a step is a call like a layer's, so all workers notice any such difference in the
same collective, at no cost. They then give the attempt up, undo it, and compute the global batch. The next batch is
divided again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.data.loader import Batch
from nnlo.logs import LOG
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.manual.step import ManualStep
from nnlo.model.sync_norm.layers import FullGraphError, list_norms
from nnlo.roles.compute.division_guard import WARNED_BATCHES, WARNED_SHARE
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.pausing_engine import PausingEngine, T
from nnlo.roles.compute.reducers import share_tree
from nnlo.roles.compute.step.attempt import AttemptKind, BatchHook
from nnlo.roles.compute.step_calls import CallsDiffer, NormCalls
from nnlo.roles.context import RankContext
from nnlo.runtime.rng import RngState
from nnlo.tensors.flat import count_elements
from nnlo.tensors.gather.joining import Joined
from nnlo.tensors.structure import map_tensors
from nnlo.training.plan.job_plan import JobPlan


async def _do_nothing() -> None:
    """Replaces a worker's method after the run, since a cycle between worker and engine would hold their memory."""


class RetryingEngine(PausingEngine):
    """The engine for divided batches with synchronised BatchNorm. The first rank computes a batch whose calls differ.

    Attributes:
        undo_exchange: Set by the worker. It ends or undoes what the attempt has sent, and is a collective.
    """

    calls: NormCalls

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, *arguments: Any) -> None:
        super().__init__(transport, job, context, *arguments)
        self.undo_exchange: Callable[[], Awaitable[None]] = _do_nothing
        self._layers = list_norms(context.module, job.syncs_plain_norms)
        self._batches = self._whole_batches = 0
        self._has_warned = False
        self._is_eager = False
        self._may_take_back = True
        # The members of a team are not told how many batches an update has, so a team always allows for several.
        self._has_several_batches = self._is_in_team = job.has_teams

    def connect(self, workers: CollectiveTransport) -> None:
        super().connect(workers)
        self._workers = workers
        self.prefetcher.loader.keeps_whole = workers.rank == 0 or self._may_replace_parts
        # The whole batch gets the random numbers that the first worker has drawn for its part. So a path through the
        # model on which workers seldom agree is taken as often as in one process.
        self.saver.saves_all_generators = workers.rank == 0

    async def compute(
        self, max_batches: int, before: BatchHook, after: BatchHook, refill: Callable[[], None] | None = None
    ) -> ComputeResult:
        self._has_several_batches = max_batches > 1 or self._is_in_team
        return await super().compute(max_batches, before, after, refill)

    async def compute_part(self, part: Batch, before: BatchHook, after: BatchHook) -> Batch:
        self._batches += 1
        whole_batches = self._whole_batches
        batch = await super().compute_part(part, before, after)
        if self._whole_batches > whole_batches:
            return await self._end_whole_batch(part, batch)
        return batch

    def _stop_compiling(self, error: FullGraphError) -> None:
        """Each worker decides alone. If the repeated steps then make different calls, the batch is computed whole."""
        if self._is_eager or isinstance(self._step, ManualStep):  # whose optimizers may have stepped
            raise error
        self._is_eager = True
        self._warn(f"the step runs uncompiled, since {error}")

    async def _end_calls(self, error: CallsDiffer) -> None:
        await self._wait(self._note_difference)
        await self._wait(self.undo_exchange)

    def _run_with_norms(self, work: Callable[[], T]) -> T:
        with torch.compiler.set_stance("force_eager") if self._is_eager else nullcontext():
            return super()._run_with_norms(work)

    async def _attempt(self, batch: Batch, before: BatchHook, after: BatchHook, way: AttemptKind) -> None:
        """Attempt the batch, but keep its results only once all workers are known to have made the same calls."""
        weights: list[Any] = []
        sums = self.metric_sums.clone()
        scaling = map_tensors(self._step.state_dict(), Tensor.clone)
        try:
            await self._attempt_calls(batch, before, weights.append, way)
        except (CallsDiffer, FullGraphError):
            self.metric_sums.copy_(sums)
            self._step.load_state_dict(scaling)
            self.missing.void()
            raise
        for weight in weights:
            after(weight)

    async def _attempt_calls(self, batch: Batch, before: BatchHook, after: BatchHook, way: AttemptKind) -> None:
        """Run the step up to its last call."""
        await super()._attempt(batch, before, after, way)

    async def _end_batch(self) -> None:
        """Tell the others that this worker's calls are over. A worker without samples gets the layers' counts."""
        if self.step_samples:
            await self.calls.end(self._counts.read().cpu().double() if self.calls.has_followers else None)
        elif (counts := await self.calls.follow()) is not None and len(counts):
            self._counts.write(counts.round().long())

    async def _end_whole_batch(self, part: Batch, batch: Batch) -> Batch:
        """After `batch` has been computed in the place of `part`, return the samples that count as this rank's."""
        if self._has_several_batches:  # else the end of the round does so
            await self._wait(self._share_state)
        return batch

    async def _share_state(self) -> None:
        """Give all workers the buffers and the variables of the first worker."""
        counters = torch.zeros(count_elements(self.flat.layout.counters), dtype=torch.int64, device=self._device)
        self.flat.gather(counters)
        for tensor in filter(Tensor.numel, (self.flat.buffers, counters)):
            on_host = tensor.cpu()
            await self._workers.wait([self._workers.broadcast(on_host, 0)])
            tensor.copy_(on_host)
        self.flat.write_counters(counters)
        await self.catch_up(self._workers, root=0, is_behind=self._workers.rank > 0)

    async def _note_difference(self) -> None:
        """Count a batch that is computed whole, and warn once if such batches cost much time."""
        self._whole_batches += 1
        if self._has_warned or self._whole_batches < max(WARNED_BATCHES, WARNED_SHARE * self._batches):
            return
        self._has_warned = True
        calls = torch.zeros(self._workers.size, 1, dtype=torch.float64, device="cpu")
        await self._workers.wait([self._workers.all_gather(calls.new_tensor([self.calls.last_call]), calls)])
        if self._workers.rank == 0:
            number = int(calls.abs().max())  # of a layer, from 1; with 0, the workers have differed in other calls
            names = {layer: name for name, layer in self.flat.module.named_modules()}
            name = names.get(self._layers[number - 1]) if number else None
            LOG.warning(
                "%d of %d batches were computed whole, which is slower than one process, since not all parts reach %s: "
                "draw random ways within nnlo.same_random(), call a layer also for no rows, and make a loss over no "
                "labels output.sum() * 0",
                self._whole_batches,
                self._batches,
                f"the BatchNorm layer '{name}'" if name else "the same BatchNorm layers and calls of nnlo.gather()",
            )

    async def close(self) -> None:
        self.undo_exchange = _do_nothing
        await super().close()


class RetryingManualEngine(RetryingEngine):
    """The `RetryingEngine` for a step that calls its optimizers itself.

    If the calls differ, every worker computes the whole batch, with the same random numbers. All workers have to call
    their optimizers, and the gradients that the step leaves may count in the next step.

    Attributes:
        end_step: Set by the worker. It runs the step if this worker has no samples, and makes the last call.
    """

    end_step: Callable[[], Awaitable[None]] = staticmethod(_do_nothing)
    _is_alone = False

    def connect(self, workers: CollectiveTransport) -> None:
        super().connect(workers)
        self.prefetcher.loader.keeps_whole = True

    async def _attempt_calls(self, batch: Batch, before: BatchHook, after: BatchHook, way: AttemptKind) -> None:
        if way is not AttemptKind.WHOLE:
            await super()._attempt_calls(batch, before, after, way)
            await self.end_step()
            return
        own = RngState()
        first = await self._wait(partial(share_tree, self._workers, own.state_dict(with_devices=True), 0))
        RngState.from_state_dict(first).restore()
        self._is_alone = True
        try:
            await super()._attempt_calls(batch, before, lambda _: None, way)
        finally:
            self._is_alone = False
        if self._workers.rank:
            own.restore()

    async def _give_up_part(self, start: Snapshot, part: Batch, is_first: bool) -> Batch:
        with nullcontext() if is_first else RngState():  # the others go on with their own numbers after this batch
            start.restore()
        self.variables.refuse_other_rows()
        return await self.prefetcher.read_whole(part)

    async def _end_whole_batch(self, part: Batch, batch: Batch) -> Batch:
        self.metric_sums.mul_(part.samples / batch.samples)  # each worker still counts by its part
        return part

    def add_up(self, layer: float, vector: Tensor) -> Tensor:
        return vector if self._is_alone else super().add_up(layer, vector)

    def _gather(self, value: Any) -> Joined | None:
        return None if self._is_alone else super()._gather(value)

    async def close(self) -> None:
        self.end_step = _do_nothing
        await super().close()
