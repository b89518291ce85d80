"""What each collective of a `SharedGroup` publishes, and what it does with their memory.

For an allreduce, the vector is cut into as many slices as there are ranks. Once all vectors are published, each rank
sums one slice, in rank order, and publishes the sum; then every rank copies the sums of the others. So the result is
the same on all ranks, bit for bit, and each element is read and written only a few times. A short vector is summed
whole by every rank, which saves the second round of messages.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Protocol

import torch
from torch import Tensor

from nnlo.comm.base import SharedParts, Waitable
from nnlo.comm.shm.host import HostEndpoint
from nnlo.comm.shm.socket_link import COPIED, PUBLISHED, SUMMED, TOTAL
from nnlo.errors import PeerLost
from nnlo.tensors.flat import ALIGNMENT
from nnlo.tensors.ops import write_weighted_mean
from nnlo.tensors.rows import Bytes


class GroupMemory(Protocol):
    """What a collective needs of its group; `SharedGroup` implements and explains it."""

    host: HostEndpoint
    rank: int
    size: int
    lost: list[int]

    def borrow(self, number: int, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor: ...

    def publish(self, kind: int, number: int, memory: Tensor, to_first: bool = False) -> None: ...

    def published(self, kind: int, number: int) -> dict[int, Bytes]: ...


class ShmCollective(Waitable):
    """Collective number `number` of a group; `done`: whether it is complete. Creating it publishes this rank's data."""

    wakes = True

    def __init__(self, group: GroupMemory, number: int) -> None:
        self.group = group
        self.number = number
        self.done = False

    @property
    def ready(self) -> bool:
        if self.group.lost and not self.done:
            raise PeerLost(self.group.lost[0])
        return self.done

    def publish_copy(self, memory: Tensor) -> Tensor:
        """Publish a copy of `memory`, and return it."""
        copy = self.group.borrow(self.number, memory.dtype, memory.shape)
        copy.copy_(memory)
        self.group.publish(PUBLISHED, self.number, copy)
        return copy

    def publish_in_place(self, memory: Tensor) -> Tensor:
        """Publish `memory` itself if it is shared, else a copy; returns what was published."""
        if self.group.host.segments.find(memory) is None:
            return self.publish_copy(memory)
        self.group.publish(PUBLISHED, self.number, memory)
        return memory

    def published(self, kind: int) -> dict[int, Bytes]:
        """What the others have published for this collective, by their ranks in the group."""
        return self.group.published(kind, self.number)

    @abstractmethod
    def advance(self) -> None:
        """Go as far as possible with what the others have published."""


class ShmSum(ShmCollective):
    """An allreduce: `memory` becomes the sum over the group."""

    def __init__(self, group: GroupMemory, number: int, memory: Tensor) -> None:
        super().__init__(group, number)
        self._memory = memory
        self._summed: Tensor | None = None
        self._slices = [slice(*bounds) for bounds in slice_bounds(memory.numel(), group.size)]
        self.publish_in_place(memory)

    def advance(self) -> None:
        others = self.group.size - 1
        if self._summed is None and len(published := self.published(PUBLISHED)) == others:
            vectors = {rank: _view_like(memory, self._memory) for rank, memory in published.items()}
            parts = [vectors.get(rank, self._memory)[self._slices[self.group.rank]] for rank in range(self.group.size)]
            local = parts[self.group.rank]  # which no other rank reads; they get a copy of the sum
            self._summed = self.group.borrow(self.number, local.dtype, local.shape)
            self.combine(parts, local, self._summed)
            self.group.publish(SUMMED, self.number, self._summed)
        if self._summed is not None and len(sums := self.published(SUMMED)) == others:
            for rank, memory in sums.items():
                own = self._memory[self._slices[rank]]
                own.copy_(_view_like(memory, own))
            self.done = True

    def combine(self, parts: Sequence[Tensor], local: Tensor, copy: Tensor) -> None:
        """Write the sum of `parts` to `local`, which is among them, and to `copy`."""
        local.copy_(sum_into(copy, parts))


class ShmMean(ShmSum):
    """`memory` becomes the mean over the group, weighted by the ranks' `samples`."""

    def __init__(self, group: GroupMemory, number: int, memory: Tensor, samples: Sequence[int]) -> None:
        super().__init__(group, number, memory)
        self._samples = samples

    def combine(self, parts: Sequence[Tensor], local: Tensor, copy: Tensor) -> None:
        write_weighted_mean(parts, self._samples, local, copy)


class ShmHostSum(ShmCollective):
    """This host's part in a sum of `memory` over several hosts.

    Each rank adds one slice of all vectors to that of the first rank, which is `total`. Once `is_summed`, the first
    rank adds what the other hosts have, and calls `hand_out`. It is done when the others have copied the result.
    """

    def __init__(self, group: GroupMemory, number: int, memory: Tensor) -> None:
        super().__init__(group, number)
        self._memory = memory
        self._has_added = False
        self.total = self._shared = self.publish_in_place(memory)

    def advance(self) -> None:
        group = self.group
        if not self._has_added and len(published := self.published(PUBLISHED)) == group.size - 1:
            vectors = {rank: _view_like(memory, self._memory) for rank, memory in published.items()}
            own = slice(*slice_bounds(self._memory.numel(), group.size)[group.rank])
            self.total, *terms = (vectors.get(rank, self._shared) for rank in range(group.size))
            for term in terms:
                self.total[own].add_(term[own])
            self._has_added = True
            if group.rank:
                group.publish(SUMMED, self.number, self._shared, to_first=True)
        if group.rank == 0:
            self.done = len(self.published(COPIED)) == group.size - 1
        elif self.published(TOTAL):
            self._memory.copy_(self.total)
            group.publish(COPIED, self.number, self._shared, to_first=True)
            self.done = True

    def is_summed(self) -> bool:
        """On the first rank, whether `total` is the sum over this host."""
        return len(self.published(SUMMED)) == self.group.size - 1

    def hand_out(self) -> None:
        """On the first rank, make `total` the result of all ranks."""
        self.group.publish(TOTAL, self.number, self.total)
        self._memory.copy_(self.total)


