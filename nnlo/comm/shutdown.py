"""Ends a process without finalising MPI, which would wait for dead ranks; for jobs that survive the loss of ranks.

`sys.exit` has to remember the exit code from the import of nnlo on: in `sys.exit(main())`, the function is looked up
before `main` runs.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress

from nnlo.runtime.forks import find_exit_code, record_exits

#: Set by Open MPI's `mpirun --with-ft ulfm`.
ULFM_VARIABLE = "OMPI_MCA_mpi_ft_enable"

_skips_finalize = False
_before_exit: list[Callable[[int], object]] = []


def exit_without_finalize(before_exit: Callable[[int], object] | None = None) -> None:
    """Arrange that this process ends without finalising MPI, with the exit code that `sys.exit` is given.

    before_exit: called with the exit code just before the end.
    """
    global _skips_finalize
    record_exits()
    _skips_finalize = True
    if before_exit is not None:
        _before_exit[:] = [before_exit]


def record_exit_codes() -> None:
    """Have `sys.exit` remember the exit code, if this job may survive the loss of ranks."""
    if ULFM_VARIABLE in os.environ:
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
