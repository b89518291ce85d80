"""`MPIManager` and `get_device`, where scripts for NNLO import them from."""

from __future__ import annotations

import socket
from typing import Any

from nnlo.manager import MPIManager
from nnlo.runtime.accelerator import count_devices

__all__ = ["MPIManager", "get_device"]


def get_device(comm: Any, num_masters: int = 1, gpu_limit: int = -1, gpu_for_master: bool = False) -> str:
    """Assign the GPUs of each host to its ranks, for a script that sets CUDA_VISIBLE_DEVICES. All ranks call this.

    `MPIManager` needs no such call: it assigns the GPUs that it sees.

    Args:
        comm: An mpi4py communicator.
        num_masters: The number of masters, which are the first ranks.
        gpu_limit: The number of GPUs to use on each host; -1 for all.
        gpu_for_master: Whether the masters get GPUs too.

    Returns:
        "cpu", or "gpu" and a number.

    Example:
        device = get_device(MPI.COMM_WORLD, gpu_limit=2)
    """
    hosts = comm.allgather(socket.gethostname())
    gpus = count_devices() if gpu_limit < 0 else min(count_devices(), gpu_limit)
    first = 0 if gpu_for_master or comm.size == 1 else num_masters
    if not gpus or comm.rank < first:
        return "cpu"
    return f"gpu{hosts[first : comm.rank].count(hosts[comm.rank]) % gpus}"
