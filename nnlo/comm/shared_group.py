"""Collectives among ranks of one host, through shared memory.

The collectives of a group are numbered as they start, in the same order on all ranks. Each rank puts its data into
shared memory and shows the others where it lies. For an allreduce, the vector is cut into as many slices as there are
ranks: once all vectors are shown, each rank sums one slice, in rank order, and shows the sum; once all sums are shown,
every rank copies those of the others. So the result is the same on all ranks, bit for bit, and each element is read and
written only a few times. A short vector is summed whole by every rank, which saves the second round of messages.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict, deque
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import Exchange, Source
from nnlo.comm.link import RING, SHOWN, SUMMED
from nnlo.comm.node import Node, collective_name
from nnlo.comm.segments import Bytes, Payload
from nnlo.errors import PeerLost, ProtocolError
from nnlo.flat import ALIGNMENT
from nnlo.weighing import average

#: A message carries the number of its collective and, in higher bits, of the first that its sender has not finished.
NUMBER_BITS = 32
NUMBER = (1 << NUMBER_BITS) - 1
#: An allreduce in which each rank would have to read at most this many bytes of others is done without slices.
SHORT = 1 << 19


class Voice:
    """Receives the messages of rank `place` of the group."""

    def __init__(self, group: SharedGroup, place: int) -> None:
        self._group, self._place = group, place

    def opened(self, memory: Bytes) -> None:
        raise ProtocolError("a group's ranks open no inbox")

    def rung(self, kind: int, payload: Payload, nbytes: int) -> None:
        self._group.heard(self._place, kind, np.asarray(payload), nbytes & NUMBER, nbytes >> NUMBER_BITS)

    def lost(self) -> None:
        self._group.lost.append(self._group.peers[self._place])


class SharedGroup:
    """One rank's end of a group of `peers`, all on this host; `name` is the same on all of them."""

    def __init__(self, node: Node, peers: Sequence[int], name: tuple[object, ...]) -> None:
        self.node, self.size, self.rank = node, len(peers), peers.index(node.rank)
        self.peers = tuple(peers)
        self.lost: list[int] = []
        self._name = collective_name(name, node.rank)
        self._links = [node.link(peer) for peer in peers if peer != node.rank]
        self._started = 0
        self._under_way: dict[int, Collective] = {}
        self._shown: defaultdict[int, dict[tuple[int, int], Bytes]] = defaultdict(dict)
        self._finished_by = [0] * self.size
        self._lent: deque[tuple[int, Tensor]] = deque()
        self._free: defaultdict[tuple[torch.dtype, torch.Size], list[Tensor]] = defaultdict(list)
        for place, peer in enumerate(peers):
            if place != self.rank:
                node.listen(collective_name(name, peer), Voice(self, place), peer)

    def allreduce(self, memory: Tensor) -> Source:
        kind = Sum if self.slices(memory.nbytes) else ShortSum
        return self._begin(kind(self, self._started, memory))

    def slices(self, nbytes: int) -> bool:
        """Whether vectors of this size are summed slice by slice."""
        return nbytes * (self.size - 1) > SHORT

    def average(self, memory: Tensor, samples: Sequence[int]) -> Source:
        return self._begin(Mean(self, self._started, memory, samples))

    def gather_all(self, mine: Tensor, everyone: Tensor) -> Source:
        return self._begin(Gathering(self, self._started, mine, everyone))

    def broadcast(self, memory: Tensor, root: int) -> Source:
        return self._begin(Broadcast(self, self._started, memory, root))

    def neighbours(self, mine: Tensor, heard: Sequence[int]) -> Neighbours:
        """Start an exchange with neighbours: this rank gets the `mine` of those in `heard` (ranks in the group)."""
        neighbours = Neighbours(self, self._started, mine, heard)
        self._begin(neighbours)
        return neighbours

    def common(self, nbytes: int) -> Common:
        """Allocate memory on the first rank for all to use: it is the result's `memory` once that is ready."""
        common = Common(self, self._started, nbytes)
        self._begin(common)
        return common

    def _begin(self, collective: Collective) -> Source:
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

    def _advance(self, collective: Collective) -> None:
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

    def lend(self, number: int, like: Tensor) -> Tensor:
        """Shared memory with the type and shape of `like`, not reused until all ranks have finished the collective."""
        self._finished_by[self.rank] = self._finished
        while self._lent and self._lent[0][0] < min(self._finished_by):
            memory = self._lent.popleft()[1]
            self._free[memory.dtype, memory.shape].append(memory)
        if free := self._free[like.dtype, like.shape]:
            memory = free.pop()
        else:
            memory = self.node.storage(max(ALIGNMENT, like.nbytes))[: like.nbytes].view(like.dtype).view(like.shape)
        self._lent.append((number, memory))
        return memory


