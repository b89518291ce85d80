"""The cores and the network links of simulated hosts, and the core time that ranks owe for their messages."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from nnlo.comm.costs import Costs


@dataclass(eq=False)
class CpuJob:
    """`remaining` seconds of core time, after which `done` is called."""

    remaining: float
    done: Callable[[], None]


class Cpu:
    """Processor sharing: with more jobs than cores, each runs at `cores / jobs` of full speed.

    `at(time, action)` schedules an action; `now()` reads the clock.
    """

    def __init__(self, cores: float, now: Callable[[], float], at: Callable[[float, Callable[[], None]], None]) -> None:
        self.cores = cores
        self._now = now
        self._at = at
        self._jobs: list[CpuJob] = []
        self._since = 0.0
        self._plan = 0

    def run(self, seconds: float, done: Callable[[], None]) -> None:
        """Start a job, and call `done` once it has had `seconds` of core time."""
        self._advance()
        self._jobs.append(CpuJob(seconds, done))
        self._replan()

    def _rate(self) -> float:
        return min(1.0, self.cores / len(self._jobs)) if self._jobs else 1.0

    def _advance(self) -> None:
        worked = (self._now() - self._since) * self._rate()
        for job in self._jobs:
            job.remaining -= worked
        self._since = self._now()

    def _replan(self) -> None:
        self._plan += 1
        if self._jobs:
            plan = self._plan
            shortest = min(job.remaining for job in self._jobs)
            self._at(self._now() + max(0.0, shortest) / self._rate(), lambda: self._finish(plan))

    def _finish(self, plan: int) -> None:
        """End the shortest jobs, unless a job added since has made plan number `plan` obsolete."""
        if plan != self._plan:
            return
        shortest = min(job.remaining for job in self._jobs)
        ended = [job for job in self._jobs if job.remaining <= shortest + 1e-12 * abs(shortest)]
        self._advance()
        self._jobs = [job for job in self._jobs if job not in ended]
        self._replan()
        for job in ended:
            job.done()


class CpuBacklog:
    """The core time that a rank still owes for messages that it has already handled; it is paid in order."""

    def __init__(self, cpu: Cpu) -> None:
        self._cpu = cpu
        self._owed = 0.0
        self._payments: deque[tuple[float, Callable[[], None]]] = deque()

    def add(self, seconds: float) -> None:
        self._owed += seconds

    def pay(self, then: Callable[[], None]) -> None:
        """Call `then` once the core has spent the time owed so far, after earlier calls; at once if none is owed."""
        if not self._owed and not self._payments:
            then()
            return
        self._payments.append((self._owed, then))
        self._owed = 0.0
        if len(self._payments) == 1:
            self._begin()

    def _begin(self) -> None:
        self._cpu.run(self._payments[0][0], self._paid)

    def _paid(self) -> None:
        self._payments[0][1]()
        self._payments.popleft()
        if self._payments:
            self._begin()


class NetworkLinks:
    """Each host has one full-duplex link, on which messages queue; messages within a host do not use it."""

    def __init__(self, costs: Costs) -> None:
        self._costs = costs
        self._busy: defaultdict[tuple[int, str], float] = defaultdict(float)
        self._latest: defaultdict[tuple[Any, ...], float] = defaultdict(float)

    def carry(self, channel: tuple[Any, ...], here: int, there: int, nbytes: int, now: float) -> tuple[float, float]:
        """When a message that is sent `now` has left host `here`, and when it arrives at host `there`.

        Messages of one channel never overtake one another.
        """
        costs = self._costs
        if here == there:
            left = now + nbytes / costs.local_bandwidth
            arrived = left + costs.local_latency
        else:
            left = self._occupy((here, "out"), now, nbytes)
            arrived = max(left, self._occupy((there, "in"), now, nbytes)) + costs.latency
        self._latest[channel] = max(arrived, self._latest[channel])
        return left, self._latest[channel]

    def _occupy(self, way: tuple[int, str], now: float, nbytes: int) -> float:
        self._busy[way] = max(now, self._busy[way]) + nbytes / self._costs.bandwidth
        return self._busy[way]
