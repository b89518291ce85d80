"""Sends the messages between workers and servers in segments, a few at a time, so that TCP keeps links busy.

With a server on each host, every host sends to every other at once. If it hands all these messages to TCP, the switch's
queues overflow. Some connections then fall behind, and the links rest while a step waits for the last of them.

So a rank has only a few segments in flight, which keeps the queues short. A segment is sent in MPI's synchronous mode,
since a plain send ends as soon as the kernel has copied it.

Every message of a channel has the same number of segments, some of which may be empty. So the receiver can post all
its receives at once, and each segment arrives in its place.

On a channel that sends ahead, the parts of a message travel in reverse order, as a backward pass completes them. Those
that leave early are copies, which are compared with the finished message. If one differs, the message is withdrawn: it
ends with `WITHDRAWN` in the place of its header, the receiver posts its receives again, and the right message follows.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from nnlo.comm import tags
from nnlo.comm.base import Segmenting, SendRequest, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.comm.mpi.large_messages import call_mpi
from nnlo.comm.mpi.lifecycle import MPI
from nnlo.comm.mpi.progress import MpiRequest, ProgressEngine
from nnlo.runtime.mpi_library import find_fabrics

#: The most segments of a message. More take more processor time, and fewer leave longer queues in the switch.
MOST_SEGMENTS = 16
MIN_SEGMENT_BYTES = 30 << 10
#: A long message has more segments on a channel that sends ahead, since a segment waits until all of it is complete.
MOST_SEGMENTS_AHEAD = 64
MIN_SEGMENT_BYTES_AHEAD = 256 << 10
#: The segments that a rank has in flight. With fewer, its link rests while it waits for their receipts.
WINDOW = 4
#: A part of up to so many bytes, such as a header, takes no place in the window.
SHORT_BYTES = 4096
#: The last part of a message that its receiver has to drop. No header begins like this.
WITHDRAWN = bytes(2)
#: Once so many messages in a row have changed after parts of them had left, a channel sends nothing ahead any more.
MOST_CHANGED = 3

Part = memoryview | bytes | bytearray
#: The bytes a second of a link that is too fast for segments. They pay at 1 Gbit/s, but not at 20.
FAST_LINK = 2e9 / 8
#: On a fast link, the shortest message that is sent ahead.
LEAST_FAST_BYTES = 4 << 20
PROBE_BYTES = 512 << 10
#: The quickest probe counts, since the first ones open the connection, and any may have to wait for a core.
PROBES = 5
#: After so long, the link is known to be slow.
MOST_PROBE_SECONDS = 0.2


class MultipartSend(SendRequest):
    """The send of a message of `count` parts, which is complete once all are. `started` has their sends so far."""

    def __init__(self, count: int) -> None:
        self._count = count
        self.started: list[SendRequest] = []

    @property
    def ready(self) -> bool:
        return len(self.started) == self._count and all(send.ready for send in self.started)


class SegmentOutbox:
    """The parts that wait to be sent on one channel, in their order.

    Args:
        sender: Decides when they are sent.
        rank: The rank of the channel's `peer` in the sender's communicator.
        count: The segments of each message.

    Attributes:
        unsent: The waiting parts, each with the send of its message.
        in_flight: The sends that take a place in the window.
        is_reversed: Whether the parts of a message travel from the last to the first, in both directions.
    """

    def __init__(self, sender: SegmentSender, peer: int, rank: int, count: int) -> None:
        self._sender = sender
        self.peer = peer
        self.rank = rank
        self._count = count
        self._segment_bytes = math.ceil(sender.segmenting.message_bytes[peer] / count)
        self.unsent: deque[tuple[Part, MultipartSend]] = deque()
        self.in_flight: list[MpiRequest] = []
        self.is_reversed = sender.segmenting.sends_ahead
        self._ahead: list[bytearray] = []  # the segments of the next message that are queued or have left
        self._changed_in_a_row = 0

    def cut(self, memory: memoryview) -> list[memoryview]:
        """The segments of a message, or of the room for one. The last segment takes all that is left."""
        size = self._segment_bytes
        last = (self._count - 1) * size
        return [*(memory[start : start + size] for start in range(0, last, size)), memory[last:]]

    def send(self, parts: Sequence[Part]) -> SendRequest:
        """Queue the parts of a message. They leave whenever the rank waits or makes progress."""
        if not self.is_reversed:
            return self._queue(parts)
        parts = parts[::-1]
        if any(early != part for early, part in zip(self._ahead, parts, strict=False)):
            self._changed_in_a_row += 1
            self.withdraw(len(parts))
        elif self._ahead:
            self._changed_in_a_row = 0
        rest = parts[len(self._ahead) :]
        self._ahead = []
        return self._queue(rest)

    def send_ahead(self, memory: memoryview, start: int) -> SendRequest:
        """Queue copies of the further segments of `memory` that lie wholly behind `start`."""
        first = self._count if self._changed_in_a_row >= MOST_CHANGED else math.ceil(start / self._segment_bytes)
        segments = self.cut(memory)[first : self._count - len(self._ahead)]
        copies = [bytearray(segment) for segment in reversed(segments)]
        self._ahead += copies
        return self._queue(copies)

    def withdraw(self, parts: int) -> None:
        """End the message of so many `parts` that `send_ahead` has begun, if any, so that its receiver drops it."""
        if self._ahead:
            self._queue([*[b""] * (parts - len(self._ahead) - 1), WITHDRAWN])
            self._ahead = []

    def _queue(self, parts: Sequence[Part]) -> SendRequest:
        message = MultipartSend(len(parts))
        self.unsent.extend((part, message) for part in parts)
        self._sender.add(self)
        return message


class SegmentSender:
    """Starts the segments of all channels of a rank, whenever its window has room.

    `engine` calls the sender after each poll. `segmenting` has the channels, and the order in which they are served.
    """

    def __init__(self, comm: Any, peers: Sequence[int], engine: ProgressEngine, segmenting: Segmenting) -> None:
        self._comm = comm
        self._peers = peers
        self._engine = engine
        self.segmenting = segmenting
        self._busy: list[SegmentOutbox] = []  # those with parts that are unsent or in flight, the oldest first

    def open_outbox(self, peer: int, tag: int) -> SegmentOutbox | None:
        """The outbox of a channel; None, on both its ends, if its messages travel whole."""
        if tag != self.segmenting.tag:
            return None
        nbytes = self.segmenting.message_bytes.get(peer, 0)
        count = min(MOST_SEGMENTS, nbytes // MIN_SEGMENT_BYTES)
        if self.segmenting.sends_ahead:
            count = max(count, min(MOST_SEGMENTS_AHEAD, nbytes // MIN_SEGMENT_BYTES_AHEAD))
        return SegmentOutbox(self, peer, self._peers.index(peer), count) if count > 1 else None

    def add(self, outbox: SegmentOutbox) -> None:
        """Note that an outbox has a new message.

        Its segments wait for the next poll, so that they can take turns with those of the messages that follow.
        """
        self._start_short_parts(outbox)
        if outbox not in self._busy:
            self._busy.append(outbox)
        self._engine.pipelines.add(self._advance)

    @property
    def is_idle(self) -> bool:
        return not self._busy

    def clear(self) -> None:
        """Drop all unsent parts, after an error. Sends that have started remain with the engine."""
        for outbox in self._busy:
            outbox.unsent.clear()
        self._busy.clear()
        self._engine.pipelines.discard(self._advance)

    def _advance(self) -> None:
        for outbox in self._busy:
            outbox.in_flight = [send for send in outbox.in_flight if not send.ready]
        while chosen := self._choose_outbox():
            chosen.in_flight.append(self._start_next_part(chosen, self._comm.Issend))
            self._start_short_parts(chosen)
        self._busy = [outbox for outbox in self._busy if outbox.unsent or outbox.in_flight]
        if not self._busy:
            self._engine.pipelines.discard(self._advance)

    def _choose_outbox(self) -> SegmentOutbox | None:
        """The outbox whose next segment may leave now."""
        waiting = [outbox for outbox in self._busy if outbox.unsent]
        if not waiting:
            return None
        has_room = sum(len(outbox.in_flight) for outbox in self._busy) < WINDOW
        if self.segmenting.ends_together:
            return max(waiting, key=self._measure_lag) if has_room else None
        oldest = min(waiting, key=lambda outbox: len(outbox.in_flight))
        if self.segmenting.serves_all and not oldest.in_flight:
            return oldest
        if self.segmenting.serves_all and self.segmenting.sends_ahead:
            oldest = waiting[0]  # replies that share the link evenly end together, and their workers then meet again
        return oldest if has_room else None

    def _measure_lag(self, outbox: SegmentOutbox) -> tuple[int, int]:
        """How far an outbox is behind. Among equals, each rank prefers another destination."""
        return len(outbox.unsent), (self._comm.rank - outbox.rank) % self._comm.size

    def _start_short_parts(self, outbox: SegmentOutbox) -> None:
        while outbox.unsent and len(outbox.unsent[0][0]) <= SHORT_BYTES:
            self._start_next_part(outbox, self._comm.Isend)

    def _start_next_part(self, outbox: SegmentOutbox, start: Any) -> MpiRequest:
        part, message = outbox.unsent.popleft()
        request = call_mpi(start, part, outbox.rank, self.segmenting.tag)
        send = self._engine.begin(MpiRequest(request, outbox.peer, len(part)))
        message.started.append(send)
        return send


class _Rank(NamedTuple):
    host: str
    has_fabric: bool
    has_thread: bool


def _describe_rank(transport: Transport) -> _Rank:
    return _Rank(MPI.Get_processor_name(), bool(find_fabrics()), transport.background.can_run)


async def plan_segments(transport: Transport, wanted: Segmenting) -> Segmenting | None:
    """Decide which messages travel in segments, which changes the speed and no result. Every rank calls this.

    Segments pay only over TCP, and only on slow links: on fast links, they cost more processor time than they save. So
    rank 0 times a short message to another host. On a fast link, only long messages that are sent ahead have segments.

    Returns `wanted` for the peers on other hosts, or None if all messages travel whole.
    """
    if transport.is_fault_tolerant:  # a rank could die between two segments
        return None
    described = await transport.all_gather_bytes(json.dumps(_describe_rank(transport)).encode())
    ranks = [_Rank(*json.loads(text)) for text in described]
    hosts = dict(zip(transport.peers, (rank.host for rank in ranks), strict=True))
    remote = [peer for peer, host in hosts.items() if host != ranks[0].host]
    if not remote or all(rank.has_fabric for rank in ranks):
        return None
    if not all(rank.has_thread for rank in ranks):
        if wanted.while_computing or not wanted.is_crowded:
            return None
        wanted = wanted._replace(sends_ahead=False)
    sizes = {peer: size for peer, size in wanted.message_bytes.items() if hosts[peer] != hosts[transport.id]}
    seconds = math.inf
    if transport.rank == tags.MASTER:
        seconds = await _send_probes(transport, remote[0])
    elif transport.id == remote[0]:
        await _answer_probes(transport)
    timed = await transport.all_gather_bytes(str(seconds).encode())
    if PROBE_BYTES / float(timed[tags.MASTER]) > FAST_LINK:
        if not wanted.sends_ahead:
            return None
        sizes = {peer: size for peer, size in sizes.items() if size >= LEAST_FAST_BYTES}
    return wanted._replace(message_bytes=sizes)


async def _send_probes(transport: Transport, other: int) -> float:
    channel = transport.channel(other, tags.LINK_PROBES, PROBE_BYTES)

    async def time_round_trip(header: Header) -> float:
        began = transport.clock()
        channel.post_recv()
        send = channel.send(header)
        await transport.wait([channel])
        await transport.wait([send])
        channel.recv_header()
        return transport.clock() - began

    await time_round_trip(Header(Kind.HELLO))
    times: list[float] = []
    while len(times) < PROBES and sum(times[1:]) < MOST_PROBE_SECONDS:
        times.append(await time_round_trip(Header(Kind.BLOB, nbytes=PROBE_BYTES)))
    await time_round_trip(Header(Kind.BYE))
    return min(times)


async def _answer_probes(transport: Transport) -> None:
    channel = transport.channel(transport.peers[tags.MASTER], tags.LINK_PROBES, PROBE_BYTES)
    kind = None
    while kind is not Kind.BYE:
        channel.post_recv()
        await transport.wait([channel])
        kind = channel.recv_header().kind
        channel.send_header(Header(Kind.REPLY))
