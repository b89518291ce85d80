"""Rank 0 of a run on a graph: at sync points, it validates the weights of each node, and their mean."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize

from nnlo.comm import tags
from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag
from nnlo.data.datasets.order_digest import OrderComparison
from nnlo.data.scheduler import UNBOUNDED
from nnlo.errors import PeerLost
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Observers
from nnlo.roles.peers.coordinator import PeerCoordinator
from nnlo.roles.peers.node_mail import CoordinatorMail, NodeDecision, RoundReport, weights_bytes
from nnlo.roles.peers.partition import StaticPartition
from nnlo.tensors.flat import Arena
from nnlo.training.nodes import NodeCallback, NodeView
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.model import SecondValidationModel, ValidationModel

_PROGRESS_COUNTS = ("samples", "updates", "refused", "bytes_up", "bytes_down")


class NodeEvaluator:
    """Holds the weights that the nodes sent last, and adds the results of each node to a validation.

    Attributes:
        arenas: The weights and buffers, by peer id.
        distances: How far they are from their mean: the 2-norm of each node's difference ("distances"), the mean of
            these ("consensus"), and the largest ("consensus_max").
        progress: How far each node had come then.
    """

    def __init__(self, context: RankContext, pairwise: bool) -> None:
        self._model = SecondValidationModel(context.module, context.layout)
        self._pairwise = pairwise
        self.arenas: dict[int, Arena] = {}
        self.distances: dict[str, Any] = {}
        self.progress: dict[int, dict[str, float]] = {}

    def set_weights(self, arenas: dict[int, Arena], mean: Arena) -> None:
        """Keep the nodes' weights and float buffers in `arenas`, and write their mean to `mean` if there are any."""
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

    def models(self) -> Iterator[ValidationModel]:
        """Yield the model with the weights of each node in turn."""
        for arena in self.arenas.values():
            with self._model.turn.take():
                self._model.copy_from(arena)
                yield self._model

    def summarize(self, metrics: Sequence[dict[str, float]]) -> dict[str, Any]:
        """Each node's distance from the mean, progress, loss and metrics, by rank; and how far apart the nodes are."""
        if not self.arenas:  # all nodes were lost at this sync point
            return {}
        nodes = {}
        for peer, distance, own in zip(self.arenas, self.distances["distances"], metrics, strict=True):
            nodes[str(peer)] = {"distance": distance, **self.progress[peer], **own}
        vectors = [arena.vector for arena in self.arenas.values()]
        # The mean distance from the mean after scaling each vector to length 1, as J. Yu et al. do.
        units = [normalize(vector, dim=0) for vector in vectors]
        mean = sum(units[1:], start=units[0]) / len(units)
        unit_consensus = sum(float(torch.dist(unit, mean)) for unit in units) / len(units)
        results = {"nodes": nodes, **self.distances, "consensus_unit": unit_consensus}
        if self._pairwise:
            results["pairwise"] = [[float(torch.dist(vector, other)) for other in vectors] for vector in vectors]
        return results


