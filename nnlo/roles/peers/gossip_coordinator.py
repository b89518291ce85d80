"""Rank 0 of a run on a graph: at the points of the run, it validates the weights of each node, and their mean."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import normalize

from nnlo.comm.base import Transport
from nnlo.comm.messages import Header
from nnlo.data.scheduler import UNBOUNDED
from nnlo.errors import PeerLost
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.validation import Figures, Snapshot, StopRequest
from nnlo.roles.peers.coordinator import PeerCoordinator
from nnlo.roles.peers.gossip import VIEWS
from nnlo.roles.peers.recovery import WEIGHTS
from nnlo.roles.peers.stats import StaticPartition
from nnlo.tensors.flat import Arena
from nnlo.training.callbacks import Callbacks
from nnlo.training.history import History
from nnlo.training.job import Job


class NodeSnapshot:
    """The weights and buffers of one node, and the channel by which it sends them. fresh: whether they are there."""

    def __init__(self, transport: Transport, peer: int, setup: RankContext) -> None:
        nbytes = Arena.nbytes(setup.layout, 0)
        self.channel, self.fresh = transport.channel(peer, VIEWS, nbytes), False
        self.arena, self._posted = Arena(setup.layout, 0, self.channel.incoming), False

    def ask(self, rounds: int) -> None:
        """Await the weights after this many rounds; the last ones are still awaited if the node stopped instead."""
        self._rounds, self.fresh = rounds, False
        if not self._posted:
            self.channel.post()
            self._posted = True

    def settled(self) -> bool:
        """Whether the weights are there, or the node is lost.

        Earlier ones, which rank 0 could not look at because the first node was lost then, are passed over.
        """
        while self.channel.ready and not self.fresh:
            try:
                self.fresh = self.channel.take().version == self._rounds
            except PeerLost:
                return True
            self._posted = False
            if not self.fresh:
                self.ask(self._rounds)
        return self.fresh


class GossipCoordinator(PeerCoordinator):
    """The model that it validates, saves and returns is the mean of the nodes' weights; each node is validated as well.

    `seen`: the weights and buffers of the nodes that sent them at the last point, by peer id.
    """

    def __init__(
        self,
        transport: Transport,
        job: Job,
        setup: RankContext,
        callbacks: Callbacks,
        owner: StopRequest,
        history: History,
    ) -> None:
        super().__init__(transport, job, setup, callbacks, owner, history)
        self._views = {peer: NodeSnapshot(transport, peer, setup) for peer in self.workers}
        self.seen: dict[int, Arena] = {}
        self._distances: dict[str, Any] = {}
        self._progress: dict[int, dict[str, float]] = {}
        self._own_batches = dict(zip(self.workers, own_batches(setup.intake.pools, len(self.workers)), strict=False))
        self._history = history
        self._module = Snapshot(copy.deepcopy(setup.module), setup.layout)
        self.milestones.validator.also = self.nodes

    def report(self) -> dict[str, Any]:
        return {**super().report(), **self._distances}

    async def point(self, header: Header) -> None:
        """Receive the weights of all nodes as well, after the validation that still reads the previous ones."""
        await self.milestones.settle()
        await self._look()
        if self.seen:
            self._distances = average(self.arena, list(self.seen.values()))
        await super().point(header)

    async def stops(self, finished: bool) -> bool:
        self._progress = {peer: self.progress(peer) for peer in self.seen}
        return await super().stops(finished)

    async def be_at(self, position: dict[str, Any], state: dict[str, Any] | None) -> None:
        """If the state of a node is needed, the weights of all nodes that are left are as well. Raises PeerLost."""
        if self.rounds < position["rounds"] and state is not None:
            await self.milestones.settle()
            self.seen = {peer: self._holding(await self.leaving.state_of(peer)) for peer in list(self.leaving.stopped)}
            self._distances = average(self.arena, list(self.seen.values()))
            state |= {"vector": self.arena.vector, "buffers": self.arena.buffers}
        await super().be_at(position, state)

    async def _look(self) -> None:
        """Receive the weights of all nodes, except those that are lost or have stopped because another one is."""
        views = {peer: self._views[peer] for peer in self.workers if peer in self.leaving.present}
        stops = {peer: self.leaving.parcels[peer].listen() for peer in views}
        for view in views.values():
            view.ask(self.rounds)
        while pending := [peer for peer, view in views.items() if not (view.settled() or stops[peer].ready)]:
            sources = [source for peer in pending for source in (views[peer].channel, stops[peer])]
            if not await self.transport.wait(sources, self.losses.deadline()):
                self.losses.give_up(pending)
        self.seen = {peer: view.arena for peer, view in views.items() if view.fresh}

    def _holding(self, state: Mapping[str, Any]) -> Arena:
        """An arena with the weights and buffers of a worker's state."""
        arena = Arena(self._layout, 0, torch.zeros(Arena.nbytes(self._layout, 0), dtype=torch.uint8))
        for name in WEIGHTS:
            getattr(arena, name).copy_(state[name])
        return arena

    def nodes(self, figures: Figures) -> dict[str, Any]:
        """Each node's distance from the mean, progress, loss and metrics, by rank; and how far apart the nodes are.

        figures: computes the loss and metrics of a module on the validation data.
        """
        found: dict[str, Any] = {}
        if not self.seen:  # the first node was lost at this point
            return found
        for (peer, arena), distance in zip(self.seen.items(), self._distances["distances"], strict=True):
            self._module.take(arena)
            found[str(peer)] = {"distance": distance, **self._progress[peer], **figures(self._module.module)}
        vectors = [arena.vector for arena in self.seen.values()]
        pairs = {"pairwise": pairwise(vectors)} if self.job.gossip.graph.pairwise else {}
        return {"nodes": found, **self._distances, "consensus_unit": unit_consensus(vectors), **pairs}

    def progress(self, peer: int) -> dict[str, float]:
        """How far a node has come: `forward_passes` in samples, `bytes` sent and received, `own_epochs` of its data.

        The last is left out if the size of the node's data is unknown.
        """
        entries = [entry["ranks"].get(str(peer), {}) for entry in self._history["epochs"]]
        entries.append(self.recorder.so_far(peer))
        names = ("samples", "updates", "refused", "bytes_up", "bytes_down")
        samples, updates, refused, up, down = (sum(entry.get(name, 0) for entry in entries) for name in names)
        batches = (updates + refused) * self.job.algorithm.sync_every
        epochs = {"own_epochs": batches / self._own_batches[peer]} if peer in self._own_batches else {}
        return {"forward_passes": samples, **epochs, "bytes": up + down}


