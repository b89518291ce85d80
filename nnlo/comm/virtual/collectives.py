"""Collectives on the virtual clock: their effect on memory, and how long they take."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from nnlo.comm.base import SendRequest
from nnlo.comm.virtual.scheduler import Scheduler, VirtualGroup, VirtualProcess
from nnlo.errors import PeerLost, ProtocolError

Memories = Sequence[Sequence[Tensor]]


class VirtualRequest(SendRequest):
    """A send of the rank `process`, or its part in a collective; ready once `finish` is called."""

    def __init__(self, world: Scheduler, process: VirtualProcess) -> None:
        self._world = world
        self.process = process
        self._done = False
        self._lost: int | None = None

    @property
    def ready(self) -> bool:
        if self._lost is not None:
            raise PeerLost(self._lost)
        return self._done

    def finish(self) -> None:
        self._done = True
        self._world.notify(self.process, self)

    def lose(self, peer: int) -> None:
        """Rank `peer` is lost, so this part of a collective can no longer be finished; no effect if it already is."""
        if not self._done and self._lost is None:
            self._lost = peer
            self._world.notify(self.process, self)


@dataclass
class VirtualCollective:
    """One collective of a group: `work` is applied to the memory of all ranks.

    It takes `steps` messages one after another, and `nbytes` pass each link in all. `description` must be the same on
    every rank. `unfinished` counts the ranks that have not finished it; they never will if it `is_interrupted`, that
    is, if one of the ranks has died meanwhile.
    """

    world: Scheduler
    key: tuple[Any, ...]
    group: VirtualGroup
    description: str
    work: Callable[[Memories], None]
    steps: int
    nbytes: float
    parts: dict[int, tuple[Sequence[Tensor], VirtualRequest]] = field(default_factory=dict)
    unfinished: int = 0
    is_interrupted: bool = False

    def join(self, peer: int, memory: Sequence[Tensor], part: VirtualRequest) -> None:
        """Add a rank to the collective with this `key`. Raises ProtocolError if others have started a different one."""
        shared = self.world.collectives.setdefault(self.key, self)
        assert isinstance(shared, VirtualCollective)
        if self.description != shared.description:
            raise ProtocolError(f"rank {peer} starts {self.description} where others start {shared.description}")
        shared.parts[peer] = (memory, part)
        shared.advance()

    def interrupt(self, peer: int) -> None:
        self.is_interrupted |= peer in self.parts and self.unfinished > 0

    def advance(self) -> None:
        """Carry it out once all ranks have joined; if one is known to be lost, the others get PeerLost."""
        world = self.world
        if lost := world.lost.intersection(self.group.peers):
            for _, part in self.parts.values():
                part.lose(min(lost))
        if lost or self.unfinished or len(self.parts) < len(self.group.peers):
            return
        present = [self.parts[peer] for peer in self.group.peers]
        self.unfinished = len(present)
        self.work([memory for memory, _ in present])
        is_local = len({world.host_of[peer] for peer in self.group.peers}) == 1
        bandwidth = world.costs.local_bandwidth if is_local else world.costs.bandwidth
        self.group.busy = max(world.now(), self.group.busy) + self.nbytes / bandwidth  # behind the last collective
        end = self.group.busy + self.steps * (world.costs.local_latency if is_local else world.costs.latency)
        for _, part in present:
            delay = world.costs.spread and world.costs.spread * part.process.stream.random()
            world.at(end + delay, partial(self._finish, part))

    def _finish(self, part: VirtualRequest) -> None:
        """Complete a rank's part, unless one of the ranks has died before all were done."""
        if not self.is_interrupted:
            part.finish()
        self.unfinished -= 1
        if not (self.unfinished or self.is_interrupted):
            del self.world.collectives[self.key]


def sum_all(memories: Memories) -> None:
    """Replace each rank's memory with the sum of all, added in the order of the group."""
    total = memories[0][0]
    for (memory,) in memories[1:]:
        total.add_(memory)
    for (memory,) in memories[1:]:
        memory.copy_(total)


def gather_into_all(memories: Memories) -> None:
    """Copy the first memory of every rank, in the order of the group, into the second memory of each."""
    parts = [local.clone() for local, _ in memories]
    for _, table in memories:
        for row, part in zip(table, parts, strict=False):
            row.copy_(part)


def transpose_rows(memories: Memories) -> None:
    """Copy row j of rank i's first memory into row i of rank j's second memory."""
    for sender, (outgoing, _) in enumerate(memories):
        for row, (_, incoming) in zip(outgoing, memories, strict=True):
            incoming[sender].copy_(row)


def copy_to_all(root: int, memories: Memories) -> None:
    """Replace each rank's memory with that of rank `root`."""
    for (memory,) in memories:
        memory.copy_(memories[root][0])


def do_nothing() -> None:
    """The action for events that nobody waits for."""