class GossipCoordinator(PeerCoordinator):
    """Rank 0 of a graph. It follows the rounds from the reports of all nodes, which may be ahead of it.

    The model that it validates, saves and returns is the mean of the nodes' weights. `nnlo.roles.peers.node_mail`
    describes the protocol.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, observers: Observers) -> None:
        super().__init__(transport, job, context, observers)
        callbacks = observers.callbacks
        self._totals: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._totalled_epochs = 0
        nbytes = weights_bytes(job, context.layout)
        self._weight_channels = {peer: transport.channel(peer, tags.NODE_WEIGHTS, nbytes) for peer in self._workers}
        self._mail = CoordinatorMail(transport, self._workers, self._failure_detector)
        self._may_decide = (
            any(callback.may_stop for callback in callbacks.callbacks)
            or callbacks.may_change_steps
            or self.controller.awaits_validation
            or job.scheduler is not None
            or job.config.schedule.is_user_code
        )
        self._is_stopping = False
        self._sent_control = 0
        self._orders = OrderComparison()
        self._own_batches: dict[int, int] = {}  # the number in each node's own data
        for index, peer in enumerate(self._workers):
            first, stop = StaticPartition(self._pools, index, len(self._workers)).own_share(0)
            self._own_batches[peer] = stop - first
        if max(self._own_batches.values()) >= UNBOUNDED:  # it is unknown, as with a user's generator
            self._own_batches.clear()
        self._nodes = NodeEvaluator(context, job.gossip.graph.pairwise)
        self.validation.validator.extra_models = self._nodes
        self._numbers = {peer: number for number, peer in enumerate(self._workers)}
        self._node_callbacks = [callback for callback in callbacks.callbacks if isinstance(callback, NodeCallback)]
        val_data = context.val_data
        make_val_loader = partial(val_data.make_loader, context.layout.input_dtype) if val_data else None
        for callback in self._node_callbacks:
            callback.nodes = NodeView(job, self._node_models, make_val_loader)

    def _node_models(self) -> Iterator[tuple[int, nn.Module]]:
        for peer, model in zip(self._nodes.arenas, self._nodes.models(), strict=True):
            yield self._numbers[peer], model.module

    def algorithm_report(self) -> dict[str, Any]:
        return {**super().algorithm_report(), **self._nodes.distances}

    # The event loop.

    async def _serve(self) -> None:
        membership = self._membership
        await self.transport.split(None)  # the workers form a group of their own
        decides = self._may_decide or self._stop_request.stop_training
        start = {**self._model_parts(), "control": vars(self.controller.control), "decides": decides}
        for peer in self._workers:
            await membership.channels[peer].send_tree(start)
        if self._restored:
            await self.send_states(self._restored, is_full_batch=False)
        while membership.present:
            await self._receive_mail()
            self._mail.send_orders()
            while report := self._mail.peek_round():
                await self._follow_round(report)
            # All nodes have to come to the same round to stop, for a new graph, or for a checkpoint.
            stops = self._is_stopping or self.stops_at_once or self.failure is not None
            if stops or self._has_lost_nodes or self.checkpointer.is_due(False, self._is_signalled):
                self._mail.request_halt()
            self._mail.send_orders()

    async def _receive_mail(self) -> None:
        """Wait for mail or the end of a validation. Raises TrainingError if all nodes are silent for too long."""
        began = self.transport.trace.now()
        sources = {peer: self._mail.listen(peer) for peer in self._membership.present}
        deadline = None if self.validation.is_running else self._failure_detector.deadline()
        report = self._mail.peek_round()
        is_held_up = report and report.has_weights and self.validation.is_running
        wait = self.validation.dispatcher.wait if is_held_up else self.transport.wait
        ready = await wait([*sources.values(), *self.validation.sources()], deadline)
        self.transport.trace.add("validation wait" if is_held_up else "idle", began)
        if not ready:
            raise self._failure_detector.timeout_error(self._mail.slowest())
        self.validation.collect()
        for peer in [peer for peer, source in sources.items() if source.ready]:
            try:
                if await self._mail.receive(peer):
                    await self._receive_status(peer)
            except PeerLost as lost:
                self._on_worker_lost(peer, lost)

    @property
    def _has_lost_nodes(self) -> bool:
        return len(self._membership.present) < len(self._workers)

    @property
    def _is_signalled(self) -> bool:
        return self._mail.is_signalled or self._signals.caught is not None

    def _on_worker_lost(self, peer: int, lost: PeerLost) -> None:
        super()._on_worker_lost(peer, lost)
        self._mail.lose(peer)

    # One round.

    async def _follow_round(self, report: RoundReport) -> None:
        """Count a round that all nodes have completed, and do what is due after it; `report` is the first node's."""
        for epoch, digest in self._mail.peek_orders():
            self._orders.add(epoch, digest)
        stats = self._mail.pop_round()
        arenas = {}
        if report.has_weights:
            await self.validation.wait()  # which still reads the previous weights
            arenas = await self._receive_node_weights()
        if arenas:
            self.arena.copy_buffers(next(iter(arenas.values())))  # integer buffers are those of the first node
        if self.job.config.ema is not None and self._workers[0] in arenas:
            vector = self.arena.vector
            vector.copy_(self._weight_channels[self._workers[0]].incoming[-vector.nbytes :].view(vector.dtype))
        if self.failure is None:
            self._record_round(stats, Flag.NONE)
        for callback in self._node_callbacks:
            by_node = zip(map(self._numbers.__getitem__, self._workers), stats, strict=True)
            callback.record_round(
                self.samples_done, {n: own.sums[0] / own.samples for n, own in by_node if own.samples}
            )
        if not report.has_weights:
            return
        self._nodes.set_weights(arenas, self.arena)
        self._algorithm_report = report.summary
        self._is_stopping |= await self._run_sync_point(report.finished)
        if report.waits:
            await self._decide()
        elif report.has_state and self.failure is None:
            await self._save_checkpoint(preempting=False)
        elif report.has_state:
            for peer in self._membership.present:
                await self._membership.channels[peer].discard()

    async def _receive_node_weights(self) -> dict[int, Arena]:
        """The weights that the nodes have sent before their reports, except those of nodes that are lost."""
        channels = {peer: self._weight_channels[peer] for peer in self._membership.present}
        for channel in channels.values():
            channel.post_recv()
        while pending := [peer for peer, channel in channels.items() if not channel.ready]:
            if not await self.transport.wait([channels[peer] for peer in pending], self._failure_detector.deadline()):
                self._failure_detector.evict(pending)
        layout = self._context.layout
        arenas = {}
        for peer, channel in channels.items():
            try:
                channel.recv_header()
                arenas[peer] = Arena(layout, 0, channel.incoming[: Arena.nbytes(layout, 0)])
            except PeerLost as lost:
                self._on_worker_lost(peer, lost)
        return arenas

    async def _run_sync_point(self, finished: bool) -> bool:
        """First note each node's `forward_passes` in samples, `own_epochs` if known, and `bytes` sent and received."""
        for entry in self._history["epochs"][self._totalled_epochs :]:  # after a restore, all epochs are new
            for rank, counts in entry["ranks"].items():
                self._totals[rank].update({name: counts.get(name, 0) for name in _PROGRESS_COUNTS})
        self._totalled_epochs = len(self._history["epochs"])
        progress = {}
        for peer in self._nodes.arenas:
            totals = self._totals[str(peer)]
            current = self.recorder.worker_totals(peer)
            samples, updates, refused, up, down = (totals[name] + current[name] for name in _PROGRESS_COUNTS)
            batches = (updates + refused) * self.plan.sync_every
            epochs = {"own_epochs": batches / self._own_batches[peer]} if peer in self._own_batches else {}
            progress[peer] = {"forward_passes": samples, **epochs, "bytes": up + down}
        self._nodes.progress = progress
        return await super()._run_sync_point(finished)

    async def _decide(self) -> None:
        """Tell the nodes, which all wait after the same round, how to go on."""
        save, preempting = self._plan_continuation(self._is_stopping, self._is_signalled)
        regroups = self._has_lost_nodes and self._expects_rounds
        if regroups:
            self._workers = list(self._membership.present)
        control = self.controller.control
        changes = None if control.number == self._sent_control else vars(control)
        self._sent_control = control.number
        new_nodes = self._workers if regroups else None
        self._mail.send_decision(NodeDecision(self._expects_rounds, save, changes, new_nodes))
        if save:
            await self._save_checkpoint(preempting)
        if preempting:
            await self.preempt()
