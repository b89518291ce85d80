"""The messages between workers and several servers: a worker cuts each update into slices, and joins the replies.

Where the transport allows it, uncompressed slices travel straight from the worker's update and into its weights.
Otherwise, and always for rank 0, whose slice comes with the buffers, the worker copies slices to and from messages.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import SENT, Channel, Segmenting, SendRequest, SplitChannel, Transport, Waitable, WaitFunction
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.compress.base import SliceableCodec
from nnlo.errors import PeerLost
from nnlo.roles.context import RankContext
from nnlo.roles.server.links import WorkerLink
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.orders import lost_server_error
from nnlo.roles.shards.partition import sends_norm, slice_wire
from nnlo.roles.shards.store import squared_norm
from nnlo.tensors.flat import Arena, align_up
from nnlo.tensors.missing import MissingFinder, is_missing, mark_present
from nnlo.tensors.slices import LayoutSlice, cut_parameters
from nnlo.training.plan.job_plan import JobPlan


class ShardedChannel(Channel):
    """Lets a worker talk to all servers as to a single master.

    No transport can wait for this channel: `complete_reply` makes it ready. Only rank 0 gets messages without a
    payload, and only rank 0's headers count. An update goes to rank 0 first, since the other servers wait for its
    orders. Each worker then begins with a different server.

    Slices that are sent all at once would share the worker's link and arrive together, while no reply could come back.
    So only half of the slices are on their way at a time, and the first replies arrive while the rest leave.
    Slices that travel in segments are exempt, since the transport paces segments itself.

    Attributes:
        wire: The format of the whole messages, whose replies are decoded already.
        frozen: The ranges of the weights that do not count for the norm of an update.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        self.wire = whole = replace(WireFormat.for_messages(job, context.layout), reply_codec=None)
        self.frozen: Sequence[Sequence[int]] = ()
        super().__init__(transport, transport.peers[tags.MASTER], whole.weights_bytes)
        self._transport = transport
        self._reply = whole.weights_arena(self.incoming)
        self._clip = job.optimizer.clip if job.optimizer and sends_norm(job) else None
        marks_missing = context.plan.sends_gradient and job.algorithm.keeps_missing and not whole.update_codec
        self._cut_parameters = cut_parameters(context.layout, context.slices) if marks_missing else {}
        self._find_missing = MissingFinder(list(self._cut_parameters))

        first, *parts = context.slices
        self._lead = CopyingLink(transport, self.peer, slice_wire(job, context.layout, first), first, whole)
        others = [
            link_to_server(transport, peer, slice_wire(job, context.layout, part), part, whole, self._reply)
            for peer, part in zip(transport.peers[1:], parts, strict=False)
        ]
        turn = transport.rank % len(others)
        self._links: list[ServerLink] = [self._lead, *others[turn:], *others[:turn]]
        self.sends_ahead = any(link.channel.sends_ahead for link in self._links)
        # A pipelined worker computes meanwhile, and could start no further send.
        self._window = len(self._links) if context.plan.is_pipelined else math.ceil(len(self._links) / 2)
        self._unsent: deque[tuple[ServerLink, Header, Arena]] = deque()
        self._sends: list[SendRequest] = []
        self._on_network: list[SendRequest] = []  # the sends that take a place in the window
        self._posted: dict[Waitable, ServerLink] = {}
        self._header: Header | None = None
        self._signalled = Flag.NONE  # set once another server has caught a signal

    # Sending.

    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        """Queue a message. Call `complete_send` or `complete_reply` before `memory` is written again.

        An update is sent only then, or in `post_recv`: receives may still be posted, so its reply could arrive at once.
        """
        header = Header.read(memory.numpy().data)
        header = replace(header, flags=header.flags | self._signalled)
        if header.has_payload:
            update = self.wire.update_arena(memory)
            self._prepare_update(update)
            self._unsent.extend((link, header, update) for link in self._links)
        else:
            links = self._links if header.kind is Kind.BYE else [self._lead]
            self._sends += [link.channel.send_header(header) for link in links]
        return SENT  # only `complete_send` can wait for the sends of all slices

    def send_part(self, update: Arena, part: slice) -> list[SendRequest]:
        """Start sending the elements `part` of the next update. All later elements must have been sent."""
        return [
            link.send_ahead(update, start, stop)
            for link in self._links
            if link.channel.sends_ahead
            for start, stop in link.part.clip([(part.start, part.stop)])
        ]

    def withdraw(self) -> None:
        for link in self._links:
            link.channel.withdraw()

    def _prepare_update(self, update: Arena) -> None:
        """Give rank 0 the norm if it needs that, and mark a part of a parameter as missing only if all of it is."""
        if self._clip is not None:
            codec = self.wire.update_codec
            gradient = codec.room() if codec else update.vector
            if codec:
                codec.decode(update.payload, gradient)
            self._lead.update.sums[-1] = squared_norm(gradient, self._clip, self.frozen) ** 0.5
        if not self._cut_parameters:
            return
        for part in self._find_missing(update.vector):
            if not is_missing(self._cut_parameters[part].view(update.vector)):
                mark_present(part.view(update.vector))

    def _fill_window(self) -> None:
        self._on_network = [send for send in self._on_network if not send.ready]
        while self._unsent and len(self._on_network) < self._window:
            link, header, update = self._unsent.popleft()
            send = link.send_update(header, update)
            self._sends.append(send)
            if not (send.ready or link.channel.shares_memory or link.channel.is_segmented):
                self._on_network.append(send)
            if isinstance(link, CopyingLink):  # the next copy may take long
                self._transport.progress()

    async def _start_remaining_sends(self) -> None:
        self._fill_window()
        while self._unsent:
            await self._transport.wait(self._on_network)
            self._fill_window()

    async def complete_send(self, send: SendRequest, wait: WaitFunction) -> None:
        await self._wait_for_slices()

    async def _wait_for_slices(self) -> None:
        await self._start_remaining_sends()
        for send in self._sends:
            if not send.ready:
                await self._transport.wait([send])
        self._sends.clear()

    # Receiving.

    @property
    def ready(self) -> bool:
        return self._header is not None

    def post_recv(self) -> None:
        self._post(self._links)
        self._fill_window()

    def _post(self, links: Sequence[ServerLink]) -> None:
        """Post a receive on each link that has none. After a reply without a payload, only rank 0's has been used."""
        for link in links:
            if link.channel not in self._posted:
                link.channel.post_recv()
                self._posted[link.channel] = link

    def recv_header(self) -> Header:
        header = self._header
        assert header is not None
        self._header = None
        return header

    async def complete_reply(self, wait: WaitFunction) -> None:
        """Wait for rank 0's reply and, if that has a payload, for the other slices.

        Raises:
            PeerLost: If rank 0 is lost.
            TrainingError: If another server is lost.
        """
        await self._start_remaining_sends()
        while self._posted and (self._header is None or self._header.has_payload):
            for source in await wait(list(self._posted)):
                link = self._posted.pop(source)
                header = self._receive(link)
                if header.has_payload:
                    link.store_reply(header, self._reply)
                if link is self._lead:
                    self._header = header
                else:
                    self._signalled |= header.flags & Flag.SIGNALLED
        await self._wait_for_slices()
        await super().complete_reply(wait)

    async def complete_farewell(self) -> None:
        """Wait for the other servers' answers, which use up the receives that are still posted."""
        self._post(self._links[1:])
        for link in self._links[1:]:
            await self._transport.wait([link.channel])
            self._receive(link)

    def _receive(self, link: ServerLink) -> Header:
        try:
            return link.channel.recv_header()
        except PeerLost as lost:
            if link is self._lead:
                raise
            raise lost_server_error(self._transport, lost.peer) from None


