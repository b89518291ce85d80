"""Channels and collectives through MPI."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from nnlo.comm.base import Channel, SendRequest, Transport, Waitable
from nnlo.comm.messages import Header
from nnlo.comm.mpi.collectives import CollectiveLog
from nnlo.comm.mpi.large_messages import call_mpi, split_for_reduction
from nnlo.comm.mpi.progress import MpiRequest, ProgressEngine
from nnlo.comm.shm.channel import SENT
from nnlo.errors import PeerLost, ProtocolError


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
        message = memory.numpy().data[:nbytes]
        return start_send(self._motion, self._comm, message, self._rank, self.peer, self._tag, until_taken)

    def free(self) -> None:
        """Free the receive request."""
        self.request.Free()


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
