"""The centre weights, sent straight from the memory that they lie in.

That memory must not change while a reply is in flight. A step that has to write in the meantime gets a copy in a spare
arena: copy-on-write.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from nnlo.comm.base import Channel, SendRequest
from nnlo.comm.messages import Opening
from nnlo.tensors.flat import Arena

#: The number of idle arenas to keep for reuse.
KEPT_SPARES = 2
#: The number of arenas to look at for one that is idle, in turn: with a thousand workers, as many may be in flight.
LOOKS = 8


@dataclass(eq=False)
class SendBuffer:
    """An arena, the header in it, the messages being sent from it, and how many more are `owed`."""

    arena: Arena
    header: Opening | None = None
    sends: list[SendRequest] = field(default_factory=list)
    owed: int = 0

    def leaving(self) -> bool:
        self.sends = [send for send in self.sends if not send.ready]
        return bool(self.sends)

    def free(self) -> bool:
        return not self.owed and not self.leaving()

    def says_other_than(self, header: Opening) -> bool:
        return self.header is not None and self.header != header


class SendBufferPool:
    """A pool of arenas to send messages from; `make` allocates one in the transport's memory."""

    def __init__(self, make: Callable[[], Arena]) -> None:
        self._make = make
        self._spare: deque[SendBuffer] = deque()

    def fresh(self) -> SendBuffer:
        """An arena that is not being sent. It belongs to the caller until it is given `back`."""
        free: list[SendBuffer] = []
        for _ in range(min(LOOKS, len(self._spare))):
            spare = self._spare.popleft()
            (free if spare.free() else self._spare).append(spare)
        self._spare.extendleft(free[1 : KEPT_SPARES + 1])
        found = free[0] if free else SendBuffer(self._make())
        found.header = None
        return found

    def back(self, pinned: SendBuffer) -> None:
        """Return an arena to the pool, for reuse once all messages from it have been sent."""
        self._spare.append(pinned)

    def send(self, channel: Channel, header: Opening, pinned: SendBuffer) -> None:
        """Send an arena that was given `back`, with this header; a copy if it is in flight with a different one."""
        pinned.owed = max(0, pinned.owed - 1)
        if pinned.says_other_than(header) and pinned.leaving():
            copy = self.fresh()
            copy.arena.copy_body(pinned.arena)
            self.back(copy)
            pinned = copy
        leave(channel, header, pinned)


class CopyOnWriteWeights(SendBufferPool):
    """The current weights and buffers, and earlier ones that replies are still being sent from."""

    def __init__(self, make: Callable[[], Arena]) -> None:
        super().__init__(make)
        self._current = SendBuffer(make())

    @property
    def arena(self) -> Arena:
        """The current weights and buffers, for reading only."""
        return self._current.arena

    def writable(self) -> Arena:
        """The current weights and buffers, moved to other memory if messages are still being sent from theirs."""
        if not self._current.free():
            self._move()
        self._current.header = None
        return self._current.arena

    def freeze(self, owed: int) -> SendBuffer:
        """Keep the current weights for this many answers, whatever later steps do to the centre."""
        kept = self._current
        kept.owed += owed
        return kept

    def _move(self) -> None:
        fresh = self.fresh()
        fresh.arena.copy_body(self._current.arena)
        self.back(self._current)
        self._current = fresh

    def send_current(self, channel: Channel, header: Opening) -> None:
        """Send the current weights; they are copied first only if they are in flight with a different header."""
        if self._current.says_other_than(header) and self._current.leaving():
            self._move()
        leave(channel, header, self._current)


def leave(channel: Channel, header: Opening, pinned: SendBuffer) -> None:
    if pinned.header is None or pinned.header != header:
        header.write(pinned.arena.memory)
        pinned.header = header
    pinned.sends.append(channel.send_written(pinned.arena.storage, header.nbytes))
