"""Runs the checks: on this process and, if MPI works, on the whole job, with the same verdicts on all ranks."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from nnlo.doctor import files, network, software
from nnlo.doctor.hosts import (
    RankInfo,
    check_cores,
    check_cuda_aware,
    check_gpus,
    check_host_sharing,
    check_hosts,
    check_shared_memory,
    list_workers,
    ranks_by_host,
)
from nnlo.doctor.verdict import FAIL, WARN, Verdict, merge_verdicts
from nnlo.errors import NnloError, OptionsError, describe_error
from nnlo.runtime.launcher import detect_launcher, launched_rank

if TYPE_CHECKING:
    from nnlo.comm.base import Transport
    from nnlo.comm.mpi.transport import MpiTransport


@dataclass
class CheckRunner:
    """Runs all checks of a job.

    Attributes:
        split_batches: Whether the training will have that option, with which rank 0 is a worker too.
        training_folder: Where the comparison with DDP may write its data; None to leave that comparison out.
        timeout: The seconds that DDP may take to start.
        verdicts: The verdicts so far: at first those of this process, in the end those of the whole job.
        gpu_workers: The number of its workers, if each has a GPU; else 0.
    """

    data: Path
    output: Path
    split_batches: bool = False
    training_folder: Path | None = None
    timeout: float = math.inf
    verdicts: list[Verdict] = field(default_factory=list)
    ranks: int = 1
    hosts: list[str] = field(default_factory=list)
    gpu_workers: int = 0

    def run(self, before_mpi: Callable[[], None]) -> None:
        """Run all checks.

        `before_mpi` is called before each use of MPI that may end this process or hang. During the call, `verdicts`
        has the verdict for that case.
        """
        local_checks = {
            "versions": software.check_versions,
            "C loops": software.check_c_loops,
            "MPI wheels": software.check_wheels,
        }
        self.verdicts = [run_check(name, check) for name, check in local_checks.items()]
        self._announce_risk(before_mpi, _start_failure(), *software.check_gpu_support(has_started=False))
        try:
            from nnlo.comm.mpi.world import MpiWorld
        except (OptionsError, ImportError) as error:
            self._check_without_mpi(software.mpi_load_failure(error))
            return
        from nnlo.comm.mpi.lifecycle import MPI, loaded_library, query_thread_level

        verdict = software.check_mpi(loaded_library(), MPI.COMM_WORLD.size)
        if verdict.status == FAIL:
            self._check_without_mpi(verdict)
            return
        self.verdicts += [verdict, *software.check_gpu_support(has_started=True)]
        if self.training_folder:
            self.verdicts.append(run_check("libraries", software.check_libraries, loaded_library()))
        self.verdicts.append(run_check("thread level", software.check_thread_level, query_thread_level()))
        self._announce_risk(before_mpi, _network_failure())
        if MPI.COMM_WORLD.size > 1:
            announce = partial(self._announce_risk, before_mpi)
            verdict = network.check_contents(MPI.COMM_WORLD, loaded_library(), announce)
            if verdict.status == FAIL:  # the other checks of the job would fail in their own messages
                self._check_without_mpi(verdict)
                return
            self.verdicts.append(verdict)
            self._announce_risk(before_mpi, _network_failure())
        MpiWorld(MPI.COMM_WORLD).run(self._check_with_mpi)
        if self.gpu_workers:
            self._check_gpu_sums(MPI.COMM_WORLD, before_mpi)
        if self.training_folder:
            self._check_training(MPI.COMM_WORLD, self.training_folder, before_mpi)

    def _check_gpu_sums(self, comm: Any, before_mpi: Callable[[], None]) -> None:
        """The path through the host comes first: it is the cure for the other, which may end this process."""
        from nnlo.doctor.gpu_sums import AMONG_GPUS, THROUGH_HOST, check_path

        for path in (THROUGH_HOST, AMONG_GPUS) if self.gpu_workers > 1 else (THROUGH_HOST,):
            self._announce_risk(before_mpi, path.fail("a rank has failed in them, or they did not end in --timeout"))
            self.verdicts.append(check_path(path, comm, self.gpu_workers, self.split_batches))

    def _check_training(self, comm: Any, folder: Path, before_mpi: Callable[[], None]) -> None:
        from nnlo.doctor.training import TrainingCheck

        def announce(stage: str) -> None:
            finding = f"a rank has failed in {stage}, or that did not end in {self.timeout:g} s"
            fix = "see the error above, if there is one, or allow more time with --timeout"
            self._announce_risk(before_mpi, Verdict("training", FAIL, finding, fix))
            if comm.rank == 0:  # a launcher that ends the job for the error of one rank lets nobody print the verdicts
                print(f"trying {stage}", file=sys.stderr, flush=True)

        self.verdicts += TrainingCheck(comm, folder, self.timeout, announce).run()

    def _announce_risk(self, before_mpi: Callable[[], None], *verdicts: Verdict) -> None:
        self.verdicts += verdicts
        before_mpi()
        del self.verdicts[-len(verdicts) :]

    def _check_without_mpi(self, verdict: Verdict) -> None:
        """Add a verdict on MPI and, on the launcher's first process, those of all checks that do not need MPI."""
        self.verdicts.append(verdict)
        if launched_rank() == 0:
            self.verdicts += self._check_rank(first_on_host=True, is_rank_zero=True)
            self._check_job([RankInfo.of_this_process()])
        if self.training_folder:
            self.verdicts.append(Verdict("training", WARN, "not tried, since it needs MPI"))

    async def _check_with_mpi(self, transport: Transport) -> None:
        from nnlo.comm.agreement import all_gather_object
        from nnlo.comm.mpi.lifecycle import loaded_library

        job = [RankInfo(**info) for info in await all_gather_object(transport, asdict(RankInfo.of_this_process()))]
        first_on_host = ranks_by_host(job)[job[transport.rank].host][0]
        own = [*self.verdicts, *self._check_rank(transport.rank == first_on_host, transport.rank == 0)]
        gathered = await all_gather_object(transport, [asdict(verdict) for verdict in own])
        self.verdicts = merge_verdicts([[Verdict(**verdict) for verdict in of_rank] for of_rank in gathered])
        self._check_job(job)
        if any(info.gpus for info in job):
            self.verdicts.append(run_check("CUDA-aware MPI", check_cuda_aware, loaded_library()))
            workers = list_workers(len(job), self.split_batches)
            self.gpu_workers = len(workers) if all(job[rank].gpus for rank in workers) else 0
        can_share = await all_gather_object(transport, cast("MpiTransport", transport).engine.host is not None)
        self.verdicts += check_host_sharing(job, can_share) + await network.check_network(transport, job)
        self.verdicts += await network.check_sums(cast("MpiTransport", transport), len(self.hosts))

    def _check_rank(self, first_on_host: bool, is_rank_zero: bool) -> list[Verdict]:
        """The checks that a rank makes by itself: the data on the first rank of a host, the output only on rank 0."""
        verdicts = [run_check("shared memory", check_shared_memory)]
        if first_on_host:
            verdicts += [
                run_check("forks", software.check_forks),
                run_check("file locks", files.check_locks, self.data),
                run_check("HDF5 filters", files.check_filters, self.data),
            ]
        return verdicts + ([run_check("free space", files.check_free_space, self.output)] if is_rank_zero else [])

    def _check_job(self, job: Sequence[RankInfo]) -> None:
        self.ranks = len(job)
        self.hosts = list(ranks_by_host(job))
        self.verdicts += [
            run_check("hosts", check_hosts, job),
            run_check("cores", check_cores, job, self.split_batches),
            run_check("GPUs", check_gpus, job, self.split_batches),
        ]


def _start_failure() -> Verdict:
    """The verdict if MPI ends the process, or hangs, while it starts."""
    started_by = detect_launcher()
    by = f"started by {started_by.name}" if started_by else "without a launcher"
    fix = (
        "see what MPI wrote above, open the ports between the hosts if there are several, and start ranks with the "
        "mpirun of the library that mpi4py loads"
    )
    return Verdict("MPI", FAIL, f"it did not start ({by})", fix)


def _network_failure() -> Verdict:
    """The verdict if the process ends or hangs during the exchange between ranks."""
    fix = "name the network that hosts share (UCX_NET_DEVICES, FI_TCP_IFACE, OMPI_MCA_btl_tcp_if_include)"
    return Verdict("network", FAIL, "the ranks do not answer one another, or one of them ended", fix)


def run_check(name: str, check: Callable[..., Verdict], *arguments: Any) -> Verdict:
    """The verdict of a check. An exception becomes a failure, so that the other checks still run."""
    try:
        return check(*arguments)
    except NnloError as error:
        return Verdict(name, FAIL, str(error), "correct what it names")
    except Exception as error:
        return Verdict(name, FAIL, f"cannot be looked at ({describe_error(error)})", "fix this error first")
