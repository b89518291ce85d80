"""Measures how long a worker needs for an update, which tells whether it is slower than the others."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

#: Linux's statistics of the calling thread; the second number is the nanoseconds that it has waited for a core.
_SCHEDULER_STATISTICS = Path("/proc/thread-self/schedstat")


class WorkClock:
    """A clock for timing a worker's batches.

    Args:
        clock: Gives the time.
        shares_cores: Whether the job has more threads than cores here. Time spent waiting for a core then does not
            count: it depends on the operating system's choices, and another worker uses that core meanwhile.
    """

    def __init__(self, clock: Callable[[], float], shares_cores: bool) -> None:
        self._clock = clock
        self._skips_waiting = shares_cores and _SCHEDULER_STATISTICS.exists()

    def now(self) -> float:
        """The time, without what does not count."""
        if not self._skips_waiting:
            return self._clock()
        waited = _seconds_without_core()
        while True:  # the thread may lose its core between the two readings
            now = self._clock()
            waited_before, waited = waited, _seconds_without_core()
            if waited == waited_before:
                return now - waited


def _seconds_without_core() -> float:
    return 1e-9 * int(_SCHEDULER_STATISTICS.read_bytes().split()[1])
