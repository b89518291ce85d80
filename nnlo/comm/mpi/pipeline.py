"""Runs collectives that consist of point-to-point messages, a few pieces at a time.

A piece is a generator. Each of its steps starts some transfers, and yields what the next step has to wait for. While
one piece waits for a neighbour, the others keep the link busy. All ranks add the same pieces in the same order, and the
oldest is always open, so none waits for ever.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

from nnlo.comm import tags
from nnlo.comm.base import Waitable
from nnlo.comm.mpi.progress import MpiCollective, MpiRequest, ProgressEngine
from nnlo.errors import PeerLost
from nnlo.tensors.rows import Bytes

#: The most pieces that are open at a time. Each has a segment in flight, which keeps the link busy between two polls.
OPEN_PIECES = 16
#: Over TCP, Open MPI sends a longer message only after a handshake, whose answer waits behind the receiver's own data.
#: So a segment travels in messages of this size there. Elsewhere it goes whole, which takes a fraction of the CPU time.
EAGER_BYTES = 60 << 10

#: Starts to send the first array to a rank, and to receive the second from a rank.
SendRecv = Callable[[Bytes, int, Bytes, int], Sequence[Waitable]]
Steps = Iterator[Sequence[Waitable]]
Piece = Callable[[SendRecv], Steps]


@dataclass(slots=True)
class _Lane:
    """The state of a piece: `awaited` is None after its last step, and `result` is set if it ends its collective."""

    steps: Steps
    awaited: Sequence[Waitable] | None = ()
    result: MpiCollective | None = None

    def advance(self) -> None:
        while self.awaited is not None and all(source.ready for source in self.awaited):
            self.awaited = next(self.steps, None)


class Pipeline:
    """The pieces of the collectives on `comm`, whose ranks are `peers`. It halts once one of them is lost."""

    def __init__(self, comm: Any, peers: frozenset[int], engine: ProgressEngine) -> None:
        self._comm = comm
        self._peers = peers
        self._engine = engine
        self._added = 0
        self._waiting = deque[_Lane]()
        self._open = deque[_Lane]()
        self._receives: dict[int, list[MpiRequest]] = {}  # those of the last step, by tag
        self._destinations: set[int] = set()

    def add(self, pieces: Sequence[Piece]) -> Waitable:
        """Start a collective that consists of these pieces."""
        for piece in pieces:
            tag = tags.FIRST_PIECE + self._added % OPEN_PIECES
            self._waiting.append(_Lane(piece(partial(self._send_and_receive, tag))))
            self._added += 1
        result = MpiCollective(None, self._engine.liveness, self._comm, self._peers)
        self._waiting[-1].result = result
        self._engine.pipelines.add(self._advance)
        self._advance()
        return result

    def _advance(self) -> None:
        liveness = self._engine.liveness
        try:
            if self._peers.isdisjoint(liveness.lost):
                self._take_steps()
        except (PeerLost, *liveness.errors):  # MPI refuses a transfer if it knows already that a rank has died
            liveness.poll_failures()
            if self._peers.isdisjoint(liveness.lost):
                raise
        if not (self._open and self._peers.isdisjoint(liveness.lost)):
            self.clear()

    def _take_steps(self) -> None:
        """Pieces close in their order, so that a tag is free when the next piece with that tag opens."""
        for lane in self._open:
            lane.advance()
        while self._open and self._open[0].awaited is None:
            if result := self._open.popleft().result:
                result.complete()
        while self._waiting and len(self._open) < OPEN_PIECES:
            self._open.append(self._waiting.popleft())
            self._open[-1].advance()

    def _send_and_receive(self, tag: int, sent: Bytes, to: int, received: Bytes, source: int) -> list[MpiRequest]:
        self._destinations.add(to)
        self._receives[tag] = [self._start(self._comm.Irecv, part, source, tag) for part in self._split(received)]
        return self._receives[tag] + [self._start(self._comm.Isend, part, to, tag) for part in self._split(sent)]

    def _split(self, segment: Bytes) -> list[Bytes]:
        if not self._engine.is_open_mpi_over_tcp:
            return [segment]
        return [segment[start : start + EAGER_BYTES] for start in range(0, len(segment), EAGER_BYTES)]

    def _start(self, method: Callable[..., Any], memory: Bytes | bytes, rank: int, tag: int) -> MpiRequest:
        request = method(memory, rank, tag)
        return self._engine.begin(MpiCollective(request, self._engine.liveness, self._comm, self._peers, [memory]))

    def clear(self) -> None:
        """Drop all pieces. Transfers that have started remain with the engine."""
        self._waiting.clear()
        self._open.clear()
        self._engine.pipelines.discard(self._advance)

    def cancel(self) -> None:
        """Give up all collectives, after an error. The engine's requests end once the others discard their messages.

        A last, synchronous message follows all others to each rank. So none is left for a later communicator to match.
        """
        self.clear()
        for receive in chain.from_iterable(self._receives.values()):
            if receive.is_posted:
                receive.request.Cancel()
        self._receives.clear()
        while self._destinations:
            self._start(self._comm.Issend, b"", self._destinations.pop(), tags.FIRST_PIECE + OPEN_PIECES)
