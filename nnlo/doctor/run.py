"""Prints the findings even if MPI ends this process or hangs.

MPI may do either while it starts, in C code, where Python cannot intervene. A second process does the printing then.

Runs the checks: on this process and, if MPI works, on the whole job, with the same verdicts on all ranks.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, cast

from nnlo.doctor import files, memory, network, software
from nnlo.doctor.hosts import Facts, by_host, cores, gpus, hosts
from nnlo.doctor.verdict import FAIL, Verdict, merged
from nnlo.errors import NnloError, OptionsError, describe
from nnlo.runtime.launcher import launched_rank, launcher

if TYPE_CHECKING:
    from nnlo.comm.base import Transport
    from nnlo.comm.mpi.transport import MpiTransport


#: A hanging process that does not print is killed this many seconds later, so that the one that prints can do so first.
TIME_TO_SPEAK = 5.0

#: The second process. Each message follows its length, in 8 bytes, and replaces the one before; the end of the input
#: means that the sender has ended.
PROGRAM = """
import os, select, signal, sys
parent, words = int(sys.argv[1]), b""
pipe = sys.stdin.fileno()
while True:
    hung = not select.select([pipe], [], [], float(sys.argv[2]) if words else None)[0]
    head = b"" if hung else os.read(pipe, 8)
    if not head:
        break
    left, words = int.from_bytes(head, "little"), b""
    while len(words) < left:
        words += os.read(pipe, left - len(words))
if sys.argv[3] == "speaks":
    os.write(1, words)
if hung:
    os.kill(parent, signal.SIGKILL)
"""


class Guard:
    """A context in which the last message given to `expect` is printed if this process ends or hangs.

    patience: seconds after that message until the process counts as hanging and is killed. speaks: whether to print; if
    not, the process is killed TIME_TO_SPEAK later.
    """

    def __init__(self, patience: float, speaks: bool = True) -> None:
        self._patience, self._speaks = patience if speaks else patience + TIME_TO_SPEAK, speaks

    def __enter__(self) -> Guard:
        how = (str(os.getpid()), str(self._patience), "speaks" if self._speaks else "keeps silent")
        command = [sys.executable, "-I", "-S", "-c", PROGRAM, *how]
        # In a session of its own, or the launcher would end it together with this process.
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True)
        return self

    def expect(self, last_words: str) -> None:
        """Replace the message; with an empty one, nothing is printed and this process may take any time."""
        assert self._process.stdin is not None
        data = last_words.encode()
        self._process.stdin.write(len(data).to_bytes(8, "little") + data)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        assert self._process.stdin is not None
        self.expect("")
        self._process.stdin.close()
        self._process.wait()


OF_JOB = {"hosts": hosts, "cores": cores, "GPUs": gpus}


@dataclass
class Look:
    """The checks of a job. `told`: the verdicts so far, at first on this process, in the end on all `ranks`."""

    data: Path
    output: Path
    told: list[Verdict] = field(default_factory=list)
    ranks: int = 1
    hosts: list[str] = field(default_factory=list)

    def look(self, risk: Callable[[], None]) -> None:
        """Run all checks.

        `risk` is called before each use of MPI that may end this process or hang; `told` then has the verdict for that.
        """
        own = {"versions": software.versions, "C loops": software.loops, "MPI wheels": software.wheels}
        self.told = [safely(name, check) for name, check in own.items()]
        self._risking(risk, unstarted())
        try:
            from nnlo.comm.mpi.world import MpiWorld
        except (OptionsError, ImportError) as error:
            self._alone(software.refusal(error))
            return
        from nnlo.comm.mpi.lifecycle import MPI, loaded

        verdict = software.mpi(loaded(), MPI.COMM_WORLD.size)
        if verdict.status == FAIL:
            self._alone(verdict)
            return
        self.told.append(verdict)
        self._risking(risk, unanswered())
        MpiWorld(MPI.COMM_WORLD).run(self._together)

    def _risking(self, risk: Callable[[], None], fault: Verdict) -> None:
        self.told.append(fault)
        risk()
        self.told.pop()

    def _alone(self, verdict: Verdict) -> None:
        """Add a verdict on MPI and, on the launcher's first process, those of all checks that do not need MPI."""
        self.told.append(verdict)
        if launched_rank() == 0:
            self.told += self._of_rank(True, True)
            self._of_job([Facts.own()])

    async def _together(self, transport: Transport) -> None:
        from nnlo.comm.agreement import all_gather_object
        from nnlo.comm.mpi.lifecycle import loaded

        job = [Facts(**one) for one in await all_gather_object(transport, asdict(Facts.own()))]
        first_here = by_host(job)[job[transport.rank].host][0]
        mine = [*self.told, *self._of_rank(transport.rank == first_here, transport.rank == 0)]
        told = await all_gather_object(transport, [asdict(verdict) for verdict in mine])
        self.told = merged([[Verdict(**verdict) for verdict in one] for one in told])
        self._of_job(job)
        if any(one.gpus for one in job):
            self.told.append(safely("CUDA-aware MPI", memory.cuda_aware, loaded()))
        reached = await all_gather_object(transport, cast("MpiTransport", transport).motion.node is not None)
        self.told += memory.shared(job, reached) + await network.between_ranks(transport, job)

    def _of_rank(self, first_here: bool, first: bool) -> list[Verdict]:
        """The checks that a rank makes by itself: the data on the first rank of a host, the output only on rank 0."""
        found = [safely("shared memory", memory.own_memory)]
        if first_here:
            found += [safely("file locks", files.locks, self.data), safely("HDF5 filters", files.filters, self.data)]
        return found + ([safely("free space", files.room, self.output)] if first else [])

    def _of_job(self, job: Sequence[Facts]) -> None:
        self.ranks, self.hosts = len(job), list(by_host(job))
        self.told += [safely(name, check, job) for name, check in OF_JOB.items()]


def unstarted() -> Verdict:
    """The verdict if MPI ends the process, or hangs, while it starts."""
    found = launcher()
    by = f"started by {found.name}" if found else "without a launcher"
    fix = (
        "see what MPI wrote above, open the ports between the hosts if there are several, and start ranks with the "
        "mpirun of the library that MPI4PY_LIBMPI or pip brings"
    )
    return Verdict("MPI", FAIL, f"it did not start ({by})", fix)


def unanswered() -> Verdict:
    """The verdict if the process ends or hangs during the exchange between ranks."""
    fix = "name the network that hosts share (UCX_NET_DEVICES, FI_TCP_IFACE, OMPI_MCA_btl_tcp_if_include)"
    return Verdict("network", FAIL, "the ranks do not answer one another, or one of them ended", fix)


def safely(name: str, check: Callable[..., Verdict], *arguments: Any) -> Verdict:
    """The verdict of a check. An exception becomes a failure, so that the other checks still run."""
    try:
        return check(*arguments)
    except NnloError as error:
        return Verdict(name, FAIL, str(error), "correct what it names")
    except Exception as error:
        return Verdict(name, FAIL, f"cannot be looked at ({describe(error)})", "see to what it names first")
