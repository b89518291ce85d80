"""A worker that computes its next update while the last one is in flight."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from nnlo.comm.base import SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.scheduler import BatchSpan
from nnlo.migrations.unsent_updates import add_effect
from nnlo.roles.context import RankContext
from nnlo.roles.server.worker import PendingRequest, Worker
from nnlo.tensors.flat import Arena
from nnlo.training.plan.job_plan import JobPlan


class PipelinedWorker(Worker):
    """A worker that computes its next update while the last one is in flight (--pipeline).

    One message is in flight at a time; its reply is applied once the next update has been sent.

    Since the exchange goes on during the computation, the update is copied before it is sent, and the model computes
    with a copy of the weights.

    A reply's buffers, such as BatchNorm's statistics, lack the batches that the worker has computed meanwhile. So a
    single worker keeps its own buffers, which see every batch once. Several workers take the reply's buffers as they
    are. The master's running statistics still see every batch, since each update brings the effect of its own.

    If training stops, the update that has not been sent yet goes into the checkpoint, and a resumed run begins with it.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        super().__init__(transport, job, context)
        self._in_flight = self._wire.update_arena(self._channel.send_buffer(self._wire.update_bytes))
        self._counters_before = torch.zeros_like(self._send_arena.counters)  # those before the last update's batches
        self._ignores_buffers = False  # set while a reply is applied whose buffers must not replace the worker's
        self._unsent: Header | None = None  # that of the update which a stop has kept in `_message`
        self._is_alone = job.topology.workers == 1 and not self._plan.is_synchronous  # so its pipeline never empties
        self._has_finished = False
        self._keeps_pipeline = job.earlier.keeps_pipeline
        self._keeps_buffers = self._keeps_pipeline and job.topology.workers == 1

    async def _train_step(self) -> Header:
        """Compute and send updates as long as there are batches; returns the reply to the last."""
        request = None
        if self._unsent:
            request = self._push(self._unsent, await self._next_reply(None))
            self._unsent = None
        elif not self._held_reply:
            request = self._push(await self._compute_update())
        while self._engine.has_batches:
            self._engine.flat.gather(self._counters_before)
            header = await self._compute_update()
            reply = await self._next_reply(request)
            if reply.kind is Kind.STOP:
                return reply
            if self._keeps_buffers:
                self._update_counters(reply)
            if self._keeps_pipeline and reply.flags & Flag.STOPPING:
                self._unsent = header if header.has_payload and header.flags == Flag.NONE else None
                return await self._send_checkpoint_state(needs_weights=True)
            request = self._push(header, reply)
            if reply.flags & Flag.SAVE:
                reply = await self._await_reply(request)
                if reply.kind is Kind.STOP or not self._engine.has_batches:
                    return reply
                self._held_reply = replace(reply, flags=Flag.NONE)
                reply = await self._send_checkpoint_state()
                while reply.flags & Flag.SAVE:
                    reply = await self._send_checkpoint_state()
                if reply.kind is Kind.STOP:
                    return reply
                self._accept_batches(reply)
        return await self._next_reply(request)

    async def _next_reply(self, request: PendingRequest | None) -> Header:
        """The reply to the request in flight, or the one that was held back during a checkpoint."""
        if reply := self._held_reply:
            self._held_reply = None
            return reply
        assert request is not None
        return await self._await_reply(request)

    def _push(self, header: Header, last_reply: Header | None = None) -> PendingRequest:
        """Send an update, then apply the reply to the one before, whose buffers a single worker ignores."""
        began = self.transport.trace.now()
        send = self._start_send(header)
        if last_reply is not None:
            self._ignores_buffers = self._keeps_buffers
            self._apply_reply(last_reply)
            self._ignores_buffers = False
        self._channel.post_recv()
        return PendingRequest(header, send, began)

    def _start_send(self, header: Header) -> SendRequest:
        if header.has_payload:
            self._in_flight.storage.copy_(self._message.storage)
        self._with_signal_flag(header).write(self._in_flight.memory)
        return self._channel.isend(self._in_flight.storage, header.nbytes)

    # Buffers.

    def _update_counters(self, reply: Header) -> None:
        """Set BatchNorm's batch counts to those of a reply, plus the batches of the update that was just computed.

        The float buffers stay this worker's own. So do the other counters, unless an update was refused.
        """
        own = self._send_arena
        if not (reply.has_payload and own.has_buffers):
            return
        is_restart = reply.kind is Kind.WEIGHTS
        centre = self._centre if is_restart else self._reply_arena
        batch_counts = own.counters + centre.counters - self._counters_before
        torch.where(own.batch_counts, batch_counts, centre.counters if is_restart else own.counters, out=own.counters)
        self._engine.flat.write_counters(own.counters)
        if own is not self._message:
            self._staging.download((self._message.counters, own.counters))

    def _load_buffers(self, source: Arena) -> None:
        if not self._ignores_buffers:
            super()._load_buffers(source)

    # Checkpoints.

    async def _pause(self, reply: Header) -> Header:
        self._has_finished = bool(reply.flags & Flag.FINISHED)
        return await super()._pause(reply)

    async def _state_dict(self, needs_weights: bool) -> dict[str, Any]:
        """Adds the optional keys "unsent", the message of an update, and "finished"."""
        state = await super()._state_dict(needs_weights)
        if self._unsent:
            self._unsent.write(self._message.memory)
            state["unsent"] = self._message.storage
        if self._has_finished and self._is_alone:
            state["finished"] = True
        return state

    def _restore_batches(self, spans: list[BatchSpan], saved: dict[str, Any] | None) -> None:
        """Also fill the pipeline as it is in an uninterrupted run, where the first weights come one update later."""
        if saved is not None:
            if "unsent" in saved:
                saved["unsent"] = add_effect(saved["unsent"], self._wire)
            self._unsent = self._find_unsent(spans, saved)
            if self._unsent or (self._is_alone and saved.get("finished")):
                saved.update(owed=False, held=True)
        if header := self._unsent:
            rest = BatchSpan(header.epoch, header.first + header.count, spans[0].count - header.count)
            spans = [rest, *spans[1:]] if rest.count else spans[1:]
        super()._restore_batches(spans, saved)

    def _find_unsent(self, spans: list[BatchSpan], saved: dict[str, Any]) -> Header | None:
        """The header of a saved update; None if there is none, or if its batches are not this worker's next."""
        message = saved.get("unsent")
        if message is None or not spans or message.shape != self._message.storage.shape:
            return None
        header = Header.read(message.numpy().data)
        is_next = (header.epoch, header.first) == (spans[0].epoch, spans[0].first) and header.count <= spans[0].count
        return header if is_next else None

    async def _load_state_dict(self, saved: dict[str, Any], reply: Header) -> None:
        if self._unsent:
            self._message.storage.copy_(saved["unsent"])
        await super()._load_state_dict(saved, reply)
