"""Channels between ranks of one host, through shared memory.

Each end of a channel has an inbox in shared memory, with room for one message. Behind it lie two counters that its
owner writes and the other end reads: how often the inbox was made free, and how many messages were taken in.

If the inbox is free, the sender delivers a message by itself: it fills the inbox, puts the message's header and number
behind the counters, and rings the doorbell. Otherwise, or if there is much to copy, it sends a notice on the socket:

- in place: the sender has written it into the inbox, where it may write again once the inbox is free for the next one.
- elsewhere: it lies in shared memory of the sender, from which the receiver copies it into its inbox.
- inline: small messages travel on the socket. A header alone is not copied to the inbox, where the sender may already
  be writing the next message.
"""

from __future__ import annotations

import platform
from collections import deque
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import Channel, SendRequest, Transport
from nnlo.comm.messages import Header, Opening
from nnlo.comm.shm.host import LONGEST_AWAY, SMALL, HostEndpoint
from nnlo.comm.shm.segments import Bytes, Payload
from nnlo.comm.shm.socket_link import ELSEWHERE, IN_PLACE, INLINE, RING
from nnlo.errors import PeerLost, ProtocolError
from nnlo.tensors.flat import ALIGNMENT, HEADER_BYTES, aligned

#: Behind an inbox lie three cache lines: its owner's counters, and the number and header of the last delivered message.
COUNTS_BYTES = 2 * ALIGNMENT + HEADER_BYTES
ROOMS, COPIED, DELIVERED = 0, 1, ALIGNMENT // 8
#: Whether cores see each other's writes in their order. Elsewhere that takes a fence, which the socket provides.
ORDERED = platform.machine() == "x86_64"
#: The most bytes that a sender copies. More are left to the receivers, which can do it side by side.
BROUGHT = 1 << 19

Message: TypeAlias = "tuple[int, Payload, int]"


class SharedSend(SendRequest):
    """A message in flight; complete once `counter` of the other end has reached `least`, or that end is lost."""

    def __init__(self, channel: SharedChannel, counter: int, least: int) -> None:
        self._channel, self._counter, self._least = channel, counter, least

    @property
    def ready(self) -> bool:
        return self._channel.told(self._counter) >= self._least or self._channel.gone


def counts(memory: Bytes) -> memoryview:
    """The counters behind an inbox, as a memoryview, which is faster to read than an array or a tensor."""
    return memory[-COUNTS_BYTES:].data.cast("q")


def letterbox(memory: Bytes) -> memoryview:
    """The place behind an inbox for the header of a delivered message."""
    return memory[-HEADER_BYTES:].data


class Sent(SendRequest):
    """A send that is complete from the start."""

    ready = True


SENT = Sent()


