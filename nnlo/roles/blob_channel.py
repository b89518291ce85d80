"""Messages of any length between two ranks, such as a worker's state for a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

import torch
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import SendRequest, Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.tensors.flat import HEADER_BYTES

CHUNK_BYTES = 1 << 18


class Timeout(Protocol):
    """Limits how long a peer may be silent."""

    def deadline(self) -> float | None: ...
    def evict(self, peers: Sequence[int]) -> None: ...


class BlobChannel:
    """Exchanges messages of any length with a peer, in chunks. Its coroutines raise `PeerLost` if the peer is lost.

    Args:
        transport: The group of both ranks.
        peer: The other rank.
        timeout: Evicts the peer if it is silent for too long; None to wait without limit.
        tag: The channel's tag.
    """

    def __init__(self, transport: Transport, peer: int, timeout: Timeout | None = None, tag: int = tags.BLOBS) -> None:
        self._transport = transport
        self._peer = peer
        self._timeout = timeout
        self._channel = transport.channel(peer, tag, HEADER_BYTES + CHUNK_BYTES)
        self._posted = False
        self._first_header: Header | None = None
        self._outbox: list[tuple[Tensor, list[SendRequest]]] = []

    async def send(self, data: bytes, kind: Kind = Kind.BLOB) -> None:
        """Send a message, and wait until all of it has been sent."""
        rest = memoryview(data)
        out = self._channel.outgoing
        while True:
            chunk = rest[:CHUNK_BYTES]
            rest = rest[CHUNK_BYTES:]
            if chunk:
                out[HEADER_BYTES : HEADER_BYTES + len(chunk)] = torch.frombuffer(bytearray(chunk), dtype=torch.uint8)
            header = Header(kind, nbytes=HEADER_BYTES + len(chunk), count=len(rest))
            await self._wait(self._channel.send(header, out))
            if not rest:
                return

    def post(self, data: bytes) -> list[SendRequest]:
        """Start to send a message that is not empty, from a copy; it has been sent once all results are ready."""
        starts = range(0, len(data), CHUNK_BYTES)
        nbytes = len(data) + len(starts) * HEADER_BYTES
        free = (slot for slot in self._outbox if len(slot[0]) >= nbytes and all(send.ready for send in slot[1]))
        if (slot := next(free, None)) is None:
            self._outbox.append(slot := (self._transport.alloc(nbytes + nbytes // 4), []))
        memory, sends = slot
        sends.clear()
        for start in starts:
            chunk = memoryview(data)[start : start + CHUNK_BYTES]
            header = Header(Kind.BLOB, nbytes=HEADER_BYTES + len(chunk), count=len(data) - start - len(chunk))
            memory.numpy().data[HEADER_BYTES : header.nbytes] = chunk
            sends.append(self._channel.send(header, memory))
            memory = memory[header.nbytes :]
        return list(sends)

    def listen(self) -> Waitable:
        """Post a receive; the result is ready once a message arrives or the peer is lost."""
        if not self._posted:
            self._channel.post_recv()
            self._posted = True
        return self._channel

    async def peek_kind(self) -> Kind:
        """Wait until the next message begins to arrive, and return its kind."""
        if self._first_header is None:
            self._first_header = await self._receive_chunk()
        return self._first_header.kind

    async def receive(self, consume: Callable[[memoryview], object]) -> None:
        """Receive the next message, calling `consume` with each chunk, whose memory is then reused."""
        await self.peek_kind()
        header = self._first_header
        self._first_header = None
        memory = self._channel.incoming.numpy().data
        while header is not None:
            consume(memory[HEADER_BYTES : header.nbytes])
            header = await self._receive_chunk() if header.count else None

    async def receive_all(self) -> bytes:
        """Receive the next message in one piece."""
        data = bytearray()
        await self.receive(data.extend)
        return bytes(data)

    async def discard(self) -> None:
        """Receive the next message and drop it, so that its sender can go on. A lost peer is no error."""
        with suppress(PeerLost):
            await self.receive(lambda chunk: None)

    async def _receive_chunk(self) -> Header:
        await self._wait(self.listen())
        self._posted = False
        return self._channel.recv_header()

    async def _wait(self, source: Waitable) -> None:
        while not source.ready:
            deadline = self._timeout.deadline() if self._timeout else None
            if not await self._transport.wait([source], deadline) and self._timeout:
                self._timeout.evict([self._peer])
