"""Reads rank and size from the environment that the launcher (mpirun, srun, jsrun) sets, without loading MPI."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass

from nnlo.errors import OptionsError

RANK_VARIABLES = ("PMI_RANK", "PMIX_RANK", "OMPI_COMM_WORLD_RANK", "PALS_RANKID", "SLURM_PROCID", "JSM_NAMESPACE_RANK")
MPICH = "MPICH"
OPEN_MPI = "Open MPI"


@dataclass(frozen=True)
class Launcher:
    """A program that starts MPI processes.

    family: the MPI that it belongs to, empty for the launcher of a batch system. mark: the variable that identifies it.
    """

    name: str
    family: str
    mark: str
    size_variable: str

    @property
    def size(self) -> int:
        """The number of processes that it started."""
        return _first_number((self.size_variable,), 1)


TORCHRUN = Launcher("torchrun", "", "TORCHELASTIC_RUN_ID", "WORLD_SIZE")
#: The first match counts, so launchers that may run inside another one come first.
LAUNCHERS = (
    TORCHRUN,
    Launcher("jsrun", "", "JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_SIZE"),
    Launcher("Open MPI's mpirun", OPEN_MPI, "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_SIZE"),
    Launcher("PALS' mpiexec", "", "PALS_RANKID", "PMI_SIZE"),
    Launcher("MPICH's mpirun", MPICH, "MPI_LOCALNRANKS", "PMI_SIZE"),
    Launcher("srun", "", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_NUM_TASKS"),
    Launcher("MPICH's mpirun", MPICH, "PMI_SIZE", "PMI_SIZE"),
)


def detect_launcher() -> Launcher | None:
    """The launcher that started this process; None if there is none, or an unknown one."""
    return None if _is_in_srun_shell() else _innermost_launcher()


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
    """The number of processes that the launcher started; 1 without a launcher."""
    current = detect_launcher()
    return current.size if current else 1


def is_launched() -> bool:
    """Whether this process may be one of several ranks; a launcher that is not known shows by its use of PMIx."""
    return launched_size() > 1 or (_innermost_launcher() is None and "PMIX_RANK" in os.environ)


def _first_number(names: tuple[str, ...], default: int) -> int:
    return next((int(os.environ[name]) for name in names if os.environ.get(name, "").isdigit()), default)


def launched_rank() -> int:
    """The rank of this process according to its launcher; 0 without a launcher."""
    return _first_number(("RANK",) if TORCHRUN.mark in os.environ else RANK_VARIABLES, 0)


def check_single_process() -> None:
    """Raises OptionsError if a launcher started several processes of a command that runs in a single one."""
    launched = launched_size()
    if launched > 1:
        raise OptionsError(
            f"{launched} processes were started for a command that uses one process: run it without mpirun"
        )
