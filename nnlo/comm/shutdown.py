"""What a rank does last, after the script's own exit handlers.

In a job that survives the loss of ranks, it ends without finalising MPI, which would wait for dead ranks.
Under srun, it keeps its exit code although another rank has ended first.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress

from nnlo.runtime.forks import find_exit_code, record_exits, reset_in_children

#: Set by Open MPI's `mpirun --with-ft ulfm`.
ULFM_VARIABLE = "OMPI_MCA_mpi_ft_enable"

_skips_finalize = False
_before_exit: list[Callable[[int], object]] = []
_wait_for_ranks: Callable[[], object] | None = None
_is_preempted = False


def exit_without_finalize(before_exit: Callable[[int], object] | None = None) -> None:
    """Arrange that this process ends without finalising MPI, with the exit code that `sys.exit` is given.

    before_exit: called with the exit code just before the end.
    """
    global _skips_finalize
    record_exits()
    _skips_finalize = True
    if before_exit is not None:
        _before_exit[:] = [before_exit]


def outlast_first_exit(wait_for_ranks: Callable[[], object]) -> None:
    """Arrange that `srun --kill-on-bad-exit` does not cut short the orderly end of this rank.

    Once a rank has exited with 85, 1 or 2, srun sends SIGTERM to the others, and would report 143. So a rank that is
    exiting ignores SIGTERM. After a preemption, it also waits for the others, which may have more to write.

    Args:
        wait_for_ranks: Returns when all ranks are about to exit.
    """
    global _wait_for_ranks
    _wait_for_ranks = wait_for_ranks


def note_preemption() -> None:
    """Note that a preemption has ended a job, as it does on all of the job's ranks."""
    global _is_preempted
    _is_preempted = True


def _forget_ranks() -> None:
    global _wait_for_ranks
    _wait_for_ranks = None


reset_in_children(_forget_ranks)


def record_exit_codes() -> None:
    """Have `sys.exit` remember the exit code in a script, and in a job that may survive the loss of ranks.

    Call this at the import of nnlo, since `sys.exit(main())` looks the function up before `main` runs.
    A notebook or an interactive session keeps Python's own function.
    """
    is_script = hasattr(sys.modules.get("__main__"), "__file__")
    if is_script or ULFM_VARIABLE in os.environ:
        record_exits()


def _flush_files() -> None:
    """Flush all open files: nothing else will."""
    for stream in (sys.stdout, sys.stderr, *gc.get_objects()):
        if issubclass(type(stream), io.IOBase) and not stream.closed:
            with suppress(OSError, ValueError):
                stream.flush()


@atexit.register  # on import: handlers that are registered later run before this one, which ends the process
def _exit_now() -> None:
    if _skips_finalize:
        _flush_files()
        code = find_exit_code()
        for before_exit in _before_exit:
            before_exit(code)
        os._exit(code)
    if _wait_for_ranks is not None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if _is_preempted:
            _wait_for_ranks()
