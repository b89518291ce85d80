"""A worker of a collective: all workers combine their updates, and each takes the same step with the result."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from nnlo.comm.messages import Flag
from nnlo.compress import Compressor, Reduction
from nnlo.data.scheduler import BatchSpan
from nnlo.model.metric_sums import update_weight
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.peers.buckets import Buckets
from nnlo.roles.peers.reducers import (
    AllGatherReducer,
    AllReduceMean,
    BucketedAllReduce,
    CompressedAllReduce,
    FusedStatsMean,
    Reducer,
    SharedMemoryMean,
    wait_for,
)
from nnlo.roles.peers.stats import RoundStats
from nnlo.roles.peers.worker import PeerWorker
from nnlo.tensors.flat import is_all_finite
from nnlo.tensors.ops import divide_by_samples, multiply_by_samples


class CollectiveWorker(PeerWorker):
    """A peer whose weights are the same as all others', before a round and after it."""

    def _make_reducer(self) -> Reducer:
        workers = self._workers
        model = self.model
        layout = self._context.layout
        algorithm = self._job.collective
        if self._uses_buckets():
            buckets = Buckets(
                self._context.module,
                layout,
                model.gradient,
                model.arena.buffers,
                workers.all_reduce,
                workers.progress,
                self._plan.bucket_bytes,
            )
            return BucketedAllReduce(workers, layout, buckets)
        codec = algorithm.wire(layout)
        compressor = Compressor(codec, self._plan.error_feedback, self._init_context().stream) if codec else None
        if compressor and isinstance(codec, Reduction):
            return CompressedAllReduce(workers, compressor)
        if compressor or self._plan.gathers:
            return AllGatherReducer(
                workers, layout, compressor, lambda updates: algorithm.merge(updates, model.x, model.state)
            )
        if (averaging := workers.averaging) is None:
            return AllReduceMean(workers, layout)
        is_long = averaging.uses_slices(layout.numel * layout.dtype.itemsize)
        return (SharedMemoryMean if is_long else FusedStatsMean)(workers, layout, averaging)

    def _uses_buckets(self) -> bool:
        """Whether the gradient is reduced during the backward pass.

        In fp16, a gradient may have to be computed twice. That of a team or a GPU arrives here only after the backward
        pass. Ranks that share memory sum it themselves, so that they gain nothing by doing so early.
        The weight that a step gives its batch is known only afterwards.
        """
        if not self._plan.bucket_bytes or self._workers.size == 1 or self._plan.weight_index is not None:
            return False
        if self._workers.has_shared_memory and not self._plan.forces_buckets:
            return False
        return not (self._job.amp is torch.float16 or self._context.team or self._context.replica)

    # Batches.

    def _assign_batches(self, epoch: int) -> None:
        first, stop = self._partition.own_share
        assigned = any(span.epoch == epoch for span in self._engine.prefetcher.spans)
        if stop > first and epoch < self._job.epochs and not assigned:
            self._engine.assign(BatchSpan(epoch, first, stop - first))

    @property
    def _has_batches(self) -> bool:
        spans = self._engine.prefetcher.spans
        return bool(spans) and spans[0].epoch == self.progress.epoch

    def _remaining_spans(self) -> list[BatchSpan]:
        return [span for span in self._engine.prefetcher.spans if span.epoch == self.progress.epoch]

    def _advance_epoch(self, stats: list[RoundStats]) -> None:
        self._partition.advance([worker.batches for worker in stats])
        if not any(worker.has_batches for worker in stats):
            self.progress.epoch += 1
            self._partition.begin_epoch()

    # One round.

    async def _run_round(self) -> None:
        self._job.collective.begin(self.progress.epoch, self.model.state)
        await super()._run_round()

    async def _compute(self) -> ComputeResult:
        return await self._compute_batches()

    async def _compute_batches(self) -> ComputeResult:
        if not self._has_batches:
            self.model.metric_sums.zero_()
            self._engine.save_buffers()
            return ComputeResult(0, 0)
        if self._job.data.is_full_batch and len(spans := self._remaining_spans()) > 1:  # after a worker was lost
            later = self._engine.prefetcher.spans[len(spans) :]
            whole = BatchSpan(spans[0].epoch, spans[0].first, sum(span.count for span in spans))
            await self._engine.reassign([whole, *later])
        batches = self._job.algorithm.batches(self.progress.epoch)
        return await self._engine.compute(batches, self._before_batch, self._after_batch)

    def _submit_update(self, result: ComputeResult) -> bool:
        model = self.model
        if not result.samples:
            self._reducer.submit_empty(model.update)
            return False
        model.gather_int_buffers()
        is_finite = False
        try:
            weight: Any = update_weight(result.samples, model.metric_sums, self._plan.weight_index)
            is_finite = self._reducer.submit(model.make_update(), model.arena.buffers, weight)
        finally:  # also if another worker turns out to be lost
            if not is_finite:
                self._job.collective.dropped(model.x, model.state)
                self._engine.restore_buffers()
        return is_finite

    async def _reduce(self, stats: list[RoundStats]) -> Tensor | None:
        samples = [worker.samples for worker in stats]
        if not sum(samples) or any(worker.poisoned_sum for worker in stats):
            return None
        buffers = self.model.arena.buffers
        if buffers.numel():  # they become their mean, weighted by samples
            await wait_for(
                self._workers, self._workers.all_reduce(multiply_by_samples(buffers, samples[self._workers.rank]))
            )
            divide_by_samples(buffers, sum(samples))
        weights: list[Any] = [update_weight(worker.samples, worker.sums, self._plan.weight_index) for worker in stats]
        return await self._reducer.reduce(self.model.update, weights, self.progress.version)

    def _apply(self, stats: list[RoundStats], merged: Tensor | None, bad_updates: int) -> None:
        if not any(worker.samples for worker in stats):
            self._roll_back()
        elif merged is None or not is_all_finite(merged):
            self.progress.flags = Flag.NON_FINITE
            self._count_bad_updates(0 if bad_updates else 1)
            self._reducer.on_dropped()
            self._roll_back()
        else:
            self._context.layout.apply_mutations(self.model.x, self.model.arena.buffers)
            self._job.collective.apply(self.model.x, merged, self.model.state)
            self.progress.version += 1
            self.progress.bad_in_a_row = 0

    def _roll_back(self) -> None:
        self._job.collective.refused(self.model.x, self.model.state)
