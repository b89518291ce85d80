"""An aggregator (--n-masters): a rank between the master and some of the workers, which merges their messages.

A message up has a row for each worker, and one vector into which the algorithm has combined their updates. A message
down has a row for each worker that gets a reply, and one payload for all of them. The master thus assigns batches,
counts samples and takes steps as if it were connected to every worker. In a synchronous mode, a message waits for all
workers that have got a reply. Otherwise it takes what has come by the time the master has received the last one, so a
master that cannot keep up gets fewer and larger messages. Where staleness matters, a message combines only updates from
the same version of the centre.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch

from nnlo.algos import Update, UpdateInfo
from nnlo.comm import tags
from nnlo.comm.base import SendRequest, Transport, Waitable
from nnlo.comm.messages import BatchedHeader, Flag, Header, Kind
from nnlo.errors import PeerLost
from nnlo.logs import EACH_TIME, LOG
from nnlo.model.running_statistics import RunningStatistics
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.server.delta_encoder import DeltaEncoder
from nnlo.roles.server.send_buffers import SendBufferPool
from nnlo.roles.server.store import combined_info, merge_buffers, merge_effects
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import Arena
from nnlo.tensors.placement import HOST
from nnlo.training.plan.job_plan import JobPlan


def select_messages(plan: ExchangePlan, workers: Sequence[int], pending: Mapping[int, Header]) -> dict[int, Header]:
    """Choose the messages to forward together, out of those `pending` in the order of their arrival.

    They are returned in the order of `workers`, so that sums do not depend on the order of arrival.
    """
    version = next((header.version for header in pending.values() if header.has_payload), None)
    mixes_versions = plan.is_synchronous and not plan.backup_workers
    return {
        worker: header
        for worker in workers
        if (header := pending.get(worker)) and (mixes_versions or not header.has_payload or header.version == version)
    }


class Aggregator:
    """The event loop of an aggregator, which relays updates to the master and its replies to the workers."""

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        plan = context.plan
        self._transport = transport
        self._plan = plan
        self._algorithm = job.server
        self._signals = context.signals
        self._workers = [transport.peers[child] for child in job.topology.exchange_group.nodes[transport.rank].children]

        upstream = WireFormat.for_aggregator(job, plan, context.layout, len(self._workers))
        assert upstream.rows is not None
        self._rows = upstream.rows
        self._master = transport.channel(transport.peers[tags.MASTER], tags.EXCHANGE, upstream.weights_bytes)
        self._reply_arena = upstream.weights_arena(self._master.incoming)
        self._send_arena = upstream.update_arena(self._master.send_buffer(upstream.update_bytes))

        self._wire = wire = WireFormat.for_messages(job, context.layout)
        self._payload_start = Arena.sums_end(wire.sums)
        self._channels = {peer: transport.channel(peer, tags.EXCHANGE, wire.update_bytes) for peer in self._workers}
        self._worker_of: dict[Waitable, int] = {channel: worker for worker, channel in self._channels.items()}
        self._inbox = {worker: wire.update_arena(channel.incoming) for worker, channel in self._channels.items()}
        self._statistics = RunningStatistics(context.layout, HOST) if context.layout.norms else None
        self._decoded = []
        if wire.update_codec:
            self._decoded = [torch.empty_like(self._send_arena.vector) for _ in self._workers]
        self._pool = SendBufferPool(lambda: wire.weights_arena(transport.alloc(wire.weights_bytes)))
        self._deltas = None
        if wire.reply_codec and plan.replies_delta:
            self._deltas = DeltaEncoder(
                transport.alloc, wire, job.init_context(0, 0, context.layout, context.optimized).seed
            )

        self._pending: dict[int, Header] = {}  # messages that have not been forwarded yet
        self._awaited = set(self._workers)  # workers that are due to send one
        self._stopped: set[int] = set()
        self._more_replies_follow = False
        self._send: SendRequest | None = None

    async def run(self) -> None:
        """Relay messages until every worker has left, and the master knows that."""
        for channel in (*self._channels.values(), self._master):
            channel.post_recv()
        while self._channels or self._pending:
            began = self._transport.trace.now()
            sources: list[Waitable] = [*self._channels.values(), self._master]
            if self._send and self._pending:
                sources.append(self._send)
            ready = await self._transport.wait(sources)
            self._transport.trace.add("idle", began)
            for source in ready:
                if source is self._send:
                    self._send = None
                elif source is self._master:
                    self._relay_reply(self._master.recv_header())
                else:
                    self._receive(self._worker_of[source])
            self._forward()

    # From the workers to the master.

    def _receive(self, worker: int) -> None:
        try:
            header = self._channels[worker].recv_header()
        except PeerLost as lost:
            LOG.warning("%s", lost.renumber(self._transport.rank_in_job), extra=EACH_TIME)
            header = Header(Kind.BYE, Flag.LOST)
        if header.kind is Kind.BYE:
            del self._channels[worker]
            self._stopped.add(worker)
        self._awaited.discard(worker)
        self._pending[worker] = header

    def _forward(self) -> None:
        """Send pending messages to the master, if it has received the last ones and no worker has to be waited for."""
        if self._send and self._send.ready:
            self._send = None
        incomplete = self._plan.is_synchronous and (self._awaited or self._more_replies_follow)
        if self._send or not self._pending or incomplete:
            return
        headers = select_messages(self._plan, self._workers, self._pending)
        if self._signals.caught:
            headers = {peer: replace(header, flags=header.flags | Flag.SIGNALLED) for peer, header in headers.items()}
        updates = {worker: header for worker, header in headers.items() if header.has_payload}
        if updates:
            self._combine(updates)
        nbytes = len(self._send_arena.storage) if updates else self._rows.end
        rows = tuple(headers.get(worker) for worker in self._workers)
        BatchedHeader(Header(Kind.UPDATE, nbytes=nbytes), rows, self._rows).write(self._send_arena.memory)
        self._send = self._master.isend(self._send_arena.storage, nbytes, until_taken=True)
        for worker in headers:
            del self._pending[worker]
            if worker in self._channels:
                self._channels[worker].post_recv()
                if self._plan.pulls_first and worker in updates:
                    self._awaited.add(worker)  # it gets no reply to its update and goes on

    def _combine(self, headers: Mapping[int, Header]) -> None:
        """Combine the updates of these workers into one, in the memory that is sent."""
        vectors = []
        messages = []
        for index, (worker, header) in enumerate(headers.items()):
            arena = self._inbox[worker]
            info = UpdateInfo(worker, header.version, 0, header.samples)  # only the master knows the staleness
            if codec := self._wire.update_codec:
                codec.decode(arena.payload, self._decoded[index])
            messages.append([ReceivedUpdate(info, header, arena, list(arena.totals))])
            info = combined_info(messages[-1], self._plan.weight_index)
            vectors.append(Update(self._decoded[index] if codec else arena.vector, info))
            self._rows.sums_of(self._send_arena, self._workers.index(worker)).copy_(arena.sums)
        self._send_arena.vector.copy_(self._algorithm.combine(vectors))
        merge_buffers(self._send_arena, messages, 1.0)
        if self._statistics:
            merge_effects(self._statistics, messages).write(self._send_arena.effect)

    # From the master to the workers.

    def _relay_reply(self, message: Header) -> None:
        rows = zip(self._workers, self._rows.read(self._reply_arena), strict=True)
        headers = {worker: header for worker, header in rows if header is not None}
        self._more_replies_follow = bool(message.flags & Flag.MORE)
        payload = self._reply_arena.storage[self._rows.end : message.nbytes]
        nbytes = self._payload_start + len(payload)
        buffer = self._pool.acquire()
        buffer.arena.storage[self._payload_start : nbytes].copy_(payload)
        self._pool.release(buffer)
        self._stopped |= {worker for worker, header in headers.items() if header.kind is Kind.STOP}
        if self._stopped != set(self._workers):
            self._master.post_recv()
        for worker, header in headers.items():
            if worker not in self._channels:
                continue
            self._awaited.add(worker)
            channel = self._channels[worker]
            if not header.has_payload:
                channel.send_header(header)
            elif self._deltas and header.kind is Kind.REPLY:  # the payload's difference to what the worker holds
                self._deltas.send(worker, channel, replace(header, nbytes=self._wire.reply_bytes), buffer.arena)
            else:
                if self._deltas:
                    self._deltas.reset(worker, buffer.arena.vector)
                self._pool.send(channel, replace(header, nbytes=nbytes), buffer)
