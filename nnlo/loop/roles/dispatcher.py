"""Dynamic load balancing in asynchronous modes: workers ask rank 0 for their next batches of a pass."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.comm import tags
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.tensors.flat import HEADER_BYTES

#: A request gets 1 / (this number * workers) of the remaining batches, so that fast workers hardly wait for slow ones.
_SPANS_PER_WORKER = 8


class BatchDispatcher:
    """On rank 0, hands out batch indices to the workers as they ask; `workers` are peer ids in `transport`."""

    def __init__(self, transport: Transport, workers: Sequence[int]) -> None:
        self._channels = [transport.channel(peer, tags.BATCH_CLAIMS, HEADER_BYTES) for peer in workers]
        for channel in self._channels:
            channel.post_recv()
        self._passes: dict[tuple[int, int], tuple[int, int]] = {}  # the batches assigned in turn, and the next one

    def sources(self) -> list[Waitable]:
        return list(self._channels)

    def answer(self) -> None:
        """Answer each request that has arrived with the next range of unassigned batches. Does not block."""
        for channel in [channel for channel in self._channels if channel.ready]:
            try:
                request = channel.recv_header()
            except PeerLost:  # the master finds that out on its own channels
                self._channels.remove(channel)
                continue
            key = (request.version, request.epoch)
            in_turn, first = self._passes.get(key, (request.first, request.first))
            count = max(0, -(-(request.count - first) // (_SPANS_PER_WORKER * len(self._channels))))
            self._passes[key] = (in_turn, first + count)
            channel.post_recv()
            channel.send_header(Header(Kind.REPLY, samples=in_turn, first=first, count=count))


class Claims:
    """On a worker, asks rank 0's `BatchDispatcher` for the next batches to train on."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._channel = transport.channel(transport.peers[tags.MASTER], tags.BATCH_CLAIMS, HEADER_BYTES)

    async def claim(self, loader: int, number: int, in_turn: int, batches: int) -> tuple[int, range]:
        """Ask rank 0 for further batches of pass `number` of a loader, which has `batches` in all.

        Return how many batches are assigned round-robin, which is the `in_turn` of the first worker to ask, and the
        positions of the granted batches.
        """
        self._channel.post_recv()
        self._channel.send_header(Header(Kind.IDLE, version=loader, epoch=number, first=in_turn, count=batches))
        await self._transport.wait([self._channel])
        reply = self._channel.recv_header()
        return reply.samples, range(reply.first, reply.first + reply.count)
