"""Clocks that leave out the time in which a process cannot run: `running_time` and `WorkClock`.

`running_time` is the clock of all time limits. It stands still while the process is suspended, as by Slurm, Ctrl-Z or a
frozen cgroup. No clock of the system does so. A thread therefore ticks, and a long gap between two ticks is left out.
Native code that keeps the GIL causes gaps too, so the processor time within a gap still counts.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from time import monotonic, process_time, sleep
from typing import NamedTuple

from nnlo.runtime.forks import reset_in_children

_TICK_SECONDS = 0.1
#: So much of any gap counts, since a busy host delays ticks.
_GAP_SECONDS = 0.5
#: Linux's statistics of the calling thread; the second number is the nanoseconds that it has waited for a core.
_SCHEDULER_STATISTICS = Path("/proc/thread-self/schedstat")


class _Tick(NamedTuple):
    wall: float
    processor: float
    running: float


class _Clock:
    def __init__(self) -> None:
        self._tick = _Tick(0.0, 0.0, 0.0)
        self.forget_thread()

    def forget_thread(self) -> None:
        self._is_ticking = False
        self._starting = threading.RLock()

    def read(self) -> float:
        if not self._is_ticking:
            self._start()
        return _extrapolate(self._tick, monotonic())

    def _start(self) -> None:
        with self._starting:
            if not self._is_ticking:
                now = monotonic()
                left_out = self._tick.wall - self._tick.running  # by the parent of a fork
                self._tick = _Tick(now, process_time(), now - left_out)
                self._is_ticking = True
                threading.Thread(target=self._keep_ticking, name="clock", daemon=True).start()

    def _keep_ticking(self) -> None:
        while True:
            sleep(_TICK_SECONDS)
            now = monotonic()
            self._tick = _Tick(now, process_time(), _extrapolate(self._tick, now))


def _extrapolate(tick: _Tick, now: float) -> float:
    gap = now - tick.wall
    if gap > _GAP_SECONDS:
        gap = min(gap, _GAP_SECONDS + process_time() - tick.processor)
    return tick.running + gap


_clock = _Clock()
reset_in_children(_clock.forget_thread)


def running_time() -> float:
    """Like `time.monotonic`, but without suspensions. Values of different processes cannot be compared."""
    return _clock.read()


def wait_running(wait: Callable[[float | None], bool], seconds: float | None) -> bool:
    """Call `wait`, such as `Event.wait`, until it returns True; False after `seconds` of running time, unless None."""
    if seconds is None:
        return wait(None)
    deadline = running_time() + seconds
    while not wait(seconds):
        seconds = deadline - running_time()
        if seconds <= 0:
            return False
    return True


class WorkClock:
    """Times a worker's batches, which tells whether the worker is slower than the others.

    A job `shares_cores` if it has more threads than cores here. Time spent waiting for a core then does not count: it
    depends on the operating system's choices, and another worker uses that core meanwhile.
    """

    def __init__(self, clock: Callable[[], float], shares_cores: bool) -> None:
        self._clock = clock
        self._skips_waiting = shares_cores and _SCHEDULER_STATISTICS.exists()

    def now(self) -> float:
        """The time, less the waits for a core if the job shares its cores."""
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
