"""Long messages between rank 0 and a worker: whoever hangs in the midst of one is not waited for without end."""

from __future__ import annotations

from typing import Any

import pytest

from nnlo.comm import tags
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header, Kind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import PeerLost
from nnlo.storage.blob_channel import CHUNK_BYTES, BlobChannel
from nnlo.tensors.flat import HEADER_BYTES


class Patient:
    """Gives up a rank after a second of silence, as `FailureDetector` does after a longer one."""

    def __init__(self, transport: Transport) -> None:
        self._transport, self.evicted = transport, list[int]()

    def deadline(self) -> float:
        return self._transport.clock() + 1.0

    def evict(self, peers: list[int]) -> None:
        self.evicted += peers
        assert all(self._transport.evict(peer) for peer in peers)


def test_posted_messages_arrive_whole_and_in_order() -> None:
    messages = [bytes([number]) * size for number, size in enumerate((1, 2 * CHUNK_BYTES + 5, CHUNK_BYTES, 7))]

    async def main(transport: Transport) -> Any:
        channel = BlobChannel(transport, 1 - transport.id)
        if transport.id == 0:
            return [await channel.receive_all() for _ in messages]
        return [channel.post(message) for message in messages]

    assert VirtualWorld(2).run(main) == messages


@pytest.mark.parametrize("pieces", [0, 1])
def test_a_rank_that_hangs_before_or_within_a_message_is_evicted(pieces: int) -> None:
    async def main(transport: Transport) -> Any:
        if transport.id == 0:
            patient: Any = Patient(transport)
            with pytest.raises(PeerLost, match="rank 1"):
                await BlobChannel(transport, 1, patient).receive_all()
            return patient.evicted
        channel = transport.channel(0, tags.BLOBS, HEADER_BYTES + CHUNK_BYTES)
        for _ in range(pieces):
            channel.send(Header(Kind.BLOB, nbytes=HEADER_BYTES + 10, count=10))
        await transport.wait([], None)

    assert VirtualWorld(2).run(main) == [1]
