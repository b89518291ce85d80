"""Ends this process if it hangs in native code that keeps the GIL, so that none of its threads can.

faulthandler has such a timer, but it runs on while a job is suspended. So a small process, alarm_process.py, counts the
time. It starts with the first alarm, and ends with the last `alarm_scope`, or else with this process.
"""

from __future__ import annotations

import faulthandler
import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nnlo.logs import LOG
from nnlo.runtime.forks import reset_in_children

STDERR = 2
#: Has faulthandler print where this process is, and then ends it. Neither launchers nor schedulers send it.
_TRACEBACK_SIGNAL = signal.SIGVTALRM
#: The variables that an interpreter may need to start. With the launcher's, it would look like a rank.
_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "PYTHONHOME")
#: How long to wait for the alarm's process to end.
_EXIT_SECONDS = 2.0

_connection: socket.socket | None = None
_users: set[object] = set()
_lock = threading.RLock()


def set_alarm(seconds: float) -> None:
    """Print all tracebacks and kill this process once it has run for `seconds` more. Replaces the previous alarm."""
    global _connection
    with _lock:
        if _connection is None:
            _connection = _start_process()
        with suppress(OSError):  # the job can do without the alarm's process
            _connection.send(f"{seconds}\n".encode())


@contextmanager
def alarm_scope() -> Iterator[None]:
    """A context whose end cancels the alarm. Scopes that overlap share a process, which ends with the last scope."""
    global _connection
    user = object()
    _users.add(user)
    try:
        yield
    finally:
        with _lock:
            _users.discard(user)
            if _connection and _users:
                set_alarm(math.inf)
            elif connection := _connection:
                _connection = None
                _end_process(connection)


def _start_process() -> socket.socket:
    """Returns the connection to the new process."""
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    faulthandler.register(_TRACEBACK_SIGNAL, STDERR, chain=True)
    program = Path(__file__).with_name("alarm_process.py")
    command = [sys.executable, "-S", "-P", str(program), str(os.getpid()), str(_TRACEBACK_SIGNAL.value)]
    environment = {name: os.environ[name] for name in _VARIABLES if name in os.environ}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # inherited: signals are for the rank
    try:
        nothing = subprocess.DEVNULL  # Open MPI's launcher may hang if a rank's output outlives the rank
        subprocess.run(
            command,
            stdin=reader.fileno(),
            stdout=nothing,
            stderr=nothing,
            env=environment,
            check=True,
            start_new_session=True,
        )
    except (OSError, subprocess.CalledProcessError) as error:
        LOG.warning("--stall-timeout will not notice native code that hangs and keeps the GIL: %s", error)
    finally:
        reader.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return writer


def _end_process(connection: socket.socket) -> None:
    with connection, suppress(OSError):
        connection.shutdown(socket.SHUT_WR)
        connection.settimeout(_EXIT_SECONDS)
        connection.recv(1)  # returns when the process exits; it is no child to wait for
    faulthandler.unregister(_TRACEBACK_SIGNAL)


def _forget_process() -> None:
    global _connection, _lock
    _lock = threading.RLock()
    _users.clear()
    if _connection is not None:
        _connection.close()
        _connection = None


reset_in_children(_forget_process)
