"""MPI's non-blocking collectives, logged so that after an error a rank can join those that it has missed.

MPI cannot cancel a collective: it completes only once all ranks of its communicator have started it, in the same order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import reduce
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import Condition, Waitable
from nnlo.comm.mpi.large_messages import call_mpi, split_for_reduction
from nnlo.comm.mpi.lifecycle import MPI, loaded_library
from nnlo.comm.mpi.progress import MpiCollective, ProgressEngine
from nnlo.comm.mpi.ring import RingCollectives
from nnlo.comm.sum_sizes import suits_direct, suits_ring
from nnlo.runtime.launcher import OPEN_MPI

#: A collective in plain JSON: the name of the communicator's method, and a description of each argument.
Signature = list[Any]

#: How many collectives are remembered. No rank is further behind: the buckets of a gradient of 4 GiB take that many.
LOG_LENGTH = 3 * 4096

#: MPI has no 16-bit floats that every library knows. They are summed as float32, and otherwise travel as integers.
_HALF_TYPES = (torch.float16, torch.bfloat16)
#: In place, Open MPI's non-blocking sum sends whole vectors along a tree, however long they are.
_SUMS_WELL_IN_PLACE = loaded_library().family != OPEN_MPI


def _as_array(memory: Tensor) -> Any:
    if memory.dtype in _HALF_TYPES:
        memory = memory.view(torch.int16)
    return memory.numpy()


class CollectiveLog:
    """Starts and records the collectives of `comm`, whose ranks are `peers`; `count` is how many there were so far."""

    def __init__(self, comm: Any, peers: frozenset[int], engine: ProgressEngine) -> None:
        self.comm = comm
        self._peers = peers
        self._engine = engine
        self.count = 0
        self._signatures = deque[Signature](maxlen=LOG_LENGTH)

    def add(self, method: str, *parts: Any) -> MpiCollective:
        """Start a collective: this method of mpi4py's communicator, with `parts` as arguments."""
        self.count += 1
        self._signatures.append([method, *map(_signature_of, parts)])
        liveness = self._engine.liveness
        collective = MpiCollective(None, liveness, self.comm, self._peers, parts)
        has_rows = method in ("Iallgather", "Ialltoall")
        try:
            collective.request = call_mpi(getattr(self.comm, method), *parts, has_rows=has_rows)
        except liveness.errors:  # MPI refuses if it knows already that a rank has died
            if not (liveness.poll_failures() or liveness.lost):
                raise
        else:
            self._engine.begin(collective)
        return collective

    def signatures_after(self, count: int) -> list[Signature]:
        """The collectives after the first `count`."""
        return list(self._signatures)[count - self.count :] if count < self.count else []

    def join(self, signatures: list[Signature]) -> None:
        """Start collectives that other ranks have started already; their results are discarded."""
        for method, *parts in signatures:
            self.add(method, *map(_argument_for, parts))


def _signature_of(part: Any) -> Any:
    """The type and shape of an array, a number unchanged, or None for MPI.IN_PLACE."""
    if isinstance(part, np.ndarray):
        return [part.dtype.str, part.shape]
    return None if part is MPI.IN_PLACE else part


def _argument_for(signature: Any) -> Any:
    """An argument that fits the result of `_signature_of`."""
    if isinstance(signature, list):
        return np.zeros(signature[1], signature[0])
    return MPI.IN_PLACE if signature is None else signature


class MpiGroup:
    """The collectives of a communicator. `log` starts MPI's own collectives, and `ring` takes the long vectors."""

    def __init__(self, comm: Any, peers: Sequence[int], engine: ProgressEngine, name: tuple[object, ...]) -> None:
        self.log = CollectiveLog(comm, frozenset(peers), engine)
        self.ring = RingCollectives(comm, peers, engine, name)
        self._engine = engine
        self._size = len(peers)
        self._spare_buffers: list[Tensor] = []

    def _takes_ring(self, memory: Tensor, members: int) -> bool:
        return suits_ring(memory.nbytes, members) and not self._engine.uses_native_collectives

    def _goes_direct(self, memory: Tensor) -> bool:
        return suits_direct(memory.nbytes, self._size) and not self._engine.uses_native_collectives

    def all_reduce(self, memory: Tensor) -> Waitable:
        if self._takes_ring(memory, len(self.ring.hosts)):
            return self.ring.all_reduce(memory)
        dtype = torch.float32 if memory.dtype in _HALF_TYPES else memory.dtype
        if self._goes_direct(memory):
            return self._sum_directly(memory, dtype)
        sums = [self._sum(piece, dtype) for piece in split_for_reduction(memory, dtype)]
        result = Condition(lambda: all(part.ready for part in sums))
        result.wakes = False  # MPI has to be polled
        return result

    def _sum_directly(self, memory: Tensor, dtype: torch.dtype) -> Waitable:
        """Every rank adds all vectors in `dtype`, one by one, so that all get the same bits and -0.0 keeps its sign."""
        table = memory.new_empty(self._size, *memory.shape)
        collective = self._gather_directly(memory, table)
        collective.on_complete = lambda: memory.copy_(reduce(torch.add, table.to(dtype).unbind()))
        return collective

    def _gather_directly(self, local: Tensor, table: Tensor) -> MpiCollective:
        """An allgather in one round, by an all-to-all. MPI's allgather would pass the rows on from rank to rank."""
        copies = _as_array(local)[None].repeat(self._size, axis=0)
        return self.log.add("Ialltoall", copies, _as_array(table))

    def _sum(self, memory: Tensor, dtype: torch.dtype) -> Waitable:
        """Start MPI's own all-reduce, in `dtype`. A copy of `memory`, if one is needed, reuses an earlier buffer."""
        borrowed: list[Tensor] = []

        def copy() -> Tensor:
            nbytes = memory.numel() * dtype.itemsize
            borrowed.append(self._borrow(nbytes))
            return borrowed[-1][:nbytes].view(dtype).view(memory.shape).copy_(memory)

        def finish() -> None:
            if total is not memory:
                memory.copy_(total)
            self._spare_buffers += borrowed

        total = memory if memory.dtype == dtype else copy()
        terms = MPI.IN_PLACE if _SUMS_WELL_IN_PLACE else copy().numpy()
        collective = self.log.add("Iallreduce", terms, total.numpy())
        collective.on_complete = finish
        return collective

    def _borrow(self, nbytes: int) -> Tensor:
        """A buffer of at least this size. A shorter spare is dropped, so that buffers do not pile up."""
        if self._spare_buffers and len(spare := self._spare_buffers.pop()) >= nbytes:
            return spare
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu")

    def all_gather(self, local: Tensor, table: Tensor) -> Waitable:
        if self._goes_direct(local):
            return self._gather_directly(local, table)
        return self.log.add("Iallgather", _as_array(local), _as_array(table))

    def all_gather_in_place(self, table: Tensor) -> Waitable:
        if self._takes_ring(table, len(table)):
            return self.ring.all_gather_in_place(table)
        return self.log.add("Iallgather", MPI.IN_PLACE, _as_array(table))

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        if self._takes_ring(outgoing, len(outgoing)):
            return self.ring.all_to_all(outgoing, incoming)
        return self.log.add("Ialltoall", _as_array(outgoing), _as_array(incoming))

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        return self.log.add("Ibcast", _as_array(memory), root)

    def abandon(self) -> None:
        """Abandon pending collectives, so that they touch no memory any more; this makes the communicator unusable."""
        self.ring.abandon()
        self.log.comm.Revoke()
        self._engine.abandon(self.log.comm)
