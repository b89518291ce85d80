"""Rank 0 of a run on a graph: at sync points, it validates the weights of each node, and their mean."""

from __future__ import annotations

import copy
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import normalize

from nnlo.comm import tags
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header
from nnlo.data.scheduler import UNBOUNDED
from nnlo.errors import PeerLost
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.validation import StopRequest
from nnlo.roles.peers.coordinator import PeerCoordinator
from nnlo.roles.peers.partition import StaticPartition
from nnlo.roles.peers.recovery import Position, ReplicaState
from nnlo.roles.peers.state import MODEL_PARTS
from nnlo.roles.validation.snapshot import Snapshot
from nnlo.tensors.flat import Arena, Layout
from nnlo.training.callbacks import CallbackList
from nnlo.training.history import History
from nnlo.training.job import Job

_PROGRESS_COUNTS = ("samples", "updates", "refused", "bytes_up", "bytes_down")


class NodeSnapshot:
    """Receives the weights and buffers of one node into `arena`; `is_current` says if they are the expected ones."""

    def __init__(self, transport: Transport, peer: int, layout: Layout) -> None:
        self.channel = transport.channel(peer, tags.NODE_WEIGHTS, Arena.nbytes(layout, 0))
        self.arena = Arena(layout, 0, self.channel.incoming)
        self.is_current = False
        self._rounds = 0
        self._posted = False

    def expect(self, rounds: int) -> None:
        """Await the weights after this many rounds; the last receive is still posted if the node stopped instead."""
        self._rounds = rounds
        self.is_current = False
        if not self._posted:
            self.channel.post_recv()
            self._posted = True

    def poll(self) -> bool:
        """Receive what has arrived; returns whether the weights are there, or the node is lost.

        Earlier ones, which rank 0 could not look at because the first node was lost then, are skipped.
        """
        while self.channel.ready and not self.is_current:
            try:
                self.is_current = self.channel.recv_header().version == self._rounds
            except PeerLost:
                return True
            self._posted = False
            if not self.is_current:
                self.expect(self._rounds)
        return self.is_current


class NodeEvaluator:
    """Holds the weights that the nodes sent last, and adds the results of each node to a validation.

    Attributes:
        arenas: The weights and buffers, by peer id.
        distances: How far they are from their mean: the 2-norm of each node's difference ("distances"), the mean of
            these ("consensus"), and the largest ("consensus_max").
        progress: How far each node had come then.
    """

    def __init__(self, context: RankContext, pairwise: bool) -> None:
        self._snapshot = Snapshot(copy.deepcopy(context.module), context.layout)
        self._pairwise = pairwise
        self.arenas: dict[int, Arena] = {}
        self.distances: dict[str, Any] = {}
        self.progress: dict[int, dict[str, float]] = {}

    def set_weights(self, arenas: dict[int, Arena], mean: Arena) -> None:
        """Take these nodes' weights and float buffers, and write their mean to `mean` if there are any."""
        self.arenas = arenas
        nodes = list(arenas.values())
        if not nodes:
            return
        for name in ("vector", "buffers"):
            first: Tensor = getattr(nodes[0], name)
            total: Tensor = getattr(mean, name).copy_(first)
            for node in nodes[1:]:  # by differences, so that the mean of equal vectors is that vector to the last bit
                total.add_(getattr(node, name) - first, alpha=1 / len(nodes))
        norms = [float(torch.dist(node.vector, mean.vector)) for node in nodes]
        self.distances = {"consensus": sum(norms) / len(norms), "consensus_max": max(norms), "distances": norms}

    def snapshots(self) -> Iterator[Snapshot]:
        """Yield the model with the weights of each node in turn."""
        for arena in self.arenas.values():
            self._snapshot.copy_from(arena)
            yield self._snapshot

    def summarize(self, metrics: Sequence[dict[str, float]]) -> dict[str, Any]:
        """Each node's distance from the mean, progress, loss and metrics, by rank; and how far apart the nodes are."""
        if not self.arenas:  # the first node was lost at this sync point
            return {}
        nodes = {}
        for peer, distance, own in zip(self.arenas, self.distances["distances"], metrics, strict=True):
            nodes[str(peer)] = {"distance": distance, **self.progress[peer], **own}
        vectors = [arena.vector for arena in self.arenas.values()]
        results = {"nodes": nodes, **self.distances, "consensus_unit": _unit_consensus(vectors)}
        if self._pairwise:
            results["pairwise"] = [[float(torch.dist(vector, other)) for other in vectors] for vector in vectors]
        return results


