"""Ends a job whose workers all wait for each other within a step.

The watchdog times only a rank's own work, since a worker may rightly wait for long, as while another one evaluates. So
a worker that has waited for `stall_timeout` keeps telling the first worker. If that one has waited as long, and keeps
hearing from all others, nobody is left who could end the wait.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from nnlo.comm import tags
from nnlo.comm.base import Channel, Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.runtime.watchdog import Watchdog
from nnlo.tensors.flat import HEADER_BYTES

#: The time between two notices, and the time for which the first worker collects them, as fractions of `stall_timeout`.
_NOTICE_INTERVAL = 1 / 8
_LISTENING_TIME = 1 / 4


class DeadlockWatch:
    """Waits for collectives, and ends the job if all workers wait for each other. A short wait sends no message."""

    def __init__(self, transport: Transport, watchdog: Watchdog) -> None:
        self._transport = transport
        self._watchdog = watchdog

    async def wait(self, sources: Iterable[Waitable]) -> None:
        """Wait until all `sources` are ready. After `stall_timeout`, also take part in detecting a deadlock."""
        limit = self._watchdog.seconds
        pending = await self.wait_at_most(limit, sources)
        if pending and self._transport.rank == 0:
            await self._listen(pending)
            return
        while pending:
            self._channels[0].send_header(Header(Kind.IDLE))
            pending = await self.wait_at_most(limit * _NOTICE_INTERVAL, pending)

    async def wait_at_most(self, seconds: float, sources: Iterable[Waitable]) -> list[Waitable]:
        """Wait up to `seconds`, or without a limit for 0, and return the sources that are still not ready."""
        deadline = self._transport.clock() + seconds if seconds else None
        while sources := [source for source in sources if not source.ready]:
            if not await self._transport.wait(sources, deadline):
                break
        return sources

    async def _listen(self, pending: list[Waitable]) -> None:
        """On the first worker, wait for `pending`, and end the job if all others keep reporting that they wait too.

        That takes two intervals in a row, since the notices of the first may be left over from earlier waits.
        """
        limit = self._watchdog.seconds
        rounds = 0
        while pending := await self.wait_at_most(limit * _LISTENING_TIME, pending):
            are_waiting = [self._take_notices(channel) for channel in self._channels]
            rounds = rounds + 1 if all(are_waiting) else 0
            if rounds == 2:
                self._watchdog.end_hang(f"all workers have waited for each other for {limit:g} s")

    def _take_notices(self, channel: Channel) -> bool:
        """Receive all "still waiting" notices that have arrived on `channel`, and return whether there were any."""
        has_notice = channel.ready
        while channel.ready:
            channel.recv_header()
            channel.post_recv()
            self._transport.progress()
        return has_notice

    @cached_property
    def _channels(self) -> list[Channel]:
        """The channels for "still waiting" notices: from the first worker to all others, or from another to it."""
        transport = self._transport
        if transport.rank:
            return [transport.channel(transport.peers[0], tags.LONG_WAITS, HEADER_BYTES)]
        channels = [transport.channel(peer, tags.LONG_WAITS, HEADER_BYTES) for peer in transport.peers[1:]]
        for channel in channels:
            channel.post_recv()
        return channels
