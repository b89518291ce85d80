"""A node of a graph: a worker with weights of its own, which it mixes with those of its neighbours.

Each node also has samples of its own, and goes through them again and again, however many the others have. An epoch of
the run ends when all nodes together have processed as many samples as the training data hold.

Exchanges the values of a node with its neighbours on the graph.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.algos import GossipAlgorithm, Place, Value
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header, Kind
from nnlo.compress import Compressor
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.context import RankContext
from nnlo.roles.peers.reducers import Reducer
from nnlo.roles.peers.reporting import MASTER
from nnlo.roles.peers.stats import RoundStats
from nnlo.roles.peers.worker import NOT_BEGUN, PeerWorker
from nnlo.tensors.flat import Arena, aligned, finite
from nnlo.training.job import Job


class NeighbourExchange(Reducer):
    """`values`: those of the last exchange, in the order of nodes; this node's own is at index `own`."""

    def __init__(self, transport: Transport, algorithm: GossipAlgorithm, place: Place, update: Tensor) -> None:
        self._transport, self._node = transport, transport.rank
        self._mixings = algorithm.mixings(transport.size)
        codec = algorithm.wire(place.layout)
        self._compressor = Compressor(codec, False, place.stream, tells=True) if codec else None
        nbytes, node = codec.nbytes if codec else update.nbytes, self._node
        self._mine = transport.storage(aligned(nbytes)) if codec else update.view(torch.uint8)
        self._encoded = self._mine[:nbytes]
        self._neighbourhoods = [
            transport.neighbourhood(mixing.heard_by(node), mixing.hearers(node), self._mine.numel())
            for mixing in self._mixings
        ]
        heard = max(len(mixing.rows[node]) for mixing in self._mixings)
        self._decoded = [torch.zeros_like(update) for _ in range(heard if codec else 0)]
        self._bytes = [
            (nbytes * len(mixing.hearers(node)), nbytes * len(mixing.heard_by(node))) for mixing in self._mixings
        ]
        self.bytes_up, self.bytes_down = self._bytes[0]
        self._dtype, self._shape = place.layout.dtype, (algorithm.vectors, place.layout.numel)
        self.values: list[Value] = []
        self.own = 0

    def counts(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        """Whether the values are finite; if not, a codec encodes zeros instead, since neighbours wait for something."""
        good = super().counts(vector, buffers, samples)
        if self._compressor:
            self._compressor.encode(vector if good else vector.zero_(), self._encoded)
        return good

    def turn(self, version: int) -> None:
        """Set `bytes_up` and `bytes_down` for round number `version`, as each round may have another graph."""
        self.bytes_up, self.bytes_down = self._bytes[version % len(self._bytes)]

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        """Exchange on the graph of round number `version`; the result is in `values`, and `vector` stays as it is."""
        number = version % len(self._mixings)
        exchange = self._neighbourhoods[number].exchange(self._mine)
        if not exchange.ready:
            await self._transport.wait([exchange])
        heard, row = iter(exchange.values()), self._mixings[number].rows[self._node]
        self.own = next(place for place, (node, _) in enumerate(row) if node == self._node)
        vectors = [
            self._sent(vector) if node == self._node else self._read(next(heard), place)
            for place, (node, _) in enumerate(row)
        ]
        self.values = [
            Value(weight, one.view(self._shape)) for (_, weight), one in zip(row, vectors, strict=True)
        ]  # fmt: skip
        return vector

    def _sent(self, vector: Tensor) -> Tensor:
        """This node's vector as its neighbours decode it."""
        return self._compressor.sent if self._compressor else vector

    def _read(self, memory: Tensor, place: int) -> Tensor:
        if not self._compressor:
            return memory.view(self._dtype)
        self._compressor.codec.decode(memory[: self._encoded.numel()], self._decoded[place])
        return self._decoded[place]

    def state_dict(self) -> tuple[dict[str, object], dict[str, object]]:
        return dict(self._compressor.state) if self._compressor else {}, {}

    def load_state_dict(self, own: dict[str, object], alike: dict[str, object]) -> None:
        if self._compressor:
            self._compressor.state.update(own)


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
