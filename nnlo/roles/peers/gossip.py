"""A node of a graph: a worker with weights of its own, which it mixes with those of its neighbours.

Each node also has samples of its own, and goes through them again and again; see `nnlo.roles.peers.cycling`.

A node normally waits only for its neighbours, and may be up to 128 rounds ahead of the slowest, and 4 full reports
ahead of rank 0. That does not affect the results.

All nodes wait at each validation if rank 0 may stop or change the training, as with a stopping rule, a scheduler, a
search or a callback. They wait after each round for a schedule function, a scheduler by steps, or a callback with
`on_train_batch_end`.

For the running statistics, a node mixes what its own and its neighbours' batches do to them, and counts that mixture
once for every node. So the mean over the nodes moves as if it followed every batch.

If the graph changes, a node keeps the memory of one message for each neighbour that it has had. In `choco`, a change of
neighbours costs an uncompressed message.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor

from nnlo.algos import Algorithm, InitContext
from nnlo.comm import tags
from nnlo.comm.base import CollectiveTransport, SendRequest, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.roles.compute.device_link import HostFlag
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.stats import RoundStats
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control
from nnlo.roles.packed_state import pack_state
from nnlo.roles.peers.cycling import CyclingWorker
from nnlo.roles.peers.neighbours import NeighbourTraffic
from nnlo.roles.peers.node_mail import Load, NodeMail, RoundReport, weights_bytes
from nnlo.tensors.flat import HEADER_BYTES, Arena, is_all_finite
from nnlo.tensors.ops import flag_finite
from nnlo.topology.mixing import Mixing
from nnlo.training.plan.job_plan import JobPlan

#: A node announces its loads up to twice this many rounds ahead, once fewer than this many are left.
_ROUNDS_AHEAD = 64
#: The number of full reports by which a node may be ahead of rank 0; each takes a copy of the weights.
_REPORTS_AHEAD = 4


class GossipWorker(CyclingWorker):
    """A peer that waits only for its neighbours; all else travels beside the rounds, by `NodeMail`."""

    _reducer: NeighbourTraffic

    def __init__(self, transport: Transport, workers: CollectiveTransport, job: JobPlan, context: RankContext) -> None:
        self._nodes = list(workers.peers)  # a lost one stays among them until rank 0 announces a new graph
        self._present = list(range(workers.size))  # their places in the first graph
        self._mail = NodeMail(transport, context.idle_wait)
        super().__init__(transport, workers, job, context)
        self._has_bad_gradient = False
        self._own_stats: RoundStats | None = None
        self._awaits_decisions = True
        self._weight_sends: deque[tuple[Tensor, SendRequest]] = deque()
        self._state_sends: list[SendRequest] = []
        self._weights_channel = transport.channel(transport.peers[tags.MASTER], tags.NODE_WEIGHTS, HEADER_BYTES)

    def _make_traffic(self) -> NeighbourTraffic:
        init = self._init_context()
        return NeighbourTraffic(
            self.transport, self._job.gossip, init, self.model.update, self._mail.lost, self.model.staging
        )

    def _init_context(self) -> InitContext:
        node = self._nodes.index(self.transport.id)
        nodes = len(self._nodes)
        neighbours = len(self._mixing(0).in_neighbours(node))
        return self._job.init_context(node + 1, nodes, self._context.layout, self._context.optimized, neighbours)

    def _mixing(self, number: int) -> Mixing:
        return self._job.gossip.mixing(number, self._workers.size, self._present)

    def _open_reporter(self) -> None:
        """No node reports for the others."""

    async def _receive_initial_weights(self) -> None:
        parts = await self._blobs.receive_tree("rank 0")
        self._awaits_decisions = parts.pop("decides")
        if (control := Control(**parts.pop("control"))).number:
            self._adopt_control(control)
        self._adopt_weights(parts)
        self.progress.rounds = 0

    async def _train(self) -> None:
        if not self._finished:
            self._assign_batches(self.progress.epoch)
            self._announce_loads()
            self._mail.flush()
        await super()._train()
        self._mail.flush(leaves=True)

    # Batches.

    def _announce_loads(self) -> None:
        """Between two rounds, announce the loads of the next ones, as far as they are known."""
        ahead = self._mail.announced - self.progress.rounds
        algorithm = self._job.algorithm
        if ahead >= _ROUNDS_AHEAD or type(algorithm).batches is not Algorithm.batches:  # which may go by the epoch
            return
        count = algorithm.sync_every
        sizes = list(itertools.islice(self._upcoming_sizes(), 2 * _ROUNDS_AHEAD * count))
        for start in range(ahead * count, len(sizes) - count + 1, count):
            self._mail.announce(Load(sum(sizes[start : start + count]), count))

    def _upcoming_sizes(self) -> Iterator[int]:
        """The samples of the next batches, up to the first whose size is not known yet."""
        later = itertools.takewhile(lambda span: span.count, map(self._own_span, itertools.count(self._next_own_epoch)))
        for span in itertools.chain(self._remaining_spans(), later):
            for index in range(span.first, span.stop):
                if (size := self._engine.prefetcher.known_size(span.epoch, index)) is None:
                    return
                yield size

    # One round.

    async def train_step(self) -> None:
        self._begin_round()
        result = await (self._compute_alone() if self._lone_norms else self._compute())
        await self._exchange(self._submit_round(result))
        self._record_exchange()

    async def _compute(self) -> ComputeResult:
        self._reducer.begin_round(self._nodes, self.progress.version, self._mixing)
        result = await self._compute_batches()
        await self._mail.wait(self._reducer.unsent)
        return result

    async def _compute_batches(self) -> ComputeResult:
        self._has_bad_gradient = False
        self._gradient_flags: list[Tensor] = []
        return await self._compute_full_round()

    def _after_batch(self, samples: int) -> None:
        """Use a batch's gradient unless it is not finite. On a device, such a gradient is replaced by zeros."""
        if self._is_on_device:
            self._gradient_flags.append(flag_finite(self.model.gradient))
            self.model.gradient.masked_fill_(~self._gradient_flags[-1], 0.0)
            super()._after_batch(samples)
        elif is_all_finite(self.model.gradient):
            super()._after_batch(samples)
        else:
            self._has_bad_gradient = True

    def _submit_update(self, result: ComputeResult) -> bool:
        """Submit the update; returns whether all was finite. It is sent in any case, since neighbours wait for it."""
        self.model.gather_int_buffers()
        buffers = self.model.arena.buffers
        has_good_gradients: HostFlag | bool = not self._has_bad_gradient
        if self._gradient_flags:
            flag = torch.stack(self._gradient_flags).all()
            self._engine.saver.drop_update_unless(flag)
            has_good_gradients = HostFlag(self.model.staging, flag)
        elif self._has_bad_gradient:
            self._engine.drop_update()
        update = self.model.make_update()
        self._reducer.attach_estimate(self.model.state)
        self._attach_statistics()
        if self._reducer.submit(update, buffers, result.samples) and has_good_gradients:
            return True
        self._engine.drop_update()
        self._attach_statistics()  # now without this round's batches
        self.model.staging.finish_downloads()
        return False

    def _attach_statistics(self) -> None:
        if self._engine.norms:
            self._reducer.attach_statistics(self._engine.norms.make_summand())

    async def _exchange(self, own_stats: RoundStats) -> None:
        """Send the update to the neighbours and commit the round.

        Of the other nodes' statistics, only the total load is needed here; rank 0 counts the bad updates.
        """
        self._own_stats = own_stats
        self._reducer.send()
        own = Load(own_stats.samples + own_stats.non_finite + own_stats.unread, own_stats.batches)
        self._mail.confirm(own)
        self._prepare_next_batch()
        total = await self._mail.total_load()
        stats = [replace(own_stats, samples=total.samples, non_finite=0, unread=0, batches=total.batches)]
        self._commit_round(stats, await self._reduce(stats))

    async def _reduce(self, stats: list[RoundStats]) -> Tensor:
        await self._mail.wait(self._reducer.pending)
        return self.model.update

    def _apply(self, stats: list[RoundStats], merged: Tensor | None, bad_updates: int) -> None:
        values, estimates = self._reducer.collect(self.model.update)
        if estimates:
            self._job.gossip.reweigh(estimates, self._reducer.own_index, self.model.state)
        self._job.gossip.mix(self.model.x, values, self._reducer.own_index, self.model.state)
        if norms := self._engine.norms:
            nodes = len(self._nodes)
            norms.follow(nodes * self._reducer.mix_statistics(), nodes)
            self.model.gather_int_buffers()
        self.progress.version += 1

    # After a round.

    async def _report_round(self) -> bool:
        """Report to rank 0, with the weights and the state if it needs them; wait only if it decides something."""
        assert self._own_stats is not None
        progress = self.progress
        sync_points = progress.sync_points
        finished = self._finished
        counters = (progress.samples_done, progress.batches_done, finished)
        is_halted = await self._mail.is_halted_after(progress.rounds)
        due = sync_points.is_due(*counters)
        closed_before = sync_points.epochs_closed
        epoch_ended = due and sync_points.advance_all(*counters)
        summary = self._job.algorithm.report(self.model.state) if epoch_ended else {}
        has_weights = due or finished or is_halted or self._control.is_stepwise
        waits = finished or is_halted or (has_weights and self._awaits_decisions)
        has_state = not waits and self._is_checkpoint_due(closed_before)
        if has_weights:
            await self._send_own_weights()
        if has_state:
            await self._send_state()
        if not finished:
            self._announce_loads()
        data = self._context.train_data
        last_pass = self._engine.prefetcher.taken[0] - 1
        digest = data.digest_order(last_pass) if data.generated_batches else None
        order = None if digest is None else (last_pass, digest)
        row = self._own_stats.to_row()
        self._mail.report(RoundReport(row, has_weights, has_state, waits, finished, summary, order))
        if self._context.signals.caught:
            self._mail.report_signal()
        if waits:
            return await self._follow_decision()
        return True

    def _is_checkpoint_due(self, closed_before: int) -> bool:
        """Whether rank 0 needs the state at exactly this epoch's end. For other checkpoints, it halts the nodes."""
        options = self._job.config.checkpoints
        interval = 1 if options.keep_best else options.checkpoint_interval
        closed = self.progress.sync_points.epochs_closed
        return bool(options.checkpoint and interval and closed // interval > closed_before // interval)

    async def _follow_decision(self) -> bool:
        """Wait for rank 0's decision, and act on it; returns whether to go on."""
        decision = await self._mail.receive_decision()
        if decision.control is not None:
            self._adopt_control(Control(**decision.control))
        if decision.nodes is not None:
            self._nodes = decision.nodes
            self._present = [self._workers.peers.index(peer) for peer in self._nodes]
            self._reducer.reset_codec(self._init_context())
            self._job.gossip.rejoin(self.model.x, self._init_context(), self.model.state)
        if decision.send_state:
            await self._send_state()
        return decision.keep_training

    async def _send_own_weights(self) -> None:
        layout = self._context.layout
        x = self.model.x
        if len(self._weight_sends) == _REPORTS_AHEAD or (self._weight_sends and self._weight_sends[0][1].ready):
            memory, last_send = self._weight_sends.popleft()
            await self._mail.wait(lambda: [last_send])
        else:
            memory = self.transport.alloc(weights_bytes(self._job, layout))
        nbytes = Arena.nbytes(layout, 0)
        message = Arena(layout, 0, memory[:nbytes])
        arena = self.model.arena
        parts = [(message.vector, self._job.gossip.shown(x, self.model.state))]
        parts += [(message.buffers, arena.buffers), (message.counters, arena.counters)]
        if self._job.config.ema is not None and self._nodes[0] == self.transport.id:
            parts.append((memory[-x.nbytes :].view(x.dtype), x))
            nbytes = len(memory)
        self.model.staging.download(*parts)
        Header(Kind.NODE_WEIGHTS, nbytes=nbytes).write(message.memory)
        self._weight_sends.append((memory, self._weights_channel.isend(memory, nbytes, until_taken=True)))

    async def _send_state(self) -> None:
        await self._mail.wait(lambda: self._state_sends)
        self._state_sends = self._blobs.post(await pack_state(self._job, self._state_dict()))

    def _private_weights(self) -> dict[str, Tensor]:
        return {"vector": self.model.x, "buffers": self.model.arena.buffers}
