"""A worker that computes its next update while the last one is in flight."""

from __future__ import annotations

from dataclasses import replace

from nnlo.comm.base import SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.roles.context import RankContext
from nnlo.roles.server.worker import PendingRequest, Worker
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.job import Job


class PipelinedWorker(Worker):
    """One message is in flight at a time; its reply is processed once the next update has been sent.

    Since the exchange goes on during the computation, the update is copied before it is sent, and the model computes
    with a copy of the weights.
    """

    def __init__(self, transport: Transport, job: Job, setup: RankContext) -> None:
        super().__init__(transport, job, setup)
        self.out = self.wires.update(self.channel.slot(self.wires.update_bytes))

    async def step(self) -> Header:
        """Compute and send updates as long as there are batches; returns the reply to the last."""
        message = None if self.held else self.push(await self.work())
        while self.computing.prefetch.ranges:
            header = await self.work()
            reply = await self.answered(message)
            if reply.kind is Kind.STOP:
                return reply
            message = self.push(header, reply)
            if reply.flags & Flag.SAVE:
                reply = await self.answer(message)
                if reply.kind is Kind.STOP or not self.computing.prefetch.ranges:
                    return reply
                self.held = replace(reply, flags=Flag.NONE)
                told = await self.show()
                while told.flags & Flag.SAVE:
                    told = await self.show()
                if told.kind is Kind.STOP:
                    return told
                self.take_range(told)
        return await self.answered(message)

    async def answered(self, message: PendingRequest | None) -> Header:
        """The reply to a message; one that arrived before a checkpoint has been held back until now."""
        held, self.held = self.held, None
        if held is not None:
            return held
        assert message is not None
        return await self.answer(message)

    def push(self, header: Header, reply: Header | None = None) -> PendingRequest:
        """Send an update, then process the reply to the one before, whose buffers replace those just sent."""
        began, sent = self.transport.trace.now(), self.leave(header)
        if reply is not None:
            self.take_in(reply)
        self.channel.post()
        return PendingRequest(header, sent, began)

    def leave(self, header: Header) -> SendRequest:
        if header.nbytes > HEADER_BYTES:
            self.out.storage.copy_(self.up.storage)
        self.signed(header).write(self.out.memory)
        return self.channel.send_written(self.out.storage, header.nbytes)
