"""The master's replies to its workers: centre weights or the result of a step, and spans of batches to compute."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.scheduler import NO_BATCHES, BatchScheduler, BatchSpan
from nnlo.logs import LOG
from nnlo.roles.compute.prefetch import DEPTH
from nnlo.roles.control import Control, ControlSender
from nnlo.roles.coordinator.controller import TrainingController
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.server.links import WorkerLink
from nnlo.roles.server.phase import MasterPhase
from nnlo.roles.server.send_buffers import SendBuffer
from nnlo.roles.server.store import MasterStore
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.recorder import EpochRecorder


@dataclass(frozen=True, eq=False)
class Reply:
    """A reply that workers wait for; those behind one link that wait for the same object get it in one message.

    Attributes:
        lr_samples: The position of the learning-rate schedule that it reports; None for that at the time of sending.
        buffer: Its payload; None for the centre weights at the time of sending, if it has a payload.
        control: The settings that go with it; None for those at the time of sending.
        flags: The flags that it has in any case.
    """

    kind: Kind
    nbytes: int
    lr_samples: int | None = None
    buffer: SendBuffer | None = None
    control: Control | None = None
    flags: int = Flag.NONE


_STOP = Reply(Kind.STOP, HEADER_BYTES)
_BATCHES_ONLY = Reply(Kind.REPLY, HEADER_BYTES)
_Outbox: TypeAlias = "dict[tuple[WorkerLink, Reply], dict[int, Header]]"


def low_water_mark(plan: ExchangePlan) -> int:
    """A worker with fewer batches left than this is assigned more."""
    return max(2 * plan.sync_every, DEPTH)


def restarts_after_rejection(plan: ExchangePlan, header: Header) -> bool:
    """Whether the sender of an update that was not applied starts again from the centre weights."""
    if plan.pulls_first and header.has_payload:
        return False
    is_idle = plan.idles_at_sync_points and header.flags & Flag.EXHAUSTED
    if is_idle or header.flags & Flag.UNREAD:
        return plan.mirrors_centre
    return plan.reply_into_weights or (header.samples > 0 and not plan.is_lockstep)


@dataclass(eq=False)
class ReplyQueue:
    """Chooses replies, and holds them until they can be sent: a worker that is out of batches waits for new ones.

    Attributes:
        links: The links of the workers that are present; the master keeps this up to date.
        awaiting_reply: The reply that each waiting worker is to get.
        pending_weights: Replies with weights that idle workers get only after the checkpoint under way.
        after_step: The reply to an applied update, if that is the centre weights or a delta.
        before_sync_point: The reply to a request for the weights, if a sync point may follow the worker's update.
    """

    plan: ExchangePlan
    phase: MasterPhase
    scheduler: BatchScheduler
    store: MasterStore
    recorder: EpochRecorder
    links: Mapping[int, WorkerLink]
    controller: TrainingController
    control_sender: ControlSender

    def __post_init__(self) -> None:
        self._low_water_mark = low_water_mark(self.plan)
        wire = self.store.wire
        weights_bytes = HEADER_BYTES if wire.shares_weights else wire.weights_bytes
        self._restart = Reply(Kind.WEIGHTS, weights_bytes)
        #: The reply to each kind of request.
        self.for_request = {
            Kind.HELLO: self._restart,
            Kind.REQUEST: Reply(Kind.REPLY, weights_bytes),
            Kind.IDLE: _BATCHES_ONLY,
        }
        self.after_step = Reply(Kind.REPLY, HEADER_BYTES if wire.shares_weights else wire.reply_bytes)
        self.before_sync_point = replace(self.for_request[Kind.REQUEST], flags=Flag.WAIT)
        self.awaiting_reply: dict[int, Reply] = {}
        self.pending_weights: dict[int, Reply] = {}

    def reply_for_applied(self, buffer: SendBuffer | None, lr_samples: int) -> Reply | None:
        """The reply to the updates of a step that has returned `buffer`; None if their senders expect none."""
        if self.plan.pulls_first:
            return None
        if self.plan.is_lockstep:
            return replace(self.after_step, lr_samples=lr_samples, buffer=buffer, control=self.store.control)
        if buffer:
            return replace(self.after_step, buffer=buffer)
        return self.after_step

    def reply_for_rejected(self, header: Header) -> Reply | None:
        """The reply to an update that was not applied; None if its sender expects none."""
        if self.plan.pulls_first and header.has_payload:
            return None
        has_missed_a_step = not header.samples and header.version != self.store.version  # its generator has ended
        needs_weights = header.flags & Flag.UNREAD or has_missed_a_step
        if needs_weights and self.plan.refreshes_idle_workers and not self.plan.reply_into_weights:
            return self.after_step
        if restarts_after_rejection(self.plan, header):
            return self._restart
        return _BATCHES_ONLY

    def on_state_received(self, peer: int) -> None:
        """Queue the reply to a worker that has sent its state: the weights that it still needs, or only batches."""
        self.awaiting_reply[peer] = self.pending_weights.pop(peer, _BATCHES_ONLY)

    def remove_worker(self, peer: int) -> None:
        self.pending_weights.pop(peer, None)
        reply = self.awaiting_reply.pop(peer, None)
        if reply and reply.buffer:
            reply.buffer.reserved -= 1

    def flush(self, lr_samples: int, pending: Collection[int]) -> None:
        """Send the replies that need not wait longer. `pending` are the workers whose update waits for a step."""
        plan = self.plan
        if plan.pulls_first and plan.is_synchronous and not self.phase.is_collecting and self._awaits_request(pending):
            return
        stopping = self.phase.is_stopping or self.scheduler.is_finished
        outbox: _Outbox = {}
        repeat = True
        while repeat:  # in lockstep, workers without a batch get their reply once another has one
            repeat = False
            for peer in sorted(self.awaiting_reply):
                if self._add_to_outbox(outbox, peer, lr_samples, stopping):
                    del self.awaiting_reply[peer]
                    repeat = plan.is_lockstep
        last_on_link = dict(outbox.keys())
        for (link, reply), headers in outbox.items():
            self._send(link, reply, headers, Flag.NONE if reply is last_on_link[link] else Flag.MORE)

    def _awaits_request(self, pending: Container[int]) -> bool:
        """Whether a worker has yet to ask for its share of an epoch: shares go by rank, not by who asks first."""
        return any(
            peer not in self.awaiting_reply and peer not in pending and not self.scheduler.outstanding(peer)
            for peer in self.links
        )

    def _add_to_outbox(self, outbox: _Outbox, peer: int, lr_samples: int, stopping: bool) -> bool:
        """Add a worker's reply, with new batches if it needs some; False if the worker has to wait for batches."""
        reply = self.awaiting_reply[peer]
        scheduler = self.scheduler
        if self.phase.is_collecting:
            if self.plan.refreshes_idle_workers and not reply.buffer and not scheduler.outstanding(peer):
                self.pending_weights[peer] = reply  # it gets them with its next batches, as they are by then
                reply = _BATCHES_ONLY
            flags = Flag.SAVE
            if stopping:
                flags |= Flag.STOPPING
            if scheduler.is_finished:
                flags |= Flag.FINISHED
            header = self._header(peer, reply, flags, lr_samples, NO_BATCHES)
        elif stopping:
            if reply.buffer:
                reply.buffer.reserved -= 1
            reply = _STOP
            header = Header(Kind.STOP)
        else:
            outstanding = scheduler.outstanding(peer)
            spare = outstanding - self._low_water_mark
            needs_batches = spare < scheduler.most_ahead and spare < scheduler.lookahead(peer)
            span = scheduler.assign(peer) if needs_batches else None
            if span:
                LOG.debug("worker %d: epoch %d, batches %d to %d", peer, span.epoch + 1, span.first, span.stop - 1)
            if not (span or outstanding or (self.plan.is_lockstep and scheduler.has_assignments)):
                return False
            header = self._header(peer, reply, Flag.NONE, lr_samples, span or NO_BATCHES)
        outbox.setdefault((self.links[peer], reply), {})[peer] = header
        return True

    def _header(self, peer: int, reply: Reply, flags: int, lr_samples: int, span: BatchSpan) -> Header:
        """The header of a reply that is about to be sent; any new settings are sent ahead of it."""
        flags |= reply.flags
        control = self.controller.control
        if reply.control and reply.control is not control:
            # The worker repeats the step with that step's settings; attributes are for its next batch.
            control = replace(reply.control, attributes=control.attributes)
        if control.number or control.attributes:
            flags |= self.control_sender.send(peer, control)
        samples = lr_samples if reply.lr_samples is None else reply.lr_samples
        return Header(reply.kind, flags, self.store.version, samples, reply.nbytes, span.epoch, span.first, span.count)

    def _send(self, link: WorkerLink, reply: Reply, headers: Mapping[int, Header], flags: int) -> None:
        """Send one reply to workers behind one link, as one message."""
        header = link.pack(headers, flags)
        if reply.buffer:
            reply.buffer.reserved -= len(headers) - 1
            self.store.send_buffer(link.channel, header, reply.buffer)
        elif reply.nbytes > HEADER_BYTES:
            self.store.send_weights(link.channel, header, headers, restart=reply.kind is Kind.WEIGHTS)
        else:
            link.channel.send_header(header)
        if reply is not _STOP:
            self.recorder.record_sent(next(iter(headers)), header.nbytes)
