"""MPI's non-blocking collectives, logged so that after an error a rank can join those that it has missed.

MPI cannot cancel a collective: it completes only once all ranks of its communicator have started it, in the same order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import Waitable
from nnlo.comm.mpi.large_messages import call_mpi, is_large, split_for_reduction
from nnlo.comm.mpi.lifecycle import MPI, loaded_library
from nnlo.comm.mpi.progress import MpiCollective, ProgressEngine
from nnlo.comm.mpi.steps import STEPPED
from nnlo.runtime.launcher import OPEN_MPI

#: A collective in plain JSON: the name of the communicator's method, and a description of each argument.
Signature = list[Any]

#: How many collectives are remembered. No rank is further behind: the buckets of a gradient of 4 GiB take that many.
LOG_LENGTH = 3 * 4096

#: Open MPI's non-blocking sum goes up a tree and down again, and so uses each link in one direction at a time. It sums
#: in slices only if it is not in place, and has at least these ranks and bytes.
_SUMS_BY_TREE = loaded_library().family == OPEN_MPI
_FEWEST_SLICING_RANKS = 4
_FEWEST_SLICED_BYTES = 1 << 16
#: MPICH exchanges long rows in steps by itself. For shorter rows, the steps would cost more than they gain.
_NEEDS_STEPS = loaded_library().family == OPEN_MPI
_FEWEST_STEPPED_BYTES = 1 << 16


def _add_as(dtype: torch.dtype, term: Any, total: Any, datatype: object) -> None:
    if len(total):
        torch.frombuffer(total, dtype=dtype).add_(torch.frombuffer(term, dtype=dtype))


#: MPI has no 16-bit floats that every library can add. They travel as integers, and torch adds them.
HALF_SUMS = {dtype: MPI.Op.Create(partial(_add_as, dtype), commute=True) for dtype in (torch.float16, torch.bfloat16)}


def _as_array(memory: Tensor) -> Any:
    if memory.dtype in HALF_SUMS:
        memory = memory.view(torch.int16)
    return memory.numpy()


class _LoggedCollective(MpiCollective):
    """A collective whose requests `steps` starts one after another; `after_steps` is called when it is complete."""

    steps: Iterator[Any]
    after_steps: Callable[[], None] | None = None

    def start_step(self) -> bool:
        """Start the next step; False if there is none."""
        try:
            self.request = next(self.steps)
        except StopIteration:
            return False
        except self._liveness.errors:  # MPI refuses if it knows already that a rank has died
            if not (self._liveness.poll_failures() or self._liveness.lost):
                raise
        return True

    def complete(self) -> None:
        if self.start_step():
            return
        super().complete()
        if self.after_steps:
            self.after_steps()


class CollectiveLog:
    """Starts and records the collectives of `comm`, whose ranks are `peers`; `count` is how many there were so far.

    in_place: MPI.IN_PLACE, if they use it.
    """

    def __init__(self, comm: Any, peers: frozenset[int], engine: ProgressEngine, in_place: Any = None) -> None:
        self.comm = comm
        self._peers = peers
        self._engine = engine
        self._in_place = in_place
        self.count = 0
        self._signatures = deque[Signature](maxlen=LOG_LENGTH)
        self._queue = deque[_LoggedCollective]()  # a collective in steps, and all that have to start after it

    def add(self, method: str, *parts: Any) -> MpiCollective:
        """Start a collective: this method of mpi4py's communicator, or one of `STEPPED`, with `parts` as arguments."""
        self.count += 1
        self._signatures.append([method, *map(_signature_of, parts)])
        collective = _LoggedCollective(None, self._engine.liveness, self.comm, self._peers, parts)
        if method in STEPPED:
            collective.steps = STEPPED[method](self.comm, *parts)
            collective.after_steps = self._start_next
        else:
            collective.steps = self._start_whole(method, parts)
        self._queue.append(collective)
        if len(self._queue) == 1:
            self._start_queued()
        return collective

    def _start_whole(self, method: str, parts: Sequence[Any]) -> Iterator[Any]:
        yield call_mpi(getattr(self.comm, method), *parts, has_rows=method in ("Iallgather", "Ialltoall"))

    def _start_queued(self) -> None:
        """Start collectives up to the first that has steps, since all ranks have to keep the same order."""
        while self._queue:
            collective = self._queue[0]
            collective.start_step()
            if collective.request:
                self._engine.begin(collective)
            if collective.after_steps:
                return
            self._queue.popleft()

    def _start_next(self) -> None:
        self._queue.popleft()
        self._start_queued()

    def signatures_after(self, count: int) -> list[Signature]:
        """The collectives after the first `count`."""
        return list(self._signatures)[count - self.count :] if count < self.count else []

    def join(self, signatures: list[Signature]) -> None:
        """Start collectives that other ranks have started already; their results are discarded."""
        for method, *parts in signatures:
            self.add(method, *(self._in_place if part is None else _argument_for(part) for part in parts))

    def abandon(self) -> None:
        """Abandon pending collectives, so that they touch no memory any more; this makes the communicator unusable."""
        self.comm.Revoke()
        self._queue.clear()
        self._engine.abandon(self.comm)


