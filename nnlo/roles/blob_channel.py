"""Messages of any length between rank 0 and a worker, such as the worker's state for a checkpoint."""

from __future__ import annotations

from collections.abc import Callable

import torch

from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.tensors.flat import HEADER_BYTES

STATES = 3  # the tag of the channel between rank 0 and a worker
PIECE_BYTES = 1 << 18


class BlobChannel:
    """Exchanges messages of any length with `peer`, in pieces of up to PIECE_BYTES. Raises PeerLost if it is lost.

    `losses` gives up the peer if it is silent for too long; None to wait without limit.
    """

    def __init__(self, transport: Transport, peer: int, losses: FailureDetector | None = None) -> None:
        self._transport, self._peer, self._losses = transport, peer, losses
        self._channel = transport.channel(peer, STATES, HEADER_BYTES + PIECE_BYTES)
        self._posted = False
        self._opening: Header | None = None

    async def send(self, data: bytes, kind: Kind = Kind.STATE) -> None:
        """Send a message; returns once all of it has been sent."""
        rest, out = memoryview(data), self._channel.outgoing
        while True:
            piece, rest = rest[:PIECE_BYTES], rest[PIECE_BYTES:]
            if piece:
                out[HEADER_BYTES : HEADER_BYTES + len(piece)] = torch.frombuffer(bytearray(piece), dtype=torch.uint8)
            header = Header(kind, nbytes=HEADER_BYTES + len(piece), count=len(rest))
            sent = self._channel.send(header, out)
            await self._wait(sent)
            if not rest:
                return

    def listen(self) -> Waitable:
        """A source that becomes ready once a message arrives or the peer is lost."""
        if not self._posted:
            self._channel.post()
            self._posted = True
        return self._channel

    async def begins(self) -> Kind:
        """Wait until the next message begins to arrive; returns its kind."""
        if self._opening is None:
            self._opening = await self._piece()
        return self._opening.kind

    async def receive(self, take: Callable[[memoryview], object]) -> None:
        """Receive the next message; `take` is called with each piece, whose memory is then reused."""
        await self.begins()
        header, self._opening = self._opening, None
        memory = self._channel.incoming.numpy().data
        while header is not None:
            take(memory[HEADER_BYTES : header.nbytes])
            header = await self._piece() if header.count else None

    async def receive_all(self) -> bytes:
        whole = bytearray()
        await self.receive(whole.extend)
        return bytes(whole)

    async def _piece(self) -> Header:
        await self._wait(self.listen())
        self._posted = False
        return self._channel.take()

    async def _wait(self, source: Waitable) -> None:
        while not source.ready:
            deadline = self._losses.deadline() if self._losses else None
            if not await self._transport.wait([source], deadline) and self._losses:
                self._losses.give_up([self._peer])
