"""Lets rank 0 ask for the weights after the next round of a collective, to save a checkpoint or to stop the run.

The reports of a collective's first worker to rank 0, and the decisions of rank 0 that all workers get.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from nnlo.comm.base import Channel, SendRequest, Transport, Waitable
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.roles.context import RankContext
from nnlo.roles.peers.stats import NOTHING, NOTICED, record_size
from nnlo.tensors.flat import HEADER_BYTES, Arena
from nnlo.training.job import Job

if TYPE_CHECKING:
    from nnlo.roles.peers.worker import PeerWorker


MASTER = 0
REPORTS = 2  # the tag of the channel between the first worker and rank 0
NOTICES = 4  # the tag of the channel by which rank 0 asks for the weights
#: Reports to a rank 0 on the same host are held back for this many seconds, or until there are so many: each wakes it,
#: and it then takes the core of a worker for which all others wait.
HOLDS, MOST_HELD = 0.3, 64
#: After this many seconds, they are sent as soon as the first worker has to wait, which leaves its core free.
RIPE = 0.1
GO, SHOW = 1, 2  # rank 0's decision, as the first worker passes it on: go on, send your state
REPORT_BYTES = 1 << 16  # room behind the weights for the algorithm's figures, as JSON


class StatsReporter:
    """The first worker's channels to rank 0; the other workers have none. `last`: the round of its last report."""

    def __init__(self, rounds: PeerWorker) -> None:
        self._rounds, self.last = rounds, 0
        self._channel: Channel | None = None
        self._notices: Channel | None = None
        self._held: list[tuple[Header, Tensor]] = []
        self._rooms: deque[tuple[Tensor, SendRequest | None]] = deque()  # each with the last send from it
        self._sent_at = -math.inf
        self._report = rounds.up.storage[: weights_start(rounds.up)]
        self._nbytes = len(self._report)

    @property
    def holds(self) -> bool:
        """Whether reports are held back: nobody needs them if a worker is lost, as that ends the job."""
        transport = self._rounds.transport
        return transport.direct and transport.shares and not transport.survives

    def open(self) -> None:
        """Open the channels if this worker is the first one now."""
        rounds = self._rounds
        if rounds.workers.rank == 0 and self._channel is None:
            master = rounds.transport.peers[MASTER]
            self._channel = rounds.transport.channel(master, REPORTS, HEADER_BYTES)
            self._notices = rounds.transport.channel(master, NOTICES, HEADER_BYTES)
            self._notices.post()
            most = MOST_HELD if self.holds else 1
            rooms = rounds.transport.storage(most * self._nbytes).view(most, self._nbytes)
            self._rooms.extend((room, None) for room in rooms)

    def asks(self) -> int:
        """NOTICED if rank 0 has asked for the weights after this round, else NOTHING."""
        if self._notices is None or not self._notices.ready:
            return NOTHING
        self._notices.take()
        self._notices.post()
        return NOTICED

    async def tell(self) -> None:
        """Report to rank 0 what all workers did in this round, if this is the first one; perhaps a little later."""
        if self._channel is None:
            return
        rounds, (memory, sent) = self._rounds, self._rooms[0]
        if sent and not sent.ready:
            await rounds.transport.wait([sent])
        self._rooms.popleft()
        memory.copy_(self._report)
        self.last = rounds.rounds
        self._held.append((Header(Kind.REPORT, rounds.flags, rounds.version, nbytes=self._nbytes), memory))
        if not self._rooms or rounds.transport.clock() >= self._sent_at + HOLDS:
            self.catch_up()

    def while_waiting(self, sources: Sequence[Waitable]) -> None:
        """Send the reports that were held back for long enough, if this worker has to wait for one of `sources`."""
        if self._held and self._rounds.transport.clock() >= self._sent_at + RIPE:
            self._rounds.workers.progress()
            if not all(source.ready for source in sources):
                self.catch_up()

    def catch_up(self) -> None:
        """Send the reports that were held back."""
        held, self._held = self._held, []
        for header, memory in held:
            self._rooms.append((memory, self._send(header, memory)))
        self._sent_at = self._rounds.transport.clock()

    def _send(self, header: Header, memory: Tensor) -> SendRequest:
        """Raises PeerLost if rank 0 is lost."""
        assert self._channel is not None
        if self._channel.ready:  # no message is due, so rank 0 is lost: this raises PeerLost
            self._channel.take()
        return self._channel.send(header, memory)

    async def ask(self, figures: dict[str, Any]) -> int:
        """Show rank 0 the weights and the algorithm's figures; returns its decision (GO, SHOW) on all workers."""
        rounds, word = self._rounds, torch.zeros(1, dtype=torch.uint8)
        if self._channel is not None:
            self.catch_up()
            rounds.computing.flat.gather(rounds.up.counters)
            self._channel.post()
            text = torch.frombuffer(bytearray(json.dumps(figures).encode()), dtype=torch.uint8)
            rounds.up.storage[rounds.nbytes : rounds.nbytes + len(text)].copy_(text)
            nbytes, count = rounds.nbytes + len(text), int(rounds.finished)
            header = Header(Kind.SNAPSHOT, rounds.flags, rounds.version, nbytes=nbytes, count=count)
            sent = self._send(header, rounds.up.storage)
            if not sent.ready:
                await rounds.transport.wait([sent])
        await rounds.show()
        if self._channel is not None:
            await rounds.transport.wait([self._channel])
            told = self._channel.take()
            word[0] = GO * (told.kind is not Kind.STOP) + SHOW * bool(told.flags & Flag.SAVE)
        await rounds.workers.wait([rounds.workers.broadcast(word, 0)])
        return int(word[0])


def snapshot_bytes(setup: RankContext, job: Job, workers: int) -> int:
    """The size in bytes of the records of all workers, the weights and the buffers."""
    return Arena.nbytes(setup.layout, workers * record_size(len(job.metric_names)))


def weights_start(arena: Arena) -> int:
    """The offset in bytes at which counters, buffers and weights begin."""
    return Arena.sums_end(arena.sums.numel())


class SnapshotRequester:
    """Sends notices to the first worker, one at a time."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._channel: Channel | None = None
        self._sent = False

    def open(self, first: int) -> None:
        """Send notices to worker `first` from now on."""
        self._sent = False
        if self._channel is None or self._channel.peer != first:
            self._channel = self._transport.channel(first, NOTICES, HEADER_BYTES)

    def send(self) -> None:
        if self._channel is not None and not self._sent:
            self._channel.tell(Header(Kind.STATE))
            self._sent = True

    def heard(self) -> None:
        """Rank 0 has been shown the weights: another notice may be sent."""
        self._sent = False
