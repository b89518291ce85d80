"""The event loop of the virtual clock: it resumes ranks, carries their messages, and injects faults.

Every rank is a coroutine that awaits effects (`Wait`, `Delay`, `GatherBytes`). Events run in the order of their times,
and those of equal time in the order in which they were scheduled.

The simulated hosts have cores (`_Cpu`) and network links (`NetworkLinks`), for which their ranks compete.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, TypeAlias

import numpy as np
from torch import Tensor

from nnlo.comm.base import Doorbell, Effect, Pause, Waitable
from nnlo.comm.costs import Costs, Fault, FaultInjected, FaultKind, Host
from nnlo.comm.virtual.rng import RandomStates
from nnlo.errors import PeerLost

Action: TypeAlias = Callable[[], None]


@dataclass(eq=False)
class Wait(Effect[list[Waitable]]):
    """Suspend the rank until a source is ready, or until `deadline`."""

    sources: Sequence[Waitable]
    deadline: float | None

    def ready(self) -> list[Waitable]:
        """The sources that are ready. Raises PeerLost if one of them never will be."""
        return [source for source in self.sources if source.ready]

    @property
    def is_over(self) -> bool:
        """Whether the wait can end: a source is ready, or one never will be."""
        try:
            return bool(self.ready())
        except PeerLost:
            return True


@dataclass
class Delay(Effect[None]):
    """Occupy the rank's core for `seconds`, or longer if it is shared."""

    seconds: float


@dataclass
class GatherBytes(Effect[list[bytes]]):
    """An allgather: give `data` to the group, and get that of all its ranks."""

    group: VirtualGroup
    data: bytes


@dataclass
class VirtualGroup:
    """Ranks that communicate. `rounds` counts their all-gathers; `contributions` are those to the current one.

    Their collectives occupy the links until the time `busy`. `common`: memory that all of them share, by the value of
    `rounds` when it was allocated. `bells`: each rank and its doorbell, by its peer id. `handed`: objects that one
    rank has left for another to take, by a tag.
    """

    key: tuple[Any, ...]
    peers: tuple[int, ...]
    contributions: dict[int, bytes] = field(default_factory=dict)
    rounds: int = 0
    busy: float = 0.0
    common: dict[int, Any] = field(default_factory=dict)
    bells: dict[int, tuple[VirtualProcess, Doorbell]] = field(default_factory=dict)
    handed: dict[int, Any] = field(default_factory=dict)


@dataclass
class VirtualProcess:
    """One rank: its coroutine, the effect that it waits for, and the core time that it owes for messages."""

    id: int
    cpu: _Cpu
    stream: np.random.Generator
    coroutine: Coroutine[Any, Any, Any] | None = None
    waiting: Effect[Any] | None = None
    result: Any = None
    steps: int = 0
    alarm: float = math.inf
    alive: bool = True

    def __post_init__(self) -> None:
        self.backlog = _CpuBacklog(self.cpu)


class Endpoint(Protocol):
    """The receiving end of the messages from `peer`."""

    peer: int

    def collect(self) -> None:
        """Called when a message has arrived."""

    def lose(self) -> None:
        """Called when the peer is known to be lost."""


class PendingCollective(Protocol):
    """A collective that some ranks have started."""

    def advance(self) -> None:
        """Called when a rank has joined, or is known to be lost."""

    def interrupt(self, peer: int) -> None:
        """Called at the moment when a rank dies, which the others notice only later."""


