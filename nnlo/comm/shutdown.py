"""Ends a process without finalising MPI, which would wait for dead ranks; for jobs that survive the loss of ranks.

Python does not tell exit handlers the exit code, so `sys.exit` has to remember it: from the import of nnlo on, since
in `sys.exit(main())`, the function is looked up before `main` runs.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

from nnlo.runtime.forks import exit_code_of

#: Set by Open MPI's `mpirun --with-ft ulfm`.
ULFM_VARIABLE = "OMPI_MCA_mpi_ft_enable"

_exit = sys.exit
_skips_finalize = False
_codes: list[int] = []
_before_exit: list[Callable[[int], object]] = []


def exit_without_finalize(before_exit: Callable[[int], object] | None = None) -> None:
    """Arrange that this process ends without finalising MPI, with the exit code that `sys.exit` is given.

    before_exit: called with the exit code just before the end.
    """
    global _skips_finalize
    sys.exit = _recording_exit
    _skips_finalize = True
    _codes.clear()  # of exits that were caught before
    if before_exit is not None:
        _before_exit[:] = [before_exit]


def record_exit_codes() -> None:
    """Have `sys.exit` remember the exit code, if this job may survive the loss of ranks."""
    if ULFM_VARIABLE in os.environ:
        sys.exit = _recording_exit


def _recording_exit(status: Any = None) -> NoReturn:
    """Replaces `sys.exit`."""
    _codes[:] = [exit_code_of(status)]
    _exit(status)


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
        if hasattr(sys, "last_value"):
            code = 1
        elif _codes:
            code = _codes[0]
        else:
            code = 0
        for before_exit in _before_exit:
            before_exit(code)
        os._exit(code)
