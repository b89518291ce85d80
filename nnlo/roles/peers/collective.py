"""A worker of a collective: all workers combine their updates, and each takes the same step with the result."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.context import RankContext
from nnlo.roles.peers.buckets import Buckets
from nnlo.roles.peers.reducers import Reducer, mean, reducing
from nnlo.roles.peers.stats import RoundStats
from nnlo.roles.peers.worker import PeerWorker
from nnlo.roles.release import release
from nnlo.tensors.flat import finite
from nnlo.training.job import Job


class Peer:
    """A worker that exchanges with other workers, in the kind of `rounds` that its exchange pattern defines."""

    def __init__(
        self,
        rounds: Callable[[Transport, Transport, Job, RankContext], PeerWorker],
        transport: Transport,
        job: Job,
        setup: RankContext,
    ) -> None:
        self._rounds, self.transport, self.job, self.setup = rounds, transport, job, setup

    async def run(self) -> None:
        """Train until all epochs are done or rank 0 says stop."""
        workers = await self.transport.split(0 if self.transport.rank else None)
        assert workers is not None
        rounds = self._rounds(self.transport, workers, self.job, self.setup)
        await rounds.run()
        release(rounds)


class CollectiveWorker(PeerWorker):
    """All workers have the same weights before a round and after it."""

    def exchanging(self) -> Reducer:
        job, layout = self.job, self.setup.layout
        return reducing(self.workers, job.collective, layout, self.place(), self.x, self.state, self.buckets())

    def buckets(self) -> Buckets | None:
        """The buckets in which the gradient is reduced during the backward pass; None if it is reduced after that.

        In fp16, a gradient may have to be computed twice. That of a team or a GPU arrives here only after the backward
        pass. Ranks that share memory sum it themselves, so that they gain nothing by doing so early.
        """
        setup, nbytes = self.setup, self.job.collective.bucket_bytes
        if self.workers.shares and not self.job.collective.asks_for_buckets:
            return None
        if not nbytes or self.workers.size == 1 or self.job.amp is torch.float16 or setup.team or setup.replica:
            return None
        reduce = self.workers.allreduce
        progress = self.workers.progress
        return Buckets(setup.module, setup.layout, self.gradient, self.up.buffers, reduce, progress, nbytes)

    def deal(self, epoch: int) -> None:
        first, stop = self.shares.own
        dealt = any(one.epoch == epoch for one in self.computing.prefetch.ranges)
        if stop > first and epoch < self.job.epochs and not dealt:
            self.computing.add(BatchSpan(epoch, first, stop - first))

    @property
    def has_batches(self) -> bool:
        """Whether this worker has a batch left in this epoch, as far as it knows."""
        ranges = self.computing.prefetch.ranges
        return bool(ranges) and ranges[0].epoch == self.epoch

    @property
    def ranges(self) -> list[BatchSpan]:
        return [one for one in self.computing.prefetch.ranges if one.epoch == self.epoch]

    async def one_round(self) -> None:
        self.job.collective.begin(self.epoch, self.state)
        await super().one_round()

    def made(self, done: ComputeResult) -> bool:
        if not done.samples:
            self.reducing.idle(self.update)
            return False
        self.computing.flat.gather(self.up.counters)
        good = False
        try:
            good = self.reducing.counts(self.sent(), self.up.buffers, done.samples)
        finally:  # also if another worker turns out to be lost
            if not good:
                self.job.collective.dropped(self.x, self.state)
                self.computing.restore_buffers()
        return good

    async def merged(self, told: list[RoundStats]) -> Tensor | None:
        samples = [one.samples for one in told]
        if not sum(samples) or any(one.spoils for one in told):
            return None
        await self.share_buffers(samples)
        return await self.reducing.reduce(self.update, samples, self.version)

    async def share_buffers(self, samples: list[int]) -> None:
        """Replace the float buffers by their mean over all workers, weighted by samples."""
        if self.up.buffers.numel():
            await mean(self.workers, self.up.buffers, samples)

    def take(self, told: list[RoundStats], merged: Tensor | None, bad: int) -> None:
        if not any(one.samples for one in told):
            self.refused()
        elif merged is None or not finite(merged):
            self.drop(bad)
        else:
            self.job.collective.apply(self.x, merged, self.state)
            self.version, self.bad_in_a_row = self.version + 1, 0

    def drop(self, bad: int) -> None:
        """Drop this round's updates, as their sum is not finite; that counts as one bad update if `bad` is 0."""
        self.flags = Flag.NON_FINITE
        self.count_bad(not bad)
        self.reducing.dropped()
        self.refused()

    def refused(self) -> None:
        self.job.collective.refused(self.x, self.state)

    def turn(self, told: list[RoundStats]) -> None:
        self.shares.took([one.count for one in told])
        if not any(one.left for one in told):
            self.epoch += 1
            self.shares.begin()
