"""How a rank waits: a short spin, then sleeps that grow up to a limit, so that others can use its core."""

from __future__ import annotations

import ctypes
import math
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

SPIN = 20e-6
#: On a core of its own, a rank spins about as long as it can take to wake an idle core of a virtual machine.
ALERT_SPIN = 500e-6
FIRST_SLEEP = 20e-6
#: No less: more frequent polls take CPU time from ranks that share the core.
GROWTH = 1.2
MAX_SHORT_SLEEP = 1e-3
#: After a long wait, sleeps may take this share of the time waited so far, up to a second limit.
SLEEP_FRACTION = 0.01
MAX_LONG_SLEEP = 1e-2

#: MPI moves messages of this size in fragments, and only while it is polled: as few as 8 KiB in one call.
LONG_MESSAGE_BYTES = 1 << 18
BURST_POLLS = 32
#: Polls that take this many times as long as the quickest ones have moved data; the sleeps then shrink by as much.
WORK_FACTOR = 3

PR_SET_TIMERSLACK = 29


def reduce_timer_slack() -> None:
    """Ask Linux to end this thread's sleeps on time instead of up to 50 us late; does nothing on other systems."""
    prctl = getattr(ctypes.CDLL(None), "prctl", None)
    if prctl is not None:
        prctl(PR_SET_TIMERSLACK, 1, 0, 0, 0)


class Backoff:
    """The back-off of one wait, with a `pause` between two polls; `spin` keeps the core instead of sleeping.

    `alert`: nothing else needs the core, so the first spin is longer, and SLEEP_FRACTION holds for short waits too.
    """

    def __init__(self, spin: bool, alert: bool = False) -> None:
        self.spin = spin
        self.alert = alert and not spin
        self._began = time.perf_counter()
        self._sleep = FIRST_SLEEP
        self._quickest_burst = math.inf

    def poll(self, test: Callable[[], T], nbytes: int) -> T | None:
        """The result of `test`, which is true once a transfer of up to `nbytes` is over.

        A long transfer is polled in a burst, and sleeps stay short while it moves, so that the link sets its pace.
        """
        if nbytes < LONG_MESSAGE_BYTES and not self.spin:
            return test()
        began = time.thread_time()
        for _ in range(BURST_POLLS):
            if result := test():
                return result
        seconds = time.thread_time() - began
        if seconds > WORK_FACTOR * self._quickest_burst:
            self.shorten()
        self._quickest_burst = min(self._quickest_burst, seconds)
        return None

    def shorten(self) -> None:
        """Make the next pauses shorter, since data have moved and more will follow."""
        self._sleep = max(FIRST_SLEEP, min(self._sleep, MAX_SHORT_SLEEP) / WORK_FACTOR)

    def seconds(self) -> float:
        """The length of the next pause; each call makes the following one longer."""
        waited = 0.0 if self.spin else time.perf_counter() - self._began
        spin_seconds = ALERT_SPIN if self.alert else SPIN
        if waited < spin_seconds:
            return 0.0
        longest = min(max(FIRST_SLEEP if self.alert else MAX_SHORT_SLEEP, SLEEP_FRACTION * waited), MAX_LONG_SLEEP)
        seconds = self._sleep
        self._sleep = min(GROWTH * self._sleep, longest)
        return seconds

    def pause(self) -> None:
        if seconds := self.seconds():
            time.sleep(seconds)
