"""The coordinator as a second coroutine in the first worker's process, so that every MPI rank can be a worker.

N processes then hold N + 1 peers: rank r is the worker with peer id r + 1, and rank 0 is also peer 0, the coordinator.
The workers' own groups are plain `MpiTransport`s. Only a group that includes the coordinator is a `JointTransport`.
The coordinator runs whenever the first worker waits, until it has to wait itself.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, NoReturn, TypeVar

from torch import Tensor

from nnlo.comm.background import run_now
from nnlo.comm.base import Channel, Condition, SendRequest, Task, Transport, Waitable
from nnlo.comm.messages import Header
from nnlo.comm.mpi.ft_allgather import pack_parts, unpack_parts
from nnlo.comm.mpi.progress import ProgressEngine
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.comm.tags import COORDINATOR_OFFSET
from nnlo.comm.virtual.rng import RandomStates
from nnlo.comm.virtual.scheduler import Wait
from nnlo.errors import PeerLost, ProtocolError

T = TypeVar("T")

COORDINATOR = 0
FIRST_WORKER = 1
#: A message of up to this many bytes between the two is copied if its receiver is not ready, as MPI would buffer it.
MAX_BUFFERED_BYTES = 1 << 19


class HostedCoordinator:
    """The coordinator's coroutine, which has random states of its own.

    Args:
        coroutine: It may await only its `JointTransport`.
        random: Swaps the random states.
        abort: Ends the job after an error that the workers know nothing of.

    Attributes:
        waiting: What it waits for; nothing, once it has ended.
        has_ended: Whether it has returned, or raised an error that all ranks raise.
    """

    def __init__(
        self, coroutine: Coroutine[Any, Any, Any], random: RandomStates, abort: Callable[[BaseException], NoReturn]
    ) -> None:
        self._coroutine = coroutine
        self._random = random
        self._abort = abort
        self.waiting = Wait([], None)
        self.has_ended = False
        self.result: Any = None
        self.resume(None)

    def resume(self, ready: list[Waitable] | None) -> None:
        """Run it until it waits again; `ready` is the result of its last wait."""
        self.waiting = Wait([], None)
        self._random.switch_to(COORDINATOR)
        try:
            self.waiting = self._coroutine.send(ready)
        except StopIteration as stop:
            self.result = stop.value
            self.has_ended = True
        except BaseException as error:
            if not getattr(error, "agreed", False):
                self._abort(error)
            self.has_ended = True
        self._random.switch_to(FIRST_WORKER)


class HostingEngine(ProgressEngine):
    """The progress engine of a job in which every rank trains. On rank 0, each wait also runs the coordinator.

    Attributes:
        needs_coordinator: Whether the loss of rank 0 ends this rank.
    """

    coordinator: HostedCoordinator | None = None
    needs_coordinator = True

    def wait(self, sources: Sequence[Waitable], deadline: float | None, spin: bool) -> list[Waitable]:
        coordinator = self.coordinator
        if coordinator is None:
            return super().wait(sources, deadline, spin)
        while True:
            waiting = coordinator.waiting
            deadlines = [time for time in (deadline, waiting.deadline) if time is not None]
            super().wait([*sources, *waiting.sources], min(deadlines, default=None), spin)
            if (awaited := waiting.ready()) or self._has_passed(waiting.deadline):
                coordinator.resume(awaited)
            if (ready := [source for source in sources if source.ready]) or self._has_passed(deadline):
                return ready

    def _has_passed(self, deadline: float | None) -> bool:
        return deadline is not None and self.clock() >= deadline

    def _lose(self, peer: int) -> None:
        super()._lose(peer)
        if peer == FIRST_WORKER and self.needs_coordinator:
            raise PeerLost(COORDINATOR)


class _LoopbackSend(SendRequest):
    wakes = True
    ready = False

    def __init__(self, message: Tensor) -> None:
        self.message = message


class _Pipe:
    """The messages of one channel in one direction, and the end that receives them, once it is open."""

    def __init__(self) -> None:
        self.sends: deque[_LoopbackSend] = deque()
        self.room: Tensor | None = None
        self.has_arrived = False

    def deliver(self) -> None:
        if self.room is None or not self.sends:
            return
        send = self.sends.popleft()
        self.room[: len(send.message)].copy_(send.message)
        self.room = None
        self.has_arrived = True
        send.ready = True


class LoopbackChannel(Channel):
    """One end of a channel between the coordinator and the first worker."""

    wakes = True

    def __init__(self, transport: Transport, peer: int, nbytes: int, inbound: _Pipe, outbound: _Pipe) -> None:
        super().__init__(transport, peer, nbytes)
        self._inbound = inbound
        self._outbound = outbound

    @property
    def ready(self) -> bool:
        return self._inbound.has_arrived

    def post_recv(self) -> None:
        self._inbound.room = self.incoming
        self._inbound.deliver()

    def recv_header(self) -> Header:
        if not self._inbound.has_arrived:
            raise ProtocolError(f"no message from peer {self.peer} to take")
        self._inbound.has_arrived = False
        return Header.read(self.incoming.numpy().data)

    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        send = _LoopbackSend(memory[:nbytes])
        self._outbound.sends.append(send)
        self._outbound.deliver()
        if not (send.ready or until_taken) and nbytes <= MAX_BUFFERED_BYTES:
            send.message = send.message.clone()
            send.ready = True
        return send


class Loopback:
    """What the coordinator and the first worker share of one group.

    Attributes:
        offers: What the coordinator has given to a collective, which the worker carries out for both.
        results: What has come of it.
    """

    def __init__(self) -> None:
        self.offers: deque[Any] = deque()
        self.results: deque[Any] = deque()
        self.pipes: defaultdict[tuple[int, int], _Pipe] = defaultdict(_Pipe)  # by receiver and tag


class JointTransport(Transport):
    """A worker's end of a group of `workers` and the coordinator. On rank 0, `loopback` leads to the coordinator."""

    def __init__(self, workers: MpiTransport, loopback: Loopback) -> None:
        self.workers = workers
        self._loopback = loopback
        self.id = workers.id
        self.peers = (COORDINATOR, *workers.peers)
        self.spin = workers.spin
        self.background = workers.background
        self.is_fault_tolerant = workers.is_fault_tolerant
        self.shares_process = self.id == FIRST_WORKER

    @property
    def hosts(self) -> int:
        return self.workers.hosts

    def rank_in_job(self, peer: int) -> int:
        return self.workers.rank_in_job(peer)

    def clock(self) -> float:
        return self.workers.clock()

    def alloc(self, nbytes: int) -> Tensor:
        return self.workers.alloc(nbytes)

    def channel(self, peer: int, tag: int, nbytes: int) -> Channel:
        if {self.id, peer} == {COORDINATOR, FIRST_WORKER}:
            pipes = self._loopback.pipes[self.id, tag], self._loopback.pipes[peer, tag]
            return LoopbackChannel(self, peer, nbytes, *pipes)
        if COORDINATOR in (self.id, peer):
            return self.workers.channel(max(peer, FIRST_WORKER), tag + COORDINATOR_OFFSET, nbytes)
        return self.workers.channel(peer, tag, nbytes)

    def progress(self) -> None:
        self.workers.progress()

    def enable_busy_poll(self) -> None:
        self.workers.enable_busy_poll()

    def use_native_collectives(self) -> None:
        self.workers.use_native_collectives()

    def check_liveness(self) -> None:
        self.workers.check_liveness()

    async def compute(self, work: Callable[[], T], samples: int) -> T:
        return work()

    def offload(self, work: Callable[[], T], name: str, samples: int = 0) -> Task[T]:
        return self.workers.offload(self.trace.wrap(work, name, samples), name)

    def run_exclusive(self, work: Callable[[], T], name: str, samples: int = 0) -> Task[T]:
        return run_now(self.trace.wrap(work, name, samples))

    async def wait(self, sources: Sequence[Waitable], deadline: float | None = None) -> list[Waitable]:
        return await self.workers.wait(sources, deadline)

    async def _take(self, queue: deque[Any]) -> Any:
        await self.wait([Condition(lambda: queue)])
        return queue.popleft()

    async def create_in_process(self, create: Callable[[], T]) -> T | None:
        created: T | None = None
        if self.id == COORDINATOR:
            created = create()
            self._loopback.offers.append(created)
        elif self.id == FIRST_WORKER:
            created = await self._take(self._loopback.offers)
        return created

    async def all_gather_bytes(self, data: bytes) -> list[bytes]:
        if self.id == FIRST_WORKER:
            data = pack_parts([await self._take(self._loopback.offers), data])
        first, *others = await self.workers.all_gather_bytes(data)
        parts = [*unpack_parts(first), *others]
        if self.id == FIRST_WORKER:
            self._loopback.results.append(parts)
        return parts

    async def split(self, color: int | None) -> Transport | None:
        """The coordinator stays out, or is alone, or is in the group of the first worker."""
        colors = await self.all_gather_bytes_strict(str(color).encode())
        group = await self.workers.split(color)
        if not isinstance(group, MpiTransport) or colors[0] != str(color).encode():
            return group
        loopback = Loopback()
        if self.id == FIRST_WORKER:
            self._loopback.results.append(CoordinatorTransport(group, loopback))
        return JointTransport(group, loopback)

    def evict(self, peer: int) -> bool:
        return peer != FIRST_WORKER and self.workers.evict(peer)

    async def kill_self(self, reason: str) -> NoReturn:
        await self.workers.kill_self(reason)

    @property
    def has_shared_memory(self) -> bool:
        return False


