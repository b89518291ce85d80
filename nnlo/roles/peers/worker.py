"""The rounds of workers that exchange among themselves: each computes an update, then all updates are combined.

All workers take part in every round, even without a batch. They exchange records of what each has done, so they agree
on the clock and on the points of the run at which rank 0 validates, saves checkpoints and decides whether to go on. The
first worker reports to rank 0. If a worker is lost, the others continue from the last round that any of them has
completed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from nnlo.algos import Place
from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import PeerLost
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.team_engine import computing
from nnlo.roles.context import RankContext
from nnlo.roles.peers.recovery import PeerState, Recovery
from nnlo.roles.peers.reducers import Reducer
from nnlo.roles.peers.reporting import GO, MASTER, REPORT_BYTES, SHOW, StatsReporter, snapshot_bytes, weights_start
from nnlo.roles.peers.stats import NOTHING, SIGNALLED, RoundStats, StaticPartition, StatsAllGather, record_size
from nnlo.roles.sync_points import SyncPointSchedule
from nnlo.tensors.flat import Arena
from nnlo.training.checkpoint.serialize import deserialize
from nnlo.training.job import Job

NOT_BEGUN = -1  # `rounds` of a worker that has no weights yet


class PeerWorker(ABC):
    """The part that all exchange patterns share. `transport` connects to rank 0, `workers` to the other workers.

    `epoch` is that of the next round; `under_way`: whether a round is in progress. `close` never awaits, so the outcome
    of a round is applied as a whole or, after a loss, not at all.
    """

    def __init__(self, transport: Transport, workers: Transport, job: Job, setup: RankContext) -> None:
        self.transport, self.workers, self.job, self.setup = transport, workers, job, setup
        layout, self._sums = setup.layout, len(job.metric_names)
        self.nbytes = snapshot_bytes(setup, job, workers.size)
        self.up = Arena(
            layout, workers.size * record_size(self._sums), transport.storage(self.nbytes + REPORT_BYTES)
        )  # fmt: skip
        self.x = self.up.vector
        self.gradient = self.vector()
        self.update = self.gradient if job.algorithm.gradient_is_update else self.vector(self.vectors)
        self.sums = torch.zeros(self._sums, dtype=torch.float64)
        self.computing = computing(transport, job, setup, self.x, self.gradient, self.up, self.sums)
        self.state = job.algorithm.init(self.x, self.update, self.place())
        self.marks = SyncPointSchedule(setup.intake.samples, job.epochs, job.validate_every, job.rounds is not None)
        self.samples, self.shares = setup.intake.samples, StaticPartition(setup.intake.pools, workers.rank)
        self.form(workers)
        self.clock = self.batches = self.version = self.epoch = 0
        self.rounds = NOT_BEGUN
        self.factor, self.flags = 1.0, Flag.NONE
        self.bad_in_a_row, self.hopeless = 0, False
        self.under_way = False
        self.told: list[RoundStats] = []
        self.figures: dict[str, Any] = {}
        self.lost = False
        self.reports = StatsReporter(self)
        self.parcels = BlobChannel(transport, transport.peers[MASTER])
        self.regrouping, self.keeping = Recovery(self), PeerState(self)

    def vector(self, count: int = 1) -> Tensor:
        """Memory for `count` vectors, allocated by the transport so that it is exchanged without a copy."""
        return self.transport.storage(count * self.x.nbytes).view(self.x.dtype)

    def place(self) -> Place:
        """This worker's place among the current workers."""
        return self.job.place(self.workers.rank + 1, self.workers.size, self.setup.layout, self.setup.groups)

    def form(self, workers: Transport) -> None:
        """Continue with these workers; the state of reductions and codecs is reset."""
        self.workers = workers
        self.round = StatsAllGather(workers, self._sums, self.up.sums)
        self.reducing = self.exchanging()
        self.shares.among(workers.rank, workers.size)

    @property
    def finished(self) -> bool:
        """Whether all epochs, or rounds, are done."""
        return self.epoch == self.job.epochs or self.job.ends(self.version)

    async def run(self) -> None:
        self.reports.open()
        try:
            await self.begin()
        except PeerLost as lost:
            self.stop(lost)
        if self.setup.restores:
            await self.keeping.restored()
        else:
            self.deal(0)
        while not await self.ends():
            pass
        self.reducing.close()
        await self.regrouping.leave()
        await self.computing.end()

    async def ends(self) -> bool:
        """Train, after a loss with the workers that are left; returns False if another one is lost."""
        try:
            if self.lost and not await self.regrouping.run():
                return True
            self.lost = False
            await self.train()
        except PeerLost as lost:
            self.stop(lost)
        return not self.lost

    def stop(self, lost: PeerLost) -> None:
        """Note that a worker is lost. Raises PeerLost again if rank 0 is lost."""
        if lost.peer not in self.workers.peers:
            raise lost
        self.lost = True

    async def train(self) -> None:
        """Run all remaining rounds, unless rank 0 says stop."""
        going = True
        while going and not self.finished:
            epoch = self.epoch
            self.deal(epoch + 1)
            while going and self.epoch == epoch:
                await self.one_round()
                going = await self.goes_on()

    async def begin(self) -> None:
        """Start from the weights of rank 0, which the first worker receives and broadcasts."""
        if self.workers.rank == 0:
            self.hold(deserialize(await self.parcels.receive_all(), "rank 0"))
        source = self.workers.broadcast(self.up.storage[weights_start(self.up) : self.nbytes], 0)
        if not source.ready:
            await self.workers.wait([source])
        self.start()

    def hold(self, weights: Mapping[str, Tensor]) -> None:
        """Copy these weights and buffers into the arena."""
        for name, values in weights.items():
            getattr(self.up, name).copy_(values)

    def start(self) -> None:
        """Start from the weights in the arena."""
        self.job.algorithm.start(self.x, self.x, self.state)
        self.computing.flat.write_counters(self.up.counters)
        self.rounds = 0

    def catch_up(self, weights: Mapping[str, Tensor]) -> None:
        """Adopt these weights, since other workers have completed a round that this one has not."""
        self.hold(weights)
        self.start()

    # One round.

    async def one_round(self) -> None:
        """Compute an update, exchange it, and apply the result."""
        self.under_way = True
        clock = self.job.scheduled(self.clock, self.version, self.samples)
        self.scale(self.job.factor(clock, self.samples))
        done = await self.compute()
        mine = self.sealed(done)
        began = self.transport.trace.now()
        sources = self.reducing.tell(self.round, mine)
        self.computing.prefetch.prepare()
        self.reports.while_waiting(sources)
        while pending := [source for source in sources if not source.ready]:
            await self.workers.wait(pending)
        told = self.round.told()
        self.close(told, await self.merged(told))
        self.transport.trace.add("exchange", began, self.reducing.bytes_up, self.version, self.version)

    async def compute(self) -> ComputeResult:
        if not self.has_batches:
            self.sums.zero_()
            self.computing.keep_buffers()
            return ComputeResult(0, 0)
        return await self.computing.work(self.job.algorithm.batches(self.epoch), self.opens, self.local)

    def opens(self, samples: int) -> None:
        """Called before the gradient of a batch is computed."""
        self.job.algorithm.probe(self.x, self.state)
        self.reducing.begin(samples)

    def local(self, samples: int) -> None:
        """Process the gradient of a batch."""
        self.job.algorithm.local(self.x, self.gradient, samples, self.state)

    def sent(self) -> Tensor:
        """The algorithm's update, in the memory from which it is exchanged; levels are packed from their own."""
        update = self.job.algorithm.send(self.x, self.state)
        ready = update.data_ptr() == self.update.data_ptr() or not update.is_floating_point()
        return update if ready else self.update.copy_(update)

    def sealed(self, done: ComputeResult) -> RoundStats:
        """Prepare the update for the exchange; returns this worker's record."""
        good = done.samples if self.made(done) else 0
        up, down = self.reducing.bytes_up, self.reducing.bytes_down
        spoils, sums = self.reducing.spoils, self.sums.tolist()
        asks = SIGNALLED if self.setup.signals.caught else self.reports.asks()
        refused, left = done.samples - good, self.has_batches
        return RoundStats(good, refused, done.count, left, done.busy, up, down, spoils, asks, done.unread, sums)

    def close(self, told: list[RoundStats], merged: Tensor | None) -> None:
        """End the round: take in the records of all workers and the merged update."""
        self.clock += sum(one.samples + one.refused + one.unread for one in told)
        self.batches += sum(one.count for one in told)
        self.flags = Flag.NONE
        bad = sum(one.refused > 0 for one in told)
        self.count_bad(bad)
        self.take(told, merged, bad)
        self.turn(told)
        self.told, self.under_way, self.rounds = told, False, self.rounds + 1

    def count_bad(self, updates: int) -> None:
        """Count updates that are not finite, in the same way as rank 0."""
        self.bad_in_a_row += updates
        self.hopeless |= self.bad_in_a_row >= self.job.max_bad_updates

    def scale(self, factor: float) -> None:
        """Set the schedule's factor of the learning rate."""
        if factor != self.factor:
            if self.job.algorithm.sends_gradient:
                self.reducing.scale(factor)
            self.job.algorithm.scale(factor, self.state)
            self.factor = factor

    # Between two rounds.

    async def goes_on(self) -> bool:
        """Report to rank 0; returns whether to go on, which rank 0 decides at the points of the run."""
        finished = self.finished
        due = self.marks.due(self.clock, self.batches, finished) or self.failing
        if not (due or any(one.asks != NOTHING for one in self.told)):
            await self.reports.tell()
            return True
        ended = due and self.marks.pass_all(self.clock, self.batches, finished)
        self.figures = self.job.algorithm.report(self.state) if ended else {}
        await self.round.over()
        word = await self.reports.ask(self.figures)
        if word & SHOW:
            await self.keeping.show()
        return bool(word & GO) and not finished

    @property
    def failing(self) -> bool:
        """Whether rank 0 will end the run as failed."""
        return self.hopeless or self.marks.endless(self.clock)

    # Defined by each exchange pattern.

    #: The number of vectors of shape (n,) in an update.
    vectors = 1

    @abstractmethod
    def exchanging(self) -> Reducer:
        """How updates are combined among the current workers."""

    @abstractmethod
    def deal(self, epoch: int) -> None:
        """Add this worker's batches of an epoch to those that are read ahead, unless they are there already."""

    @property
    @abstractmethod
    def has_batches(self) -> bool:
        """Whether this worker has a batch for the next round, as far as it knows."""

    @property
    @abstractmethod
    def ranges(self) -> list[BatchSpan]:
        """The batches dealt to this worker that it has not computed yet, for a checkpoint."""

    @abstractmethod
    def made(self, done: ComputeResult) -> bool:
        """Let the algorithm make the update; returns whether there is one and it is finite."""

    @abstractmethod
    async def merged(self, told: list[RoundStats]) -> Tensor | None:
        """Merge the updates, exchanged as far as they are not yet; None if there is no valid result."""

    @abstractmethod
    def take(self, told: list[RoundStats], merged: Tensor | None, bad: int) -> None:
        """Take a step with the merged update; `bad`: how many workers' updates were not finite."""

    @abstractmethod
    def turn(self, told: list[RoundStats]) -> None:
        """Go on to the next epoch if this one is done."""

    def refused(self) -> None:  # noqa: B027
        """Return to the weights before this round, whose updates are dropped."""

    async def show(self) -> None:  # noqa: B027
        """At a point of the run, send rank 0 what each worker has to send for itself."""

    @property
    def shown(self) -> Tensor:
        """The weights that represent the model between two rounds."""
        return self.x

    def own(self) -> dict[str, Any]:
        """Weights and buffers that no other worker has, for a checkpoint."""
        return {}

    def regrouped(self) -> None:  # noqa: B027
        """Called after a loss, before training continues with the workers that are left."""
