"""The start and the end of MPI: the only module that imports mpi4py."""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
import threading
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from nnlo.comm.shutdown import SURVIVES
from nnlo.errors import MpiFault
from nnlo.runtime.launcher import detach_from_srun_shell
from nnlo.runtime.mpi_library import Library, check_alone, check_before, no_library, thread_level

try:
    import mpi4py

    mpi4py.rc.initialize, mpi4py.rc.finalize = False, True  # started below, if the library matches the launcher
    _THREAD_LEVEL = thread_level(vars(mpi4py.rc))
    from mpi4py import MPI as MPI
except (ImportError, RuntimeError) as error:
    raise MpiFault(no_library(error)) from None

STDERR = 2
#: Seconds within which all ranks of such a job must start: MPI would wait for ever for one that died before.
LONGEST_START = 1800.0
#: How often to call MPI for it to notice deaths, as one call in eight looks for them.
LOOKS = 8
#: Seconds for the launcher to forward what was printed before an abort, on which it may drop the rest.
LAST_WORDS = 0.2
#: Seconds for the launcher to end this rank: MPICH's Abort returns before that.
TIME_TO_DIE = 1.0


def loaded() -> Library:
    return Library.loaded(MPI.Get_library_version())


def survives() -> bool:
    """Whether the ranks of this job can survive the loss of others, by ULFM."""
    return os.environ.get(SURVIVES) == "1"


@contextmanager
def ends_at_once() -> Iterator[None]:
    """Ctrl-C ends the process: Python would not notice it before MPI has started, which may wait for ranks that ended.

    Only the main thread can change that, and not if others than Python handle the signal.
    """
    before = signal.getsignal(signal.SIGINT)
    if before is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def start_with_all_ranks() -> None:
    """Initialise MPI. With ULFM, faulthandler ends this process if that takes too long, since nothing else would."""
    level = getattr(MPI, f"THREAD_{_THREAD_LEVEL.upper()}")
    detach_from_srun_shell()
    if survives():
        faulthandler.dump_traceback_later(LONGEST_START, exit=True, file=STDERR)
    with ends_at_once():
        MPI.Init_thread(level)
    if survives():
        faulthandler.cancel_dump_traceback_later()


if not MPI.Is_initialized():
    check_before(loaded())
    with warnings.catch_warnings():  # check_company() detects the launcher of another MPI more reliably
        warnings.simplefilter("ignore", RuntimeWarning)
        start_with_all_ranks()


def check_company() -> None:
    """Raises OptionsError if several processes were started, but MPI sees only this one."""
    if MPI.COMM_WORLD.size == 1:
        check_alone(loaded())


def abort() -> NoReturn:
    """End all ranks with exit code 1.

    If ranks can survive the loss of others, the launcher ends only this one. The others see in `MpiFailures` that the
    world is revoked, and call this too; they are killed, as the launcher may hang if several abort at once.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    if survives():
        for _ in range(LOOKS):
            MPI.COMM_SELF.Iprobe()
        if MPI.COMM_WORLD.Is_revoked():
            time.sleep(TIME_TO_DIE)  # the launcher's exit code is that of the first to end
            os.kill(os.getpid(), signal.SIGKILL)
        MPI.COMM_WORLD.Revoke()
    time.sleep(LAST_WORDS)
    MPI.COMM_WORLD.Abort(1)
    time.sleep(TIME_TO_DIE)
    os._exit(1)


def end_all(code: int) -> None:
    """End all ranks with exit code `code`, since the launcher would wait for one that hangs."""
    MPI.COMM_WORLD.Abort(code)
    time.sleep(TIME_TO_DIE)
