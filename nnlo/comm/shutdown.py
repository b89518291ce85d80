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

#: Set by Open MPI's `mpirun --with-ft ulfm`.
SURVIVES = "OMPI_MCA_mpi_ft_enable"

_exit = sys.exit
_ends = False
_codes: list[int] = []
_last: list[Callable[[int], object]] = []


def end_without_mpi(last: Callable[[int], object] | None = None) -> None:
    """Arrange that this process ends without finalising MPI, with the exit code that `sys.exit` is given.

    last: called with the exit code just before the end.
    """
    global _ends
    sys.exit, _ends = _noted, True
    _codes.clear()  # of exits that were caught before
    if last is not None:
        _last[:] = [last]


def note_exit_codes() -> None:
    """Have `sys.exit` remember the exit code, if this job may survive the loss of ranks."""
    if SURVIVES in os.environ:
        sys.exit = _noted


def _noted(status: Any = None) -> NoReturn:
    """Replaces `sys.exit`."""
    _codes[:] = [code_of(status)]
    _exit(status)


def code_of(status: Any) -> int:
    """The exit code that Python derives from the argument of `sys.exit`."""
    return status if isinstance(status, int) else int(status is not None)


def write_out() -> None:
    """Flush all open files: nothing else will."""
    for one in (sys.stdout, sys.stderr, *gc.get_objects()):
        if issubclass(type(one), io.IOBase) and not one.closed:
            with suppress(OSError, ValueError):
                one.flush()


@atexit.register  # on import: handlers that are registered later run before this one, which ends the process
def _leave() -> None:
    if _ends:
        write_out()
        code = 1 if hasattr(sys, "last_value") else _codes[0] if _codes else 0
        for last in _last:
            last(code)
        os._exit(code)
