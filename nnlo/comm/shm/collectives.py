"""What each collective of a `SharedGroup` shows the other ranks, and what it does with their memory.

For an allreduce, the vector is cut into as many slices as there are ranks: once all vectors are shown, each rank sums
one slice, in rank order, and shows the sum; once all sums are shown, every rank copies those of the others. So the
result is the same on all ranks, bit for bit, and each element is read and written only a few times. A short vector is
summed whole by every rank, which saves the second round of messages.
"""

from __future__ import annotations

import struct
from abc import abstractmethod
from collections.abc import Sequence
from itertools import pairwise
from typing import Protocol

import torch
from torch import Tensor

from nnlo.comm.base import Exchange, Waitable
from nnlo.comm.shm.host import HostEndpoint
from nnlo.comm.shm.segments import Bytes
from nnlo.comm.shm.socket_link import SHOWN, SUMMED
from nnlo.errors import PeerLost
from nnlo.tensors.flat import ALIGNMENT
from nnlo.tensors.ops import average


class GroupMemory(Protocol):
    """What a collective needs of its group; `SharedGroup` implements and explains it."""

    node: HostEndpoint
    rank: int
    size: int
    lost: list[int]

    def lend(self, number: int, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor: ...

    def show(self, kind: int, number: int, memory: Tensor) -> None: ...

    def shown(self, kind: int, number: int) -> dict[int, Bytes]: ...


class ShmCollective(Waitable):
    """Collective number `number` of a group; `done`: whether it is complete."""

    rings = True

    def __init__(self, group: GroupMemory, number: int) -> None:
        self.group, self.number, self.done = group, number, False

    @property
    def ready(self) -> bool:
        if self.group.lost and not self.done:
            raise PeerLost(self.group.lost[0])
        return self.done

    def lay_out(self, memory: Tensor) -> Tensor:
        """Show the others a copy of `memory`, and return it."""
        copy = self.group.lend(self.number, memory.dtype, memory.shape)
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


class ShmSum(ShmCollective):
    """An allreduce: `memory` becomes the sum over the group."""

    def __init__(self, group: GroupMemory, number: int, memory: Tensor) -> None:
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
        copy = self.group.lend(self.number, mine.dtype, mine.shape)
        self.combine(parts, mine, copy)
        return copy

    def combine(self, parts: Sequence[Tensor], mine: Tensor, copy: Tensor) -> None:
        """Write the sum of `parts` to `mine`, which is among them, and to `copy`."""
        mine.copy_(sum_into(copy, parts))


class ShmMean(ShmSum):
    """`memory` becomes the mean over the group, weighted by the ranks' `samples`."""

    def __init__(self, group: GroupMemory, number: int, memory: Tensor, samples: Sequence[int]) -> None:
        super().__init__(group, number, memory)
        self._samples = samples

    def combine(self, parts: Sequence[Tensor], mine: Tensor, copy: Tensor) -> None:
        average(parts, self._samples, mine, copy)


class ShmShortSum(ShmCollective):
    """An allreduce in which every rank sums the whole `memory`."""

    def __init__(self, group: GroupMemory, number: int, memory: Tensor) -> None:
        super().__init__(group, number)
        self._memory = memory

    def start(self) -> None:
        self._own = self.lay_out(self._memory)

    def advance(self) -> None:
        if len(shown := self.shown(SHOWN)) == self.group.size - 1:
            parts = {place: like(memory, self._memory) for place, memory in shown.items()}
            sum_into(self._memory, [parts.get(place, self._own) for place in range(self.group.size)])
            self.done = True


class ShmShortMean(ShmCollective):
    """`Averaging.gather_and_average`: each rank shows its record, followed by its vector, and averages all vectors."""

    def __init__(
        self, group: GroupMemory, number: int, record: Sequence[float], everyone: Tensor, memory: Tensor
    ) -> None:
        super().__init__(group, number)
        self._record, self._everyone, self._memory = struct.pack(f"{len(record)}d", *record), everyone, memory

    def start(self) -> None:
        head = len(self._record)
        room = self.group.lend(self.number, torch.uint8, (head + self._memory.nbytes,))
        self._own = room.numpy()
        self._own.data[:head] = self._record
        self._vector = like(self._own[head:], self._memory).copy_(self._memory)
        self.group.show(SHOWN, self.number, room)

    def advance(self) -> None:
        if len(shown := self.shown(SHOWN)) < self.group.size - 1:
            return
        head, parts = len(self._record), [shown.get(place, self._own) for place in range(self.group.size)]
        records = [part.data[:head] for part in parts]
        self._everyone.numpy().data.cast("B")[:] = b"".join(records)
        if any(samples := [int(record.cast("d")[0]) for record in records]):
            vectors = [self._vector if part is self._own else like(part[head:], self._memory) for part in parts]
            average(vectors, samples, self._memory, self._memory)
        self.done = True


class ShmAllGather(ShmCollective):
    """An allgather: each row of `everyone` becomes one rank's `mine`."""

    def __init__(self, group: GroupMemory, number: int, mine: Tensor, everyone: Tensor) -> None:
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


class ShmNeighbourExchange(ShmCollective, Exchange):
    """An exchange with neighbours. The values lie in their memory, valid until this rank starts another collective."""

    def __init__(self, group: GroupMemory, number: int, mine: Tensor, heard: Sequence[int]) -> None:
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


class ShmBroadcast(ShmCollective):
    """`memory` becomes that of rank `root`."""

    def __init__(self, group: GroupMemory, number: int, memory: Tensor, root: int) -> None:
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


class ShmAllocation(ShmCollective):
    """`memory`, uint8 of shape (nbytes,), is allocated by the first rank; all ranks may read and write it at any time.

    The others show something too, so that a rank that has heard from all of them knows that it is connected to each.
    """

    def __init__(self, group: GroupMemory, number: int, nbytes: int) -> None:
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
