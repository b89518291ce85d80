"""Records the MPI collectives that a rank has started, so that others can join those that they have missed.

MPI cannot cancel a collective: it completes only once all ranks of its communicator have started it, in the same order.

Blocking calls that, unlike MPI's own, leave the core to others and can raise an error while they wait.

Exchanges with neighbours through MPI's neighbourhood collectives, on a communicator with a graph topology.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.backoff import Backoff
from nnlo.comm.base import Exchange, Neighbourhood
from nnlo.comm.liveness import LivenessMonitor
from nnlo.comm.mpi.large_messages import call_mpi, is_large
from nnlo.comm.mpi.lifecycle import MPI
from nnlo.comm.mpi.progress import MpiCollective, ProgressEngine
from nnlo.errors import NnloError

#: A collective in plain JSON: the name of the communicator's method, and `form_of` each argument.
Form = list[Any]

#: How many collectives are remembered. No rank is further behind: a gradient in that many buckets would have 4 GiB.
MOST = 4096


class CollectiveLog:
    """Starts and records the collectives of `comm`, whose ranks are `peers`; `count` is how many there were so far.

    in_place: MPI.IN_PLACE, if they use it.
    """

    def __init__(self, comm: Any, peers: frozenset[int], motion: ProgressEngine, in_place: Any = None) -> None:
        self.comm, self._peers, self._motion, self._in_place = comm, peers, motion, in_place
        self.count, self._forms = 0, deque[Form](maxlen=MOST)

    def add(self, method: str, *parts: Any) -> MpiCollective:
        """Start a collective: call this method of mpi4py's communicator with `parts` as arguments."""
        watch = self._motion.watch
        request = started(watch, call_mpi, getattr(self.comm, method), *parts)
        self.count += 1
        self._forms.append([method, *map(form_of, parts)])
        collective = MpiCollective(request, watch, self.comm, self._peers, parts)
        if request:
            self._motion.begin(collective)
        return collective

    def after(self, count: int) -> list[Form]:
        """The collectives after the first `count`."""
        return list(self._forms)[count - self.count :] if count < self.count else []

    def join(self, forms: list[Form]) -> None:
        """Start collectives that other ranks have started already; their results are discarded."""
        for method, *parts in forms:
            self.add(method, *(self._in_place if part is None else part_of(part) for part in parts))

    def give_up(self) -> None:
        """Abandon pending collectives, so that they touch no memory any more; this makes the communicator unusable."""
        self.comm.Revoke()
        self._motion.give_up(self.comm)


def started(watch: LivenessMonitor, start: Callable[..., Any], *parts: Any) -> Any:
    """Start a collective and return its request; None if MPI refuses, since it knows already that a rank has died."""
    try:
        return start(*parts)
    except watch.errors:
        if not (watch.look() or watch.lost):
            raise
        return None


def form_of(part: Any) -> Any:
    """The type and shape of an array, a number unchanged, or None for MPI.IN_PLACE."""
    if isinstance(part, np.ndarray):
        return [part.dtype.str, part.shape]
    return part if isinstance(part, int) else None


def part_of(form: Any) -> Any:
    return np.zeros(form[1], form[0]) if isinstance(form, list) else form


#: Requests that nobody waits for any more, with their memory, which is kept because MPI may still write to it.
ABANDONED: list[tuple[MPI.Request, tuple[object, ...]]] = []


def settle(request: MPI.Request, check: Callable[[], object] = lambda: None, memory: tuple[object, ...] = ()) -> None:
    """Wait for a request, with sleeps between the polls; `check` is called after each, and may raise an NnloError.

    memory: the buffers of the request.
    """
    patience = Backoff(spin=False)
    try:
        while not request.Test():
            patience.pause()
            check()
    except NnloError:
        ABANDONED.append((request, memory))
        raise


def gathered(comm: MPI.Intracomm, data: bytes, check: Callable[[], object]) -> list[bytes]:
    """An allgather of byte strings of any length, in rank order; `check` is called while waiting, and may raise."""
    size, sizes = np.array([len(data)], dtype=np.int64), np.empty(comm.size, dtype=np.int64)
    settle(comm.Iallgather(size, sizes), check, (size, sizes))
    mine, everything = np.frombuffer(data, np.uint8), np.empty(int(sizes.sum()), dtype=np.uint8)
    parts = np.split(everything, np.cumsum(sizes)[:-1])
    if is_large(everything.nbytes):  # the offsets of an allgatherv are C ints too
        parts[comm.rank][:] = mine
        requests = [call_mpi(comm.Ibcast, part, root) for root, part in enumerate(parts)]
    else:
        requests = [comm.Iallgatherv([mine, MPI.BYTE], [everything, sizes.tolist(), MPI.BYTE])]
    for request in requests:
        settle(request, check, (mine, everything))
    return [part.tobytes() for part in parts]


class MpiNeighbourhood(Neighbourhood):
    """`graph`: the communicator. `heard`: the number of neighbours that this rank receives from."""

    def __init__(self, graph: Any, peers: frozenset[int], motion: ProgressEngine, heard: int, nbytes: int) -> None:
        self.graph, self.begun = graph, CollectiveLog(graph, peers, motion)
        self._rows = torch.zeros((heard, nbytes), dtype=torch.uint8)

    def exchange(self, mine: Tensor) -> Exchange:
        return MpiExchange(self.begun.add("Ineighbor_allgather", mine.numpy(), self._rows.numpy()), self._rows)

    def give_up(self) -> None:
        """Abandon pending exchanges, so that they touch no memory any more; this makes `graph` unusable."""
        self.begun.give_up()


class MpiExchange(Exchange):
    """`rows`, shape (neighbours, nbytes), are filled by `collective`."""

    def __init__(self, collective: MpiCollective, rows: Tensor) -> None:
        self._collective, self._rows = collective, rows

    @property
    def ready(self) -> bool:
        return self._collective.ready

    def values(self) -> list[Tensor]:
        return list(self._rows)
