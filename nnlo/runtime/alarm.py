"""Ends this process if it hangs in native code that keeps the GIL, so that none of its threads can.

faulthandler has such a timer, but it runs on while a job is suspended. So a small process, alarm_process.py, counts the
time. It starts with the first alarm, and ends with this process.
"""

from __future__ import annotations

import faulthandler
import math
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from nnlo.logs import LOG
from nnlo.runtime.forks import reset_in_children

STDERR = 2
#: Has faulthandler print where this process is, and then ends it. Neither launchers nor schedulers send it.
_TRACEBACK_SIGNAL = signal.SIGVTALRM
#: The variables that an interpreter may need to start. With the launcher's, it would look like a rank.
_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "PYTHONHOME")

_pipe: int | None = None


def set_alarm(seconds: float) -> None:
    """Print all tracebacks and kill this process once it has run for `seconds` more. Replaces the previous alarm."""
    global _pipe
    if _pipe is None:
        _pipe = _start_process()
    with suppress(OSError):  # the job can do without the alarm's process
        os.write(_pipe, f"{seconds}\n".encode())


def cancel_alarm() -> None:
    set_alarm(math.inf)


def _start_process() -> int:
    """Returns the pipe to the new process."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    faulthandler.register(_TRACEBACK_SIGNAL, STDERR, chain=True)
    program = Path(__file__).with_name("alarm_process.py")
    command = [sys.executable, "-S", "-P", str(program), str(os.getpid()), str(_TRACEBACK_SIGNAL.value)]
    environment = {name: os.environ[name] for name in _VARIABLES if name in os.environ}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # inherited: signals are for the rank
    try:
        nothing = subprocess.DEVNULL  # Open MPI's launcher may hang if a rank's output outlives the rank
        subprocess.run(
            command, stdin=reader, stdout=nothing, stderr=nothing, env=environment, check=True, start_new_session=True
        )
    except (OSError, subprocess.CalledProcessError) as error:
        LOG.warning("--stall-timeout will not notice native code that hangs and keeps the GIL: %s", error)
    finally:
        os.close(reader)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return writer


def _forget_process() -> None:
    global _pipe
    if _pipe is not None:
        os.close(_pipe)
        _pipe = None


reset_in_children(_forget_process)
