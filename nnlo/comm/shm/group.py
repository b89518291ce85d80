"""Collectives among ranks of one host, through shared memory.

The collectives of a group are numbered as they start, in the same order on all ranks. Each rank puts its data into
shared memory and publishes it: it sends the others a notice of where the data lies.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import SharedCollectives, SharedParts, Waitable
from nnlo.comm.shm.collectives import (
    ShmAllGather,
    ShmAllocation,
    ShmBroadcast,
    ShmCollective,
    ShmHostSum,
    ShmMean,
    ShmParts,
    ShmRows,
    ShmShortSum,
    ShmSum,
)
from nnlo.comm.shm.host import HostEndpoint, collective_name
from nnlo.comm.shm.segments import Payload
from nnlo.comm.shm.socket_link import NOTICE
from nnlo.errors import ProtocolError
from nnlo.tensors.flat import ALIGNMENT
from nnlo.tensors.rows import Bytes

C = TypeVar("C", bound=ShmCollective)

#: A notice carries the number of its collective and, in higher bits, of the first that its sender has not finished.
NUMBER_BITS = 32
NUMBER_MASK = (1 << NUMBER_BITS) - 1
#: An allreduce in which each rank would have to read at most this many bytes of others is done without slices.
SHORT = 1 << 19
#: From this size on, a shared part takes the memory of the longest part so far.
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
    """One rank's end of a group of `peers`, all on this host; `name` is the same on all of them."""

    def __init__(self, host: HostEndpoint, peers: Sequence[int], name: tuple[object, ...]) -> None:
        self.host = host
        self.size = len(peers)
        self.rank = peers.index(host.rank)
        self.peers = tuple(peers)
        self.lost: list[int] = []
        self._name = collective_name(name, host.rank)
        self._links = [host.link(peer) for peer in peers if peer != host.rank]
        self._started = 0
        self._longest_room = 0
        self._pending: dict[int, ShmCollective] = {}
        self._published: defaultdict[int, dict[tuple[int, int], Bytes]] = defaultdict(dict)
        self._finished_by = [0] * self.size
        self._borrowed: deque[tuple[int, Tensor]] = deque()
        self._free: defaultdict[tuple[torch.dtype, tuple[int, ...]], list[Tensor]] = defaultdict(list)
        for rank, peer in enumerate(peers):
            if rank != self.rank:
                host.listen(collective_name(name, peer), _GroupInbox(self, rank), peer)

    def all_reduce(self, memory: Tensor) -> Waitable:
        kind = ShmSum if self.uses_slices(memory.nbytes) else ShmShortSum
        return self._begin(kind(self, self._started, memory))

    def sum_with_other_hosts(self, memory: Tensor) -> ShmHostSum:
        """Start this host's part of a sum, which the first rank has to carry on."""
        return self._begin(ShmHostSum(self, self._started, memory))

    def uses_slices(self, nbytes: int) -> bool:
        """Whether vectors of this size are long, so that each rank sums one slice of them."""
        return nbytes * (self.size - 1) > SHORT

    def average(self, memory: Tensor, samples: Sequence[int]) -> Waitable:
        return self._begin(ShmMean(self, self._started, memory, samples))

    def share(self, nbytes: int, write: Callable[[Bytes], None]) -> SharedParts:
        # Lent memory is kept for each size. So there are four sizes between powers of two, and long parts share one.
        step = 1 << max(0, nbytes.bit_length() - 3)
        room = -(-nbytes // step) * step
        if room >= _LONG_PART_BYTES:
            room = self._longest_room = max(room, self._longest_room)
        return self._begin(ShmParts(self, self._started, room, write))

    def all_gather(self, local: Tensor, table: Tensor) -> Waitable:
        return self._begin(ShmAllGather(self, self._started, local, table))

    def all_gather_in_place(self, table: Tensor) -> Waitable:
        return self._begin(ShmRows(self, self._started, table[self.rank], table))

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        return self._begin(ShmRows(self, self._started, outgoing, incoming))

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        return self._begin(ShmBroadcast(self, self._started, memory, root))

    def alloc_shared(self, nbytes: int) -> ShmAllocation:
        """Allocate memory on the first rank for all to use: it is the result's `memory` once that is ready."""
        return self._begin(ShmAllocation(self, self._started, nbytes))

    def _begin(self, collective: C) -> C:
        self._pending[collective.number] = collective
        self._started += 1
        self._advance(collective)
        return collective

    def abandon(self) -> None:
        """Abandon the collectives in progress, which touch no memory from now on."""
        self._pending.clear()

    def on_published(self, rank: int, kind: int, memory: Bytes, number: int, finished: int) -> None:
        """`rank` has published `memory` for collective `number`, and has finished all before `finished`."""
        self._finished_by[rank] = finished
        if number in self._pending or number >= self._started:  # otherwise it was finished without this memory
            self._published[number][kind, rank] = memory
        if number in self._pending:
            self._advance(self._pending[number])

    def _advance(self, collective: ShmCollective) -> None:
        collective.advance()
        if collective.done:  # `ready` may raise, and this is called in the middle of any wait
            del self._pending[collective.number]
            self._published.pop(collective.number, None)

    @property
    def _finished(self) -> int:
        """The number of the first collective that is not finished; later ones may be finished already."""
        return min(self._pending, default=self._started)

    def published(self, kind: int, number: int) -> dict[int, Bytes]:
        """The memory that others have published for a collective, by their ranks in the group."""
        return {rank: memory for (of_kind, rank), memory in self._published[number].items() if of_kind == kind}

    def publish(self, kind: int, number: int, memory: Tensor, to_first: bool = False) -> None:
        """Tell all others, or only the first rank, where to read `memory`, which is shared."""
        location = self.host.segments.find(memory)
        assert location is not None
        segment, start = location
        notice = NOTICE.pack(kind, self._name, segment.number, start, self._finished << NUMBER_BITS | number)
        for link in self._links[:1] if to_first else self._links:
            link.send_notice(notice, segment)

    def borrow(self, number: int, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
        """Shared memory of this type and shape, not reused until all ranks have finished the collective."""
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
