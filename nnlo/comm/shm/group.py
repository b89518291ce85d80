"""Collectives among ranks of one host, through shared memory.

The collectives of a group are numbered as they start, in the same order on all ranks. Each rank puts its data into
shared memory and shows the others where it lies.

Exchanges with neighbours on one host, through shared memory.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import Averaging, Exchange, Neighbourhood, Waitable
from nnlo.comm.shm.collectives import (
    ShmAllGather,
    ShmAllocation,
    ShmBroadcast,
    ShmCollective,
    ShmMean,
    ShmNeighbourExchange,
    ShmShortMean,
    ShmShortSum,
    ShmSum,
)
from nnlo.comm.shm.host import HostEndpoint, collective_name
from nnlo.comm.shm.segments import Bytes, Payload
from nnlo.comm.shm.socket_link import RING
from nnlo.errors import ProtocolError
from nnlo.tensors.flat import ALIGNMENT

#: A message carries the number of its collective and, in higher bits, of the first that its sender has not finished.
NUMBER_BITS = 32
NUMBER = (1 << NUMBER_BITS) - 1
#: An allreduce in which each rank would have to read at most this many bytes of others is done without slices.
SHORT = 1 << 19


class GroupInbox:
    """Receives the messages of rank `place` of the group."""

    def __init__(self, group: SharedGroup, place: int) -> None:
        self._group, self._place = group, place

    def opened(self, memory: Bytes) -> None:
        raise ProtocolError("a group's ranks open no inbox")

    def rung(self, kind: int, payload: Payload, nbytes: int) -> None:
        self._group.heard(self._place, kind, np.asarray(payload), nbytes & NUMBER, nbytes >> NUMBER_BITS)

    def lost(self) -> None:
        self._group.lost.append(self._group.peers[self._place])


class SharedGroup(Averaging):
    """One rank's end of a group of `peers`, all on this host; `name` is the same on all of them."""

    def __init__(self, node: HostEndpoint, peers: Sequence[int], name: tuple[object, ...]) -> None:
        self.node, self.size, self.rank = node, len(peers), peers.index(node.rank)
        self.peers = tuple(peers)
        self.lost: list[int] = []
        self._name = collective_name(name, node.rank)
        self._links = [node.link(peer) for peer in peers if peer != node.rank]
        self._started = 0
        self._under_way: dict[int, ShmCollective] = {}
        self._shown: defaultdict[int, dict[tuple[int, int], Bytes]] = defaultdict(dict)
        self._finished_by = [0] * self.size
        self._lent: deque[tuple[int, Tensor]] = deque()
        self._free: defaultdict[tuple[torch.dtype, tuple[int, ...]], list[Tensor]] = defaultdict(list)
        for place, peer in enumerate(peers):
            if place != self.rank:
                node.listen(collective_name(name, peer), GroupInbox(self, place), peer)

    def allreduce(self, memory: Tensor) -> Waitable:
        kind = ShmSum if self.slices(memory.nbytes) else ShmShortSum
        return self._begin(kind(self, self._started, memory))

    def slices(self, nbytes: int) -> bool:
        return nbytes * (self.size - 1) > SHORT

    def average(self, memory: Tensor, samples: Sequence[int]) -> Waitable:
        return self._begin(ShmMean(self, self._started, memory, samples))

    def gather_and_average(self, record: Sequence[float], everyone: Tensor, memory: Tensor) -> Waitable:
        return self._begin(ShmShortMean(self, self._started, record, everyone, memory))

    def gather_all(self, mine: Tensor, everyone: Tensor) -> Waitable:
        return self._begin(ShmAllGather(self, self._started, mine, everyone))

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        return self._begin(ShmBroadcast(self, self._started, memory, root))

    def neighbours(self, mine: Tensor, heard: Sequence[int]) -> ShmNeighbourExchange:
        """Start an exchange with neighbours: this rank gets the `mine` of those in `heard` (ranks in the group)."""
        neighbours = ShmNeighbourExchange(self, self._started, mine, heard)
        self._begin(neighbours)
        return neighbours

    def common(self, nbytes: int) -> ShmAllocation:
        """Allocate memory on the first rank for all to use: it is the result's `memory` once that is ready."""
        common = ShmAllocation(self, self._started, nbytes)
        self._begin(common)
        return common

    def _begin(self, collective: ShmCollective) -> Waitable:
        self._under_way[collective.number] = collective
        self._started += 1
        collective.start()
        self._advance(collective)
        return collective

    def give_up(self) -> None:
        """Abandon the collectives in progress, which touch no memory from now on."""
        self._under_way.clear()

    def heard(self, place: int, kind: int, memory: Bytes, number: int, finished: int) -> None:
        """Rank `place` shows `memory` for collective `number`, and has finished all collectives before `finished`."""
        self._finished_by[place] = finished
        if number in self._under_way or number >= self._started:  # otherwise it was finished without this memory
            self._shown[number][kind, place] = memory
        if number in self._under_way:
            self._advance(self._under_way[number])

    def _advance(self, collective: ShmCollective) -> None:
        collective.advance()
        if collective.done:  # `ready` may raise, and this is called in the middle of any wait
            del self._under_way[collective.number]
            self._shown.pop(collective.number, None)

    @property
    def _finished(self) -> int:
        """The number of the first collective that is not finished; later ones may be finished already."""
        return min(self._under_way, default=self._started)

    def shown(self, kind: int, number: int) -> dict[int, Bytes]:
        """The memory that others have shown for a collective, by their ranks in the group."""
        return {place: memory for (of_kind, place), memory in self._shown[number].items() if of_kind == kind}

    def show(self, kind: int, number: int, memory: Tensor) -> None:
        """Tell all others where to read `memory`, which is shared."""
        found = self.node.segments.find(memory)
        assert found is not None
        segment, start = found
        words = RING.pack(kind, self._name, segment.number, start, self._finished << NUMBER_BITS | number)
        for link in self._links:
            link.say(words, segment)

    def lend(self, number: int, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
        """Shared memory of this type and shape, not reused until all ranks have finished the collective."""
        self._finished_by[self.rank] = self._finished
        while self._lent and self._lent[0][0] < min(self._finished_by):
            memory = self._lent.popleft()[1]
            self._free[memory.dtype, memory.shape].append(memory)
        if free := self._free[dtype, shape]:
            memory = free.pop()
        else:
            nbytes = math.prod(shape) * dtype.itemsize
            memory = self.node.storage(max(ALIGNMENT, nbytes))[:nbytes].view(dtype).view(shape)
        self._lent.append((number, memory))
        return memory


class SharedNeighbourhood(Neighbourhood):
    """All ranks of the group show their data, and each reads that of the neighbours in `heard`."""

    def __init__(self, group: SharedGroup, heard: Sequence[int]) -> None:
        self._group, self._heard = group, heard

    def exchange(self, mine: Tensor) -> Exchange:
        return self._group.neighbours(mine, self._heard)
