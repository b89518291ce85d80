"""Both ends of the channel between a worker and the server of a slice.

Where the transport allows it, plain slices travel straight from the worker's update and into its weights. Otherwise,
and always for rank 0, whose slice comes with the buffers, the worker copies them to and from messages.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import replace

import torch

from nnlo.comm import tags
from nnlo.comm.base import Channel, Segmenting, SendRequest, SplitChannel, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.compress.base import SliceableCodec
from nnlo.roles.context import RankContext
from nnlo.roles.plan import Order
from nnlo.roles.server.links import WorkerLink
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.partition import slice_wire
from nnlo.tensors.flat import Arena, align_up
from nnlo.tensors.slices import LayoutSlice
from nnlo.training.plan.job_plan import JobPlan


class ServerLink(ABC):
    """A worker's end of its channel to one server. Its methods take the arenas of whole messages, not of slices."""

    channel: Channel
    part: LayoutSlice

    @abstractmethod
    def send_ahead(self, update: Arena, start: int, stop: int) -> SendRequest:
        """Start sending the elements [start, stop) of this server's slice, after all those behind them."""

    @abstractmethod
    def send_update(self, header: Header, update: Arena) -> SendRequest:
        """Start sending this server's slice of an update, which must not change until that is done."""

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
    """What this rank of `group` needs for the slices to travel in segments."""
    plan = context.plan
    wires = [slice_wire(job, context.layout, part) for part in context.slices]
    sizes = [max(wire.update_bytes, wire.reply_bytes) for wire in wires]
    is_server = group.rank < len(sizes)
    if is_server:
        message_bytes = dict.fromkeys(group.peers[len(sizes) :], sizes[group.rank])
    else:
        message_bytes = dict(zip(group.peers, sizes, strict=False))
    ends_together = plan.is_synchronous and not plan.backup_workers
    return Segmenting(tags.EXCHANGE, message_bytes, ends_together, is_server, plan.order is Order.PIPELINED)
