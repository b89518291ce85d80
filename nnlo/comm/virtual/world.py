"""Any number of ranks in one process on a virtual clock: the same seed gives the same result, bit for bit.

Every rank is a coroutine. Its computations really run, but how long they take, and how long messages travel, is given
by `Costs`. Each `Fault` strikes a chosen rank at a chosen step.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import numpy as np
from torch import Tensor

from nnlo.comm.base import Effect, Main, Transport, Waitable, World
from nnlo.comm.costs import Costs, Fault, FaultInjected, FaultKind, Host
from nnlo.comm.virtual.resources import Cpu, CpuBacklog, Links
from nnlo.comm.virtual.rng import RandomStates, one_torch_thread
from nnlo.errors import PeerLost, ProtocolError

if TYPE_CHECKING:
    from nnlo.comm.virtual.collectives import CollectivePart, NeighbourInbox, VirtualCollective, VirtualNeighbourhood
    from nnlo.comm.virtual.transport import VirtualChannel, VirtualDoorbell

T = TypeVar("T")
Action: TypeAlias = Callable[[], None]


class Wait(Effect[list[Waitable]]):
    def __init__(self, sources: Sequence[Waitable], deadline: float | None) -> None:
        self.sources, self.deadline = sources, deadline

    def ready(self) -> list[Waitable]:
        """The sources that are ready. Raises PeerLost if one of them never will be."""
        return [source for source in self.sources if source.ready]

    @property
    def over(self) -> bool:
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
class Rendezvous(Effect[list[bytes]]):
    """An allgather: give `data` to the group, and get that of all its ranks."""

    group: VirtualGroup
    data: bytes


@dataclass
class VirtualGroup:
    """Ranks that communicate. `met` counts their allgathers, and `given` is what they gave to the current one.

    Their collectives occupy the links until the time `busy`. `common`: memory that all of them share, by the value of
    `met` when it was allocated. `bells`: each rank's, by its peer id.
    """

    key: tuple[Any, ...]
    peers: tuple[int, ...]
    given: dict[int, bytes] = field(default_factory=dict)
    met: int = 0
    busy: float = 0.0
    common: dict[int, Tensor] = field(default_factory=dict)
    bells: dict[int, VirtualDoorbell] = field(default_factory=dict)


@dataclass
class VirtualProcess:
    """One rank: its coroutine, the effect that it waits for, and the core time that it owes for messages."""

    id: int
    cpu: Cpu
    stream: np.random.Generator
    coroutine: Coroutine[Any, Any, Any] | None = None
    waiting: Effect[Any] | None = None
    result: Any = None
    steps: int = 0
    alarm: float = math.inf
    alive: bool = True

    def __post_init__(self) -> None:
        self.debt = CpuBacklog(self.cpu)


class VirtualWorld(World):
    """A simulated job of `size` ranks, which `MPIManager` takes in place of a communicator.

    hosts: the machines and the ranks on each; by default, every rank has one of its own with a single core.
    costs: how long computations and messages take. faults: which ranks fail, when and how. seed: for the random
    variation of these times. direct: see `Transport`. Raises ValueError unless the hosts have all ranks, each once.
    """

    def __init__(
        self,
        size: int,
        *,
        hosts: Sequence[Host] | None = None,
        costs: Costs | None = None,
        faults: Sequence[Fault] = (),
        seed: int = 0,
        direct: bool = False,
    ) -> None:
        self.direct = direct
        self.size, self.costs = size, costs or Costs()
        self.hosts = list(hosts or [Host((i,)) for i in range(size)])
        self.host_of = {peer: index for index, host in enumerate(self.hosts) for peer in host.ranks}
        if sorted(peer for host in self.hosts for peer in host.ranks) != list(range(size)):
            raise ValueError(f"the hosts must hold the ranks 0 to {size - 1}, each once")
        self.faults = {(fault.peer, fault.step): fault for fault in faults}
        self.seed = seed
        self._begin()

    def _begin(self) -> None:
        self.time = 0.0
        self._events: list[tuple[float, int, Action]] = []
        self._order = itertools.count()
        self.groups: dict[tuple[Any, ...], VirtualGroup] = {}
        self.endpoints: dict[tuple[Any, ...], VirtualChannel | NeighbourInbox] = {}
        self.undelivered: dict[tuple[Any, ...], deque[tuple[Tensor, Action]]] = {}
        self.collectives: dict[tuple[Any, ...], VirtualCollective] = {}
        self.neighbourhoods: list[VirtualNeighbourhood] = []
        self.lost: set[int] = set()
        self._links = Links(self.costs)
        cpus = [Cpu(host.cores, self.now, self.at) for host in self.hosts]
        streams = np.random.SeedSequence(self.seed).spawn(self.size)
        self.processes = [
            VirtualProcess(i, cpus[self.host_of[i]], np.random.default_rng(streams[i])) for i in range(self.size)
        ]

    # The clock.

    def now(self) -> float:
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

    def run(self, main: Main[T]) -> T | None:
        self._begin()
        everyone = self.group((), tuple(range(self.size)))
        with self._streams() as self._random, self._threads():
            try:
                for process in self.processes:
                    process.coroutine = main(self._transport(process, everyone))
                    self.at(0.0, partial(self._resume, process, None))
                self._loop()
            finally:
                for process in self.processes:
                    if process.coroutine is not None:
                        process.coroutine.close()
        return self.processes[0].result  # type: ignore[no-any-return]

    def _streams(self) -> RandomStates:
        """Separate random states for the ranks."""
        return RandomStates()

    def _threads(self) -> AbstractContextManager[None]:
        """Limit torch to one thread while the ranks run: the last bits of results depend on the number of threads."""
        return one_torch_thread()

    def abandon(self, reason: str) -> None:
        """Does nothing: all ranks are in this process, so none is left waiting."""

    def _transport(self, process: VirtualProcess, group: VirtualGroup) -> Transport:
        from nnlo.comm.virtual.transport import VirtualTransport

        return VirtualTransport(self, process, group)

    def _loop(self) -> None:
        while any(process.alive for process in self.processes):
            action = self._next_event()
            if action is None:
                stuck = ", ".join(str(process.id) for process in self.processes if process.alive)
                raise ProtocolError(f"ranks {stuck} wait for what never comes")
            action()

    def _resume(self, process: VirtualProcess, value: Any, error: Exception | None = None) -> None:
        if not process.alive or process.coroutine is None:
            return
        process.waiting = None
        with self._random.of(process.id):
            try:
                effect = process.coroutine.throw(error) if error else process.coroutine.send(value)
            except StopIteration as stop:
                process.result, process.alive = stop.value, False
                return
        if process.alive:
            process.debt.pay(partial(self._begin_effect, process, effect))

    def _begin_effect(self, process: VirtualProcess, effect: Effect[Any]) -> None:
        process.waiting = effect
        if isinstance(effect, Delay):
            process.cpu.run(effect.seconds, partial(self._resume, process, None))
        elif isinstance(effect, Rendezvous):
            self._meet(process, effect)
        elif isinstance(effect, Wait):
            if effect.over:
                self.at(self.now(), partial(self._wake, process, effect))
            elif effect.deadline is not None:
                self._set_alarm(process, effect.deadline)

    def _set_alarm(self, process: VirtualProcess, deadline: float) -> None:
        """Keep one alarm per rank, not one per wait: most waits end long before their deadlines."""
        if deadline < process.alarm:
            process.alarm = deadline
            self.at(max(self.now(), deadline), partial(self._ring, process))

    def _ring(self, process: VirtualProcess) -> None:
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
            value, error = wait.ready(), None
        except PeerLost as lost:
            value, error = [], lost
        self._resume(process, value, error)

    def wait_for(self, process: VirtualProcess, source: Waitable) -> Wait | None:
        """What a rank waits for, if this source is among it."""
        wait = process.waiting
        return wait if isinstance(wait, Wait) and source in wait.sources else None

    def notify(self, process: VirtualProcess, source: Waitable) -> None:
        """Tell a rank that a source has become ready."""
        if wait := self.wait_for(process, source):
            self.at(self.now(), partial(self._wake, process, wait))

    # Groups.

    def group(self, key: tuple[Any, ...], peers: tuple[int, ...]) -> VirtualGroup:
        return self.groups.setdefault(key, VirtualGroup(key, peers))

    def _meet(self, process: VirtualProcess, meet: Rendezvous) -> None:
        meet.group.given[process.id] = meet.data
        self._close_meeting(meet.group)

    def _close_meeting(self, group: VirtualGroup) -> None:
        """Once all ranks that are not lost have given their data, give each of them all of it."""
        if len(group.given) + len(self.lost) < len(group.peers):
            return
        present = [peer for peer in group.peers if peer in group.given]
        if not present or not self.lost.issuperset(set(group.peers).difference(present)):
            return
        everything = [group.given[peer] for peer in present]
        group.given, group.met = {}, group.met + 1
        for peer in present:
            self.at(self.now() + self.costs.latency, partial(self._resume, self.processes[peer], everything))

    # Collectives.

    def join(
        self, collective: VirtualCollective, process: VirtualProcess, memory: Sequence[Tensor], source: CollectivePart
    ) -> None:
        """A rank joins the collective with this `key`. Raises ProtocolError if others have started a different one."""
        shared = self.collectives.setdefault(collective.key, collective)
        if collective.what != shared.what:
            raise ProtocolError(f"rank {process.id} starts {collective.what} where others start {shared.what}")
        shared.parts[process.id] = (memory, process, source)
        self._close_collective(shared)

    def _close_collective(self, collective: VirtualCollective) -> None:
        """Carry out a collective once all ranks have joined; if one is known to be lost, the others get PeerLost."""
        if lost := self.lost.intersection(collective.group.peers):
            for _, process, source in collective.parts.values():
                source.lose(min(lost), self, process)
        if lost or collective.left or len(collective.parts) < len(collective.group.peers):
            return
        present = [collective.parts[peer] for peer in collective.group.peers]
        collective.left = len(present)
        collective.work([memory for memory, _, _ in present])
        end = collective.ends(self.now(), self.costs, len({self.host_of[p] for p in collective.group.peers}) == 1)
        for _, process, source in present:
            late = self.costs.spread and self.costs.spread * process.stream.random()
            self.at(end + late, partial(self._finish, collective, process, source))

    def _finish(self, collective: VirtualCollective, process: VirtualProcess, source: CollectivePart) -> None:
        """Complete a rank's part in a collective, unless one of the ranks has died before all were done."""
        if not collective.torn:
            source.finish(self, process)
        collective.left -= 1
        if not (collective.left or collective.torn):
            del self.collectives[collective.key]

    # Messages.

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

    def strike(self, process: VirtualProcess) -> float:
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
            collective.torn |= process.id in collective.parts and collective.left > 0
        process.debt.pay(lambda: self.at(self.now() + self.costs.notice, partial(self._lose, process.id)))

    def _lose(self, peer: int) -> None:
        self.lost.add(peer)
        for channel in self.endpoints.values():
            if channel.peer == peer:
                channel.lose()
        for neighbourhood in self.neighbourhoods:
            neighbourhood.lose(peer)
        for group in self.groups.values():
            self._close_meeting(group)
        for collective in list(self.collectives.values()):
            self._close_collective(collective)
