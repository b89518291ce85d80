"""Checks of where the ranks run: their hosts, the cores that they may use, their threads and GPUs."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from nnlo.doctor.verdict import OK, WARN, Verdict, ranks_text
from nnlo.errors import OptionsError
from nnlo.manager.devices import VisibleDevices, dealt, told
from nnlo.runtime.threads import Place, about_binding, fair_threads, own_place
from nnlo.training.config.devices import DeviceArguments

UNBOUND = "start without binding: mpirun --bind-to none (Open MPI), mpirun -bind-to none (MPICH), srun --cpu-bind=none"
MASTERS = (0,)
DRIVER = Path("/proc/driver/nvidia/version")


@dataclass(frozen=True)
class Facts:
    """What one rank reports: its host, the cores that it may use, and how many cores the host has (`of_host`).

    `threads`: OMP_NUM_THREADS, 0 if it is not set. `gpus`: the names of the GPUs that torch sees. `visible`:
    CUDA_VISIBLE_DEVICES. `driver`: whether the host has the NVIDIA driver.
    """

    host: str
    cores: list[int]
    of_host: int
    threads: int
    gpus: list[str]
    visible: str = ""
    driver: bool = False

    @classmethod
    def own(cls) -> Facts:
        host, cores = own_place()
        threads, visible = os.environ.get("OMP_NUM_THREADS", ""), os.environ.get("CUDA_VISIBLE_DEVICES", "")
        own = int(threads) if threads.isdigit() else 0
        return cls(host, list(cores), os.cpu_count() or 1, own, gpu_names(), visible, DRIVER.exists())

    @property
    def place(self) -> Place:
        return self.host, self.cores


def gpu_names() -> list[str]:
    """The names of the GPUs that torch sees; none if torch could not be imported."""
    torch = sys.modules.get("torch")
    if torch is None or not torch.cuda.is_available():
        return []
    return [torch.cuda.get_device_name(number) for number in range(torch.cuda.device_count())]


def by_host(job: Sequence[Facts]) -> dict[str, list[int]]:
    """The ranks of each host."""
    return {host: [rank for rank, one in enumerate(job) if one.host == host] for host in Counter(f.host for f in job)}


def hosts(job: Sequence[Facts]) -> Verdict:
    spread = ", ".join(f"{ranks_text(ranks)} on {host}" for host, ranks in by_host(job).items())
    return Verdict("hosts", OK, spread)


def cores(job: Sequence[Facts]) -> Verdict:
    """Whether the launcher or the batch system binds the ranks of a host to too few of its cores."""
    places = [one.place for one in job]
    for host, ranks in by_host(job).items():
        cores_there = job[ranks[0]].of_host
        if warning := about_binding(ranks[0], places, MASTERS, cores_there):
            found, _, fix = warning.partition(": ")
            return Verdict("cores", WARN, found, fix)
        allowed = set().union(*(job[rank].cores for rank in ranks))
        if len(allowed) == 1 < cores_there:
            told = f"{ranks_text(ranks)} on {host} may use 1 of its {cores_there} cores, number {min(allowed)}"
            return Verdict("cores", WARN, told, UNBOUND)
    return Verdict("cores", OK, f"{'; '.join(masks(job))}, torch gets {threads(job)}")


def masks(job: Sequence[Facts]) -> list[str]:
    """How many of its host's cores each rank may use, as text; equal ranks are listed together."""
    alike: dict[tuple[int, int], list[int]] = {}
    for rank, one in enumerate(job):
        alike.setdefault((len(one.cores), one.of_host), []).append(rank)
    return [f"{ranks_text(ranks)} may use {some} of {all_} cores" for (some, all_), ranks in alike.items()]


def threads(job: Sequence[Facts]) -> str:
    """The number of threads that torch will use on each rank of a training with one master, as text."""
    if job[0].threads:
        return f"{threads_text(job[0].threads)} a rank (OMP_NUM_THREADS)"
    if len(job) == 1:
        return threads_text(len(job[0].cores))
    alike: dict[int, list[int]] = {}
    for rank in range(len(job)):
        alike.setdefault(fair_threads(rank, [one.place for one in job], MASTERS), []).append(rank)
    if len(alike) == 1:
        return f"{threads_text(*alike)} a rank"
    return ", ".join(f"{threads_text(count)} on {ranks_text(ranks)}" for count, ranks in alike.items())


def threads_text(count: int) -> str:
    return f"{count} thread{'s' * (count != 1)}"


def gpus(job: Sequence[Facts]) -> Verdict:
    """Which GPU each worker would get in a training with one master, which itself gets none."""
    if not any(one.gpus for one in job):
        return no_gpu(job)
    sights = [VisibleDevices(one.host, one.visible, len(one.gpus)) for one in job]
    users = range(1, len(job)) if len(job) > 1 else [0]
    try:
        devices = dealt(DeviceArguments(), sights, users)
    except OptionsError as error:
        found, fix = str(error).removeprefix("--device auto: ").split(": ", 1)
        return Verdict("GPUs", WARN, found, fix)
    models = ", ".join(dict.fromkeys(name for one in job for name in one.gpus))
    found = f"{told(sights, devices)} ({models})"
    several = Counter((sights[rank], devices[rank]) for rank in users)
    (sight, device), most = several.most_common(1)[0]
    if most > 1:
        fix = "that works, and they share its memory and time; for one each start a worker a GPU"
        return Verdict("GPUs", WARN, f"{found}; {most} workers share {device} of {sight.host}", fix)
    return Verdict("GPUs", OK, found)


def no_gpu(job: Sequence[Facts]) -> Verdict:
    """The verdict if torch sees no GPU: a warning if a host has the NVIDIA driver nevertheless."""
    driver = next((one.host for one in job if one.driver), None)
    if driver is None:
        return Verdict("GPUs", OK, "none: ranks compute on the CPU")
    fix = "install torch with CUDA (https://pytorch.org), or ask the batch system for GPUs"
    return Verdict("GPUs", WARN, f"{driver} has NVIDIA's driver, and torch sees no GPU", fix)
