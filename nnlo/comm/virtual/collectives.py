"""Collectives on the virtual clock: their effect on the ranks' memory, and how long they take.

Exchanges with neighbours on the virtual clock: one message to each, over the links between hosts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import Tensor

from nnlo.comm.base import Exchange, Neighbourhood, SendRequest
from nnlo.comm.costs import Costs
from nnlo.comm.virtual.world import VirtualGroup, VirtualProcess, VirtualWorld
from nnlo.errors import PeerLost, ProtocolError

if TYPE_CHECKING:
    from nnlo.comm.virtual.transport import VirtualTransport


Memories = Sequence[Sequence[Tensor]]


class Done(SendRequest):
    """An operation of a rank that takes virtual time, such as a send; ready once `finish` is called."""

    def __init__(self) -> None:
        self._done = False

    @property
    def ready(self) -> bool:
        return self._done

    def finish(self, world: VirtualWorld, process: VirtualProcess) -> None:
        self._done = True
        world.notify(process, self)


class CollectivePart(Done):
    """A rank's part in a collective, for which it waits."""

    def __init__(self) -> None:
        super().__init__()
        self._lost: int | None = None

    @property
    def ready(self) -> bool:
        if self._lost is not None:
            raise PeerLost(self._lost)
        return self._done

    def lose(self, peer: int, world: VirtualWorld, process: VirtualProcess) -> None:
        """Rank `peer` is lost, so this part can no longer be finished; has no effect if it already is."""
        if not self._done and self._lost is None:
            self._lost = peer
            world.notify(process, self)


@dataclass
class VirtualCollective:
    """One collective of a group: `work` is applied to the memory of all ranks.

    It takes `steps` messages one after another, and `nbytes` pass each link in all. `what` describes it and must be the
    same on every rank. `left` counts the ranks that have not finished it; they never will if it is `torn`, that is, if
    one of the ranks has died meanwhile.
    """

    key: tuple[Any, ...]
    group: VirtualGroup
    what: str
    work: Callable[[Memories], None]
    steps: int
    nbytes: float
    parts: dict[int, tuple[Sequence[Tensor], VirtualProcess, CollectivePart]] = field(default_factory=dict)
    left: int = 0
    torn: bool = False

    def ends(self, now: float, costs: Costs, local: bool) -> float:
        """When it ends if the last rank joins `now`: its bytes queue behind those of the group's last collective."""
        latency, bandwidth = costs.latency, costs.bandwidth
        if local:
            latency, bandwidth = costs.local_latency, costs.local_bandwidth
        self.group.busy = max(now, self.group.busy) + self.nbytes / bandwidth
        return self.group.busy + self.steps * latency


def ring_allreduce(size: int, nbytes: int) -> tuple[int, float]:
    """The number of steps and the bytes per link of a ring allreduce."""
    return 2 * (size - 1), 2 * (size - 1) / size * nbytes


def ring_gather(size: int, nbytes: int) -> tuple[int, float]:
    """The same for a ring allgather of `nbytes` from each rank."""
    return size - 1, (size - 1) * nbytes


def tree_broadcast(size: int, nbytes: int) -> tuple[int, float]:
    """The same for a broadcast down a binary tree."""
    depth = math.ceil(math.log2(size))
    return depth, depth * nbytes


def add_up(memories: Memories) -> None:
    """Replace each rank's memory with the sum of all, added in the order of the group."""
    total = memories[0][0].clone()
    for (memory,) in memories[1:]:
        total.add_(memory)
    for (memory,) in memories:
        memory.copy_(total)


def pass_round(memories: Memories) -> None:
    """Copy the first memory of every rank, in the order of the group, into the second memory of each."""
    parts = [mine.clone() for mine, _ in memories]
    for _, everyone in memories:
        for place, part in zip(everyone, parts, strict=False):
            place.copy_(part)


def hand_out(root: int) -> Callable[[Memories], None]:
    def work(memories: Memories) -> None:
        for (memory,) in memories:
            memory.copy_(memories[root][0])

    return work


class VirtualNeighbourhood(Neighbourhood):
    """Neighbourhood number `number` of its group."""

    def __init__(
        self, transport: VirtualTransport, heard: Sequence[int], hearers: Sequence[int], nbytes: int, number: int
    ) -> None:
        self.transport, self._nbytes = transport, nbytes
        self._key = (transport.group.key, "neighbours", number)
        self._ears = [NeighbourInbox(self, (*self._key, transport.peers[place], transport.id)) for place in heard]
        self._hearers = [transport.peers[place] for place in hearers]
        self._under_way: VirtualExchange | None = None
        transport.world.neighbourhoods.append(self)

    def exchange(self, mine: Tensor) -> Exchange:
        if self._under_way is not None or mine.numel() != self._nbytes:
            raise ProtocolError(f"rank {self.transport.id} exchanges {mine.numel()} bytes within another exchange")
        self._under_way = exchange = VirtualExchange(self._ears)
        message = mine.clone()
        for peer in self._hearers:
            self.transport.pay_for(message)
            self.transport.process.debt.pay(partial(self._deliver, peer, message))
        self.transport.pay_for(message, len(self._ears))
        for ear in self._ears:
            ear.listen()
        for ear in self._ears:
            ear.collect()
        self.advance()
        for peer in self.transport.world.lost.intersection(self.transport.peers):
            self.lose(peer)
        return exchange

    def _deliver(self, peer: int, message: Tensor) -> None:
        key = (*self._key, self.transport.id, peer)
        self.transport.world.deliver(key, self.transport.id, peer, message, nothing, nothing)

    def advance(self) -> None:
        """Complete the exchange if the messages of all neighbours have arrived."""
        exchange = self._under_way
        if exchange is not None and all(ear.value is not None for ear in self._ears):
            self._under_way = None
            exchange.finish(self.transport.world, self.transport.process)

    def lose(self, peer: int) -> None:
        """Fail the exchange in progress if the lost rank is of this group, neighbour or not."""
        if self._under_way is not None and peer in self.transport.peers:
            self._under_way.lose(peer, self.transport.world, self.transport.process)


class NeighbourInbox:
    """Receives the messages of one neighbour."""

    def __init__(self, neighbourhood: VirtualNeighbourhood, key: tuple[Any, ...]) -> None:
        self._neighbourhood, self._key = neighbourhood, key
        self.value: Tensor | None = None
        self._listens = False
        self.peer = key[-2]
        neighbourhood.transport.world.endpoints[key] = self

    def listen(self) -> None:
        self.value, self._listens = None, True

    def collect(self) -> None:
        """Take in the oldest message that has arrived, if an exchange waits for it."""
        waiting = self._neighbourhood.transport.world.undelivered.get(self._key)
        if self._listens and waiting:
            self.value, _ = waiting.popleft()
            self._listens = False
            self._neighbourhood.advance()

    def lose(self) -> None:
        """Does nothing: the neighbourhood itself is told of lost ranks."""


class VirtualExchange(CollectivePart, Exchange):
    def __init__(self, ears: Sequence[NeighbourInbox]) -> None:
        super().__init__()
        self._ears = ears

    def values(self) -> list[Tensor]:
        return [ear.value for ear in self._ears if ear.value is not None]


def nothing() -> None:
    """The action for events that nobody waits for."""
