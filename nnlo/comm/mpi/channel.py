"""Channels and collectives through MPI."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from nnlo.comm.base import Channel, SendRequest, Transport, Waitable
from nnlo.comm.messages import Header
from nnlo.comm.mpi.collectives import CollectiveLog
from nnlo.comm.mpi.large_messages import call_mpi, split_for_reduction
from nnlo.comm.mpi.progress import MpiRequest, ProgressEngine
from nnlo.comm.shm.channel import SENT
from nnlo.errors import PeerLost, ProtocolError
from nnlo.tensors.flat import HEADER_BYTES

#: Messages of up to this many bytes are sent by a persistent request, which starts sooner but holds on to its memory.
SHORT = 1 << 20


@dataclass(slots=True)
class Persistent:
    """A request of MPI that sends `nbytes` bytes of `memory` each time it is started, and the `last` such send."""

    memory: Tensor
    nbytes: int
    request: Any
    last: SendRequest = SENT


def start_send(
    motion: ProgressEngine, comm: Any, memory: Any, rank: int, peer: int, tag: int, until_taken: bool = False
) -> SendRequest:
    """Start sending `memory` to `peer`, which is `rank` of `comm`; a send to a lost peer is complete at once."""
    if peer in motion.watch.lost:
        return SENT
    start = comm.Issend if until_taken else comm.Isend
    return motion.begin(MpiRequest(call_mpi(start, memory, rank, tag), peer))


class MpiChannel(Channel):
    """One end of a channel. The peer's messages arrive in `incoming` in their order, one for each `post`."""

    def __init__(
        self, transport: Transport, comm: Any, motion: ProgressEngine, peer: int, tag: int, nbytes: int
    ) -> None:
        super().__init__(transport, peer, nbytes)
        self._comm, self._motion, self._tag = comm, motion, tag
        self.posted = self._arrived = False
        self.gone = peer in motion.watch.lost
        self._rank = transport.peers.index(peer)
        self._received = self.incoming.numpy().data
        self.request = call_mpi(comm.Recv_init, self._received, self._rank, tag)
        self._persistent: Persistent | None = None
        self._short = 0 if transport.survives else SHORT  # a request that has failed is never started again

    @property
    def ready(self) -> bool:
        return self._arrived or self.gone

    def post(self) -> None:
        if not self.gone:
            self.request.Start()
            self.posted = True

    def complete(self) -> None:
        self.posted, self._arrived = False, True

    def lose(self) -> None:
        """Called if the peer is lost."""
        self.gone, self.posted = True, False

    def take(self) -> Header:
        if not self._arrived:
            raise PeerLost(self.peer) if self.gone else ProtocolError(f"no message from rank {self.peer} to take")
        self._arrived = False
        return Header.read(self._received)

    def send_written(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        kept = self._persistent
        if until_taken or not HEADER_BYTES < nbytes <= self._short or (kept and not kept.last.ready):
            message = memory.numpy().data[:nbytes]
            return start_send(self._motion, self._comm, message, self._rank, self.peer, self._tag, until_taken)
        if kept is None or kept.memory is not memory or kept.nbytes != nbytes:
            self._free_send()
            request = self._comm.Send_init(memory.numpy().data[:nbytes], self._rank, self._tag)
            kept = self._persistent = Persistent(memory, nbytes, request)
        kept.request.Start()
        kept.last = self._motion.begin(MpiRequest(kept.request, self.peer))
        return kept.last

    def _free_send(self) -> None:
        if self._persistent:
            self._persistent.request.Free()
            self._persistent = None

    def free(self) -> None:
        """Free the requests of MPI."""
        self.request.Free()
        self._free_send()


class _AllOf(Waitable):
    """Ready once all of `sources` are."""

    def __init__(self, sources: Sequence[Waitable]) -> None:
        self._sources = sources

    @property
    def ready(self) -> bool:
        return all(source.ready for source in self._sources)


class MpiGroup:
    """The collectives of a communicator. `in_place`: MPI.IN_PLACE."""

    def __init__(self, comm: Any, peers: Sequence[int], motion: ProgressEngine, in_place: Any) -> None:
        self.begun = CollectiveLog(comm, frozenset(peers), motion, in_place)
        self._in_place = in_place

    def allreduce(self, memory: Tensor) -> Waitable:
        pieces = split_for_reduction(memory)
        return _AllOf([self.begun.add("Iallreduce", self._in_place, piece.numpy()) for piece in pieces])

    def gather_all(self, mine: Tensor, everyone: Tensor) -> Waitable:
        return self.begun.add("Iallgather", mine.numpy(), everyone.numpy())

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        return self.begun.add("Ibcast", memory.numpy(), root)

    def give_up(self) -> None:
        """Abandon pending collectives, so that they touch no memory any more; this makes the communicator unusable."""
        self.begun.give_up()
