"""Connects the ranks of a host through shared memory, if they can share any."""

from __future__ import annotations

import os

from nnlo.comm.mpi.lifecycle import MPI
from nnlo.comm.node import HostEndpoint
from nnlo.errors import OptionsError
from nnlo.logs import LOG

_reported: set[str] = set()


def node_of(comm: MPI.Intracomm, transport: str) -> HostEndpoint | None:
    """This rank's connections to the others on its host; None if there are no others, or if `transport` is "mpi".

    If the ranks of a host cannot share memory, returns None there and warns or, if `transport` is "shm", raises the
    same OptionsError on all ranks of `comm`.
    """
    if transport == "mpi":
        return None
    host = comm.Split_type(MPI.COMM_TYPE_SHARED)
    peers, token = host.allgather(comm.rank), host.bcast(os.urandom(8).hex())
    node = None
    obstacle = ""
    try:
        node = HostEndpoint(token, comm.rank, frozenset(peers)) if len(peers) > 1 else None
    except OSError as error:
        obstacle = str(error)
    obstacle = _first_obstacle(host, obstacle)  # from here on, all ranks of the host listen
    if node is not None and not obstacle and not node.reaches(peers[0]):
        obstacle = "they are in separate containers or network namespaces"
    obstacle = _first_obstacle(host, obstacle)
    host.Free()
    if node is not None and obstacle:
        node.close()
        node = None
    if anywhere := _first_obstacle(comm, obstacle):
        _report(anywhere, comm.rank, transport)
    return node


def _first_obstacle(comm: MPI.Comm, own: str) -> str:
    """The reason of the first rank that cannot share memory; empty if all can."""
    first = comm.allreduce(comm.rank if own else comm.size, MPI.MIN)
    return str(comm.bcast(own, first)) if first < comm.size else ""


def _report(obstacle: str, rank: int, transport: str) -> None:
    """Refuse --transport shm, or warn of the fall-back: once in a job, however many trainings it runs."""
    problem = f"the ranks of a host cannot share memory here ({obstacle})"
    if transport == "shm":
        fault = OptionsError(f"--transport shm: {problem}: give --transport auto")
        fault.agreed = True
        raise fault
    if rank == 0 and obstacle not in _reported:
        LOG.warning("%s: they exchange MPI messages instead, as with --transport mpi", problem)
    _reported.add(obstacle)