def own_batches(pools: Sequence[int], nodes: int) -> list[int]:
    """The number of batches in each node's own data; empty if it is unknown, as with a user's generator."""
    found = []
    for place in range(nodes):
        shares = StaticPartition(pools, place)
        shares.among(place, nodes)
        first, stop = shares.own
        found.append(stop - first)
    return found if max(found) < UNBOUNDED else []


def average(mean: Arena, nodes: list[Arena]) -> dict[str, Any]:
    """Write the mean of the nodes' weights and float buffers to `mean`; returns how far the nodes are from it.

    `distances`: the 2-norm of each node's difference from the mean weights; `consensus`: the mean of these distances;
    `consensus_max`: the largest.
    """
    for name in ("vector", "buffers"):
        first: Tensor = getattr(nodes[0], name)
        found: Tensor = getattr(mean, name).copy_(first)
        for node in nodes[1:]:  # by differences, so that the mean of equal vectors is that vector to the last bit
            found.add_(getattr(node, name) - first, alpha=1 / len(nodes))
    distances = [float(torch.dist(node.vector, mean.vector)) for node in nodes]
    return {"consensus": sum(distances) / len(distances), "consensus_max": max(distances), "distances": distances}


def unit_consensus(vectors: Sequence[Tensor]) -> float:
    """The mean distance of the vectors from their mean, after scaling each to length 1, as J. Yu et al. do."""
    units = [normalize(vector, dim=0) for vector in vectors]
    mean = sum(units[1:], start=units[0]) / len(units)
    return sum(float(torch.dist(unit, mean)) for unit in units) / len(units)


def pairwise(vectors: Sequence[Tensor]) -> list[list[float]]:
    """The 2-norm of the difference between each two vectors, as a square matrix."""
    return [[float(torch.dist(one, other)) for other in vectors] for one in vectors]
