"""A worker that computes its next update while the last one is in flight."""

from __future__ import annotations

from dataclasses import replace

from nnlo.comm.base import SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.roles.context import RankContext
from nnlo.roles.server.worker import PendingRequest, Worker
from nnlo.training.job import Job


class PipelinedWorker(Worker):
    """A worker that computes its next update while the last one is in flight (--pipeline).

    One message is in flight at a time; its reply is applied once the next update has been sent.

    Since the exchange goes on during the computation, the update is copied before it is sent, and the model computes
    with a copy of the weights.
    """

    def __init__(self, transport: Transport, job: Job, context: RankContext) -> None:
        super().__init__(transport, job, context)
        self._in_flight = self._wire.update_arena(self._channel.send_buffer(self._wire.update_bytes))

    async def _train_step(self) -> Header:
        """Compute and send updates as long as there are batches; returns the reply to the last."""
        request = None
        if not self._held_reply:
            request = self._push(await self._compute_update())
        while self._engine.has_batches:
            header = await self._compute_update()
            reply = await self._next_reply(request)
            if reply.kind is Kind.STOP:
                return reply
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
        """Send an update, then apply the reply to the one before, whose buffers replace those just sent."""
        began = self.transport.trace.now()
        send = self._start_send(header)
        if last_reply is not None:
            self._apply_reply(last_reply)
        self._channel.post_recv()
        return PendingRequest(header, send, began)

    def _start_send(self, header: Header) -> SendRequest:
        if header.has_payload:
            self._in_flight.storage.copy_(self._message.storage)
        self._with_signal_flag(header).write(self._in_flight.memory)
        return self._channel.isend(self._in_flight.storage, header.nbytes)
