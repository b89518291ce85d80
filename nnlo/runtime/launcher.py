"""Reads rank, size and signals from the variables of the launcher (mpirun, srun, Flux), without loading MPI.

`LAUNCHERS` has the variables of each launcher. If the variable for the size is not set, the size comes from MPI.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from nnlo.errors import OptionsError

MPICH = "MPICH"
OPEN_MPI = "Open MPI"
#: The id of the rank that has started MPI. Its children are no ranks, unless a launcher gives them a size.
RANK_PROCESS_VARIABLE = "NNLO_RANK_PROCESS"


@dataclass(frozen=True)
class Launcher:
    """A program that starts MPI processes.

    family: the MPI that it belongs to, empty for the launcher of a batch system. mark: the variable that identifies it.
    """

    name: str
    family: str
    mark: str
    rank_variable: str
    size_variable: str = "PMI_SIZE"

    @property
    def size(self) -> int:
        """The number of processes that it started; a lower bound if it does not give that number."""
        return self.read_size(os.environ)

    def read_size(self, variables: Mapping[str, str]) -> int:
        """`size` for the process with this environment."""
        on_host = _first_number(("MPI_LOCALNRANKS", "PALS_LOCAL_SIZE"), 1, variables)
        rank = _first_number((self.rank_variable,), 0, variables)
        return _first_number((self.size_variable,), max(on_host, rank + 1), variables)


TORCHRUN = Launcher("torchrun", "", "TORCHELASTIC_RUN_ID", "RANK", "WORLD_SIZE")
FLUX = Launcher("Flux", "", "FLUX_JOB_SIZE", "FLUX_TASK_RANK", "FLUX_JOB_SIZE")
#: The first match counts, so launchers that may run inside another one come first. The last four marks are set by
#: several launchers: srun and Flux set PALS_RANKID for Cray's MPICH, and Intel's mpirun has the variables of MPICH's.
LAUNCHERS = (
    TORCHRUN,
    Launcher("jsrun", "", "JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_RANK", "JSM_NAMESPACE_SIZE"),
    Launcher("Open MPI's mpirun", OPEN_MPI, "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    Launcher("MPICH's mpirun", MPICH, "PMI_ID", "PMI_ID"),  # with -pmi-port
    Launcher("MPICH's mpirun", MPICH, "MPI_LOCALNRANKS", "PMI_RANK"),
    Launcher("PALS' mpiexec", "", "PALS_LOCAL_SIZE", "PALS_RANKID"),
    FLUX,
    Launcher("srun", "", "SLURM_STEP_NUM_TASKS", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    Launcher("PALS' mpiexec", "", "PALS_RANKID", "PALS_RANKID"),
    Launcher("MPICH's mpirun", MPICH, "PMI_SIZE", "PMI_RANK"),
    Launcher("a PMI launcher", "", "PMI_RANK", "PMI_RANK"),
    Launcher("a PMIx launcher", "", "PMIX_RANK", "PMIX_RANK"),
)
RANK_VARIABLES = tuple(dict.fromkeys(known.rank_variable for known in LAUNCHERS if known is not TORCHRUN))


def detect_launcher() -> Launcher | None:
    """The launcher that started this process; None if there is none, or if the process only inherits its variables."""
    current = _innermost_launcher()
    if current is None or _is_in_srun_shell():
        return None
    # A rank that starts a single process removes the variables of PMI, but may leave others, such as Flux's size.
    size_variable = "PMI_SIZE" if current is FLUX else current.size_variable
    if size_variable in os.environ:
        return current
    is_child_of_rank = os.environ.get(RANK_PROCESS_VARIABLE) not in (None, str(os.getpid()))
    return None if is_child_of_rank or current.rank_variable not in os.environ else current


def is_started_by_srun() -> bool:
    """Whether this process is a task of srun itself, and not of an mpirun within Slurm's job."""
    current = detect_launcher()
    return current is not None and current.name == "srun"


def _innermost_launcher() -> Launcher | None:
    return next((known for known in LAUNCHERS if known.mark in os.environ), None)


def _is_in_srun_shell() -> bool:
    """Whether this process was started by hand in the shell of `srun --pty`, whose variables describe all its tasks.

    The tasks of an srun that is typed in that shell inherit SLURM_PTY_PORT, but have no terminal.
    """
    current = _innermost_launcher()
    if current is None or current.name != "srun" or "SLURM_PTY_PORT" not in os.environ or launched_rank() != 0:
        return False
    import psutil

    task = own = psutil.Process()
    with suppress(psutil.Error):  # other users' processes may be hidden
        for parent in own.parents():
            if parent.name().startswith("slurmstepd"):
                break
            task = parent
        else:
            return True
        return task is not own and task.terminal() is not None
    return True


def detach_from_srun_shell() -> None:
    """In the shell of `srun --pty`, unset the variables with which MPI would wait for the shell's fellow tasks."""
    if _is_in_srun_shell():
        for name in [name for name in os.environ if name.startswith(("PMI_", "PMIX_"))]:
            del os.environ[name]


def launched_size() -> int:
    """The number of processes that the launcher started, or a lower bound if `is_size_unknown`; 1 without one."""
    current = detect_launcher()
    return current.size if current else 1


def count_local_ranks() -> int:
    """The number of processes that the launcher started on this host; 1 if it does not say."""
    names = ("LOCAL_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "PALS_LOCAL_SIZE")
    return max(1, _first_number(names, 1, os.environ))


def is_size_unknown() -> bool:
    """Whether the launcher gives a rank but no size, so that only MPI knows the number of ranks."""
    current = detect_launcher()
    return current is not None and current.size_variable not in os.environ


def is_launched() -> bool:
    """Whether this process may be one of several ranks."""
    return launched_size() > 1 or is_size_unknown()


def _first_number(names: tuple[str, ...], default: int, variables: Mapping[str, str]) -> int:
    return next((int(variables[name]) for name in names if variables.get(name, "").isdigit()), default)


def launched_rank() -> int:
    """The rank of this process according to its launcher; 0 without a launcher."""
    current = _innermost_launcher()
    names = (current.rank_variable, *RANK_VARIABLES) if current else RANK_VARIABLES
    return _first_number(names, 0, os.environ)


def describe_launched() -> str:
    """The start of a sentence, such as '4 processes were started'."""
    size = launched_size()
    started = f"{size} processes were started" if size > 1 else "1 process was started"
    return f"at least {started}" if is_size_unknown() else started


def check_single_process() -> None:
    """Raises OptionsError if a launcher started several processes of a command that runs in a single one."""
    if launched_size() > 1:
        raise OptionsError(f"{describe_launched()} for a command that uses one process: run it without mpirun")


def list_time_limit_signals() -> tuple[signal.Signals, ...]:
    """SIGALRM in a job of Flux, which sends it to all processes at the time limit; nothing elsewhere.

    Other batch systems send SIGTERM, and scripts use SIGALRM for their own timers.
    """
    return (signal.SIGALRM,) if "FLUX_JOB_ID" in os.environ else ()


def survive_time_limit() -> None:
    """Keep a process that a rank has started alive while the rank saves. A handler of the script stays in place."""
    for number in list_time_limit_signals():
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.SIG_IGN)
