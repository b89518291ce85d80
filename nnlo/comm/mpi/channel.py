"""Point-to-point messages through MPI."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from nnlo.comm.base import Channel, SendRequest, SplitChannel, Transport
from nnlo.comm.messages import Header
from nnlo.comm.mpi.large_messages import call_mpi
from nnlo.comm.mpi.progress import MpiRequest, ProgressEngine
from nnlo.comm.shm.channel import SENT
from nnlo.errors import PeerLost, ProtocolError
from nnlo.tensors.flat import HEADER_BYTES, align_up

#: Messages of up to this many bytes are sent by a persistent request, which starts sooner but holds on to its memory.
MAX_PERSISTENT_BYTES = 1 << 20


@dataclass(slots=True)
class _PersistentSend:
    """A request of MPI that sends `nbytes` bytes of `memory` each time it is started, and the `last` such send."""

    memory: Tensor
    nbytes: int
    request: Any
    last: SendRequest = SENT


def start_send(
    engine: ProgressEngine, comm: Any, memory: Any, rank: int, peer: int, tag: int, until_taken: bool = False
) -> SendRequest:
    """Start sending `memory` to `peer`, which is `rank` of `comm`; a send to a lost peer is complete at once."""
    if peer in engine.liveness.lost:
        return SENT
    start = comm.Issend if until_taken else comm.Isend
    return engine.begin(MpiRequest(call_mpi(start, memory, rank, tag), peer, len(memory)))


class MpiChannel(Channel):
    """One end of a channel. The peer's messages arrive in `incoming` in their order, one for each `post_recv`."""

    def __init__(
        self, transport: Transport, comm: Any, engine: ProgressEngine, peer: int, tag: int, nbytes: int
    ) -> None:
        super().__init__(transport, peer, nbytes)
        self._comm = comm
        self._engine = engine
        self._tag = tag
        self.nbytes = nbytes
        self.is_posted = False
        self._arrived = False
        self.is_lost = peer in engine.liveness.lost
        self._rank = transport.peers.index(peer)
        self._received = self.incoming.numpy().data
        self.request = call_mpi(comm.Recv_init, self._received, self._rank, tag)
        self._persistent: _PersistentSend | None = None
        # A request that has failed is never started again.
        self._max_persistent = 0 if transport.is_fault_tolerant else MAX_PERSISTENT_BYTES

    @property
    def ready(self) -> bool:
        return self._arrived or self.is_lost

    def post_recv(self) -> None:
        if not self.is_lost:
            self.request.Start()
            self.is_posted = True

    def complete(self) -> None:
        self.is_posted = False
        self._arrived = True

    def lose(self) -> None:
        """Called if the peer is lost."""
        self.is_lost = True
        self.is_posted = False

    def recv_header(self) -> Header:
        if not self._arrived:
            raise PeerLost(self.peer) if self.is_lost else ProtocolError(f"no message from peer {self.peer} to take")
        self._arrived = False
        return Header.read(self._received)

    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        persistent = self._persistent
        if (
            until_taken
            or not HEADER_BYTES < nbytes <= self._max_persistent
            or (persistent and not persistent.last.ready)
        ):
            message = memory.numpy().data[:nbytes]
            return start_send(self._engine, self._comm, message, self._rank, self.peer, self._tag, until_taken)
        if persistent is None or persistent.memory is not memory or persistent.nbytes != nbytes:
            self._free_send()
            request = self._comm.Send_init(memory.numpy().data[:nbytes], self._rank, self._tag)
            persistent = self._persistent = _PersistentSend(memory, nbytes, request)
        persistent.request.Start()
        persistent.last = self._engine.begin(MpiRequest(persistent.request, self.peer, nbytes))
        return persistent.last

    def _free_send(self) -> None:
        if self._persistent:
            self._persistent.request.Free()
            self._persistent = None

    def cancel(self) -> None:
        """Cancel the receive, if one is posted."""
        if self.is_posted:
            self.request.Cancel()
            self.request.Wait()

    def free(self) -> None:
        """Free the requests of MPI."""
        self.request.Free()
        self._free_send()


class MpiSplitChannel(MpiChannel, SplitChannel):
    """A message is two of MPI: its head, then its body, which may be empty. See `Transport.split_channel`.

    Only the body is waited for. MPI matches messages in order, so the head has arrived by then.
    """

    def __init__(
        self,
        transport: Transport,
        comm: Any,
        engine: ProgressEngine,
        peer: int,
        tag: int,
        body: slice,
        target: Tensor | None,
    ) -> None:
        super().__init__(transport, comm, engine, peer, tag, align_up(body.stop) if target is None else body.start)
        self._body = body
        self.nbytes = body.stop
        self.request.Free()  # pending receives must not overlap
        self._head_request = comm.Recv_init(self._received[: body.start], self._rank, tag)
        target = self.incoming[body] if target is None else target
        self.request = call_mpi(comm.Recv_init, target.numpy().data, self._rank, tag)

    def post_recv(self) -> None:
        if not self.is_lost:
            self._head_request.Start()
        super().post_recv()

    def complete(self) -> None:
        self._head_request.Wait()
        super().complete()

    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        message = memory.numpy().data[:nbytes]
        return self._send_both(bytes(message[: self._body.start]), message[self._body], until_taken)

    def isend_parts(self, head: bytes, body: Tensor) -> SendRequest:
        return self._send_both(head, body.numpy().data, until_taken=False)

    def _send_both(self, head: bytes, body: memoryview, until_taken: bool) -> SendRequest:
        start_send(self._engine, self._comm, head, self._rank, self.peer, self._tag)
        return start_send(self._engine, self._comm, body, self._rank, self.peer, self._tag, until_taken)

    def cancel(self) -> None:
        if self.is_posted:
            self._head_request.Cancel()
            self._head_request.Wait()
        super().cancel()

    def free(self) -> None:
        self._head_request.Free()
        super().free()
