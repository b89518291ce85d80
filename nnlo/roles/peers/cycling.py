"""Workers that cycle through their shards, so that each has a full number of batches in every round.

The nodes of a graph always do so, and the workers of a collective with `--cycle-data`. A worker begins its shard again
when it runs out, however many samples the others have. An epoch of the run ends when all workers together have
processed as many samples as the training data hold.
"""

from __future__ import annotations

from functools import partial

from nnlo.data.scheduler import BatchSpan
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.stats import RoundStats
from nnlo.roles.peers.collective import CollectiveWorker
from nnlo.roles.peers.in_step import ManualWorker
from nnlo.roles.peers.worker import PeerWorker

#: The number of its own epochs that a worker has batches of, for reading ahead.
_EPOCHS_AHEAD = 2


class CyclingWorker(PeerWorker):
    """A peer that counts the passes over its own shard apart from the epochs of the run."""

    _next_own_epoch = 0

    def _assign_batches(self, epoch: int) -> None:
        """Assign the next passes over the worker's own data. They do not depend on `epoch`, which is the run's."""
        self._next_own_epoch = max([self._next_own_epoch, *(span.epoch + 1 for span in self._remaining_spans())])
        while len({span.epoch for span in self._remaining_spans()}) < _EPOCHS_AHEAD:
            self._engine.assign(self._own_span(self._next_own_epoch))
            self._next_own_epoch += 1

    def _own_span(self, epoch: int) -> BatchSpan:
        first, stop = self._partition.own_share(epoch)
        return BatchSpan(epoch, first, stop - first)

    @property
    def _has_batches(self) -> bool:
        return True

    def _remaining_spans(self) -> list[BatchSpan]:
        return self._engine.prefetcher.spans

    def _advance_epoch(self, stats: list[RoundStats]) -> None:
        epochs_done = self._job.schedule_epoch(self.progress.samples_done, self._epoch_samples)
        self.progress.epoch = min(self._job.epochs, int(epochs_done))

    async def _compute_full_round(self) -> ComputeResult:
        """Compute a full number of batches, if need be across the end of the worker's own epoch."""
        batches = self._job.algorithm.batches(self.progress.epoch)
        refill = partial(self._assign_batches, self.progress.epoch)
        return await self._engine.compute(batches, self._before_batch, self._after_batch, refill)


class CyclingCollectiveWorker(CyclingWorker, CollectiveWorker):
    """A worker of a collective with `--cycle-data`."""

    async def _compute_batches(self) -> ComputeResult:
        self._weight = 0.0
        return await self._compute_full_round()


class CyclingManualWorker(CyclingCollectiveWorker, ManualWorker):
    """A worker with `--cycle-data` whose step calls its optimizers itself."""

    async def _take_step(self) -> ComputeResult:
        # The step is weighted by the size of the next batch, which a generator that has ended does not show.
        prefetcher = self._engine.prefetcher
        if await prefetcher.peek() is None:
            await prefetcher.next()
            self._assign_batches(self.progress.epoch)
        return await super()._take_step()
