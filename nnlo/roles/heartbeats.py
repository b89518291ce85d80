"""Tells rank 0 that a worker is getting on, although no update arrives.

That is so while an optimizer evaluates its closure again and again, and while a script validates between two steps.
"""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.comm import tags
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.tensors.flat import HEADER_BYTES

#: The least time between two heartbeats, as a fraction of `stall_timeout`.
_INTERVAL = 1 / 8
#: The most that this time can be, since a supervisor that doubts a host waits far less than `stall_timeout`.
_LONGEST_INTERVAL = 10.0


class HeartbeatSender:
    """A worker's end. A short step or validation sends nothing."""

    def __init__(self, transport: Transport, stall_timeout: float) -> None:
        self._transport = transport
        self._channel = transport.channel(transport.peers[tags.MASTER], tags.HEARTBEATS, HEADER_BYTES)
        self._interval = min(_INTERVAL * stall_timeout, _LONGEST_INTERVAL) or _LONGEST_INTERVAL
        self.postpone()

    def postpone(self) -> None:
        """Begin a new interval without a heartbeat."""
        self._due = self._transport.clock() + self._interval

    def send_if_due(self) -> None:
        if self._transport.clock() >= self._due:
            self._channel.send_header(Header(Kind.IDLE))
            self._transport.progress()
            self.postpone()


class HeartbeatReceiver:
    """Receives the workers' heartbeats on rank 0. `workers` are peer ids in `transport`.

    Attributes:
        channels: The channel from each worker that is not lost.
        has_heard: Set by each heartbeat, and reset by its reader.
    """

    def __init__(self, transport: Transport, workers: Sequence[int]) -> None:
        self.channels = [transport.channel(peer, tags.HEARTBEATS, HEADER_BYTES) for peer in workers]
        self.has_heard = False
        self.count = 0
        for channel in self.channels:
            channel.post_recv()

    def receive(self) -> list[int]:
        """Take the heartbeats that have arrived, and return their senders. Does not block."""
        senders = []
        for channel in [channel for channel in self.channels if channel.ready]:
            try:
                channel.recv_header()
            except PeerLost:  # the coordinator finds that out on its own channels
                self.channels.remove(channel)
                continue
            channel.post_recv()
            self.has_heard = True
            self.count += 1
            senders.append(channel.peer)
        return senders
