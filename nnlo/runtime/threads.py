"""How many threads torch uses on each rank, and how many decode the rank's files."""

from __future__ import annotations

import ctypes
import math
import os
import socket
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from nnlo.logs import warn_once
from nnlo.runtime.launcher import count_local_ranks, detect_launcher, is_size_unknown, launched_size

#: A host's name and the cores that a rank may use there.
Placement = tuple[str, Sequence[int]]
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_CPUS = Path("/sys/devices/system/cpu")
_OWN_CGROUPS = Path("/proc/self/cgroup")
_CGROUPS = Path("/sys/fs/cgroup")

#: This rank's `share_read_threads` in its latest training, evaluation or prediction on several ranks.
_read_share: int | None = None
#: The limits of `limit_threads`: for the threads that decode files, and for those of torch.
_most_threads = {"read": math.inf, "torch": math.inf}


def own_placement() -> Placement:
    """This process's host and cores."""
    return socket.gethostname(), allowed_cores()


def name_machine() -> str:
    """A name that is the same for all processes that share cores, also in containers with host names of their own."""
    return _BOOT_ID.read_text() if _BOOT_ID.exists() else socket.gethostname()


def allowed_cores() -> list[int]:
    """The numbers of the cores that this process may use; all of them on systems that do not bind processes (macOS)."""
    if not hasattr(os, "sched_getaffinity"):
        return list(range(os.cpu_count() or 1))
    return sorted(os.sched_getaffinity(0) | _list_openmp_cores())


def _list_openmp_cores() -> set[int]:
    """The cores among which OpenMP pins torch's threads; none unless OMP_PLACES or OMP_PROC_BIND asks for that.

    Importing torch then pins the main thread to the first place, so that its affinity no longer shows the others.
    """
    openmp = ctypes.CDLL(None)
    if not hasattr(openmp, "omp_get_place_proc_ids") or not openmp.omp_get_proc_bind():
        return set()
    cores: set[int] = set()
    for place in range(openmp.omp_get_num_places()):
        numbers = (ctypes.c_int * openmp.omp_get_place_num_procs(place))()
        openmp.omp_get_place_proc_ids(place, numbers)
        cores.update(numbers)
    return cores


def count_hyperthreads(cores: Collection[int]) -> float:
    """How many of these logical cores of this host there are for each physical one; 1 if the system does not say."""
    try:
        physical = {(_CPUS / f"cpu{core}/topology/thread_siblings_list").read_text() for core in cores}
    except OSError:
        return 1.0
    return len(cores) / len(physical)


@cache
def count_quota_cores() -> float:
    """The lowest quota of this process's cgroups and their parents, in cores; infinite if there is none.

    A container's list of cores does not show how much processor time the container may use.
    """
    quotas = [math.inf]
    with suppress(OSError, ValueError):  # a system without cgroups
        for line in _OWN_CGROUPS.read_text().splitlines():
            _, controllers, name = line.split(":", 2)
            group = Path(name.lstrip("/"))
            roots = [] if controllers else [_CGROUPS]  # version 2 lists no controllers
            if "cpu" in controllers.split(","):  # "cpuacct,cpu" may have the folder "cpu,cpuacct", as on RHEL 7
                roots = [folder for folder in _CGROUPS.glob("*") if "cpu" in folder.name.split(",")]
            for root in roots:
                quotas += [_read_quota(root / each) for each in (group, *group.parents)]
    return min(quotas)


def _read_quota(group: Path) -> float:
    """The quota in the folder of a cgroup. Version 2 writes "max" for none, and version 1 writes -1."""
    for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        with suppress(OSError, ValueError):
            quota, period = (int(word) for name in names for word in (group / name).read_text().split())
            if quota > 0:
                return quota / period
    return math.inf


def _count_slot_cores() -> float:
    """The cores of this job's slot in HTCondor; infinite under other systems.

    HTCondor writes their number into each of these variables that the job has not set. Users seldom set
    OMP_THREAD_LIMIT, but a site may keep HTCondor from setting it.
    """
    if "_CONDOR_SLOT" not in os.environ and "_CONDOR_SCRATCH_DIR" not in os.environ:
        return math.inf
    threads = max(_read_count("OMP_NUM_THREADS"), _read_count("MKL_NUM_THREADS"))
    return _read_count("OMP_THREAD_LIMIT") or threads or math.inf


def _read_count(variable: str) -> int:
    """The number in an environment variable; 0 if it holds none."""
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else 0