class CoordinatorTransport(JointTransport):
    """The coordinator's end of its group with the workers. To wait, it hands control back to the first worker."""

    def __init__(self, workers: MpiTransport, loopback: Loopback) -> None:
        super().__init__(workers, loopback)
        self.id = COORDINATOR

    def enable_busy_poll(self) -> None:
        """Do nothing: the first worker chooses how its process waits."""

    async def wait(self, sources: Sequence[Waitable], deadline: float | None = None) -> list[Waitable]:
        waiting = Wait(sources, deadline)
        return waiting.ready() or await waiting

    async def all_gather_bytes(self, data: bytes) -> list[bytes]:
        if self.size == 1:
            return [data]
        self._loopback.offers.append(data)
        parts: list[bytes] = await self._take(self._loopback.results)
        return parts

    async def split(self, color: int | None) -> Transport | None:
        colors = await self.all_gather_bytes_strict(str(color).encode())
        if color is None:
            return None
        if colors[0] == colors[1]:
            group: Transport = await self._take(self._loopback.results)
            return group
        if colors[0] in colors[1:]:
            raise ProtocolError("a coordinator in the first worker's process cannot join a group without that worker")
        alone = CoordinatorTransport(self.workers, Loopback())
        alone.peers = (COORDINATOR,)
        return alone
