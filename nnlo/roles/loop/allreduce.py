"""The worker of `allreduce` with a user's own loop, which averages gradients and steps within each round.

A loop has state that nnlo cannot see, such as counters, so all of them run their body equally often. If an epoch's
last step has fewer batches than workers, these batches are cut into parts. A worker that still has no samples runs the
body on a filler batch, which counts for nothing.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property

from torch import Tensor

from nnlo.data.datasets.loader import DatasetLoader
from nnlo.data.loader import Batch
from nnlo.errors import DataError
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.loop.collectives import Call, TurnCollectives
from nnlo.roles.loop.engine import LoopEngine
from nnlo.roles.peers.collective import CollectiveWorker
from nnlo.roles.peers.recovery import NewGroup
from nnlo.roles.peers.reducers import Exchange, wait_for
from nnlo.roles.peers.stats import NO_FULL_REPORT, RoundStats, row_size
from nnlo.storage.checkpoint.serialize import deserialize, serialize
from nnlo.torch_compat import BATCH_NORMS
from nnlo.training.loop.handover import Loop

#: A full report waits for the step that ends an accumulation of gradients, but at most this many rounds.
_MOST_DEFERRED_ROUNDS = 256


class LoopWorker(CollectiveWorker):
    """The worker of `allreduce` under a user's loop, in which a round is one batch.

    The loop averages the gradients and steps. The end of the round only averages buffers and exchanges statistics.
    """

    _engine: LoopEngine
    _report_reason = NO_FULL_REPORT
    _deferred_rounds = 0
    _last_batch: Batch | None = None

    @cached_property
    def _loop(self) -> Loop:
        assert self._job.loop is not None
        return self._job.loop

    def _uses_buckets(self) -> bool:
        return False

    def _make_exchange(self) -> Exchange:
        codec = self._make_reducer() if self._job.algorithm.codec else None
        self._buffer_sum = None
        size = row_size(len(self._job.sum_names))
        self._collectives = TurnCollectives(
            self._workers, self._loop, self._engine, self._add_up, self._link, codec, size
        )
        self._loop.collectives = self._collectives
        return self._collectives

    # Batches.

    async def _compute(self) -> ComputeResult:
        self._collectives.bytes_up = self._collectives.bytes_down = 0
        has_more_steps = sum(span.count for span in self._remaining_spans()) > 1
        if self._job.data.makes_batches:
            result = await self._compute_from_stream()
        elif self._loop.is_leaving or self._workers.size == 1 or has_more_steps:
            result = await self._compute_batches()
        else:
            result = await self._compute_last_step()
        if self._collectives.lost:
            raise self._collectives.lost
        return result

    async def _compute_from_stream(self) -> ComputeResult:
        """Compute a round from a stream, where only reading tells whether a worker has a batch.

        Once the loop has left an epoch, no more of its stream is read.
        """
        prefetcher = self._engine.prefetcher
        progress = self.progress
        if self._loop.is_leaving:
            prefetcher.restart([span for span in prefetcher.spans if span.epoch != progress.epoch])
            result = await self._compute_batches()
            if self._workers.rank == 0:
                result.unread = max(0, (progress.epoch + 1) * self._epoch_samples - progress.samples_done)
            return result
        batch = None
        if self._has_batches:
            batch = await prefetcher.peek()
            if batch is None:
                await prefetcher.next()
        self._last_batch = batch or self._last_batch
        rows = await self._collectives.meet(Call.PEEK, record=[batch is not None])
        if batch is not None or not any(row[2] for row in rows):
            return await self._compute_batches()
        sample = self._context.train_data.sample
        if sample is None:
            raise DataError("the training data yield nothing for a worker: start fewer, or give each a share")
        return await self._compute_filler(self._last_batch or sample.to_batch(self._context.layout.input_dtype))

    async def _compute_last_step(self) -> ComputeResult:
        epoch = self.progress.epoch
        loader = self._engine.prefetcher.loader
        assert isinstance(loader, DatasetLoader)
        numbers = []
        if not self._partition.has_private_data:
            spans = self._partition.remaining(epoch)
            numbers = [number for _, first, count in spans for number in range(first, first + count)]
        parts = _cut_batches([loader.count_samples(epoch, k) for k in numbers], self._workers.size, self._least_samples)
        if len(parts) <= len(numbers) and self._has_batches:
            return await self._compute_batches()
        own_batches = len(self._remaining_spans())
        await self._engine.reassign([span for span in self._engine.prefetcher.spans if span.epoch != epoch])
        if self._workers.rank >= len(parts):
            return await self._compute_filler(loader.read_part(epoch, 0, slice(None)))
        index, rows = parts[self._workers.rank]
        self._engine.prefetcher.taken = (epoch, numbers[index])
        batch = loader.read_part(epoch, numbers[index], rows)
        busy = await self._engine.compute_given(batch, self._before_batch, self._after_batch)
        if self._loop.turn.loss is None:
            return ComputeResult(epoch, 0, own_batches, 0, busy, unread=batch.samples)
        return ComputeResult(epoch, 0, own_batches, batch.samples, busy)

    @cached_property
    def _least_samples(self) -> float:
        """The smallest part of a batch: BatchNorm refuses one sample, and a loop with `drop_last` expects all."""
        if getattr(self._job.data, "drop_last", False):
            return math.inf
        has_batch_norm = any(isinstance(part, BATCH_NORMS) for part in self._context.module.modules())
        return 2 if has_batch_norm else 1

    async def _compute_filler(self, batch: Batch) -> ComputeResult:
        await self._engine.compute_given(replace(batch, samples=0), self._before_batch, self._after_batch)
        return ComputeResult(self.progress.epoch, 0)

    # The end of a round.

    def _submit_update(self, result: ComputeResult) -> bool:
        """Return whether the loss was finite. The loop has stepped already, so that only counts bad updates."""
        self.model.gather_int_buffers()
        return result.samples > 0 and math.isfinite(self.model.metric_sums[0].item())

    async def _exchange(self, own_stats: RoundStats) -> None:
        loop = self._loop
        self._report_reason = max(self._report_reason, own_stats.report_reason)
        self._deferred_rounds += self._report_reason != NO_FULL_REPORT
        own_stats.report_reason = NO_FULL_REPORT
        if not loop.has_pending_gradients or self._deferred_rounds > _MOST_DEFERRED_ROUNDS:
            own_stats.report_reason = self._report_reason
            self._report_reason = NO_FULL_REPORT
            self._deferred_rounds = 0
        self._engine.prefetcher.prepare()
        needs_alignment = False
        while True:
            call = Call.LEAVE if loop.is_leaving else Call.END
            rows = await self._collectives.meet(call, 0.0, own_stats.to_row())
            self._collectives.check_calls(rows)
            loop.is_leaving |= any(row[1] == Call.LEAVE for row in rows)
            if all(row[1] >= Call.END for row in rows):
                break
            needs_alignment = True
        if needs_alignment or (loop.is_leaving and not all(row[1] == rows[0][1] for row in rows)):
            await self._align_loops()
        self._stats_gather.table.copy_(self._collectives.table[:, 2:])
        stats = [RoundStats.from_row(row[2:]) for row in rows]
        self._commit_round(stats, await self._reduce(stats))

    async def _combine(self, stats: list[RoundStats]) -> Tensor:
        return self.model.update  # the loop has averaged and stepped already

    async def _join(self, group: NewGroup) -> None:
        await super()._join(group)
        await self._align_loops()

    async def _align_loops(self) -> None:
        """Give all workers the weights and the objects of the first: a void turn may have ended differently on each."""
        workers = self._workers
        objects = self._loop.objects
        weights = self.model.x.cpu()
        await wait_for(workers, workers.broadcast(weights, 0))
        self.model.x.copy_(weights)
        own = serialize(objects.state_dict()) if workers.rank == 0 else b""
        state = (await workers.all_gather_bytes(own))[0]
        if workers.rank > 0:
            objects.load_state_dict(deserialize(state, "the first worker"))
        self._context.module.zero_grad()


def _cut_batches(sizes: Sequence[int], workers: int, least: float) -> list[tuple[int, slice]]:
    """Cut batches of these sizes into one part for each worker, as far as parts keep `least` samples.

    Returns:
        The number of the batch and the rows within it, for each part in the order of the samples.
    """
    counts = [1] * len(sizes)
    while sizes and sum(counts) < workers:
        largest = max(range(len(sizes)), key=lambda index: sizes[index] // (counts[index] + 1))
        if sizes[largest] // (counts[largest] + 1) < least:
            break
        counts[largest] += 1
    return [
        (index, slice(-(-size * part // count), -(-size * (part + 1) // count)))
        for index, (size, count) in enumerate(zip(sizes, counts, strict=True))
        for part in range(count)
    ]
