"""An allgather through the first rank of a group, which tolerates lost ranks; MPI's collectives do not."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from nnlo.comm.backoff import Backoff
from nnlo.comm.base import SendRequest
from nnlo.comm.mpi.large_messages import call_mpi
from nnlo.comm.tags import GATHERED
from nnlo.errors import PeerLost

if TYPE_CHECKING:
    from nnlo.comm.mpi.transport import MpiTransport


class FaultTolerantAllGather:
    """One rank's end of the allgather."""

    def __init__(self, transport: MpiTransport) -> None:
        self._transport, self._watch = transport, transport.motion.watch

    def of(self, data: bytes) -> list[bytes]:
        """Every rank's `data`, in the order of the group, but for lost ranks. Raises PeerLost if the first one is."""
        first, *others = self._transport.peers
        if self._transport.id == first:
            told = [data, *(self._received(peer) for peer in others)]
            everything = framed([one for one in told if one is not None])
            self._sent(everything, others)
            return unframed(everything)
        self._sent(data, [first])
        found = self._received(first)
        if found is None:
            raise PeerLost(first)
        return unframed(found)

    def leave(self) -> None:
        """A last allgather before the ranks exit: the first one stays until the others have received its result."""
        self.of(b"")
        first, *others = self._transport.peers
        if self._transport.id != first:
            self._sent(b"", [first])
        for peer in others if self._transport.id == first else ():
            self._received(peer)

    def _sent(self, data: bytes, peers: Sequence[int]) -> None:
        sends: list[SendRequest] = []
        for peer in peers:
            for part in (np.array([len(data)]).view(np.uint8), np.frombuffer(data, np.uint8)):
                sends.append(self._transport.start_send(part, peer, GATHERED))
        self.see_out(sends)

    def see_out(self, sends: Sequence[SendRequest]) -> None:
        """Wait until these sends are complete."""
        patience = Backoff(self._transport.spin)
        while not all(send.ready for send in sends):
            self._rest(patience)

    def see_all_out(self) -> None:
        """Wait until all sends of this rank are complete, and all collectives that still can be."""
        patience = Backoff(self._transport.spin)
        while self._transport.motion.under_way:
            self._rest(patience)

    def _received(self, peer: int) -> bytes | None:
        """The next message from that rank; None if it is lost."""
        size = np.zeros(1, np.int64)
        if not self._fills(size.view(np.uint8), peer):
            return None
        data = np.zeros(int(size[0]), np.uint8)
        return data.tobytes() if self._fills(data, peer) else None

    def _fills(self, memory: np.ndarray[tuple[int], np.dtype[np.uint8]], peer: int) -> bool:
        """Receive a message from that rank into `memory`; False if it is lost."""
        patience = Backoff(self._transport.spin)
        request = call_mpi(self._transport.comm.Irecv, memory, self._transport.peers.index(peer), GATHERED)
        while True:
            gone = peer in self._watch.lost  # all that it sent before has arrived by now
            try:
                if request.Test():
                    return True
            except self._watch.errors:
                if not (self._watch.look() or self._watch.lost):
                    raise
                return False  # MPI reports this only once; afterwards the request counts as complete
            if gone:
                return False
            self._rest(patience)

    def _rest(self, patience: Backoff) -> None:
        patience.pause()
        self._transport.motion.progress()
        self._watch.check()


def framed(parts: Sequence[bytes]) -> bytes:
    """Pack byte strings into one: their number and their lengths as int64, then the strings themselves."""
    return np.array([len(parts), *map(len, parts)], dtype=np.int64).tobytes() + b"".join(parts)


def unframed(text: bytes) -> list[bytes]:
    count = int(np.frombuffer(text, np.int64, 1)[0])
    sizes = np.frombuffer(text, np.int64, count, offset=8)
    ends = 8 * (1 + count) + np.concatenate(([0], np.cumsum(sizes, dtype=np.int64)))
    return [text[start:end] for start, end in pairwise(ends.tolist())]