def _signature_of(part: Any) -> Any:
    """The type and shape of an array, the type that a sum is for, a number unchanged, or None for MPI.IN_PLACE."""
    if isinstance(part, np.ndarray):
        return [part.dtype.str, part.shape]
    if isinstance(part, MPI.Op):
        return next(str(dtype) for dtype, operation in HALF_SUMS.items() if operation == part)
    return part if isinstance(part, int) else None


def _argument_for(signature: Any) -> Any:
    """An argument that fits the result of `_signature_of`."""
    if isinstance(signature, str):
        return next(operation for dtype, operation in HALF_SUMS.items() if str(dtype) == signature)
    return np.zeros(signature[1], signature[0]) if isinstance(signature, list) else signature


def _goes_in_steps(table: Tensor) -> bool:
    row_bytes = table[0].nbytes
    return _NEEDS_STEPS and len(table) > 2 and row_bytes >= _FEWEST_STEPPED_BYTES and not is_large(row_bytes)


class _AllOf(Waitable):
    """Ready once all of `sources` are."""

    def __init__(self, sources: Sequence[Waitable]) -> None:
        self._sources = sources

    @property
    def ready(self) -> bool:
        return all(source.ready for source in self._sources)


class MpiGroup:
    """The collectives of a communicator. `in_place`: MPI.IN_PLACE."""

    def __init__(self, comm: Any, peers: Sequence[int], engine: ProgressEngine, in_place: Any) -> None:
        self.log = CollectiveLog(comm, frozenset(peers), engine, in_place)
        self._in_place = in_place

    def all_reduce(self, memory: Tensor) -> Waitable:
        return _AllOf([self._sum(piece) for piece in split_for_reduction(memory)])

    def _sum(self, memory: Tensor) -> Waitable:
        terms = self._in_place
        if _SUMS_BY_TREE and self.log.comm.size > 1 and memory.nbytes >= _FEWEST_SLICED_BYTES:
            if self.log.comm.size < _FEWEST_SLICING_RANKS:
                return self._sum_by_broadcasts(memory)
            terms = _as_array(memory.clone())
        operation = [HALF_SUMS[memory.dtype]] if memory.dtype in HALF_SUMS else []
        return self.log.add("Iallreduce", terms, _as_array(memory), *operation)

    def _sum_by_broadcasts(self, memory: Tensor) -> Waitable:
        """Every rank gets the vectors of all others at once, and adds them in the order of the ranks."""
        comm = self.log.comm
        terms = [memory if rank == comm.rank else torch.empty_like(memory) for rank in range(comm.size)]
        broadcasts = [self.log.add("Ibcast", _as_array(term), rank) for rank, term in enumerate(terms)]

        def add_up() -> None:
            if not any(broadcast.is_posted for broadcast in broadcasts):
                torch.add(reduce(Tensor.add_, terms[:-1]), terms[-1], out=memory)

        for broadcast in broadcasts:
            broadcast.on_complete = add_up
        return _AllOf(broadcasts)

    def all_gather(self, local: Tensor, table: Tensor) -> Waitable:
        return self.log.add("Iallgather", _as_array(local), _as_array(table))

    def all_gather_in_place(self, table: Tensor) -> Waitable:
        if _goes_in_steps(table):
            return self.log.add("ring", _as_array(table))
        return self.log.add("Iallgather", self._in_place, _as_array(table))

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        method = "pairwise" if _goes_in_steps(outgoing) else "Ialltoall"
        return self.log.add(method, _as_array(outgoing), _as_array(incoming))

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        return self.log.add("Ibcast", _as_array(memory), root)

    def abandon(self) -> None:
        """Abandon pending collectives, so that they touch no memory any more; this makes the communicator unusable."""
        self.log.abandon()
