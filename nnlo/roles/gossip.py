"""A node of a graph: a worker with weights of its own, which it mixes with those of its neighbours.

Each node also has samples of its own, and goes through them again and again, however many the others have. An epoch of
the run ends when all nodes together have processed as many samples as the training data hold.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from torch import Tensor

from nnlo.algos import Place
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header, Kind
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.context import RankContext
from nnlo.roles.mixing import NeighbourExchange
from nnlo.roles.peers.worker import NOT_BEGUN, PeerWorker
from nnlo.roles.reports import MASTER
from nnlo.roles.round import RoundStats
from nnlo.tensors.flat import Arena, finite
from nnlo.training.job import Job

VIEWS = 5  # the tag of the channel by which each node sends its weights to rank 0
AHEAD = 2  # how many of its own epochs a node has batches of, for reading ahead


class GossipWorker(PeerWorker):
    """`own_epoch`: the next of its own epochs to deal; `bad`: this round's samples whose gradient is not finite."""

    reducing: NeighbourExchange

    def __init__(self, transport: Transport, workers: Transport, job: Job, setup: RankContext) -> None:
        self.vectors, self.own_epoch, self.bad = job.gossip.vectors, 0, 0
        super().__init__(transport, workers, job, setup)
        self._view = Arena(setup.layout, 0, transport.storage(Arena.nbytes(setup.layout, 0)))
        self._channel = transport.channel(transport.peers[MASTER], VIEWS, self._view.storage.numel())

    def exchanging(self) -> NeighbourExchange:
        return NeighbourExchange(self.workers, self.job.gossip, self.place(), self.update)

    def place(self) -> Place:
        mixing = self.job.gossip.mixings(self.workers.size)[0]
        node, setup = self.workers.rank, self.setup
        neighbours = len(mixing.heard_by(node))
        return self.job.place(node + 1, self.workers.size, setup.layout, setup.groups, neighbours)

    # Batches.

    def deal(self, epoch: int) -> None:
        """Deal the node's own epochs, whatever that of the run, until it has batches of AHEAD of them."""
        first, stop = self.shares.own
        self.own_epoch = max([self.own_epoch, *(one.epoch + 1 for one in self.ranges)])
        while len({one.epoch for one in self.ranges}) < AHEAD:
            self.computing.add(BatchSpan(self.own_epoch, first, stop - first))
            self.own_epoch += 1

    @property
    def has_batches(self) -> bool:
        return True

    @property
    def ranges(self) -> list[BatchSpan]:
        return self.computing.prefetch.ranges

    async def compute(self) -> ComputeResult:
        """Compute a full number of batches in every round, if need be across the end of the node's own epoch."""
        self.bad, batches = 0, self.job.algorithm.batches(self.epoch)
        return await self.computing.work(batches, self.opens, self.local, partial(self.deal, self.epoch))

    def local(self, samples: int) -> None:
        """Process the gradient of a batch; one that is not finite is left out."""
        if finite(self.gradient):
            super().local(samples)
        else:
            self.bad += samples

    # A round.

    def made(self, done: ComputeResult) -> bool:
        """Returns whether all was finite; the node sends its values in any case, since its neighbours wait for them."""
        self.computing.flat.gather(self.up.counters)
        if self.bad:
            self.computing.restore_buffers()
        self.reducing.turn(self.version)
        sound = self.reducing.counts(self.sent(), self.up.buffers, done.samples)
        if not sound:
            self.computing.restore_buffers()
        return sound and not self.bad

    async def merged(self, told: list[RoundStats]) -> Tensor:
        return await self.reducing.reduce(self.update, [one.samples for one in told], self.version)

    def take(self, told: list[RoundStats], merged: Tensor | None, bad: int) -> None:
        self.job.gossip.mix(self.x, self.reducing.values, self.reducing.own, self.state)
        self.version += 1
        if not bad:
            self.bad_in_a_row = 0

    def turn(self, told: list[RoundStats]) -> None:
        self.epoch = min(self.job.epochs, self.clock // self.samples)

    # At a point of the run.

    async def show(self) -> None:
        view = self._view
        view.vector.copy_(self.shown)
        view.copy_buffers(self.up)
        sent = self._channel.send(Header(Kind.SNAPSHOT, version=self.rounds, nbytes=view.storage.numel()), view.storage)
        if not sent.ready:
            await self.transport.wait([sent])

    @property
    def shown(self) -> Tensor:
        return self.job.gossip.shown(self.x, self.state)

    def own(self) -> dict[str, Any]:
        return {"vector": self.x, "buffers": self.up.buffers}

    # After a loss.

    def catch_up(self, weights: Any) -> None:
        """Each node keeps its own weights, unless it has none yet."""
        if self.rounds == NOT_BEGUN:
            super().catch_up(weights)

    def regrouped(self) -> None:
        self.job.gossip.rejoin(self.x, self.place(), self.state)
