"""Checks of the memory that ranks on the same host share, and of MPI's support for GPU memory."""

from __future__ import annotations

import ctypes
import shutil
from collections.abc import Sequence
from pathlib import Path

from nnlo.doctor.hosts import RankInfo, ranks_by_host
from nnlo.doctor.verdict import OK, WARN, Verdict
from nnlo.runtime.mpi_library import MpiLibrary

SHM = Path("/dev/shm")
#: With fewer free bytes in SHM, MPI may crash.
MIN_SHM_BYTES = 64 << 20
#: MPICH's constant for CUDA, MPIX_GPU_SUPPORT_CUDA.
CUDA_GPUS = 0


def check_shared_memory() -> Verdict:
    """Whether the system provides shared memory of the kind that ranks on the same host exchange updates through."""
    from nnlo.comm.shm.host import check_shared_memory_support

    try:
        check_shared_memory_support()
    except OSError as error:
        fix = "ranks exchange MPI messages instead; sharing needs Linux, and a container that allows memfd_create"
        return Verdict("shared memory", WARN, f"none ({error})", fix)
    free = shutil.disk_usage(SHM).free if SHM.is_dir() else 0
    if free < MIN_SHM_BYTES:
        fix = "give the container more, docker run --shm-size=1g"
        return Verdict("shared memory", WARN, f"works; MPI's own, {SHM}, has {free >> 20} MiB free", fix)
    return Verdict("shared memory", OK, "works")


def check_host_sharing(job: Sequence[RankInfo], can_share: Sequence[bool]) -> list[Verdict]:
    """A warning if ranks on the same host cannot share memory; empty if all can. can_share: whether each rank can."""
    hosts = [
        host for host, ranks in ranks_by_host(job).items() if len(ranks) > 1 and not all(can_share[r] for r in ranks)
    ]
    if not hosts:
        return []
    fix = "start the ranks of a host within one container and network namespace; until then they exchange MPI messages"
    return [Verdict("shared memory", WARN, f"ranks of {', '.join(hosts)} cannot reach one another's memory", fix)]


def check_cuda_aware(library: MpiLibrary) -> Verdict:
    """Whether MPI can read GPU memory. For information only: nnlo always passes it host memory."""
    answer = "yes" if _has_cuda_support(library) else "no"
    return Verdict("CUDA-aware MPI", OK, f"{answer}; not needed: what ranks exchange goes through the host's memory")


def _has_cuda_support(library: MpiLibrary) -> bool:
    """The answer of the MPI extension that tells this, Open MPI's or MPICH's; False if there is neither."""
    loaded = ctypes.CDLL(str(library.path) if library.path else None)
    if hasattr(loaded, "MPIX_Query_cuda_support"):
        return bool(loaded.MPIX_Query_cuda_support())
    answer = ctypes.c_int(0)
    if hasattr(loaded, "MPIX_GPU_query_support"):
        loaded.MPIX_GPU_query_support(CUDA_GPUS, ctypes.byref(answer))
    return bool(answer.value)
