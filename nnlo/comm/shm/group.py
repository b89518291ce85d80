"""Collectives among ranks of one host, through shared memory.

The collectives of a group are numbered as they start, in the same order on all ranks. Each rank puts its data into
shared memory and publishes it: it sends the others a notice of where the data lies.

For an allreduce, the vector is cut into as many slices as there are ranks. Once all vectors are published, each rank
sums one slice, in rank order, and publishes the sum; then every rank copies the sums of the others. So the result is
the same on all ranks, bit for bit, and each element is read and written only a few times. A short vector is summed
whole by every rank, which saves the second round of messages.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import SharedCollectives, SharedParts, Waitable
from nnlo.comm.shm.host import HostEndpoint, inbox_name
from nnlo.comm.shm.segments import Payload
from nnlo.comm.shm.socket_link import COPIED, NOTICE, PUBLISHED, SUMMED, TOTAL
from nnlo.errors import PeerLost, ProtocolError
from nnlo.tensors.flat import ALIGNMENT
from nnlo.tensors.ops import write_weighted_mean
from nnlo.tensors.rows import Bytes

C = TypeVar("C", bound="ShmCollective")

#: A notice has the number of its collective in the low bits, and above them its sender's first unfinished collective.
NUMBER_BITS = 32
NUMBER_MASK = (1 << NUMBER_BITS) - 1
#: If the other ranks' vectors have at most this many bytes together, an allreduce is done without slices.
SHORT = 1 << 19
#: From this size on, `share` borrows as much memory as for the longest part so far, so that the memory is reused.
_LONG_PART_BYTES = 1 << 20


class _GroupInbox:
    """Receives the notices of one `rank` of the group."""

    def __init__(self, group: SharedGroup, rank: int) -> None:
        self._group = group
        self._rank = rank

    def on_open(self, memory: Bytes) -> None:
        raise ProtocolError("a group's ranks open no inbox")

    def on_message(self, kind: int, payload: Payload, nbytes: int) -> None:
        self._group.on_published(self._rank, kind, np.asarray(payload), nbytes & NUMBER_MASK, nbytes >> NUMBER_BITS)

    def on_loss(self) -> None:
        self._group.lost.append(self._group.peers[self._rank])


class SharedGroup(SharedCollectives):
    """One rank's end of a group of `peers`, all on this host; `name` is the same on all of them.

    Attributes:
        started: The number of collectives so far.
        published: For each collective, the memory that others have published, by kind and rank.
    """

    def __init__(self, host: HostEndpoint, peers: Sequence[int], name: tuple[object, ...]) -> None:
        self.host = host
        self.size = len(peers)
        self.rank = peers.index(host.rank)
        self.peers = tuple(peers)
        self.lost: list[int] = []
        self._name = inbox_name(name, "collectives", host.rank)
        self._links = [host.link(peer) for peer in peers if peer != host.rank]
        self.started = 0
        self._longest_room = 0
        self._pending: dict[int, ShmCollective] = {}
        self.published: defaultdict[int, dict[tuple[int, int], Bytes]] = defaultdict(dict)
        self._finished_by = [0] * self.size
        self._borrowed: deque[tuple[int, Tensor]] = deque()
        self._free: defaultdict[tuple[torch.dtype, tuple[int, ...]], list[Tensor]] = defaultdict(list)
        for rank, peer in enumerate(peers):
            if rank != self.rank:
                host.listen(inbox_name(name, "collectives", peer), _GroupInbox(self, rank), peer)

    def all_reduce(self, memory: Tensor) -> Waitable:
        if self.uses_slices(memory.nbytes):
            return self._begin(ShmSum(self, memory))
        return self._begin(ShmShortSum(self, memory))

    def sum_with_other_hosts(self, memory: Tensor) -> ShmHostSum:
        """Start this host's part of a sum, which the first rank has to carry on."""
        return self._begin(ShmHostSum(self, memory))

    def uses_slices(self, nbytes: int) -> bool:
        """Whether vectors of this size are long, so that each rank sums one slice of them."""
        return nbytes * (self.size - 1) > SHORT

    def average(self, memory: Tensor, samples: Sequence[int]) -> Waitable:
        return self._begin(ShmSum(self, memory, samples))

    def share(self, nbytes: int, write: Callable[[Bytes], None]) -> SharedParts:
        # `borrow` keeps memory for each size, so sizes are rounded up: to four steps between two powers of two.
        step = 1 << max(0, nbytes.bit_length() - 3)
        room = -(-nbytes // step) * step
        if room >= _LONG_PART_BYTES:
            room = self._longest_room = max(room, self._longest_room)
        return self._begin(ShmParts(self, room, write))

    def all_gather(self, local: Tensor, table: Tensor) -> Waitable:
        return self._begin(ShmAllGather(self, local, table))

    def all_gather_in_place(self, table: Tensor) -> Waitable:
        return self._begin(ShmRows(self, table[self.rank], table))

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        return self._begin(ShmRows(self, outgoing, incoming))

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        return self._begin(ShmBroadcast(self, memory, root))

    def alloc_shared(self, nbytes: int) -> ShmAllocation:
        """Allocate memory on the first rank for all to use: it is the result's `memory` once that is ready."""
        return self._begin(ShmAllocation(self, nbytes))

    def _begin(self, collective: C) -> C:
        self._pending[collective.number] = collective
        self.started += 1
        self._advance(collective)
        return collective

    def abandon(self) -> None:
        """Abandon the collectives in progress, which touch no memory from now on."""
        self._pending.clear()

    def on_published(self, rank: int, kind: int, memory: Bytes, number: int, finished: int) -> None:
        """`rank` has published `memory` for collective `number`, and has finished all before `finished`."""
        self._finished_by[rank] = finished
        if number in self._pending or number >= self.started:  # otherwise it was finished without this memory
            self.published[number][kind, rank] = memory
        if number in self._pending:
            self._advance(self._pending[number])

    def _advance(self, collective: ShmCollective) -> None:
        collective.advance()
        if collective.done:  # `ready` may raise, and this is called in the middle of any wait
            del self._pending[collective.number]
            self.published.pop(collective.number, None)

    @property
    def _finished(self) -> int:
        """The number of the first collective that is not finished; later ones may be finished already."""
        return min(self._pending, default=self.started)

    def publish(self, kind: int, number: int, memory: Tensor, to_first: bool = False) -> None:
        """Tell all others, or only the first rank, where to read `memory`, which is shared."""
        location = self.host.segments.find(memory)
        assert location is not None
        segment, start = location
        notice = NOTICE.pack(kind, self._name, segment.number, start, self._finished << NUMBER_BITS | number)
        for link in self._links[:1] if to_first else self._links:
            link.send_notice(notice, segment)

    def borrow(self, number: int, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
        """Return shared memory of this type and shape, which is reused once all ranks finish collective `number`."""
        self._finished_by[self.rank] = self._finished
        while self._borrowed and self._borrowed[0][0] < min(self._finished_by):
            memory = self._borrowed.popleft()[1]
            self._free[memory.dtype, memory.shape].append(memory)
        if free := self._free[dtype, shape]:
            memory = free.pop()
        else:
            nbytes = math.prod(shape) * dtype.itemsize
            memory = self.host.alloc(max(ALIGNMENT, nbytes))[:nbytes].view(dtype).view(shape)
        self._borrowed.append((number, memory))
        return memory


class ShmCollective(Waitable):
    """The next collective of a group. Creating it publishes this rank's data, and `done` says if it is complete."""

    wakes = True

    def __init__(self, group: SharedGroup) -> None:
        self.group = group
        self.number = group.started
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
        published = self.group.published[self.number]
        return {rank: memory for (of_kind, rank), memory in published.items() if of_kind == kind}

    @abstractmethod
    def advance(self) -> None:
        """Go as far as possible with what the others have published."""


class ShmSum(ShmCollective):
    """An allreduce: `memory` becomes the sum over the group or, with each rank's `samples`, the weighted mean."""

    def __init__(self, group: SharedGroup, memory: Tensor, samples: Sequence[int] | None = None) -> None:
        super().__init__(group)
        self._memory = memory
        self._samples = samples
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
            if self._samples is None:
                local.copy_(sum_into(self._summed, parts))
            else:
                write_weighted_mean(parts, self._samples, local, self._summed)
            self.group.publish(SUMMED, self.number, self._summed)
        if self._summed is not None and len(sums := self.published(SUMMED)) == others:
            for rank, memory in sums.items():
                own = self._memory[self._slices[rank]]
                own.copy_(_view_like(memory, own))
            self.done = True


class ShmHostSum(ShmCollective):
    """This host's part in a sum of `memory` over several hosts.

    `total` is the vector of the host's first rank. Each rank adds one slice of the other vectors to `total`. Once
    `is_summed`, the first rank adds the sums of the other hosts, and calls `hand_out`. The collective is done on the
    first rank when all other ranks have copied the result.
    """

    def __init__(self, group: SharedGroup, memory: Tensor) -> None:
        super().__init__(group)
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

    def __init__(self, group: SharedGroup, memory: Tensor) -> None:
        super().__init__(group)
        self._memory = memory
        self._own = self.publish_copy(memory)

    def advance(self) -> None:
        if len(published := self.published(PUBLISHED)) == self.group.size - 1:
            parts = {rank: _view_like(memory, self._memory) for rank, memory in published.items()}
            sum_into(self._memory, [parts.get(rank, self._own) for rank in range(self.group.size)])
            self.done = True


class ShmParts(ShmCollective, SharedParts):
    """Each rank publishes `nbytes` bytes that `write` has filled, and the others read them where they lie."""

    def __init__(self, group: SharedGroup, nbytes: int, write: Callable[[Bytes], None]) -> None:
        super().__init__(group)
        self._room = group.borrow(self.number, torch.uint8, (nbytes,))
        self._own = self._room.numpy()
        write(self._own)
        group.publish(PUBLISHED, self.number, self._room)

    def advance(self) -> None:
        if len(published := self.published(PUBLISHED)) == self.group.size - 1:
            self.parts = [published.get(rank, self._own) for rank in range(self.group.size)]
            self.done = True


class ShmAllGather(ShmCollective):
    """An allgather: each row of `table` becomes one rank's `local`."""

    def __init__(self, group: SharedGroup, local: Tensor, table: Tensor) -> None:
        super().__init__(group)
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

    def __init__(self, group: SharedGroup, outgoing: Tensor, incoming: Tensor) -> None:
        super().__init__(group)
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

    def __init__(self, group: SharedGroup, memory: Tensor, root: int) -> None:
        super().__init__(group)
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

    def __init__(self, group: SharedGroup, nbytes: int) -> None:
        super().__init__(group)
        self._nbytes = nbytes
        if group.rank == 0:
            self.memory = group.host.alloc(nbytes)
            group.publish(PUBLISHED, self.number, self.memory)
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
