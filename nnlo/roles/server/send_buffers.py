"""Memory that replies are sent from, which must not change while they are in flight.

The centre weights are sent straight from where they lie. A step that has to write in the meantime gets a copy in a
spare buffer: copy-on-write.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from nnlo.comm.base import Channel, SendRequest
from nnlo.comm.messages import Opening
from nnlo.tensors.flat import Arena

#: The number of idle buffers to keep for reuse.
KEPT_SPARES = 2
#: The most buffers to probe for an idle one: with a thousand workers, as many may be in flight.
MAX_PROBES = 8


@dataclass(eq=False, slots=True)
class SendBuffer:
    """Memory that replies are sent from.

    Attributes:
        header: The header that was last written to it.
        sends: The sends from it that may still be in flight.
        reserved: The number of replies that are yet to be sent from it.
        version: With several servers, the version of the step that has prepared the reply.
    """

    arena: Arena
    header: Opening | None = None
    sends: list[SendRequest] = field(default_factory=list)
    reserved: int = 0
    version: int = 0

    def is_in_flight(self) -> bool:
        self.sends = [send for send in self.sends if not send.ready]
        return bool(self.sends)

    def is_idle(self) -> bool:
        return not self.reserved and not self.is_in_flight()

    def can_send(self, header: Opening) -> bool:
        """Whether this header may be written: it must not replace another one that is in flight."""
        return self.header is None or self.header == header or not self.is_in_flight()

    def start_send(self, channel: Channel, header: Opening) -> None:
        if self.header is None or self.header != header:
            header.write(self.arena.memory)
            self.header = header
        self.sends.append(channel.isend(self.arena.host_storage, header.nbytes))


class SendBufferPool:
    """Reuses send buffers; `allocate` makes an arena in the transport's memory."""

    def __init__(self, allocate: Callable[[], Arena]) -> None:
        self._allocate = allocate
        self._spare: deque[SendBuffer] = deque()

    def acquire(self) -> SendBuffer:
        """An idle buffer, which belongs to the caller until `release`."""
        idle: list[SendBuffer] = []
        for _ in range(min(MAX_PROBES, len(self._spare))):
            spare = self._spare.popleft()
            if spare.is_idle():
                idle.append(spare)
            else:
                self._spare.append(spare)
        self._spare.extendleft(idle[1 : KEPT_SPARES + 1])
        buffer = idle[0] if idle else SendBuffer(self._allocate())
        buffer.header = None
        return buffer

    def release(self, buffer: SendBuffer) -> None:
        """Return a buffer to the pool, which reuses it once it is idle."""
        self._spare.append(buffer)

    def send(self, channel: Channel, header: Opening, buffer: SendBuffer) -> None:
        """Send a released buffer, or a copy if it is in flight with another header. That uses up one reservation."""
        buffer.reserved = max(0, buffer.reserved - 1)
        if not buffer.can_send(header):
            copy = self.acquire()
            copy.arena.copy_body(buffer.arena)
            self.release(copy)
            buffer = copy
        buffer.start_send(channel, header)


class CopyOnWriteWeights(SendBufferPool):
    """The current weights and buffers, and earlier ones that replies are still being sent from."""

    def __init__(self, allocate: Callable[[], Arena]) -> None:
        super().__init__(allocate)
        self._current = SendBuffer(allocate())

    @property
    def arena(self) -> Arena:
        """The current weights and buffers, for reading only."""
        return self._current.arena

    @property
    def stepped(self) -> Arena:
        """The current weights and buffers, with the weights on the device where they are stepped."""
        return self._current.arena

    def make_writable(self) -> Arena:
        """The current weights and buffers, moved to other memory if theirs is still needed for replies."""
        if not self._current.is_idle():
            self._copy_to_spare()
        self._current.header = None
        return self._current.arena

    def reserve(self, replies: int) -> SendBuffer:
        """Keep the current weights for this many replies, whatever later steps do to the centre."""
        self._current.reserved += replies
        return self._current

    def send_current(self, channel: Channel, header: Opening) -> None:
        """Send the current weights; they are copied first only if they are in flight with another header."""
        if not self._current.can_send(header):
            self._copy_to_spare()
        self._current.start_send(channel, header)

    def _copy_to_spare(self) -> None:
        spare = self.acquire()
        spare.arena.copy_body(self._current.arena)
        self.release(self._current)
        self._current = spare