class Scheduler:
    """The clock, the ranks and the network of a simulated job; `VirtualWorld` explains the arguments."""

    def __init__(
        self, size: int, hosts: Sequence[Host], costs: Costs, faults: Sequence[Fault], seed: int, direct: bool
    ) -> None:
        self.size = size
        self.costs = costs
        self.seed = seed
        self.direct = direct
        self.hosts = list(hosts)
        self._random = RandomStates()
        self.host_of = {peer: index for index, host in enumerate(self.hosts) for peer in host.ranks}
        if sorted(peer for host in self.hosts for peer in host.ranks) != list(range(size)):
            raise ValueError(f"the hosts must hold the ranks 0 to {size - 1}, each once")
        self.faults = {(fault.peer, fault.step): fault for fault in faults}
        self._reset()

    def _reset(self) -> None:
        self.time = 0.0
        self._events: list[tuple[float, int, Action]] = []
        self._order = itertools.count()
        self.groups: dict[tuple[Any, ...], VirtualGroup] = {}
        self.endpoints: dict[tuple[Any, ...], Endpoint] = {}
        self.undelivered: dict[tuple[Any, ...], deque[tuple[Tensor, Action]]] = {}
        self.collectives: dict[tuple[Any, ...], PendingCollective] = {}
        self.lost: set[int] = set()
        self._paused: list[VirtualProcess] = []
        self._links = NetworkLinks(self.costs)
        cpus = [_Cpu(host.cores, self.now, self.at) for host in self.hosts]
        streams = np.random.SeedSequence(self.seed).spawn(self.size)
        self.processes = [
            VirtualProcess(rank, cpus[self.host_of[rank]], np.random.default_rng(streams[rank]))
            for rank in range(self.size)
        ]

    # The clock.

    def now(self) -> float:
        """Seconds since the start of the run."""
        return self.time

    def at(self, time: float, action: Action) -> None:
        heapq.heappush(self._events, (time, next(self._order), action))

    def _next_event(self) -> Action | None:
        """Advance the clock to the next event and return its action; None if there are no more events."""
        if not self._events:
            return None
        self.time, _, action = heapq.heappop(self._events)
        return action

    # Running.

    def use_random_states(self, process: VirtualProcess) -> None:
        self._random.switch_to(process.id)

    def _resume(self, process: VirtualProcess, value: Any, error: Exception | None = None) -> None:
        if not process.alive or process.coroutine is None:
            return
        process.waiting = None
        self.use_random_states(process)
        try:
            effect = process.coroutine.throw(error) if error else process.coroutine.send(value)
        except StopIteration as stop:
            process.result = stop.value
            process.alive = False
            return
        if process.alive:
            process.backlog.pay(partial(self._begin_effect, process, effect))

    def _begin_effect(self, process: VirtualProcess, effect: Effect[Any]) -> None:
        process.waiting = effect
        if isinstance(effect, Delay):
            process.cpu.run(effect.seconds, partial(self._resume, process, None))
        elif isinstance(effect, GatherBytes):
            effect.group.contributions[process.id] = effect.data
            self._complete_rendezvous(effect.group)
        elif isinstance(effect, Pause):
            self._paused.append(process)
        elif isinstance(effect, Wait):
            if effect.is_over:
                self.at(self.now(), partial(self._wake, process, effect))
            elif effect.deadline is not None:
                self._set_alarm(process, effect.deadline)

    def _set_alarm(self, process: VirtualProcess, deadline: float) -> None:
        """Keep one alarm per rank, not one per wait: most waits end long before their deadlines."""
        if deadline < process.alarm:
            process.alarm = deadline
            self.at(max(self.now(), deadline), partial(self._on_alarm, process))

    def _on_alarm(self, process: VirtualProcess) -> None:
        process.alarm = math.inf
        wait = process.waiting
        if not isinstance(wait, Wait) or wait.deadline is None:
            return
        if wait.deadline <= self.now():
            self._wake(process, wait)
        else:
            self._set_alarm(process, wait.deadline)

    def _wake(self, process: VirtualProcess, wait: Wait) -> None:
        """End this wait, unless it has ended already."""
        if process.waiting is not wait:
            return
        try:
            value = wait.ready()
            error = None
        except PeerLost as lost:
            value = []
            error = lost
        self._resume(process, value, error)

    def pending_wait(self, process: VirtualProcess, source: Waitable) -> Wait | None:
        """What a rank waits for, if this source is among it."""
        wait = process.waiting
        return wait if isinstance(wait, Wait) and source in wait.sources else None

    def notify(self, process: VirtualProcess, source: Waitable) -> None:
        """Tell a rank that a source has become ready."""
        if wait := self.pending_wait(process, source):
            self.at(self.now(), partial(self._wake, process, wait))

    # Groups.

    def group(self, key: tuple[Any, ...], peers: tuple[int, ...]) -> VirtualGroup:
        """The group with this key, created on first use."""
        return self.groups.setdefault(key, VirtualGroup(key, peers))

    def _complete_rendezvous(self, group: VirtualGroup) -> None:
        """Once all ranks that are not lost have given their data, give each of them all of it."""
        if len(group.contributions) + len(self.lost) < len(group.peers):
            return
        present = [peer for peer in group.peers if peer in group.contributions]
        if not present or not self.lost.issuperset(set(group.peers).difference(present)):
            return
        parts = [group.contributions[peer] for peer in present]
        group.contributions = {}
        group.rounds += 1
        for peer in present:
            self.at(self.now() + self.costs.latency, partial(self._resume, self.processes[peer], parts))

    # Messages.

    def charge(self, process: VirtualProcess, message: Tensor) -> None:
        """Add the core time for sending or receiving this message to the rank's backlog."""
        process.backlog.add(self.costs.handling_seconds(process.id, message))

    def deliver(
        self, key: tuple[Any, ...], source: int, peer: int, message: Tensor, sent: Action, taken: Action
    ) -> None:
        """Carry a message over the links: `sent` is called when it has left, `taken` when the peer has room for it.

        On arrival, the peer's end of the channel is told.
        """
        hosts = self.host_of[source], self.host_of[peer]
        left, arrived = self._links.carry(key, *hosts, message.numel(), self.now())
        self.at(left, sent)
        self.at(arrived, partial(self._arrive, key, message, taken))

    def _arrive(self, key: tuple[Any, ...], message: Tensor, taken: Action) -> None:
        self.undelivered.setdefault(key, deque()).append((message, taken))
        if key in self.endpoints:
            self.endpoints[key].collect()

    # Faults.

    def inject_fault(self, process: VirtualProcess) -> float:
        """Apply the fault that is due at this computation of a rank, if any; returns the seconds that it adds."""
        fault = self.faults.get((process.id, process.steps))
        process.steps += 1
        if fault is None:
            return 0.0
        if fault.kind is FaultKind.RAISE:
            raise FaultInjected(f"rank {process.id} fails at step {fault.step}")
        if fault.kind is FaultKind.DIE:
            if fault.seconds:
                self.at(self.now() + fault.seconds, partial(self.die, process))
            else:
                self.die(process)
            return 0.0
        return fault.seconds

    def die(self, process: VirtualProcess) -> None:
        """End a rank; the others notice only after `Costs.notice`."""
        if not process.alive:
            return
        process.alive = False
        for collective in self.collectives.values():
            collective.interrupt(process.id)
        process.backlog.pay(lambda: self.at(self.now() + self.costs.notice, partial(self._lose, process.id)))

    def _lose(self, peer: int) -> None:
        self.lost.add(peer)
        for channel in self.endpoints.values():
            if channel.peer == peer:
                channel.lose()
        for group in self.groups.values():
            self._complete_rendezvous(group)
        for collective in list(self.collectives.values()):
            collective.advance()


@dataclass(eq=False)
class _CpuJob:
    """`remaining` seconds of core time, after which `done` is called."""

    remaining: float
    done: Callable[[], None]


class _Cpu:
    """Processor sharing: with more jobs than cores, each runs at `cores / jobs` of full speed.

    `at(time, action)` schedules an action; `now()` reads the clock.
    """

    def __init__(self, cores: float, now: Callable[[], float], at: Callable[[float, Callable[[], None]], None]) -> None:
        self.cores = cores
        self._now = now
        self._at = at
        self._jobs: list[_CpuJob] = []
        self._since = 0.0
        self._plan = 0

    def run(self, seconds: float, done: Callable[[], None]) -> None:
        """Start a job, and call `done` once it has had `seconds` of core time."""
        self._advance()
        self._jobs.append(_CpuJob(seconds, done))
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


class _CpuBacklog:
    """The core time that a rank still owes for messages that it has already handled; it is paid in order."""

    def __init__(self, cpu: _Cpu) -> None:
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
