"""Channels between ranks of one host, through shared memory.

Each end of a channel has an inbox in shared memory, with room for one message. Behind it lie two counters that its
owner writes and the other end reads: how often the inbox was made free, and how many messages were received.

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

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import SENT, Channel, SendRequest, Transport
from nnlo.comm.messages import Header, Opening
from nnlo.comm.shm.host import MAX_INLINE_BYTES, MAX_SLEEP_WITH_MPI, HostEndpoint
from nnlo.comm.shm.segments import Payload
from nnlo.comm.shm.socket_link import ELSEWHERE, IN_PLACE, INLINE, NOTICE
from nnlo.errors import PeerLost, ProtocolError
from nnlo.tensors.flat import ALIGNMENT, HEADER_BYTES, align_up
from nnlo.tensors.rows import Bytes

#: Behind an inbox lie three cache lines: its owner's counters, and the number and header of the last delivered message.
COUNTER_BYTES = 2 * ALIGNMENT + HEADER_BYTES
POSTED = 0
COPIED = 1
DELIVERED = ALIGNMENT // 8
#: Whether cores see each other's writes in their order. Elsewhere that takes a fence, which the socket provides.
ORDERED = platform.machine() == "x86_64"
#: The most bytes that a sender copies. More are left to the receivers, which can do it side by side.
MAX_DELIVERED_BYTES = 1 << 19


class SharedSend(SendRequest):
    """A message in flight; complete once `counter` of the other end has reached `target`, or that end is lost."""

    def __init__(self, channel: SharedChannel, counter: int, target: int) -> None:
        self._channel = channel
        self._counter = counter
        self._target = target

    @property
    def ready(self) -> bool:
        return self._channel.peer_counters[self._counter] >= self._target or self._channel.is_lost


class SharedChannel(Channel):
    """One end of a channel; `name` is the same on both."""

    wakes = True
    shares_memory = True

    def __init__(self, host: HostEndpoint, transport: Transport, peer: int, name: int, nbytes: int) -> None:
        self._host = host
        self._name = name
        self._link = host.link(peer)
        self._progress = transport.progress
        self._check_liveness = transport.check_liveness
        self._end = align_up(nbytes)
        inbox = host.alloc(self._end + COUNTER_BYTES)
        self._counters = inbox.numpy()[-COUNTER_BYTES:].data.cast("q")  # faster to read than an array or a tensor
        self._header_slot = inbox.numpy()[-HEADER_BYTES:].data
        self._peer_inbox: Tensor | None = None
        self._map_peer(np.zeros(COUNTER_BYTES, np.uint8))
        self._waiting: deque[tuple[int, Payload, int]] = deque()  # the kind, payload and size of each message
        self._copied = 0
        self._sent = 0
        self._in_flight: deque[tuple[int, Tensor]] = deque()
        self._in_place = False
        self.is_posted = False
        self._arrived = False
        self.is_lost = False
        super().__init__(transport, peer, nbytes, inbox[:nbytes])
        self._inbox = self.incoming.numpy()
        self._header = self._inbox.data
        host.open(name, self, peer, inbox, self._end + COUNTER_BYTES)

    # Called by the host endpoint.

    def on_open(self, memory: Bytes) -> None:
        self._peer_inbox = torch.from_numpy(memory[:-COUNTER_BYTES])
        self._map_peer(memory)

    def _map_peer(self, memory: Bytes) -> None:
        self._peer_bytes = memory[:-COUNTER_BYTES].data
        self.peer_counters = memory[-COUNTER_BYTES:].data.cast("q")
        self._peer_header_slot = memory[-HEADER_BYTES:].data

    def on_message(self, kind: int, payload: Payload, nbytes: int) -> None:
        self._waiting.append((kind, payload, nbytes))
        self._receive()

    def on_loss(self) -> None:
        self.is_lost = True

    # Receiving.

    @property
    def ready(self) -> bool:
        return self._counters[DELIVERED] > self._copied or self._arrived or self.is_lost

    def post_recv(self) -> None:
        self.is_posted = True
        self._counters[POSTED] = self._copied + 1
        self._receive()

    def _receive(self) -> None:
        """Receive the oldest message that has arrived, if the inbox is free."""
        if not (self.is_posted and self._waiting) or self._counters[DELIVERED] > self._copied:
            return
        kind, payload, nbytes = self._waiting.popleft()
        if isinstance(payload, memoryview) and nbytes == HEADER_BYTES:
            self._accept(payload)
            return
        if kind != IN_PLACE:
            np.copyto(self._inbox[:nbytes], payload)
        self._accept(self._inbox.data)

    def _accept(self, header: memoryview) -> None:
        self._header = header
        self._copied += 1
        self._counters[COPIED] = self._copied
        self.is_posted = False
        self._arrived = True

    def recv_header(self) -> Header:
        if self._counters[DELIVERED] > self._copied:
            self._accept(self._header_slot)
        if not self._arrived:
            raise PeerLost(self.peer) if self.is_lost else ProtocolError(f"no message from peer {self.peer} to take")
        self._arrived = False
        return Header.read(self._header)

    # Sending.

    def send_buffer(self, nbytes: int) -> Tensor:
        self._in_place = True
        while self._peer_inbox is None and not self.is_lost:
            self._host.wait(MAX_SLEEP_WITH_MPI)
            self._progress()
            self._check_liveness()
        return self._host.alloc(nbytes) if self._peer_inbox is None else self._peer_inbox[:nbytes]

    def send_header(self, opening: Opening) -> SendRequest:
        if opening.nbytes > HEADER_BYTES or not isinstance(opening, Header):
            return super().send_header(opening)
        self._sent += 1
        if ORDERED and self.peer_counters[POSTED] == self._sent:
            opening.write(self._peer_header_slot)
            self.peer_counters[DELIVERED] = self._sent
            self._link.ring()
            return SENT
        data = bytearray(HEADER_BYTES)
        opening.write(data)
        self._link.send_notice(NOTICE.pack(INLINE, self._name, 0, 0, HEADER_BYTES) + data)
        return SENT

    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        self._sent += 1
        while self._in_flight and self._in_flight[0][0] <= self.peer_counters[COPIED]:
            self._in_flight.popleft()
        if self.is_lost:
            return SENT
        is_free = ORDERED and self.peer_counters[POSTED] == self._sent
        if self._in_place and nbytes > HEADER_BYTES:
            return self._send_in_place(memory, nbytes, is_free)
        if nbytes > MAX_INLINE_BYTES:
            return self._send_long(memory, nbytes, is_free)
        if is_free:
            return self._copy_and_deliver(memory, nbytes)
        self._link.send_notice(NOTICE.pack(INLINE, self._name, 0, 0, nbytes) + bytes(memory.numpy().data[:nbytes]))
        return SharedSend(self, COPIED, self._sent) if until_taken else SENT

    def _send_in_place(self, memory: Tensor, nbytes: int, is_free: bool) -> SendRequest:
        if self._peer_inbox is None or memory.data_ptr() != self._peer_inbox.data_ptr():
            raise ProtocolError("a channel whose slot is in use carries no message from elsewhere")
        if is_free:
            self._deliver(self._peer_bytes)
        else:
            self._link.send_notice(NOTICE.pack(IN_PLACE, self._name, 0, 0, nbytes))
        return SharedSend(self, POSTED, self._sent + 1)

    def _send_long(self, memory: Tensor, nbytes: int, is_free: bool) -> SendRequest:
        location = self._host.segments.find(memory)
        if location is None:
            raise ProtocolError("messages between ranks of one host are sent from memory of the transport")
        if is_free and nbytes <= MAX_DELIVERED_BYTES:
            return self._copy_and_deliver(memory, nbytes)
        segment, start = location
        self._in_flight.append((self._sent, memory))  # kept until the receiver has copied it
        self._link.send_notice(NOTICE.pack(ELSEWHERE, self._name, segment.number, start, nbytes), segment)
        return SharedSend(self, COPIED, self._sent)

    def _copy_and_deliver(self, memory: Tensor, nbytes: int) -> SendRequest:
        """Copy a message to the other end, whose inbox is free, and deliver it."""
        message = memory.numpy().data[:nbytes]
        if nbytes > HEADER_BYTES:
            self._peer_bytes[:nbytes] = message
        self._deliver(message)
        return SENT

    def _deliver(self, message: memoryview) -> None:
        self._peer_header_slot[:] = message[:HEADER_BYTES]
        self.peer_counters[DELIVERED] = self._sent
        self._link.ring()
