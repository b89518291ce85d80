"""Several ranks in one process on wall time, with the same roles: used by runs without mpirun."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from torch import Tensor

from nnlo.comm.background import BackgroundExecutor, ThreadTask, run_now
from nnlo.comm.base import Task, Transport, World
from nnlo.comm.costs import Costs, Host
from nnlo.comm.virtual.rng import SharedRandomState
from nnlo.comm.virtual.scheduler import Action, Delay, VirtualGroup, VirtualProcess
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.runtime.clock import running_time
from nnlo.runtime.launcher import launched_rank

T = TypeVar("T")

NO_COSTS = Costs(compute=0.0, latency=0.0, bandwidth=float("inf"), local_latency=0.0, local_bandwidth=float("inf"))


class LocalWorld(VirtualWorld):
    """`size` ranks that take turns in this process; their background work runs on threads."""

    hosts_coordinator = True
    _random_states = SharedRandomState  # threads that read data draw from the state too, so it must not be swapped

    def __init__(self, size: int) -> None:
        super().__init__(size, hosts=[Host(tuple(range(size)), os.cpu_count() or 1)], costs=NO_COSTS, direct=True)

    def _reset(self) -> None:
        self._since = running_time()
        self._task_ended = threading.Condition()
        self._ended: deque[Callable[[], None]] = deque()
        self._running_tasks = 0
        self._executors: dict[int, BackgroundExecutor] = {}
        super()._reset()

    def rank_in_job(self, peer: int) -> int:
        return launched_rank()

    def now(self) -> float:
        return running_time() - self._since

    @contextmanager
    def _resources(self) -> Iterator[None]:
        """End the ranks' threads with the run. Torch keeps all its threads: this process has the machine to itself."""
        try:
            yield
        finally:
            for executor in self._executors.values():
                executor.close()
            # A world refers to itself, so messages and shared memory would stay until a garbage collection.
            for group in self.groups.values():
                group.common.clear()
                group.bells.clear()
            self.endpoints.clear()
            self.undelivered.clear()
            self.collectives.clear()
            self._events.clear()

    def _transport(self, process: VirtualProcess, group: VirtualGroup) -> Transport:
        return LocalTransport(self, process, group)

    def deliver(
        self, key: tuple[Any, ...], source: int, peer: int, message: Tensor, sent: Action, taken: Action
    ) -> None:
        """Hand a message over at once, so that it is there before what its sender writes to shared memory next."""
        sent()
        self._arrive(key, message, taken)

    def _next_event(self) -> Callable[[], None] | None:
        """Sleep until an event is due or a background task has ended, and return its action; None if none is left."""
        with self._task_ended:
            while True:
                if self._ended:
                    self._running_tasks -= 1
                    return self._ended.popleft()
                wait = self._events[0][0] - self.now() if self._events else None
                if wait is not None and wait <= 0:
                    return super()._next_event()
                if wait is None and not self._running_tasks:
                    return None
                self._task_ended.wait(wait)

    @property
    def has_due_event(self) -> bool:
        """Whether another rank has something to do."""
        return bool(self._ended or (self._events and self._events[0][0] <= self.now()))

    def start_task(self, work: Callable[[], T], name: str, process: VirtualProcess) -> Task[T]:
        """Run `work` on a background thread of that rank."""
        self._running_tasks += 1
        future = self._executors.setdefault(process.id, BackgroundExecutor()).submit(work, name)
        task = ThreadTask(future)
        future.add_done_callback(lambda _: self._end(partial(self.notify, process, task)))
        return task

    def _end(self, action: Callable[[], None]) -> None:
        with self._task_ended:
            self._ended.append(action)
            self._task_ended.notify()


class LocalTransport(VirtualTransport):
    """Runs background work on real threads."""

    world: LocalWorld
    is_one_process = True
    shares_process = True
    offload_steps = Transport.offload_steps

    def rank_in_job(self, peer: int) -> int:
        return self.world.rank_in_job(peer)

    async def compute(self, work: Callable[[], T], samples: int) -> T:
        """Give the other ranks a turn afterwards only if they need one, since a small step would notice its cost."""
        result = work()
        if self.world.has_due_event:
            await Delay(0.0)
        return result

    def offload(self, work: Callable[[], T], name: str, samples: int = 0) -> Task[T]:
        return self.world.start_task(self.trace.wrap(work, name, samples), name, self.process)

    async def share(self, value: T) -> T:
        """The first rank's `value`, the very object. Every rank of the group calls this."""
        turn = self.group.rounds
        common = self.group.common
        if self.rank == 0:
            common[turn] = value
        await self.all_gather_bytes(b"")
        shared: T = common[turn]
        return shared

    async def create_in_process(self, create: Callable[[], T]) -> T | None:
        return await self.share(create() if self.rank == 0 else None)

    def run_exclusive(self, work: Callable[[], T], name: str, samples: int = 0) -> Task[T]:
        return run_now(self.trace.wrap(work, name, samples))


def has_virtual_clock(world: World) -> bool:
    return isinstance(world, VirtualWorld) and not isinstance(world, LocalWorld)
