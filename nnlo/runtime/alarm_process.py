"""The program behind alarm.py: `alarm_process.py PID SIGNAL`. Each line of its input sets the alarm, in seconds.

Every rank has such a process, so it imports next to nothing.
"""

import os
import select
import signal
import sys
from contextlib import suppress

_STDIN = 0
_POLL_SECONDS = 0.25
#: Time for the rank to print its tracebacks.
_TRACEBACK_SECONDS = 2.0
#: More than a socket holds, so that no line is read in part.
_READ_BYTES = 1 << 21


def _watch(pid: int, traceback_signal: int) -> None:
    limit = float("inf")
    waited = 0.0  # counted in polls, since this process may be suspended too
    while waited < limit:
        if select.select([_STDIN], [], [], _POLL_SECONDS)[0]:
            lines = os.read(_STDIN, _READ_BYTES).split()
            if not lines:
                return
            limit = float(lines[-1])
            waited = 0.0
        elif limit < float("inf"):
            state = _read_state(pid)
            if not state:
                return
            waited = 0.0 if state in "Tt" else waited + _POLL_SECONDS
    with suppress(OSError):
        errors = os.open(f"/proc/{pid}/fd/2", os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY)
        os.write(errors, f"nnlo: Timeout ({limit:g} s): process {pid} hangs in native code; it ends here:\n".encode())
        os.close(errors)
    os.kill(pid, traceback_signal)
    if not select.select([_STDIN], [], [], _TRACEBACK_SECONDS)[0]:  # the script may handle that signal
        os.kill(pid, signal.SIGKILL)


def _read_state(pid: int) -> str:
    """The letter that `ps` shows: T or t for a stopped process. Empty if the process has ended."""
    if sys.platform != "linux":
        with os.popen(f"ps -o state= -p {pid}") as output:
            return output.read().strip()[:1]
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b") ")[2][:1].decode()
    except OSError:
        return ""


if __name__ == "__main__" and os.fork() == 0:  # no child of the rank, whose script may wait for all its children
    _watch(int(sys.argv[1]), int(sys.argv[2]))