class ShmShortSum(ShmCollective):
    """An allreduce in which every rank sums the whole `memory`."""

    def __init__(self, group: GroupMemory, number: int, memory: Tensor) -> None:
        super().__init__(group, number)
        self._memory = memory
        self._own = self.publish_copy(memory)

    def advance(self) -> None:
        if len(published := self.published(PUBLISHED)) == self.group.size - 1:
            parts = {rank: _view_like(memory, self._memory) for rank, memory in published.items()}
            sum_into(self._memory, [parts.get(rank, self._own) for rank in range(self.group.size)])
            self.done = True


class ShmParts(ShmCollective, SharedParts):
    """Each rank publishes `nbytes` bytes that `write` has filled, and the others read them where they lie."""

    def __init__(self, group: GroupMemory, number: int, nbytes: int, write: Callable[[Bytes], None]) -> None:
        super().__init__(group, number)
        self._room = group.borrow(number, torch.uint8, (nbytes,))
        self._own = self._room.numpy()
        write(self._own)
        group.publish(PUBLISHED, number, self._room)

    def advance(self) -> None:
        if len(published := self.published(PUBLISHED)) == self.group.size - 1:
            self.parts = [published.get(rank, self._own) for rank in range(self.group.size)]
            self.done = True


class ShmAllGather(ShmCollective):
    """An allgather: each row of `table` becomes one rank's `local`."""

    def __init__(self, group: GroupMemory, number: int, local: Tensor, table: Tensor) -> None:
        super().__init__(group, number)
        self._local = local
        self._table = table
        self.publish_copy(local)

    def advance(self) -> None:
        if len(published := self.published(PUBLISHED)) == self.group.size - 1:
            self._table[self.group.rank].copy_(self._local)
            for rank, memory in published.items():
                self._table[rank].copy_(_view_like(memory, self._local))
            self.done = True


class ShmRows(ShmCollective):
    """Row i of `incoming` is read from rank i's `outgoing`, which has a row for each rank, or is one row for all.

    A rank tells the others when it has read all rows, since they may change their memory only then.
    """

    def __init__(self, group: GroupMemory, number: int, outgoing: Tensor, incoming: Tensor) -> None:
        super().__init__(group, number)
        self._outgoing = outgoing
        self._incoming = incoming
        self._has_read = False
        self._shared = self.publish_in_place(outgoing)

    def advance(self) -> None:
        others = self.group.size - 1
        if not self._has_read and len(published := self.published(PUBLISHED)) == others:
            for rank, row in enumerate(self._incoming):
                source = _view_like(published[rank], self._outgoing) if rank in published else self._outgoing
                row.copy_(source.expand_as(self._incoming)[self.group.rank])
            self._has_read = True
            self.group.publish(SUMMED, self.number, self._shared)
        self.done = self._has_read and len(self.published(SUMMED)) == others


class ShmBroadcast(ShmCollective):
    """`memory` becomes that of rank `root`."""

    def __init__(self, group: GroupMemory, number: int, memory: Tensor, root: int) -> None:
        super().__init__(group, number)
        self._memory = memory
        self._root = root
        if root == group.rank:
            self.publish_copy(memory)
            self.done = True

    def advance(self) -> None:
        if not self.done and self._root in (published := self.published(PUBLISHED)):
            self._memory.copy_(_view_like(published[self._root], self._memory))
            self.done = True


class ShmAllocation(ShmCollective):
    """`memory`, uint8 of shape (nbytes,), is allocated by the first rank; all ranks may read and write it at any time.

    The others publish something too, so that on completion each rank is connected to all others.
    """

    def __init__(self, group: GroupMemory, number: int, nbytes: int) -> None:
        super().__init__(group, number)
        self._nbytes = nbytes
        if group.rank == 0:
            self.memory = group.host.alloc(nbytes)
            group.publish(PUBLISHED, number, self.memory)
        else:
            self.memory = torch.zeros(0, dtype=torch.uint8, device="cpu")
            self.publish_copy(self.memory)

    def advance(self) -> None:
        if len(published := self.published(PUBLISHED)) == self.group.size - 1:
            if self.group.rank:
                self.memory = torch.from_numpy(published[0][: self._nbytes])
            self.done = True


def sum_into(out: Tensor, parts: Sequence[Tensor]) -> Tensor:
    """Replace `out`, which is none of `parts`, with their sum, added in their order."""
    if len(parts) == 1:
        return out.copy_(parts[0])
    torch.add(parts[0], parts[1], out=out)
    for part in parts[2:]:
        out.add_(part)
    return out


def _view_like(memory: Bytes, tensor: Tensor) -> Tensor:
    """The first bytes of `memory` as a tensor with the type and shape of `tensor`."""
    if tensor.ndim == 1 and (count := tensor.numel()):  # one call of torch instead of three
        return torch.frombuffer(memory, dtype=tensor.dtype, count=count)
    return torch.from_numpy(memory[: tensor.nbytes]).view(tensor.dtype).view(tensor.shape)


def slice_bounds(count: int, ranks: int) -> list[tuple[int, int]]:
    """Bounds of nearly equal slices of `count` elements; each starts at a cache line if the elements are float32."""
    line = ALIGNMENT // torch.float32.itemsize
    ends = [min(count, -(-count * rank // ranks // line) * line) for rank in range(ranks)] + [count]
    return list(pairwise(ends))
