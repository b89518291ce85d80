"""Checks of where the ranks run: their hosts, cores, threads and GPUs, and the memory that they share."""

from __future__ import annotations

import ctypes
import math
import os
import shutil
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from nnlo.doctor.software import find_drivers
from nnlo.doctor.verdict import OK, WARN, Verdict, format_ranks
from nnlo.errors import OptionsError
from nnlo.runtime.mpi_library import MpiLibrary
from nnlo.runtime.threads import (
    Placement,
    ThreadLimits,
    binding_warning,
    count_hyperthreads,
    own_placement,
    threads_per_rank,
)
from nnlo.text.formatting import pluralize
from nnlo.training.config.devices import CPU, DeviceArguments

T = TypeVar("T")

UNBIND_FIX = (
    "start without binding: mpirun --bind-to none (Open MPI), mpirun -bind-to none (MPICH), srun --cpu-bind=none"
)
SHM = Path("/dev/shm")
#: With fewer free bytes in SHM, MPI may crash.
MIN_SHM_BYTES = 64 << 20
#: MPICH's constant for CUDA, MPIX_GPU_SUPPORT_CUDA.
CUDA_GPUS = 0


@dataclass(frozen=True)
class RankInfo:
    """What one rank reports about its place.

    Attributes:
        cores: The cores that it may use.
        threads: OMP_NUM_THREADS; 0 if it is not set.
        gpus: The names of the GPUs that torch sees.
        visible: What tells these GPUs from those that other ranks see.
        vendor: Whose GPU driver the host has, such as "AMD"; empty if it has none.
        kind: The device type of the GPUs.
        hyperthreads: How many of `cores` there are for each physical core.
        quota: Its cgroup's quota, in cores.
        slot: The cores of its slot in HTCondor.
    """

    host: str
    cores: list[int]
    host_cores: int
    threads: int
    gpus: list[str]
    visible: str = ""
    vendor: str = ""
    kind: str = "cuda"
    hyperthreads: float = 1.0
    quota: float = math.inf
    slot: float = math.inf

    @classmethod
    def of_this_process(cls) -> RankInfo:
        host, cores = own_placement()
        limits = ThreadLimits.of_this_process()
        gpus, visible, kind = _find_gpus()
        vendor = next(iter(find_drivers()), "")
        info = cls(host, list(cores), os.cpu_count() or 1, limits.requested, gpus, visible, vendor, kind)
        return replace(info, hyperthreads=count_hyperthreads(cores), quota=limits.quota, slot=limits.slot)

    @property
    def place(self) -> Placement:
        return self.host, self.cores


def _find_gpus() -> tuple[list[str], str, str]:
    """The names of the GPUs that torch sees, their identities and their type; none if torch could not be imported."""
    if sys.modules.get("torch") is None:
        return [], "", CPU
    from nnlo.runtime.accelerator import accelerator_type, count_devices, device_identity, device_name

    kind = accelerator_type() or CPU
    devices = [f"{kind}:{number}" for number in range(count_devices())]
    return [device_name(device) for device in devices], ",".join(map(device_identity, devices)), kind


def ranks_by_host(job: Sequence[RankInfo]) -> dict[str, list[int]]:
    return _group_ranks(info.host for info in job)


def _group_ranks(values: Iterable[T]) -> dict[T, list[int]]:
    """The ranks that have each value, given that of every rank."""
    groups: dict[T, list[int]] = {}
    for rank, value in enumerate(values):
        groups.setdefault(value, []).append(rank)
    return groups


def check_hosts(job: Sequence[RankInfo]) -> Verdict:
    spread = ", ".join(f"{format_ranks(ranks)} on {host}" for host, ranks in ranks_by_host(job).items())
    return Verdict("hosts", OK, spread)


def check_cores(job: Sequence[RankInfo], split_batches: bool = False) -> Verdict:
    """Whether the launcher or the batch system binds the ranks of a host to too few cores for their threads."""
    places = [info.place for info in job]
    masters = () if split_batches or len(job) == 1 else (0,)
    threads = [_count_threads(job, rank, masters) for rank in range(len(job))]
    for host, ranks in ranks_by_host(job).items():
        host_cores = job[ranks[0]].host_cores
        if warning := binding_warning(ranks[0], places, masters, host_cores):
            finding, _, fix = warning.partition(": ")
            return Verdict("cores", WARN, finding, fix)
        allowed = set().union(*(job[rank].cores for rank in ranks))
        if len(allowed) == 1 < host_cores:
            finding = f"{format_ranks(ranks)} on {host} may use 1 of its {host_cores} cores, number {min(allowed)}"
            return Verdict("cores", WARN, finding, UNBIND_FIX)
        workers = [rank for rank in ranks if rank not in masters]
        if verdict := _check_requested_threads(job, workers, threads):
            return verdict
    groups = _group_ranks(f"{len(info.cores)} of {info.host_cores}" for info in job)
    masks = "; ".join(f"{format_ranks(ranks)} may use {share} cores" for share, ranks in groups.items())
    return Verdict("cores", OK, f"{masks}, torch gets {_describe_threads(job, threads)}")


def _count_threads(job: Sequence[RankInfo], rank: int, masters: Sequence[int]) -> int:
    """The number of threads that torch will use on a rank of a training with these `masters`."""
    info = job[rank]
    places = [each.place for each in job]
    wanted = info.threads or threads_per_rank(rank, places, masters, info.hyperthreads)
    return int(min(wanted, ThreadLimits(info.threads, info.quota, info.slot).share(rank, places, masters)))