class GossipCoordinator(PeerCoordinator):
    """The model that it validates, saves and returns is the mean of the nodes' weights."""

    def __init__(
        self,
        transport: Transport,
        job: Job,
        context: RankContext,
        callbacks: CallbackList,
        stop_request: StopRequest,
        history: History,
    ) -> None:
        super().__init__(transport, job, context, callbacks, stop_request, history)
        self._history = history
        self._totals: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._totalled_epochs = 0
        self._snapshots = {peer: NodeSnapshot(transport, peer, context.layout) for peer in self._workers}
        self._own_batches = _count_own_batches(self._pools, self._workers)
        self._nodes = NodeEvaluator(context, job.gossip.graph.pairwise)
        self.validation.validator.extra_models = self._nodes

    def algorithm_report(self) -> dict[str, Any]:
        return {**super().algorithm_report(), **self._nodes.distances}

    async def _on_snapshot(self, header: Header, worker_signalled: bool) -> None:
        await self.validation.wait()  # which still reads the previous weights
        self._nodes.set_weights(await self._receive_node_weights(), self.arena)
        await super()._on_snapshot(header, worker_signalled)

    async def _run_sync_point(self, finished: bool) -> bool:
        self._update_totals()
        self._nodes.progress = {peer: self._node_progress(peer) for peer in self._nodes.arenas}
        return await super()._run_sync_point(finished)

    async def _fast_forward(self, position: Position, state: ReplicaState | None) -> None:
        """If the state of a node is needed, the weights of all nodes that are left are as well. Raises PeerLost."""
        if self._rounds < position.rounds and state is not None:
            await self.validation.wait()
            peers = list(self._membership.stopped)
            arenas = {peer: self._to_arena(await self._membership.fetch_state(peer)) for peer in peers}
            self._nodes.set_weights(arenas, self.arena)
            state |= {"vector": self.arena.vector, "buffers": self.arena.buffers}
        await super()._fast_forward(position, state)

    async def _receive_node_weights(self) -> dict[int, Arena]:
        """The weights of all nodes, except those that are lost or have stopped because another one is."""
        nodes = {peer: self._snapshots[peer] for peer in self._workers if peer in self._membership.present}
        notices = {peer: self._membership.channels[peer].listen() for peer in nodes}
        for node in nodes.values():
            node.expect(self._rounds)
        while pending := [peer for peer, node in nodes.items() if not (node.poll() or notices[peer].ready)]:
            sources = [source for peer in pending for source in (nodes[peer].channel, notices[peer])]
            if not await self.transport.wait(sources, self._failure_detector.deadline()):
                self._failure_detector.evict(pending)
        return {peer: node.arena for peer, node in nodes.items() if node.is_current}

    def _to_arena(self, state: Mapping[str, Any]) -> Arena:
        arena = Arena(self._layout, 0, torch.zeros(Arena.nbytes(self._layout, 0), dtype=torch.uint8))
        for name in MODEL_PARTS:
            getattr(arena, name).copy_(state[name])
        return arena

    def _update_totals(self) -> None:
        """Add the history's new epochs to the totals of each node; after a restore, all of them are new."""
        for entry in self._history["epochs"][self._totalled_epochs :]:
            for rank, counts in entry["ranks"].items():
                self._totals[rank].update({name: counts.get(name, 0) for name in _PROGRESS_COUNTS})
        self._totalled_epochs = len(self._history["epochs"])

    def _node_progress(self, peer: int) -> dict[str, float]:
        """How far a node has come: `forward_passes` in samples, `bytes` sent and received, `own_epochs` of its data.

        The last is left out if the size of the node's data is unknown.
        """
        totals = self._totals[str(peer)]
        current = self.recorder.worker_totals(peer)
        samples, updates, refused, up, down = (totals[name] + current[name] for name in _PROGRESS_COUNTS)
        batches = (updates + refused) * self.plan.sync_every
        epochs = {"own_epochs": batches / self._own_batches[peer]} if peer in self._own_batches else {}
        return {"forward_passes": samples, **epochs, "bytes": up + down}


def _count_own_batches(pools: Sequence[int], peers: Sequence[int]) -> dict[int, int]:
    """The number of batches in each node's own data; empty if it is unknown, as with a user's generator."""
    counts = {}
    for index, peer in enumerate(peers):
        first, stop = StaticPartition(pools, index, len(peers)).own_share
        counts[peer] = stop - first
    return counts if max(counts.values()) < UNBOUNDED else {}


def _unit_consensus(vectors: Sequence[Tensor]) -> float:
    """The mean distance of the vectors from their mean, after scaling each to length 1, as J. Yu et al. do."""
    units = [normalize(vector, dim=0) for vector in vectors]
    mean = sum(units[1:], start=units[0]) / len(units)
    return sum(float(torch.dist(unit, mean)) for unit in units) / len(units)
