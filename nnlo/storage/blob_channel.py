"""Messages of any length between two ranks, such as a worker's state for a checkpoint."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Protocol

from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import SendRequest, Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.storage.serialize import SerializedTree, Tree, TreeReader
from nnlo.tensors.flat import HEADER_BYTES

CHUNK_BYTES = 1 << 18
#: Rank 0 and a first worker in its process swap their model for each chunk, so their chunks are so many times as large.
_IN_PROCESS_FACTOR = 8


class Timeout(Protocol):
    """Limits how long a peer may be silent."""

    def deadline(self) -> float | None: ...
    def evict(self, peers: Sequence[int]) -> None: ...


class BlobChannel:
    """Exchanges messages of any length with a peer, in chunks. Its coroutines raise `PeerLost` if the peer is lost.

    `timeout` evicts the peer if it is silent for too long. Without one, the channel waits without limit.
    """

    def __init__(self, transport: Transport, peer: int, timeout: Timeout | None = None, tag: int = tags.BLOBS) -> None:
        self._transport = transport
        self._peer = peer
        self._timeout = timeout
        self._chunk_bytes = CHUNK_BYTES
        if transport.shares_process and {transport.id, peer} == {0, 1}:
            self._chunk_bytes *= _IN_PROCESS_FACTOR
        self._channel = transport.channel(peer, tag, HEADER_BYTES + self._chunk_bytes)
        self._posted = False
        self._first_header: Header | None = None
        self._outbox: list[tuple[Tensor, list[SendRequest]]] = []

    async def send(self, data: bytes | SerializedTree, kind: Kind = Kind.BLOB) -> None:
        """Send a message, and wait until all of it has been sent."""
        # Within one process, chunks are buffered until their receiver runs, which would copy the whole message.
        takes_turns = self._transport.shares_process or self._transport.is_one_process
        for header, parts in _cut_into_chunks(data, kind, self._chunk_bytes):
            until_taken = takes_turns and header.count > 0
            await self._wait(self._send_chunk(header, parts, self._channel.outgoing, until_taken))

    async def send_tree(self, tree: Tree, kind: Kind = Kind.BLOB) -> None:
        """Send a tree straight from its tensors, which must not change until this returns."""
        await self.send(SerializedTree(tree), kind)

    def post(self, data: bytes | SerializedTree) -> list[SendRequest]:
        """Start to send a message that is not empty, from a copy; it has been sent once all results are ready."""
        nbytes = len(data) + math.ceil(len(data) / self._chunk_bytes) * HEADER_BYTES
        free = (slot for slot in self._outbox if len(slot[0]) >= nbytes and all(send.ready for send in slot[1]))
        if (slot := next(free, None)) is None:
            slot = (self._transport.alloc(nbytes + min(nbytes // 4, CHUNK_BYTES)), [])
            self._outbox.append(slot)
        memory, sends = slot
        sends.clear()
        for header, parts in _cut_into_chunks(data, Kind.BLOB, self._chunk_bytes):
            sends.append(self._send_chunk(header, parts, memory))
            memory = memory[header.nbytes :]
        return list(sends)

    def _send_chunk(
        self, header: Header, parts: Sequence[memoryview], memory: Tensor, until_taken: bool = False
    ) -> SendRequest:
        room = memory.numpy().data[HEADER_BYTES:]
        for part in parts:
            room[: len(part)] = part
            room = room[len(part) :]
        header.write(memory.numpy().data)
        return self._channel.isend(memory, header.nbytes, until_taken)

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

    async def receive_tree(self, source: str) -> Tree:
        """Receive the next message as a tree. Raises DataError if it is not one; `source` names the sender in that."""
        reader = TreeReader(source)
        await self.receive(reader.feed)
        return reader.result()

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


def _cut_into_chunks(data: bytes | SerializedTree, kind: Kind, size: int) -> Iterator[tuple[Header, list[memoryview]]]:
    """The header and the bytes of each chunk of a message; a header's `count` is the number of bytes that follow."""
    left = len(data)
    parts: list[memoryview] = []
    filled = 0
    pieces = data if isinstance(data, SerializedTree) else [memoryview(data)]
    for piece in pieces:
        rest = piece
        while rest:
            if filled == size:
                left -= filled
                yield Header(kind, nbytes=HEADER_BYTES + filled, count=left), parts
                parts = []
                filled = 0
            parts.append(rest[: size - filled])
            filled += len(parts[-1])
            rest = rest[len(parts[-1]) :]
    yield Header(kind, nbytes=HEADER_BYTES + filled), parts