def _check_requested_threads(job: Sequence[RankInfo], workers: Sequence[int], threads: Sequence[int]) -> Verdict | None:
    """A warning if OMP_NUM_THREADS gives the `workers` of a host more threads than they have cores."""
    for rank in workers:
        info = job[rank]
        if not info.threads or threads[rank] == 1:  # a lower number would not help
            continue
        sharing = [other for other in workers if not set(info.cores).isdisjoint(job[other].cores)]
        cores = len(set().union(*(job[other].cores for other in sharing)))
        limits = [
            (workers, info.quota, f"a CPU quota of {info.quota:g}"),
            (sharing, cores, f"{cores} core{'s' * (cores != 1)}"),
        ]
        for ranks, most, limit in limits:
            total = sum(threads[other] for other in ranks)
            if total > most:
                finding = f"OMP_NUM_THREADS gives {format_ranks(ranks)} on {info.host} {total} threads for {limit}"
                return Verdict("cores", WARN, finding, "lower OMP_NUM_THREADS, or unset it so that nnlo chooses")
    return None


def _describe_threads(job: Sequence[RankInfo], threads: Sequence[int]) -> str:
    groups = _group_ranks(pluralize(count, "thread") for count in threads)
    if len(groups) > 1:
        return ", ".join(f"{count} on {format_ranks(ranks)}" for count, ranks in groups.items())
    (count,) = groups
    if threads[0] == job[0].threads:
        return f"{count} a rank (OMP_NUM_THREADS)"
    return count if len(job) == 1 else f"{count} a rank"


def list_workers(ranks: int, split_batches: bool) -> list[int]:
    """The ranks that would train. With split batches, or in one process, the coordinator has no rank of its own."""
    from nnlo.topology import Topology

    hosted = int(split_batches or ranks == 1)
    return [node.rank - hosted for node in Topology.of(ranks + hosted).nodes if node.worker]


def check_gpus(job: Sequence[RankInfo], split_batches: bool = False) -> Verdict:
    """Which GPU each rank would get in a training. A rank 0 that is no worker takes one to validate on."""
    if not any(info.gpus for info in job):
        return _check_without_gpus(job)
    # nnlo.manager imports torch, and the doctor has to run without it.
    from nnlo.manager.devices import VisibleDevices, choose_devices, describe_devices

    visible = [VisibleDevices(info.host, info.visible, len(info.gpus), info.kind) for info in job]
    users = list_workers(len(job), split_batches)
    validators = [] if 0 in users else [0]
    try:
        devices = choose_devices(DeviceArguments(), visible, users, validators)
    except OptionsError as error:
        finding, fix = str(error).removeprefix("--device auto: ").split(": ", 1)
        return Verdict("GPUs", WARN, finding, fix)
    models = ", ".join(dict.fromkeys(name for info in job for name in info.gpus))
    finding = f"{describe_devices(visible, devices)} ({models})"
    user_counts = Counter((visible[rank], devices[rank]) for rank in users)
    if validators and (not job[0].gpus or (visible[0], devices[0]) in user_counts):
        finding += "; rank 0 does not train without --split-batches"
    elif validators:
        finding += "; rank 0 trains too, unless a mode is named"
    (shared_by, device), sharers = user_counts.most_common(1)[0]
    if sharers > 1:
        fix = "they share its memory and time; to avoid that, start one worker per GPU"
        return Verdict("GPUs", WARN, f"{finding}; {sharers} workers share {device} of {shared_by.host}", fix)
    return Verdict("GPUs", OK, finding)


def _check_without_gpus(job: Sequence[RankInfo]) -> Verdict:
    """The verdict if torch sees no GPU: a warning if a host has a GPU driver, or the job was given GPUs."""
    on_cpu = Verdict("GPUs", OK, "none: ranks compute on the CPU")
    with_driver = next((info for info in job if info.vendor), None)
    finding = f"{with_driver.host} has {with_driver.vendor}'s driver, and torch sees no GPU" if with_driver else ""
    if sys.modules.get("torch") is None:
        return Verdict("GPUs", WARN, finding, "install a torch that can be imported") if finding else on_cpu
    from nnlo.runtime.accelerator import explain_missing_gpus, find_gpu_allotter

    if allotter := find_gpu_allotter():
        return Verdict("GPUs", WARN, f"{allotter} has given this job GPUs, and torch sees none", explain_missing_gpus())
    if finding:
        return Verdict("GPUs", WARN, finding, f"{explain_missing_gpus()}; in a batch job, also ask for GPUs")
    return on_cpu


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
    loaded = ctypes.CDLL(str(library.path) if library.path else None)
    is_aware = ctypes.c_int(0)
    if hasattr(loaded, "MPIX_Query_cuda_support"):  # Open MPI's extension
        is_aware.value = loaded.MPIX_Query_cuda_support()
    elif hasattr(loaded, "MPIX_GPU_query_support"):  # MPICH's
        loaded.MPIX_GPU_query_support(CUDA_GPUS, ctypes.byref(is_aware))
    answer = "yes" if is_aware.value else "no"
    return Verdict("CUDA-aware MPI", OK, f"{answer}; not needed: what ranks exchange goes through the host's memory")