@dataclass(frozen=True)
class ThreadLimits:
    """What decides the number of torch's threads, besides the cores that a rank may use."""

    requested: int  # OMP_NUM_THREADS; 0 if it is not set
    quota: float  # the cgroup's quota in cores, which the ranks of a host share
    slot: float  # the cores of HTCondor's slot, which the ranks of a host share

    @classmethod
    def of_this_process(cls) -> ThreadLimits:
        return cls(_read_count("OMP_NUM_THREADS"), count_quota_cores(), _count_slot_cores())

    def share(self, rank: int, places: Sequence[Placement], masters: Collection[int]) -> float:
        """The most threads that keep a rank within its part of the quota and the slot; infinite if neither applies.

        OMP_NUM_THREADS overrides a quota, as the user's choice. It does not override a slot, since HTCondor sets it.
        In a slot it is also a limit, because torch starts with MKL_NUM_THREADS, which HTCondor sets to the whole slot.
        """
        cores = self.slot if self.requested else min(self.quota, self.slot)
        on_host = [other for other, (host, _) in enumerate(places) if host == places[rank][0]]
        if math.isinf(cores):
            return math.inf
        if 0 < self.requested * len(on_host) <= cores:
            return self.requested
        if rank in masters:
            return 1
        workers = sum(other not in masters for other in on_host)
        return min(max(1, cores // workers), self.requested or math.inf)


def threads_per_rank(
    rank: int, places: Sequence[Placement], masters: Collection[int] = (0,), hyperthreads: float = 1.0
) -> int:
    """The number of threads for a rank: 1 for masters; for a worker, its share of the physical cores, rounded down.

    Each core is shared by all workers that may use it. `hyperthreads` is that of `count_hyperthreads`.
    """
    if rank in masters:
        return 1
    host, cores = places[rank]
    sharing = [set(others) for other, (name, others) in enumerate(places) if name == host and other not in masters]
    share = sum(1 / sum(core in others for others in sharing) for core in cores)
    return max(1, int(share / hyperthreads + 1e-9))


def share_read_threads(rank: int, places: Sequence[Placement], masters: Collection[int]) -> int:
    """A rank's share of its logical cores, and of any quota. Masters count only for a master, which may validate."""
    idle = () if rank in masters else masters
    on_host = sum(host == places[rank][0] and other not in idle for other, (host, _) in enumerate(places))
    return _within_quota(threads_per_rank(rank, places, idle), on_host)


def _within_quota(threads: int, ranks_on_host: int) -> int:
    return max(1, round(min(threads, count_quota_cores() / ranks_on_host)))


def count_read_threads() -> int:
    """The threads that decode files, unless --read-threads sets their number: a thread for each core of this process.

    OMP_NUM_THREADS does not count, since jobs on GPUs often set it to 1. The workers of a DataLoader divide the cores.
    """
    from torch.utils.data import get_worker_info

    share = _read_share
    if share is None:  # no ranks have compared their cores
        on_host = count_local_ranks()
        share = _within_quota(min(len(allowed_cores()), (os.cpu_count() or 1) // on_host), on_host)
    loader_worker = get_worker_info()
    return max(1, int(min(share, _most_threads["read"])) // (loader_worker.num_workers if loader_worker else 1))


@contextmanager
def limit_threads(*, read: float = math.inf, torch: float = math.inf) -> Iterator[None]:
    """A context for trainings that share cores, a quota or a slot with other trainings, as those of a search do."""
    before = _most_threads.copy()
    _most_threads.update(read=min(before["read"], read), torch=min(before["torch"], torch))
    try:
        yield
    finally:
        _most_threads.update(before)


def unpin_thread() -> None:
    """Let a new thread use all cores of the process, if it has inherited the one to which OpenMP pins its parent."""
    if hasattr(os, "sched_setaffinity") and _list_openmp_cores():
        os.sched_setaffinity(0, allowed_cores())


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
    """Set the number of threads that torch uses; returns that number.

    If OMP_NUM_THREADS is set, the number stays, except in a slot of HTCondor: see `ThreadLimits.share`.
    The call also tells `count_read_threads` which ranks share this rank's cores.
    """
    import torch

    global _read_share
    _read_share = share_read_threads(rank, places, masters) if len(places) > 1 else None
    host, cores = places[rank]
    limits = ThreadLimits.of_this_process()
    if not limits.requested:
        torch.set_num_threads(threads_per_rank(rank, places, masters, count_hyperthreads(cores)))
    _lower_threads(min(limits.share(rank, places, masters), _most_threads["torch"]))
    others = [place for other, place in enumerate(places) if other != rank and other not in masters]
    if _list_openmp_cores() and any(name == host and min(theirs) == min(cores) for name, theirs in others):
        os.sched_setaffinity(0, cores)  # OpenMP has pinned the main threads of all these ranks to the same place
        if torch.get_num_threads() > 1:
            warn_once(
                "OMP_PLACES or OMP_PROC_BIND pins the threads of several ranks to the same cores: unset both, or give "
                "each rank cores of its own, as with srun --cpus-per-task"
            )
    return torch.get_num_threads()


def _lower_threads(most: float) -> None:
    import torch

    if torch.get_num_threads() > most:
        torch.set_num_threads(int(most))


def set_threads_alone() -> None:
    """Keep a single process within its quota, which torch does not read.

    The only rank of a launcher gets a thread for each core, as a plain process has. torch gives it a single thread.
    """
    import torch

    is_only_rank = detect_launcher() is not None and launched_size() == 1 and not is_size_unknown()
    if is_only_rank and torch.get_num_threads() == 1 and "MKL_NUM_THREADS" not in os.environ:
        set_threads(0, [own_placement()], ())
    else:
        _lower_threads(ThreadLimits.of_this_process().share(0, [own_placement()], ()))