class Collective(Source):
    """Collective number `number` of a group; `done`: whether it is complete."""

    rings = True

    def __init__(self, group: SharedGroup, number: int) -> None:
        self.group, self.number, self.done = group, number, False

    @property
    def ready(self) -> bool:
        if self.group.lost and not self.done:
            raise PeerLost(self.group.lost[0])
        return self.done

    def lay_out(self, memory: Tensor) -> Tensor:
        """Show the others a copy of `memory`, and return it."""
        copy = self.group.lend(self.number, memory)
        copy.copy_(memory)
        self.group.show(SHOWN, self.number, copy)
        return copy

    def shown(self, kind: int) -> dict[int, Bytes]:
        return self.group.shown(kind, self.number)

    @abstractmethod
    def start(self) -> None:
        """Show the others this rank's data, if it contributes any."""

    @abstractmethod
    def advance(self) -> None:
        """Go as far as possible with what the others have shown."""


class Sum(Collective):
    """An allreduce: `memory` becomes the sum over the group."""

    def __init__(self, group: SharedGroup, number: int, memory: Tensor) -> None:
        super().__init__(group, number)
        self._memory = memory
        self._summed: Tensor | None = None
        self._slices = [slice(*bounds) for bounds in slices(memory.numel(), group.size)]

    def start(self) -> None:
        if self.group.node.segments.find(self._memory) is None:
            self.lay_out(self._memory)
        else:
            self.group.show(SHOWN, self.number, self._memory)

    def advance(self) -> None:
        everyone = self.group.size - 1
        if self._summed is None and len(shown := self.shown(SHOWN)) == everyone:
            self._summed = self._sum({place: like(memory, self._memory) for place, memory in shown.items()})
            self.group.show(SUMMED, self.number, self._summed)
        if self._summed is not None and len(sums := self.shown(SUMMED)) == everyone:
            for place, memory in sums.items():
                own = self._memory[self._slices[place]]
                own.copy_(like(memory, own))
            self.done = True

    def _sum(self, shown: dict[int, Tensor]) -> Tensor:
        """Replace this rank's slice, which no other reads, by the sum; returns a copy that they can read."""
        own = self._slices[self.group.rank]
        parts = [shown.get(place, self._memory)[own] for place in range(self.group.size)]
        mine = parts[self.group.rank]
        copy = self.group.lend(self.number, mine)
        self.combine(parts, mine, copy)
        return copy

    def combine(self, parts: Sequence[Tensor], mine: Tensor, copy: Tensor) -> None:
        """Write the sum of `parts` to `mine`, which is among them, and to `copy`."""
        mine.copy_(sum_into(copy, parts))


class Mean(Sum):
    """`memory` becomes the mean over the group, weighted by the ranks' `samples`."""

    def __init__(self, group: SharedGroup, number: int, memory: Tensor, samples: Sequence[int]) -> None:
        super().__init__(group, number, memory)
        self._samples = samples

    def combine(self, parts: Sequence[Tensor], mine: Tensor, copy: Tensor) -> None:
        average(parts, self._samples, mine, copy)


class ShortSum(Collective):
    """An allreduce in which every rank sums the whole `memory`."""

    def __init__(self, group: SharedGroup, number: int, memory: Tensor) -> None:
        super().__init__(group, number)
        self._memory = memory

    def start(self) -> None:
        self._own = self.lay_out(self._memory)

    def advance(self) -> None:
        if len(shown := self.shown(SHOWN)) == self.group.size - 1:
            parts = {place: like(memory, self._memory) for place, memory in shown.items()}
            sum_into(self._memory, [parts.get(place, self._own) for place in range(self.group.size)])
            self.done = True