class ServerLink(ABC):
    """A worker's end of its channel to one server. Its methods take the arenas of whole messages, not of slices."""

    channel: Channel
    part: LayoutSlice

    @abstractmethod
    def send_ahead(self, update: Arena, start: int, stop: int) -> SendRequest:
        """Start sending the elements [start, stop) of this server's slice, after all later elements."""

    @abstractmethod
    def send_update(self, header: Header, update: Arena) -> SendRequest:
        """Start sending this server's slice of an update, which must not change until the send is done."""

    @abstractmethod
    def store_reply(self, header: Header, reply: Arena) -> None:
        """Decode the slice that has arrived, and write it to its place in `reply`."""


class CopyingLink(ServerLink):
    """A link that copies slices to and from its messages.

    `wire` is the format of these messages, and `whole` that of a message with all slices.

    Attributes:
        update: The message that is sent.
    """

    def __init__(self, transport: Transport, peer: int, wire: WireFormat, part: LayoutSlice, whole: WireFormat) -> None:
        self.channel = transport.channel(peer, tags.EXCHANGE, wire.longest_reply_bytes)
        self.update = wire.update_arena(self.channel.send_buffer(wire.update_bytes))
        self.part = part
        self._weights = wire.weights_arena(self.channel.incoming)
        self._reply = wire.reply_arena(self.channel.incoming)
        self._update_codec = whole.update_codec
        self._reply_codec = wire.reply_codec

    def send_ahead(self, update: Arena, start: int, stop: int) -> SendRequest:
        own = self.update
        own.vector[start:stop].copy_(self.part.view(update.vector)[start:stop])
        return self.channel.send_ahead(own.storage, own.locate(start))

    def send_update(self, header: Header, update: Arena) -> SendRequest:
        own = self.update
        own.totals[: len(update.totals)] = update.totals
        nbytes = len(own.storage)
        if isinstance(codec := self._update_codec, SliceableCodec):
            nbytes -= align_up(len(own.payload)) - align_up(codec.cut(update.payload, self.part, own.payload))
        else:
            own.vector.copy_(self.part.view(update.vector))
        if own.has_buffers:
            own.copy_buffers(update)
        if own.layout.norms:
            own.effect.copy_(update.effect)
        return self.channel.send(replace(header, nbytes=nbytes), own.storage)

    def store_reply(self, header: Header, reply: Arena) -> None:
        if self._reply_codec and header.kind is Kind.REPLY:
            self._reply_codec.decode(self._reply.payload, self.part.view(reply.vector))
        else:
            self.part.view(reply.vector).copy_(self._weights.vector)
        if self._weights.has_buffers:
            reply.copy_buffers(self._weights)


