"""A worker of several servers, which it sees as one: its channel cuts updates into slices, and joins replies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Channel, SendRequest, Transport, Waitable
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.compress.base import SliceableCodec
from nnlo.errors import PeerLost
from nnlo.roles.context import RankContext
from nnlo.roles.server.pipelined_worker import PipelinedWorker
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.server.worker import PendingRequest, Worker
from nnlo.roles.shards.orders import lost_server_error
from nnlo.roles.shards.partition import sends_norm, slice_wire
from nnlo.roles.shards.store import squared_norm
from nnlo.tensors.flat import Arena, align_up
from nnlo.tensors.missing import is_missing, mark_present
from nnlo.tensors.slices import LayoutSlice
from nnlo.training.job import Job


class _Copied(SendRequest):
    """The send of a message that has been copied, so that its memory is free at once."""

    ready = True


class _ServerLink:
    """The channel to the server of one slice, and the arenas of its messages."""

    def __init__(self, transport: Transport, peer: int, wire: WireFormat, part: LayoutSlice) -> None:
        self.part = part
        self.channel = transport.channel(peer, tags.EXCHANGE, wire.longest_reply_bytes)
        self.update = wire.update_arena(self.channel.send_buffer(wire.update_bytes))
        self._weights = wire.weights_arena(self.channel.incoming)
        self._reply = wire.reply_arena(self.channel.incoming)
        self._reply_codec = wire.reply_codec

    def copy_reply(self, header: Header, whole: Arena) -> None:
        """Put the payload of the message that has arrived, decoded, at its place."""
        if self._reply_codec and header.kind is Kind.REPLY:
            self._reply_codec.decode(self._reply.payload, self.part.view(whole.vector))
        else:
            self.part.view(whole.vector).copy_(self._weights.vector)
        if self._weights.has_buffers:
            whole.copy_buffers(self._weights)


class ShardedChannel(Channel):
    """A worker's channels to all servers. No transport can wait for it: `complete_reply` makes it ready.

    Only rank 0 gets messages without a payload, and only its headers count. A payload is sent to rank 0 first, whose
    order the others need, then to these in an order that differs from worker to worker.

    Attributes:
        wire: The format of the whole messages, whose replies are decoded already.
        frozen: The ranges of the weights that do not count for the norm of an update.
    """

    def __init__(self, transport: Transport, job: Job, context: RankContext) -> None:
        self.wire = replace(WireFormat.for_messages(job, context.layout), reply_codec=None)
        self.frozen: Sequence[Sequence[int]] = ()
        super().__init__(transport, transport.peers[tags.MASTER], self.wire.weights_bytes)
        self._transport = transport
        self._whole_reply = self.wire.weights_arena(self.incoming)
        self._clip = job.optimizer.clip if job.optimizer and sends_norm(job) else None
        self._marks_missing = context.plan.sends_gradient and job.algorithm.keeps_missing
        self._lead, *others = (
            _ServerLink(transport, peer, slice_wire(job, context.layout, part), part)
            for peer, part in zip(transport.peers, context.slices, strict=False)
        )
        turn = transport.rank % len(others)
        self._others = others[turn:] + others[:turn]
        self._sends: list[SendRequest] = []
        self._header: Header | None = None
        self._signalled = Flag.NONE  # set once another server has caught a signal
        for link in others:
            link.channel.post_recv()

    # Sending.

    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        """Call `complete_sends` or `complete_reply` before the next message."""
        header = Header.read(memory.numpy().data)
        header = replace(header, flags=header.flags | self._signalled)
        if header.has_payload:
            self._send_update(header, self.wire.update_arena(memory))
            return _Copied()
        for link in (self._lead, *self._others) if header.kind is Kind.BYE else (self._lead,):
            self._sends.append(link.channel.send(header, link.update.storage))
        return _Copied()

    def _send_update(self, header: Header, whole: Arena) -> None:
        codec = self.wire.update_codec
        self._lead.update.copy_buffers(whole)
        if self._clip is not None:
            gradient = codec.room() if codec else whole.vector
            if codec:
                codec.decode(whole.payload, gradient)
            self._lead.update.sums[-1] = squared_norm(gradient, self._clip, self.frozen) ** 0.5
        for link in (self._lead, *self._others):
            update = link.update
            update.totals[: self.wire.sums] = whole.totals
            nbytes = len(update.storage)
            if isinstance(codec, SliceableCodec):
                nbytes -= align_up(len(update.payload)) - align_up(codec.cut(whole.payload, link.part, update.payload))
            else:
                update.vector.copy_(link.part.view(whole.vector))
                if self._marks_missing:
                    self._keep_present(link, whole.vector)
            self._sends.append(link.channel.send(replace(header, nbytes=nbytes), update.storage))
            self._transport.progress()

    def _keep_present(self, link: _ServerLink, gradient: Tensor) -> None:
        """Make sure that a part of a parameter is marked as missing only if all of the parameter is."""
        part = link.part
        for end in (0, -1):
            own = part.layout.parameters[end]
            whole = self.wire.layout.parameters[part.parameters[end]]
            if own.size < whole.size and not link.update.vector[own.offset] and not is_missing(whole.view(gradient)):
                mark_present(own.view(link.update.vector))

    async def complete_sends(self) -> None:
        """Wait until all that was sent has left."""
        for send in self._sends:
            if not send.ready:
                await self._transport.wait([send])
        self._sends.clear()

    # Receiving.

    @property
    def ready(self) -> bool:
        return self._header is not None

    def post_recv(self) -> None:
        self._lead.channel.post_recv()

    def recv_header(self) -> Header:
        header = self._header
        assert header is not None
        self._header = None
        return header

    async def complete_reply(self, wait: Callable[[Sequence[Waitable]], Awaitable[list[Waitable]]]) -> None:
        """Wait for rank 0's reply and, if that has a payload, for the other slices, which are copied as they come.

        Args:
            wait: Waits until one of the channels is ready.

        Raises:
            PeerLost: If rank 0 is lost.
            TrainingError: If another server is.
        """
        awaited: dict[Waitable, _ServerLink] = {link.channel: link for link in (self._lead, *self._others)}
        while awaited and (self._header is None or self._header.has_payload):
            for source in await wait(list(awaited)):
                link = awaited.pop(source)
                header = self._receive(link)
                if header.has_payload:
                    link.copy_reply(header, self._whole_reply)
                if link is self._lead:
                    self._header = header
                else:
                    self._signalled |= header.flags & Flag.SIGNALLED
                    link.channel.post_recv()
        await self.complete_sends()

    async def complete_farewell(self) -> None:
        """After BYE, wait for the other servers' answers, which use up the receives that are posted."""
        for link in self._others:
            await self._transport.wait([link.channel])
            self._receive(link)

    def _receive(self, link: _ServerLink) -> Header:
        try:
            return link.channel.recv_header()
        except PeerLost as lost:
            if link is self._lead:
                raise
            raise lost_server_error(self._transport, lost.peer) from None


class ShardedWorker(Worker):
    """A `Worker` whose channel is a `ShardedChannel`."""

    _channel: ShardedChannel

    def _connect(self, context: RankContext, master: int) -> tuple[WireFormat, ShardedChannel]:
        channel = ShardedChannel(self.transport, self._job, context)
        return channel.wire, channel

    def _start_send(self, header: Header) -> SendRequest:
        self._channel.frozen = self._control.frozen
        return super()._start_send(header)

    async def _send(self, header: Header) -> None:
        await super()._send(header)
        await self._channel.complete_sends()
        if header.kind is Kind.BYE:
            await self._channel.complete_farewell()

    async def _await_reply(self, request: PendingRequest) -> Header:
        began = self.transport.trace.now()
        await self._channel.complete_reply(partial(self._idle_wait, self.transport))
        self.transport.trace.add("reply wait", began)
        return await super()._await_reply(request)


class PipelinedShardedWorker(ShardedWorker, PipelinedWorker):
    """The same with --pipeline."""