class Gathering(Collective):
    """An allgather: each row of `everyone` becomes one rank's `mine`."""

    def __init__(self, group: SharedGroup, number: int, mine: Tensor, everyone: Tensor) -> None:
        super().__init__(group, number)
        self._mine, self._everyone = mine, everyone

    def start(self) -> None:
        self.lay_out(self._mine)

    def advance(self) -> None:
        if len(shown := self.shown(SHOWN)) == self.group.size - 1:
            self._everyone[self.group.rank].copy_(self._mine)
            for place, memory in shown.items():
                self._everyone[place].copy_(like(memory, self._mine))
            self.done = True


class Neighbours(Collective, Exchange):
    """An exchange with neighbours. The values lie in their memory, valid until this rank starts another collective."""

    def __init__(self, group: SharedGroup, number: int, mine: Tensor, heard: Sequence[int]) -> None:
        super().__init__(group, number)
        self._mine, self._heard = mine, heard
        self._values: list[Tensor] = []

    def start(self) -> None:
        self.lay_out(self._mine)

    def advance(self) -> None:
        shown = self.shown(SHOWN)
        if not self.done and all(place in shown for place in self._heard):
            self._values = [like(shown[place], self._mine) for place in self._heard]
            self.done = True

    def values(self) -> list[Tensor]:
        return self._values


class Broadcast(Collective):
    """`memory` becomes that of rank `root`."""

    def __init__(self, group: SharedGroup, number: int, memory: Tensor, root: int) -> None:
        super().__init__(group, number)
        self._memory, self._root = memory, root

    def start(self) -> None:
        if self._root == self.group.rank:
            self.lay_out(self._memory)
            self.done = True

    def advance(self) -> None:
        if not self.done and self._root in (shown := self.shown(SHOWN)):
            self._memory.copy_(like(shown[self._root], self._memory))
            self.done = True


class Common(Collective):
    """`memory`, uint8 of shape (nbytes,), is allocated by the first rank; all ranks may read and write it at any time.

    The others show something too, so that a rank that has heard from all of them knows that it is connected to each.
    """

    def __init__(self, group: SharedGroup, number: int, nbytes: int) -> None:
        super().__init__(group, number)
        self.memory = torch.zeros(0, dtype=torch.uint8)
        self._nbytes = nbytes

    def start(self) -> None:
        if self.group.rank == 0:
            self.memory = self.group.node.storage(self._nbytes)
            self.group.show(SHOWN, self.number, self.memory)
        else:
            self.lay_out(self.memory)

    def advance(self) -> None:
        if len(shown := self.shown(SHOWN)) == self.group.size - 1:
            if self.group.rank:
                self.memory = torch.from_numpy(shown[0][: self._nbytes])
            self.done = True


def sum_into(out: Tensor, parts: Sequence[Tensor]) -> Tensor:
    """Replace `out`, which is none of `parts`, with their sum, added in their order."""
    if len(parts) == 1:
        return out.copy_(parts[0])
    torch.add(parts[0], parts[1], out=out)
    for part in parts[2:]:
        out.add_(part)
    return out


def like(memory: Bytes, tensor: Tensor) -> Tensor:
    """The first bytes of `memory` as a tensor with the type and shape of `tensor`."""
    if tensor.ndim == 1 and (count := tensor.numel()):  # one call of torch instead of three
        return torch.frombuffer(memory, dtype=tensor.dtype, count=count)
    return torch.from_numpy(memory[: tensor.nbytes]).view(tensor.dtype).view(tensor.shape)


def slices(count: int, ranks: int) -> list[tuple[int, int]]:
    """Bounds of nearly equal slices of `count` elements; each starts at a cache line if the elements are float32."""
    line = ALIGNMENT // torch.float32.itemsize
    ends = [min(count, -(-count * place // ranks // line) * line) for place in range(ranks)] + [count]
    return list(pairwise(ends))
