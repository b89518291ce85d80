"""The transport of a rank on the virtual clock: its channels, computations and background work."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NoReturn, TypeVar

from torch import Tensor

from nnlo.comm.base import Channel, CollectiveTransport, Doorbell, SendRequest, Task, Transport, Waitable
from nnlo.comm.messages import Header
from nnlo.comm.virtual.collectives import (
    Memories,
    VirtualCollective,
    VirtualRequest,
    copy_to_all,
    do_nothing,
    gather_into_all,
    sum_all,
    transpose_rows,
)
from nnlo.comm.virtual.scheduler import Delay, GatherBytes, Scheduler, VirtualGroup, VirtualProcess, Wait
from nnlo.errors import PeerLost, ProtocolError
from nnlo.runtime.memory import HUGE, zeros

T = TypeVar("T")


class VirtualTransport(CollectiveTransport):
    """The connection of the simulated rank `process` to `group`. Its duplicates share its links, and count from 1."""

    def __init__(self, world: Scheduler, process: VirtualProcess, group: VirtualGroup, number: int = 0) -> None:
        self._number = number
        self.world = world
        self.process = process
        self.group = group
        self.id = process.id
        self.peers = group.peers
        self.prefers_shared_store = world.direct
        self.tasks: defaultdict[str, deque[VirtualTask[Any]]] = defaultdict(deque)  # those not ready yet, by name
        self._collectives = 0

    def clock(self) -> float:
        return self.world.now()

    def alloc(self, nbytes: int) -> Tensor:
        return zeros(nbytes)

    @property
    def has_shared_memory(self) -> bool:
        return len({self.world.host_of[peer] for peer in self.peers}) == 1

    async def alloc_shared(self, nbytes: int) -> Tensor:
        turn = self.group.rounds
        common = self.group.common
        if turn not in common:
            common[turn] = self.alloc(nbytes)
        await self.all_gather_bytes(b"")
        memory: Tensor = common[turn]
        return memory

    def mutex(self, memory: Tensor) -> AbstractContextManager[None]:
        return nullcontext()  # ranks take turns only where they await something

    def doorbell(self, condition: Callable[[], bool]) -> Doorbell:
        return VirtualDoorbell(self, condition)

    def channel(self, peer: int, tag: int, nbytes: int) -> Channel:
        return VirtualChannel(self, peer, tag, nbytes)

    async def compute(self, work: Callable[[], T], samples: int) -> T:
        extra = self.world.inject_fault(self.process)
        result = work()
        await Delay(extra + self.world.costs.compute_seconds(self.id, samples, self.process.stream))
        return result

    def offload(self, work: Callable[[], T], name: str, samples: int = 0) -> Task[T]:
        return VirtualTask(work, name, samples, self).enqueue()

    def offload_steps(self, steps: Generator[int, None, T], name: str, samples: int = 0) -> Task[T]:
        return SteppedTask(steps, name, samples, self).enqueue()

    async def wait(self, sources: Sequence[Waitable], deadline: float | None = None) -> list[Waitable]:
        return await Wait(sources, deadline)

    def all_reduce(self, memory: Tensor) -> Waitable:
        steps = 2 * (self.size - 1)  # round a ring
        return self._collective("an allreduce", [memory], sum_all, steps, steps / self.size * memory.nbytes)

    def all_gather(self, local: Tensor, table: Tensor) -> Waitable:
        steps = self.size - 1  # round a ring
        return self._collective("a gathering", [local, table], gather_into_all, steps, steps * local.nbytes)

    def all_gather_in_place(self, table: Tensor) -> Waitable:
        return self.all_gather(table[self.rank], table)

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        steps = self.size - 1
        nbytes = steps * outgoing[0].nbytes
        return self._collective("an all-to-all", [outgoing, incoming], transpose_rows, steps, nbytes)

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        steps = math.ceil(math.log2(self.size))  # down a binary tree
        work = partial(copy_to_all, root)
        return self._collective(f"a broadcast from {root}", [memory], work, steps, steps * memory.nbytes)

    def _collective(
        self, kind: str, memory: Sequence[Tensor], work: Callable[[Memories], None], steps: int, nbytes: float
    ) -> Waitable:
        """Start this rank's next collective of the group; see `VirtualCollective`."""
        self._collectives += 1
        part = VirtualRequest(self.world, self.process)
        description = f"{kind} of {memory[0].numel()} {memory[0].dtype}"
        key = (*self.group.key, self._number, self._collectives)
        collective = VirtualCollective(self.world, key, self.group, description, work, steps, nbytes)
        self.process.backlog.pay(partial(collective.join, self.id, memory, part))
        return part

    async def all_gather_bytes(self, data: bytes) -> list[bytes]:
        return await GatherBytes(self.group, data)

    async def split(self, color: int | None) -> Transport | None:
        turn = self.group.rounds
        colors = await self.all_gather_bytes_strict(str(color).encode())
        if color is None:
            return None
        peers = tuple(peer for peer, other in zip(self.peers, colors, strict=True) if other == str(color).encode())
        group = self.world.group((*self.group.key, turn, color), peers)
        return type(self)(self.world, self.process, group)

    def add_duplicate(self) -> None:
        self.duplicates += (type(self)(self.world, self.process, self.group, len(self.duplicates) + 1),)

    def evict(self, peer: int) -> bool:
        self.world.die(self.world.processes[peer])
        return True

    async def kill_self(self, reason: str) -> NoReturn:
        self.world.die(self.process)
        await Wait([], None)
        raise AssertionError("a dead rank was resumed")

    async def shrink(self, peers: tuple[int, ...]) -> CollectiveTransport:
        remaining = type(self)(self.world, self.process, self.world.group((*self.group.key, "left", *peers), peers))
        for _ in self.duplicates:
            remaining.add_duplicate()
        return remaining


