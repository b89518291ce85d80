"""A worker's channel to several servers, which it sees as one: it cuts updates into slices, and joins replies."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import replace

from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Channel, SendRequest, Transport, Waitable, WaitFunction
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.errors import PeerLost
from nnlo.roles.context import RankContext
from nnlo.roles.plan import Order
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.links import CopyingLink, ServerLink, link_to_server
from nnlo.roles.shards.orders import lost_server_error
from nnlo.roles.shards.partition import sends_norm, slice_wire
from nnlo.roles.shards.store import squared_norm
from nnlo.tensors.flat import Arena
from nnlo.tensors.missing import MissingFinder, is_missing, mark_present
from nnlo.tensors.slices import cut_parameters
from nnlo.training.plan.job_plan import JobPlan


class _Queued(SendRequest):
    """Stands for the sends of all slices, which only `ShardedChannel.complete_send` can wait for."""

    ready = True


class ShardedChannel(Channel):
    """A worker's channels to all servers. No transport can wait for it: `complete_reply` makes it ready.

    Only rank 0 gets messages without a payload, and only its headers count. A payload is sent to rank 0 first, whose
    order the others need, then to these in an order that differs from worker to worker.

    Slices that are sent all at once share the worker's link and arrive together, with its other direction idle until
    then. So only half of them are on their way at a time, and the first replies come while the rest leave.
    Slices that travel in segments do not count, since the transport holds these back itself.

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
        self._window = len(self._links) if context.plan.order is Order.PIPELINED else math.ceil(len(self._links) / 2)
        self._unsent: deque[tuple[ServerLink, Header, Arena]] = deque()
        self._sends: list[SendRequest] = []
        self._on_network: list[SendRequest] = []  # those of them that take a place in the window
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
        return _Queued()

    def send_part(self, update: Arena, part: slice) -> list[SendRequest]:
        """`send_ahead` for the elements `part` of the next update, after all those behind them."""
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
