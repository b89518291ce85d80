"""The start and the end of MPI: the only module that imports mpi4py."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import NoReturn

from nnlo.comm.shutdown import ULFM_VARIABLE, outlast_first_exit
from nnlo.errors import MpiFault
from nnlo.runtime.alarm import alarm_scope, set_alarm
from nnlo.runtime.forks import ParentOnly
from nnlo.runtime.held_signal import hold_sigusr1_until_exit
from nnlo.runtime.launcher import MPICH, RANK_PROCESS_VARIABLE, detach_from_srun_shell, is_launched, is_started_by_srun
from nnlo.runtime.mpi_library import (
    THREAD_LEVELS,
    MpiLibrary,
    check_before_init,
    check_launched_alone,
    choose_network_layer,
    describe_missing_library,
    find_fabrics,
    thread_level,
)

try:
    import mpi4py

    mpi4py.rc.initialize = False  # started below, if the library matches the launcher
    mpi4py.rc.finalize = True
    _THREAD_LEVEL = thread_level(vars(mpi4py.rc), has_fabric=bool(find_fabrics()))
    from mpi4py import MPI as MPI
except (ImportError, RuntimeError) as error:
    raise MpiFault(describe_missing_library(error)) from None

#: Seconds within which all ranks of a ULFM job must start: MPI would wait for ever for one that died before.
START_TIMEOUT = 1800.0
#: How often to call MPI for it to notice deaths, as one call in eight looks for them.
PROBES = 8
#: Seconds for the launcher to forward what was printed before an abort, on which it may drop the rest.
OUTPUT_DELAY = 0.2
#: Seconds for the launcher to end this rank: MPICH's Abort returns before that.
KILL_DELAY = 1.0
#: Seconds that a preempted rank waits for the others to exit, of which some may belong to another training.
EXIT_TIMEOUT = 120.0
#: Seconds between two looks whether the other ranks are about to exit.
_EXIT_POLL_SECONDS = 0.01


@cache
def loaded_library() -> MpiLibrary:
    return MpiLibrary.loaded(MPI.Get_library_version())


def query_thread_level() -> str:
    """The thread level that MPI has granted, one of THREAD_LEVELS."""
    return next(name for name in THREAD_LEVELS if getattr(MPI, f"THREAD_{name.upper()}") == MPI.Query_thread())


def has_ulfm() -> bool:
    """Whether the ranks of this job can survive the loss of others, by ULFM."""
    return os.environ.get(ULFM_VARIABLE) == "1"


@contextmanager
def _default_sigint() -> Iterator[None]:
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


def _init_mpi() -> None:
    """Initialise MPI. With ULFM, an alarm ends this process if that takes too long, since nothing else would."""
    level = getattr(MPI, f"THREAD_{_THREAD_LEVEL.upper()}")
    detach_from_srun_shell()
    choose_network_layer(loaded_library())
    with alarm_scope(), _default_sigint():
        if has_ulfm():
            set_alarm(START_TIMEOUT)
        MPI.Init_thread(level)


def _wait_for_ranks() -> None:
    """Wait until all ranks are about to exit. Under srun, MPI_Finalize does not always wait for other nodes."""
    if MPI.Is_finalized():
        return
    request = MPI.COMM_WORLD.Ibarrier()
    deadline = time.monotonic() + EXIT_TIMEOUT
    while not request.Test() and time.monotonic() < deadline:
        time.sleep(_EXIT_POLL_SECONDS)


if is_launched() and loaded_library().family == MPICH:  # whose own handler would drop the signal
    hold_sigusr1_until_exit()
if not MPI.Is_initialized():
    check_before_init(loaded_library())
    with warnings.catch_warnings():  # check_world_size() detects the launcher of another MPI more reliably
        warnings.simplefilter("ignore", RuntimeWarning)
        _init_mpi()
ParentOnly()  # MPI itself, which a forked child must not finalise
if is_launched():
    os.environ[RANK_PROCESS_VARIABLE] = str(os.getpid())
if is_started_by_srun():
    outlast_first_exit(_wait_for_ranks)


def check_world_size() -> None:
    """Raises OptionsError if several processes were started, but MPI sees only this one."""
    if MPI.COMM_WORLD.size == 1:
        check_launched_alone(loaded_library())


def unlink_mpich_memory() -> None:
    """Remove the names of MPICH's shared memory, which stay in /dev/shm unless MPI ends in order.

    All ranks of the job must have started MPI. The memory itself lasts as long as they do.
    """
    with suppress(OSError), open("/proc/self/maps", "rb") as maps:
        for path in set(re.findall(rb"/dev/shm/mpich_shm_\w+$", maps.read(), re.MULTILINE)):
            os.unlink(path)


def abort(code: int = 1) -> NoReturn:
    """End all ranks with this exit code.

    If ranks can survive the loss of others, the launcher ends only this one. The others see in `MpiFailures` that the
    world is revoked, and call this too; they are killed, as the launcher may hang if several abort at once.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    if has_ulfm():
        for _ in range(PROBES):
            MPI.COMM_SELF.Iprobe()
        if MPI.COMM_WORLD.Is_revoked():
            time.sleep(KILL_DELAY)  # the launcher's exit code is that of the first to end
            os.kill(os.getpid(), signal.SIGKILL)
        MPI.COMM_WORLD.Revoke()
    time.sleep(OUTPUT_DELAY)
    MPI.COMM_WORLD.Abort(code)
    time.sleep(KILL_DELAY)
    os._exit(code)


def abort_with_code(code: int) -> None:
    """End all ranks with exit code `code`, since the launcher would wait for one that hangs."""
    MPI.COMM_WORLD.Abort(code)
    time.sleep(KILL_DELAY)