class VirtualTask(Task[T]):
    """Background work. It really runs at once, but is ready only after its simulated time on the host's cores."""

    ready = False

    def __init__(self, work: Callable[[], T], name: str, samples: int, transport: VirtualTransport) -> None:
        self._name = name
        self._samples = samples
        self._transport = transport
        self._queue = transport.tasks[name]
        self._seconds = transport.world.costs.offload * samples
        self._value: T | None = None
        self._error: Exception | None = None
        try:
            self._value = work()
        except Exception as error:
            self._error = error

    def enqueue(self) -> Task[T]:
        """Begin once the earlier tasks of this name have ended."""
        self._queue.append(self)
        if len(self._queue) == 1:
            self.begin()
        return self

    def begin(self) -> None:
        self._began = self._transport.trace.now()
        if self._seconds == 0.0:
            self._end()
        else:
            self._transport.process.cpu.run(self._seconds, self._end)

    def _end(self) -> None:
        self.ready = True
        self._transport.trace.add(self._name, self._began, self._samples)
        self._queue.popleft()
        self._transport.world.notify(self._transport.process, self)
        if self._queue:
            self._queue[0].begin()

    def result(self) -> T:
        if self._error is not None:
            raise self._error
        return self._value  # type: ignore[return-value]


class SteppedTask(VirtualTask[T]):
    """Background work of which each step really runs once the simulated time of the one before has passed."""

    def __init__(self, steps: Generator[int, None, T], name: str, samples: int, transport: VirtualTransport) -> None:
        super().__init__(lambda: None, name, samples, transport)  # type: ignore[arg-type,return-value]
        self._steps = steps

    def begin(self) -> None:
        self._began = self._transport.trace.now()
        self._take_step()

    def _take_step(self) -> None:
        world = self._transport.world
        process = self._transport.process
        world.use_random_states(process)
        try:
            seconds = 0.0
            while not seconds:
                seconds = world.costs.offload * next(self._steps)
        except StopIteration as end:
            self._value = end.value
        except Exception as error:
            self._error = error
        else:
            process.cpu.run(seconds, self._take_step)
            return
        self._end()


class VirtualDoorbell(Doorbell):
    """A ring reaches the other rank after the latency within a host."""

    def __init__(self, transport: VirtualTransport, condition: Callable[[], bool]) -> None:
        super().__init__(condition)
        self._world = transport.world
        self._bells = transport.group.bells
        self._bells[transport.id] = transport.process, self

    def ring(self, peers: Iterable[int]) -> None:
        for peer in peers:
            self._world.at(self._world.now() + self._world.costs.local_latency, partial(self._wake, *self._bells[peer]))

    def _wake(self, process: VirtualProcess, bell: Doorbell) -> None:
        if self._world.pending_wait(process, bell) and bell.ready:
            self._world.notify(process, bell)


class VirtualChannel(Channel):
    """One end of a channel over the simulated links."""

    def __init__(self, transport: VirtualTransport, peer: int, tag: int, nbytes: int) -> None:
        super().__init__(transport, peer, nbytes)
        self._transport = transport
        self._posted = False
        self._arrived = False
        self._lost = peer in transport.world.lost
        key = transport.group.key
        self._here = (key, peer, transport.id, tag)
        self._there = (key, transport.id, peer, tag)
        if self._here in transport.world.endpoints:
            raise ProtocolError(f"rank {transport.id} opens its channel {tag} to rank {peer} twice")
        transport.world.endpoints[self._here] = self

    @property
    def ready(self) -> bool:
        return self._arrived or self._lost

    def post_recv(self) -> None:
        if (self._posted or self._arrived) and not self._lost:
            raise ProtocolError(f"rank {self._transport.id} posts twice for one message from rank {self.peer}")
        self._posted = True
        self.collect()

    def collect(self) -> None:
        """Receive the oldest message that has arrived, if `post_recv` has made room for it."""
        waiting = self._transport.world.undelivered.get(self._here)
        if self._posted and waiting:
            message, taken = waiting.popleft()
            self.incoming[: message.numel()].copy_(message)
            self._posted = False
            self._arrived = True
            self._transport.world.notify(self._transport.process, self)
            taken()

    def lose(self) -> None:
        self._lost = True
        self._transport.world.notify(self._transport.process, self)

    def recv_header(self) -> Header:
        if not self._arrived:
            raise PeerLost(self.peer) if self._lost else ProtocolError(f"no message from peer {self.peer} to take")
        self._arrived = False
        header = Header.read(self.incoming.numpy().data)
        self._transport.world.charge(self._transport.process, self.incoming[: header.nbytes])
        return header

    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        """Copy the message now, and send it once the core time that the rank owes has passed.

        On wall time a long message is not copied: as in shared memory, its send lasts until the receiver has taken it.
        """
        message = memory[:nbytes]
        if self._transport.is_one_process and nbytes > HUGE:
            until_taken = True
        else:
            message = message.clone()
        world = self._transport.world
        process = self._transport.process
        send = VirtualRequest(world, process)
        left, taken = (do_nothing, send.finish) if until_taken else (send.finish, do_nothing)
        world.charge(process, message)
        process.backlog.pay(partial(world.deliver, self._there, process.id, self.peer, message, left, taken))
        return send
