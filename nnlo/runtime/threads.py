"""How many threads torch uses on each rank."""

from __future__ import annotations

import os
import socket
from collections.abc import Collection, Sequence
from pathlib import Path

#: A host's name and the cores that a rank may use there.
Placement = tuple[str, Sequence[int]]
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def own_placement() -> Placement:
    """This process's host and cores."""
    return socket.gethostname(), allowed_cores()


def name_machine() -> str:
    """A name that is the same for all processes that share cores, also in containers with host names of their own."""
    return _BOOT_ID.read_text() if _BOOT_ID.exists() else socket.gethostname()


def allowed_cores() -> list[int]:
    """The numbers of the cores that this process may use; all of them on systems that do not bind processes (macOS)."""
    return sorted(os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else range(os.cpu_count() or 1))


def threads_per_rank(rank: int, places: Sequence[Placement], masters: Collection[int] = (0,)) -> int:
    """The number of threads for a rank: 1 for masters; for a worker, its share of the cores, rounded down.

    Each core is shared by all workers that may use it.
    """
    if rank in masters:
        return 1
    host, cores = places[rank]
    sharing = [set(others) for other, (name, others) in enumerate(places) if name == host and other not in masters]
    share = sum(1 / sum(core in others for others in sharing) for core in cores)
    return max(1, int(share + 1e-9))


def has_own_core(rank: int, places: Sequence[Placement], threads: Sequence[int]) -> bool:
    """Whether a rank's cores are enough for the `threads` of all ranks that may use any of them."""
    host = places[rank][0]
    cores = set(places[rank][1])
    sharing = [other for other, (name, others) in enumerate(places) if name == host and not cores.isdisjoint(others)]
    return sum(threads[other] for other in sharing) <= len(cores)


def binding_warning(rank: int, places: Sequence[Placement], masters: Collection[int], cores: int) -> str | None:
    """A warning if the workers of a host outnumber the cores that they are bound to, though it has more `cores`.

    None on all but the first rank of the host.
    """
    host = places[rank][0]
    here = [other for other, (name, _) in enumerate(places) if name == host]
    workers = [other for other in here if other not in masters]
    allowed = set().union(*(places[other][1] for other in here))
    if rank != here[0] or len(allowed) >= min(len(workers), cores):
        return None
    return (
        f"{len(workers)} workers on {host} share {len(allowed)} of its {cores} cores: start them with "
        "mpirun --bind-to none (Open MPI), mpirun -bind-to none (MPICH) or srun --cpu-bind=none, or ask for more cores"
    )


def set_threads(rank: int, places: Sequence[Placement], masters: Collection[int]) -> int:
    """Set the number of threads that torch uses, unless OMP_NUM_THREADS is set; returns that number."""
    import torch

    if not os.environ.get("OMP_NUM_THREADS", "").isdigit():
        torch.set_num_threads(threads_per_rank(rank, places, masters))
    return torch.get_num_threads()
