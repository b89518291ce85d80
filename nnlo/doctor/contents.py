"""Checks that a large message arrives unchanged through MPI itself.

The other checks of the network use nnlo's shared memory within a host. MPI has its own way for large messages there:
one rank reads the memory of the other (cross-memory attach, CMA). Linux forbids that between user namespaces.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from typing import Any

from nnlo.doctor.network import LARGE
from nnlo.doctor.verdict import FAIL, OK, Verdict
from nnlo.runtime.launcher import MPICH
from nnlo.runtime.mpi_library import MpiLibrary

NAME = "large messages"
_MESSAGE = f"a message of {LARGE >> 20} MiB"
_BETWEEN_HOSTS = Verdict(
    NAME,
    FAIL,
    f"MPI does not deliver {_MESSAGE} unchanged between hosts",
    "choose another network for MPI (UCX_NET_DEVICES, FI_PROVIDER), or use the cluster's own MPI library",
)


def check_contents(comm: Any, library: MpiLibrary, announce: Callable[[Verdict], None]) -> Verdict:
    """Pass a large message round each host, and then round the job. All ranks must call it, and get the same verdict.

    Args:
        comm: The communicator of the job.
        library: Its MPI library.
        announce: Called before each exchange, with the verdict for the case that MPI ends the process or hangs.
    """
    from nnlo.comm.mpi.lifecycle import MPI

    host = comm.Split_type(MPI.COMM_TYPE_SHARED)
    namespace = _identify_user_namespace()
    are_separate = comm.allreduce(host.bcast(namespace) != namespace, MPI.LOR)
    rings = [(host, describe_host_failure(library, are_separate))]
    if host.size < comm.size:
        rings.append((comm, _BETWEEN_HOSTS))
    try:
        for ring, failure in rings:
            announce(failure)
            if not comm.allreduce(_arrives_unchanged(ring), MPI.LAND):
                return failure
    finally:
        host.Free()
    return Verdict(NAME, OK, f"MPI delivers {_MESSAGE} unchanged to each rank")


def describe_host_failure(library: MpiLibrary, are_separate: bool) -> Verdict:
    """The verdict if the message fails within a host; `are_separate` is whether its ranks' user namespaces differ."""
    finding = f"MPI does not deliver {_MESSAGE} unchanged within a host"
    fixes = ["set MPIR_CVAR_CH4_CMA_ENABLE=0 for all ranks"] if library.family == MPICH else []
    if are_separate:
        finding += ", where ranks have user namespaces of their own, as in separate containers"
        fixes.append("start the ranks of a host in one container")
    else:
        fixes.append("use another MPI library")
    return Verdict(NAME, FAIL, finding, ", or ".join(fixes))


def _identify_user_namespace() -> str:
    """The name of this process's user namespace; empty on a system that has none."""
    try:
        return os.readlink("/proc/self/ns/user")
    except OSError:
        return ""


def _arrives_unchanged(ring: Any) -> bool:
    """Send a message to the next rank, and tell whether the message of the previous rank has the right bytes."""
    from nnlo.comm.mpi.lifecycle import MPI

    source = (ring.rank - 1) % ring.size
    received = bytearray(LARGE)
    try:
        ring.Sendrecv(_make_message(ring.rank), (ring.rank + 1) % ring.size, recvbuf=received, source=source)
    except MPI.Exception:
        return False
    return received == _make_message(source)


def _make_message(rank: int) -> bytes:
    """Random bytes that follow from the sender's rank, so that a part that is shifted or another rank's is noticed."""
    return random.Random(rank).randbytes(LARGE)