class SharedChannel(Channel):
    """One end of a channel; `name` is the same on both."""

    def __init__(self, node: HostEndpoint, transport: Transport, peer: int, name: int, nbytes: int) -> None:
        self._node, self._name, self._link = node, name, node.link(peer)
        self._progress, self._look = transport.progress, transport.look
        self._end = aligned(nbytes)
        inbox = node.storage(self._end + COUNTS_BYTES)
        self._counts, self._letterbox = counts(inbox.numpy()), letterbox(inbox.numpy())
        self._theirs: Tensor | None = None
        self._look_at(np.zeros(COUNTS_BYTES, np.uint8))
        self._waiting: deque[Message] = deque()
        self._copied = self._sent = 0
        self._leaving: deque[tuple[int, Tensor]] = deque()
        self._in_place = False
        self.posted = self._arrived = self.gone = False
        super().__init__(transport, peer, nbytes, inbox[:nbytes])
        self._inbox = self.incoming.numpy()
        self._header = self._inbox.data
        node.open(name, self, peer, inbox, self._end + COUNTS_BYTES)

    rings = True

    # Called by the node.

    def opened(self, memory: Bytes) -> None:
        self._theirs = torch.from_numpy(memory[:-COUNTS_BYTES])
        self._look_at(memory)

    def _look_at(self, memory: Bytes) -> None:
        self._their_inbox = memory[:-COUNTS_BYTES].data
        self._their_counts, self._their_letterbox = counts(memory), letterbox(memory)

    def rung(self, kind: int, payload: Payload, nbytes: int) -> None:
        self._waiting.append((kind, payload, nbytes))
        self._receive()

    def lost(self) -> None:
        self.gone = True

    def told(self, counter: int) -> int:
        """The value of a counter of the other end."""
        return self._their_counts[counter]

    # Receiving.

    @property
    def ready(self) -> bool:
        return self._counts[DELIVERED] > self._copied or self._arrived or self.gone

    def post(self) -> None:
        self.posted = True
        self._counts[ROOMS] = self._copied + 1
        self._receive()

    def _receive(self) -> None:
        """Take in the oldest message that has arrived, if the inbox is free."""
        if not (self.posted and self._waiting) or self._counts[DELIVERED] > self._copied:
            return
        kind, payload, nbytes = self._waiting.popleft()
        if isinstance(payload, memoryview) and nbytes == HEADER_BYTES:
            self._taken_in(payload)
            return
        if kind != IN_PLACE:
            np.copyto(self._inbox[:nbytes], payload)
        self._taken_in(self._inbox.data)

    def _taken_in(self, header: memoryview) -> None:
        self._header = header
        self._copied += 1
        self._counts[COPIED] = self._copied
        self.posted, self._arrived = False, True

    def take(self) -> Header:
        if self._counts[DELIVERED] > self._copied:
            self._taken_in(self._letterbox)
        if not self._arrived:
            raise PeerLost(self.peer) if self.gone else ProtocolError(f"no message from rank {self.peer} to take")
        self._arrived = False
        return Header.read(self._header)

    # Sending.

    def slot(self, nbytes: int) -> Tensor:
        self._in_place = True
        while self._theirs is None and not self.gone:
            self._node.wait(LONGEST_AWAY)
            self._progress()
            self._look()
        return self._node.storage(nbytes) if self._theirs is None else self._theirs[:nbytes]

    def tell(self, opening: Opening) -> SendRequest:
        if opening.nbytes > HEADER_BYTES or not isinstance(opening, Header):
            return super().tell(opening)
        self._sent += 1
        if ORDERED and self._their_counts[ROOMS] == self._sent:
            opening.write(self._their_letterbox)
            self._their_counts[DELIVERED] = self._sent
            self._link.ring()
            return SENT
        words = bytearray(HEADER_BYTES)
        opening.write(words)
        self._link.say(RING.pack(INLINE, self._name, 0, 0, HEADER_BYTES) + words)
        return SENT

    def send_written(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        self._sent += 1
        while self._leaving and self._leaving[0][0] <= self.told(COPIED):
            self._leaving.popleft()
        if self.gone:
            return SENT
        free = ORDERED and self._their_counts[ROOMS] == self._sent
        if self._in_place and nbytes > HEADER_BYTES:
            return self._send_in_place(memory, nbytes, free)
        if nbytes > SMALL:
            return self._send_long(memory, nbytes, free)
        if free:
            return self._bring(memory, nbytes)
        self._link.say(RING.pack(INLINE, self._name, 0, 0, nbytes) + bytes(memory.numpy().data[:nbytes]))
        return SharedSend(self, COPIED, self._sent) if until_taken else SENT

    def _send_in_place(self, memory: Tensor, nbytes: int, free: bool) -> SendRequest:
        if self._theirs is None or memory.data_ptr() != self._theirs.data_ptr():
            raise ProtocolError("a channel whose slot is in use carries no message from elsewhere")
        if free:
            self._deliver(self._their_inbox)
        else:
            self._link.say(RING.pack(IN_PLACE, self._name, 0, 0, nbytes))
        return SharedSend(self, ROOMS, self._sent + 1)

    def _send_long(self, memory: Tensor, nbytes: int, free: bool) -> SendRequest:
        found = self._node.segments.find(memory)
        if found is None:
            raise ProtocolError("messages between ranks of one host are sent from memory of the transport")
        if free and nbytes <= BROUGHT:
            return self._bring(memory, nbytes)
        segment, start = found
        self._leaving.append((self._sent, memory))  # kept until the receiver has copied it
        self._link.say(RING.pack(ELSEWHERE, self._name, segment.number, start, nbytes), segment)
        return SharedSend(self, COPIED, self._sent)

    def _bring(self, memory: Tensor, nbytes: int) -> SendRequest:
        """Copy a message to the other end, whose inbox is free, and deliver it."""
        message = memory.numpy().data[:nbytes]
        if nbytes > HEADER_BYTES:
            self._their_inbox[:nbytes] = message
        self._deliver(message)
        return SENT

    def _deliver(self, message: memoryview) -> None:
        self._their_letterbox[:] = message[:HEADER_BYTES]
        self._their_counts[DELIVERED] = self._sent
        self._link.ring()
