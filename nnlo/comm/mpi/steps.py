"""Collectives in steps, in each of which a rank sends to one other rank and receives from one.

Open MPI's non-blocking all-to-all and allgather send all their messages at once, which overflows the queues of slow
links. Each step is itself a collective, so that it ends like any other after an error or the loss of a rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any


def start_pairwise_steps(comm: Any, outgoing: Any, incoming: Any) -> Iterator[Any]:
    """The requests of an all-to-all of rows. Each has to be complete before the next is asked for."""
    rank = comm.rank
    incoming[rank] = outgoing[rank]
    for distance in range(1, comm.size):
        yield _start_shift(comm, outgoing[(rank + distance) % comm.size], incoming[rank - distance], distance)


def start_ring_steps(comm: Any, table: Any) -> Iterator[Any]:
    """The requests of an allgather in place. Each has to be complete before the next is asked for."""
    for step in range(comm.size - 1):
        yield _start_shift(comm, table[comm.rank - step], table[comm.rank - step - 1], 1)


def _start_shift(comm: Any, sent: Any, received: Any, distance: int) -> Any:
    """Start to send to the rank that is `distance` ahead, and to receive from the rank that is as far behind."""
    send_counts = [0] * comm.size
    send_counts[(comm.rank + distance) % comm.size] = len(sent)
    receive_counts = [0] * comm.size
    receive_counts[comm.rank - distance] = len(received)
    return comm.Ialltoallv([sent, send_counts], [received, receive_counts])


#: The collectives by the names under which they are logged.
STEPPED: dict[str, Callable[..., Iterator[Any]]] = {"pairwise": start_pairwise_steps, "ring": start_ring_steps}
