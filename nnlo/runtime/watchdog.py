"""Ends a rank whose own work hangs, so that the others can treat it as lost.

The watchdog times how a worker reads batches and computes gradients, never how long it waits for other workers. If
native code hangs without releasing the GIL, the watchdog's thread cannot run, and Python's faulthandler ends the
process.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
import threading
import time

from nnlo.logs import log_fatal_error

STDERR = 2
#: The number of checks within the time limit.
CHECKS = 8
#: The time limit of faulthandler, as a multiple of the watchdog's own.
FAULTHANDLER_FACTOR = 1.25


class Watchdog:
    """Ends the process if, between `start` and `stop`, a piece of work takes more than `seconds` (0 for no limit).

    name: the rank in words, for the message.
    """

    def __init__(self, seconds: float = 0.0, name: str = "") -> None:
        self._seconds = seconds
        self._name = name
        self._since: float | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._monitor, name="watchdog", daemon=True)

    def start(self) -> None:
        """Start the thread that checks the time."""
        if self._seconds:
            self._set_alarm()
            self._thread.start()

    def stop(self) -> None:
        """End that thread."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()
            faulthandler.cancel_dump_traceback_later()

    def begin(self) -> None:
        """Start to time a piece of work."""
        self._since = time.monotonic()

    def end(self) -> None:
        """The work is done: stop timing it."""
        self._since = None

    def _monitor(self) -> None:
        while not self._stopped.wait(self._seconds / CHECKS):
            self._set_alarm()
            since = self._since
            if since is not None and time.monotonic() - since > self._seconds:
                self._kill_process()

    def _set_alarm(self) -> None:
        faulthandler.dump_traceback_later(FAULTHANDLER_FACTOR * self._seconds, exit=True, file=STDERR)

    def _kill_process(self) -> None:
        text = f"nnlo: {self._name} hangs: it has read or computed one batch for {self._seconds:g} s (--stall-timeout)"
        log_fatal_error(text)
        print(f"{text}; it ends, and this is where it was:", file=sys.stderr, flush=True)
        faulthandler.dump_traceback(STDERR, all_threads=True)
        os.kill(os.getpid(), signal.SIGKILL)