class ZeroCopyLink(ServerLink):
    """A link that sends a slice straight from the update, and receives one straight into the reply.

    Each update carries the header and the sums of the whole message.
    """

    channel: SplitChannel

    def __init__(self, channel: SplitChannel, part: LayoutSlice, whole: WireFormat) -> None:
        self.channel = channel
        self.part = part
        self._head_bytes = Arena.sums_end(whole.sums)
        itemsize = whole.layout.dtype.itemsize
        self._bytes = slice(part.start * itemsize, part.stop * itemsize)

    def send_ahead(self, update: Arena, start: int, stop: int) -> SendRequest:
        return self.channel.send_ahead(update.payload[self._bytes], start * update.vector.itemsize)

    def send_update(self, header: Header, update: Arena) -> SendRequest:
        return self.channel.isend_parts(bytes(update.memory[: self._head_bytes]), update.payload[self._bytes])

    def store_reply(self, header: Header, reply: Arena) -> None:
        """Copy nothing: the channel has received the slice straight into `reply`."""


def _body_of(wire: WireFormat) -> slice | None:
    """The bytes that the vector takes in the messages of a server other than rank 0; None if any are compressed."""
    if wire.update_codec or wire.reply_codec:
        return None
    start = Arena.sums_end(wire.sums)
    return slice(start, start + wire.layout.numel * wire.layout.dtype.itemsize)


def link_to_server(
    transport: Transport, peer: int, wire: WireFormat, part: LayoutSlice, whole: WireFormat, reply: Arena
) -> ServerLink:
    """Open a worker's link to a server other than rank 0; the slices of replies go into `reply`."""
    target = part.view(reply.vector).view(torch.uint8)
    if (body := _body_of(wire)) and (channel := transport.split_channel(peer, tags.EXCHANGE, body, target)):
        return ZeroCopyLink(channel, part, whole)
    return CopyingLink(transport, peer, wire, part, whole)


def link_to_worker(transport: Transport, peer: int, wire: WireFormat) -> WorkerLink:
    """Open the link to a worker, on a server other than rank 0."""
    body = _body_of(wire)
    split = transport.split_channel(peer, tags.EXCHANGE, body) if body else None
    return WorkerLink(split or transport.channel(peer, tags.EXCHANGE, wire.update_bytes), wire, [peer])


def describe_slice_messages(group: Transport, job: JobPlan, context: RankContext) -> Segmenting:
    """Describe this rank's messages to the transport of `group`, so that slices can travel in segments."""
    plan = context.plan
    wires = [slice_wire(job, context.layout, part) for part in context.slices]
    sizes = [max(wire.update_bytes, wire.reply_bytes) for wire in wires]
    is_server = group.rank < len(sizes)
    if is_server:
        message_bytes = dict.fromkeys(group.peers[len(sizes) :], sizes[group.rank])
    else:
        message_bytes = dict(zip(group.peers, sizes, strict=False))
    ends_together = plan.is_synchronous and not plan.backup_workers
    return Segmenting(tags.EXCHANGE, message_bytes, ends_together, is_server, plan.is_pipelined)
