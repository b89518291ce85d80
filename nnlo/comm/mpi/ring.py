"""The collectives of long vectors between hosts, in which each step sends one segment and receives one.

MPI's non-blocking collectives know nothing of hosts, send whole vectors unless the ranks are a power of two, and may
send all messages at once, which overflows the queues of slow links.

A sum over H hosts is cut into pieces of H segments. The ranks of a host add a piece in shared memory. The first ranks
of the hosts pass each segment round their ring twice: to add it up, and to hand out the sum.
So a host sends 2 (H - 1) / H times the vector. Each element is summed once, in an order that only the sizes and the
placement decide, so all ranks and all runs get the same bits.

`nnlo.comm.sum_sizes` decides which sums take the ring. Very short vectors on few ranks take one `Ialltoall`, since each
round of MPI's own sum would wait behind the buckets. All others take `Iallreduce`, 16-bit types as float32.

A rank that shares no memory, as with `--transport mpi`, counts as a host. Encoded updates travel in segments by the
same rule, but between workers: a host does not add them first. A segment has up to 1 MiB. Under Open MPI without an
RDMA adapter, it travels in messages of 60 KiB, since longer ones wait for a handshake over TCP.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Condition, Waitable
from nnlo.comm.mpi.progress import MpiCollective, MpiRequest, ProgressEngine
from nnlo.comm.shm.group import SharedGroup
from nnlo.comm.sum_sizes import MAX_SEGMENT_BYTES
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


class RingCollectives:
    """One rank's end of these collectives on `comm`, whose ranks are `peers`; `name` is the same on all of them.

    Attributes:
        hosts: The ranks of each host. A rank that shares no memory is a host by itself.
        pipeline: Runs the pieces.
    """

    def __init__(self, comm: Any, peers: Sequence[int], engine: ProgressEngine, name: tuple[object, ...]) -> None:
        ranks_by_host: dict[int, list[int]] = {}
        for rank, peer in enumerate(peers):
            ranks_by_host.setdefault(engine.host_of.get(peer, peer), []).append(rank)
        self.hosts = list(ranks_by_host.values())
        self.pipeline = Pipeline(comm, frozenset(peers), engine)
        self._rank: int = comm.rank
        self._place = next(place for place, ranks in enumerate(self.hosts) if self._rank in ranks)
        self._local_peers = [peers[rank] for rank in self.hosts[self._place]]
        self._leaders = [ranks[0] for ranks in self.hosts]
        self._ranks = [rank for ranks in self.hosts for rank in ranks]
        self._host = engine.host
        self._name = name
        self._local_group: SharedGroup | None = None

    def all_reduce(self, memory: Tensor) -> Waitable:
        pieces = memory.view(-1).tensor_split(math.ceil(memory.nbytes / (len(self.hosts) * MAX_SEGMENT_BYTES)))
        add_up = self._sum_over_hosts if len(self._local_peers) == 1 else self._sum_over_ranks
        result = self.pipeline.add([partial(add_up, piece) for piece in pieces])
        result.wakes = self._rank != self._leaders[self._place]
        return result

    def all_gather_in_place(self, table: Tensor) -> Waitable:
        """See `CollectiveTransport`. The ring enters and leaves each host once."""
        pieces = [[columns[rank] for rank in self._ranks] for columns in _split_columns(table)]
        place = self._ranks.index(self._rank)
        return self.pipeline.add([partial(_pass_round, self._ranks, place, segments) for segments in pieces])

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        pieces = zip(_split_columns(outgoing), _split_columns(incoming), strict=True)
        return self.pipeline.add([partial(_exchange_pairwise, self._rank, *piece) for piece in pieces])

    def abandon(self) -> None:
        """Take no further step in any collective."""
        self.pipeline.clear()
        if self._local_group:
            self._local_group.abandon()

    def _sum_over_ranks(self, piece: Tensor, send_and_receive: SendRecv) -> Steps:
        if self._local_group is None:
            assert self._host is not None
            self._local_group = SharedGroup(self._host, self._local_peers, self._name)
        host_sum = self._local_group.sum_with_other_hosts(piece)
        if self._local_group.rank == 0:
            yield [Condition(host_sum.is_summed)]
            yield from self._sum_over_hosts(host_sum.total, send_and_receive)
            host_sum.hand_out()
        yield [host_sum]

    def _sum_over_hosts(self, piece: Tensor, send_and_receive: SendRecv) -> Steps:
        """A reduce-scatter, which leaves each host with the sum of the segment at its place, and an allgather."""
        place = self._place
        ahead, behind = _neighbours(self._leaders, place)
        segments = piece.tensor_split(len(self._leaders))
        arrays = [_as_bytes(segment) for segment in segments]
        room = torch.empty_like(segments[0])
        for step in range(1, len(segments)):
            own = segments[place - step - 1]
            term = room[: len(own)]
            yield send_and_receive(arrays[place - step], ahead, _as_bytes(term), behind)
            own.add_(term)
        yield from _pass_round(self._leaders, place, arrays, send_and_receive)


def _pass_round(ring: Sequence[int], place: int, segments: Sequence[Bytes], send_and_receive: SendRecv) -> Steps:
    """An allgather among the ranks of `ring`, each of which has the segment at its place."""
    ahead, behind = _neighbours(ring, place)
    for step in range(len(ring) - 1):
        yield send_and_receive(segments[place - step], ahead, segments[place - step - 1], behind)


def _exchange_pairwise(rank: int, outgoing: Bytes, incoming: Bytes, send_and_receive: SendRecv) -> Steps:
    incoming[rank] = outgoing[rank]
    ranks = range(len(outgoing))
    for distance in ranks[1:]:
        ahead, behind = _neighbours(ranks, rank, distance)
        yield send_and_receive(outgoing[ahead], ahead, incoming[behind], behind)


def _neighbours(ring: Sequence[int], place: int, distance: int = 1) -> tuple[int, int]:
    return ring[(place + distance) % len(ring)], ring[place - distance]


def _split_columns(table: Tensor) -> list[Bytes]:
    """Views that cover the table, and whose rows are segments."""
    return np.array_split(_as_bytes(table), math.ceil(table[0].nbytes / MAX_SEGMENT_BYTES), axis=1)


def _as_bytes(memory: Tensor) -> Bytes:
    return memory.view(torch.uint8).numpy()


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
    """Runs the ring's collectives on `comm` a few pieces at a time, and halts once any of the `peers` is lost.

    A piece is a generator. Each of its steps starts some transfers, and yields what the next step has to wait for.
    While one piece waits for a neighbour, the other pieces keep the link busy. All ranks add the same pieces in the
    same order, and the oldest piece is always open, so no rank waits for ever.
    """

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
