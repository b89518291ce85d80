"""How ranks communicate and wait: one interface, over MPI or on a virtual clock in a single process."""

from __future__ import annotations

from typing import Any


def world_comm() -> Any:
    """MPI's communicator of all ranks. Raises OptionsError if there is no MPI library that matches the launcher."""
    from nnlo.comm.mpi.lifecycle import MPI, check_world_size

    check_world_size()
    return MPI.COMM_WORLD
