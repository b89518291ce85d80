"""Point-to-point messages through MPI."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from nnlo.comm.base import SENT, Channel, SendRequest, SplitChannel, Transport
from nnlo.comm.messages import Header
from nnlo.comm.mpi.large_messages import call_mpi
from nnlo.comm.mpi.progress import MpiRequest, ProgressEngine
from nnlo.comm.mpi.segments import WITHDRAWN, MultipartSend, SegmentOutbox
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
    """One end of a channel. The peer's messages arrive in `incoming` in their order, one for each `post_recv`.

    With an `outbox`, a message travels in several parts, each of which is a message of MPI. MPI matches them in
    order, but a short part may be complete long before a long one ahead of it. The message is ready once all are.

    Attributes:
        request: The receive that the engine polls: that of the last part, and then of any that is still under way.
    """

    def __init__(
        self,
        transport: Transport,
        comm: Any,
        engine: ProgressEngine,
        peer: int,
        tag: int,
        nbytes: int,
        outbox: SegmentOutbox | None = None,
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
        self._outbox = outbox
        self.is_segmented = outbox is not None
        self._receives = [call_mpi(comm.Recv_init, part, self._rank, tag) for part in self._list_parts_to_receive()]
        if outbox and outbox.is_reversed:
            self.sends_ahead = True
            self._receives.reverse()
        self.request = self._receives[-1]
        self._unfinished: list[Any] = []  # the receives ahead of `request` that are not known to be complete
        self._persistent: _PersistentSend | None = None
        # A request that has failed is never started again.
        self._max_persistent = 0 if transport.is_fault_tolerant else MAX_PERSISTENT_BYTES

    def _list_parts_to_receive(self) -> list[memoryview]:
        return self._cut(self._received)

    def _cut(self, memory: memoryview) -> list[memoryview]:
        return self._outbox.cut(memory) if self._outbox else [memory]

    @property
    def ready(self) -> bool:
        return self._arrived or self.is_lost

    def post_recv(self) -> None:
        if not self.is_lost:
            for request in self._receives:
                request.Start()
            *self._unfinished, self.request = self._receives
            self.is_posted = True

    def complete(self) -> None:
        """Called once `request` is complete. This must not wait for the other parts, whose sender may be silent."""
        while self._unfinished:
            self.request = self._unfinished.pop()
            if not self._test_part():
                return
        if self.sends_ahead and self._received[: len(WITHDRAWN)] == WITHDRAWN:
            self.post_recv()
            return
        self.is_posted = False
        self._arrived = True

    def _test_part(self) -> bool:
        """Whether `request` is complete; False if the peer has died while it sent that part."""
        liveness = self._engine.liveness
        try:
            return bool(self.request.Test())
        except liveness.errors:
            liveness.poll_failures()
            if not self.is_lost:
                raise
            return False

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
        if self._outbox:
            return self._outbox.send(self._cut(memory.numpy().data[:nbytes]))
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

    def send_ahead(self, memory: Tensor, start: int) -> SendRequest:
        assert self._outbox is not None
        return self._outbox.send_ahead(memory.numpy().data, start)

    def withdraw(self) -> None:
        if self._outbox:
            self._outbox.withdraw(len(self._receives))

    def _free_send(self) -> None:
        if self._persistent:
            self._persistent.request.Free()
            self._persistent = None

    def cancel(self) -> None:
        """Cancel the receive, if one is posted."""
        if self.is_posted:
            for request in [*self._unfinished, self.request]:
                request.Cancel()
                request.Wait()

    def free(self) -> None:
        for request in self._receives:
            request.Free()
        self._free_send()


class MpiSplitChannel(MpiChannel, SplitChannel):
    """A channel whose messages have a head and then a body, which may be empty. See `Transport.split_channel`."""

    def __init__(
        self,
        transport: Transport,
        comm: Any,
        engine: ProgressEngine,
        peer: int,
        tag: int,
        body: slice,
        target: Tensor | None,
        outbox: SegmentOutbox | None,
    ) -> None:
        self._body = body
        self._target = target
        nbytes = align_up(body.stop) if target is None else body.start
        super().__init__(transport, comm, engine, peer, tag, nbytes, outbox)
        self.nbytes = body.stop

    def _list_parts_to_receive(self) -> list[memoryview]:
        target = self.incoming[self._body] if self._target is None else self._target
        return [self._received[: self._body.start], *self._cut(target.numpy().data)]

    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        message = memory.numpy().data[:nbytes]
        return self._send_both(bytes(message[: self._body.start]), message[self._body], until_taken)

    def isend_parts(self, head: bytes, body: Tensor) -> SendRequest:
        return self._send_both(head, body.numpy().data, until_taken=False)

    def _send_both(self, head: bytes, body: memoryview, until_taken: bool) -> SendRequest:
        if self._outbox:
            return self._outbox.send([head, *self._cut(body)])
        message = MultipartSend(2)
        message.started = [
            start_send(self._engine, self._comm, head, self._rank, self.peer, self._tag),
            start_send(self._engine, self._comm, body, self._rank, self.peer, self._tag, until_taken),
        ]
        return message
