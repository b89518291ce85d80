"""What travels beside the rounds of a graph: the protocol between its nodes and rank 0, with both of its ends.

Loads. The ends of epochs, validation points and schedules go by the samples of all nodes. Each node announces the load
of its rounds as early as it knows it, and rank 0 sends back the totals. So all nodes find the same sync points, and
none has to wait until the others have computed.

Reports. Each node reports its rounds, and rank 0 counts a round once all have. At a sync point, a node also sends its
weights and, for a checkpoint, its state. It then goes on, unless rank 0 may decide something there.

Halts. For what cannot be foreseen (a signal, a lost node, a failure, a checkpoint by time), rank 0 requests a halt.
Each node offers the next round that it completes, and goes no further until rank 0 has named the latest of the offers.
All nodes then wait for a decision after that round.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from nnlo.comm import tags
from nnlo.comm.base import Transport, Waitable
from nnlo.errors import ProtocolError
from nnlo.roles.compute.stats import RoundStats, row_size
from nnlo.roles.context import IdleWait
from nnlo.storage.blob_channel import BlobChannel, Timeout
from nnlo.tensors.flat import Arena, Layout, align_up
from nnlo.training.plan.job_plan import JobPlan

#: Mail to rank 0 is buffered for this many seconds, or until there is so much: each message wakes it.
FLUSH_SECONDS = 0.3
MAX_BUFFERED = 64


def weights_bytes(job: JobPlan, layout: Layout) -> int:
    """Room for an arena with a node's model and, behind it, the first node's own weights if --ema follows them."""
    nbytes = Arena.nbytes(layout, 0)
    if job.config.ema is None:
        return nbytes
    return align_up(nbytes) + layout.numel * layout.dtype.itemsize


class Load(NamedTuple):
    """The samples and batches of a round, also those that cannot be read or give no finite gradient."""

    samples: int
    batches: int


class RoundReport(NamedTuple):
    """A round that a node has completed. All but `row`, `summary` and `order` are the same on all nodes.

    Attributes:
        row: Its `RoundStats`.
        has_weights: The node has sent its weights.
        has_state: It has sent its state for a checkpoint.
        waits: It waits for a `NodeDecision`.
        finished: This was the last round.
        summary: The algorithm's report, if an epoch has ended.
        order: The number of the node's last whole pass over a stream, and the digest of its order; else None.
    """

    row: list[float]
    has_weights: bool
    has_state: bool
    waits: bool
    finished: bool
    summary: dict[str, Any]
    order: tuple[int, int] | None


class NodeDecision(NamedTuple):
    """Rank 0's decision on how the nodes go on after a round.

    Attributes:
        send_state: Whether the nodes send their states for a checkpoint.
        control: The attributes of a new `Control`; None if it has not changed.
        nodes: The nodes that are left after a loss; None if none was lost.
    """

    keep_training: bool
    send_state: bool
    control: dict[str, Any] | None
    nodes: list[int] | None


class NodeMail:
    """A node's connection to rank 0. It follows rank 0's orders whenever it waits.

    Its coroutines raise `PeerLost` if rank 0 is lost.

    Attributes:
        announced: The number of rounds whose loads it has announced.
    """

    def __init__(self, transport: Transport, idle_wait: IdleWait) -> None:
        self._idle_wait = idle_wait
        self._transport = transport
        self._channel = BlobChannel(transport, transport.peers[tags.MASTER], tag=tags.NODE_MAIL)
        # What a lost node has not reported is not counted, so reports are buffered only if a loss ends the job.
        self._capacity = 1 if transport.is_fault_tolerant else MAX_BUFFERED
        self._flushed_at = -math.inf
        self._loads: list[Load] = []
        self._reports: list[RoundReport] = []
        self._unconfirmed: deque[Load] = deque()
        self._totals: deque[Load] = deque()
        self._passed = 0  # the last round for which it is settled whether it halts
        self._offer: int | None = None
        self._halt: int | None = None
        self._decision: NodeDecision | None = None
        self._has_reported_signal = False
        self.announced = 0
        self.lost: set[int] = set()

    def announce(self, load: Load) -> None:
        """Announce the load of the next round that has none yet, with the next message."""
        self._loads.append(load)
        self._unconfirmed.append(load)
        self.announced += 1

    def confirm(self, load: Load) -> None:
        """Give the load of the round just computed, which is announced now unless it has been before."""
        if not self._unconfirmed:
            self.announce(load)
            self.flush()
        if (announced := self._unconfirmed.popleft()) != load:
            raise ProtocolError(f"a round has {load.samples} samples, but the data promised {announced.samples}")

    def report(self, report: RoundReport) -> None:
        """Report a round, perhaps a little later."""
        self._reports.append(report)
        is_late = len(self._reports) >= self._capacity or self._transport.clock() >= self._flushed_at + FLUSH_SECONDS
        if is_late or self._loads or report.has_weights:
            self.flush()

    def report_signal(self) -> None:
        """Tell rank 0 that this rank has caught a signal."""
        if not self._has_reported_signal:
            self._has_reported_signal = True
            self.flush(signalled=True)

    def flush(self, **more: int) -> None:
        """Send the buffered loads and reports to rank 0, with the fields in `more`; the last message `leaves`."""
        self._channel.post(json.dumps({"loads": self._loads, "reports": self._reports, **more}).encode())
        if self._reports:
            self._flushed_at = self._transport.clock()
        self._loads.clear()
        self._reports.clear()

    async def total_load(self) -> Load:
        """The load of all nodes in the current round."""
        await self._wait_for_order(lambda: bool(self._totals))
        return self._totals.popleft()

    async def is_halted_after(self, rounds: int) -> bool:
        """Whether all nodes wait for a decision after the round just completed, of which there are now `rounds`."""
        self._transport.progress()  # a node without neighbours waits for nothing else
        await self._wait_for_order(lambda: self._offer is None)
        self._passed = rounds
        return self._halt == rounds

    async def receive_decision(self) -> NodeDecision:
        await self._wait_for_order(lambda: self._decision is not None)
        decision = self._decision
        assert decision is not None
        self._decision = None
        return decision

    async def wait(self, sources: Callable[[], Iterable[Waitable]]) -> None:
        """Wait until all `sources` are ready; an order may change which these are."""
        while pending := [source for source in sources() if not source.ready]:
            await self._idle_wait(self._transport, [self._channel.listen(), *pending])
            await self._follow_orders()

    async def _wait_for_order(self, condition: Callable[[], bool]) -> None:
        await self._follow_orders()
        while not condition():
            await self._idle_wait(self._transport, [self._channel.listen()])
            await self._follow_orders()

    async def _follow_orders(self) -> None:
        """Follow all orders that have arrived, but none behind a decision that has not been taken."""
        while self._decision is None and self._channel.listen().ready:
            match json.loads(await self._channel.receive_all()):
                case ["totals", loads]:
                    self._totals.extend(Load(*load) for load in loads)
                case ["lost", peer]:
                    self.lost.add(peer)
                case ["offer"]:
                    self._offer = self._passed + 1
                    self.flush(offer=self._offer)
                case ["halt", rounds]:
                    self._offer = None
                    self._halt = rounds
                case ["decision", decision]:
                    self._decision = NodeDecision(*decision)
                    if self._decision.nodes is not None:  # the totals come again, without the lost nodes
                        self._totals.clear()


class CoordinatorMail:
    """Rank 0's connection to all nodes: it collects their loads and reports, and sends them orders.

    `nodes` are peer ids, and `timeout` evicts a node that falls silent within a message.
    """

    def __init__(self, transport: Transport, nodes: Sequence[int], timeout: Timeout) -> None:
        self._channels = {peer: BlobChannel(transport, peer, timeout, tags.NODE_MAIL) for peer in nodes}  # not the lost
        # Both hold the rounds that are not counted yet, also of lost nodes that are still in the graph.
        self._loads: dict[int, deque[Load]] = {peer: deque() for peer in nodes}
        self._reports: dict[int, deque[RoundReport]] = {peer: deque() for peer in nodes}
        self._counted = 0
        self._totalled = 0  # the rounds after those whose totals have been sent
        self._offers: dict[int, int] | None = None  # while a halt is being agreed on
        self._halt = 0
        self._is_closed = False
        self.is_signalled = False  # by any node

    def listen(self, peer: int) -> Waitable:
        """Post a receive from a node; the result is ready once that has sent something or is lost."""
        return self._channels[peer].listen()

    async def receive(self, peer: int) -> bool:
        """Receive a node's message; returns whether it is the last. Raises PeerLost."""
        message = json.loads(await self._channels[peer].receive_all())
        self._loads[peer].extend(Load(*load) for load in message["loads"])
        self._reports[peer].extend(RoundReport(*report) for report in message["reports"])
        self.is_signalled |= "signalled" in message
        if "offer" in message and self._offers is not None:
            self._offers[peer] = message["offer"]
        return "leaves" in message

    def lose(self, peer: int) -> None:
        """Go on without a node. Its loads count only if it has computed them, or if they are in totals already."""
        del self._channels[peer]
        while len(self._loads[peer]) > max(self._totalled, len(self._reports[peer])):
            self._loads[peer].pop()
        self._send("lost", peer)

    def slowest(self) -> list[int]:
        """The nodes that have reported the fewest rounds."""
        fewest = min(len(self._reports[peer]) for peer in self._channels)
        return [peer for peer in self._channels if len(self._reports[peer]) == fewest]

    def peek_round(self) -> RoundReport | None:
        """The first node's report of the next round to count; None unless all nodes have reported it."""
        if self._channels and all(self._reports[peer] for peer in self._channels):
            return self._reports[next(iter(self._channels))][0]
        return None

    def peek_orders(self) -> list[tuple[int, int]]:
        """The `order` of each node that has one in the round of `peek_round`."""
        return [order for reports in self._reports.values() if reports and (order := reports[0].order)]

    def pop_round(self) -> list[RoundStats]:
        """Take the next round's statistics of each node. Samples that a lost node had announced count as unread."""
        sums = len(self._reports[next(iter(self._channels))][0].row) - row_size(0)
        stats = []
        for peer, reports in self._reports.items():
            load = self._loads[peer].popleft() if self._loads[peer] else Load(0, 0)
            row = reports.popleft().row if reports else [0.0] * row_size(sums)
            stats.append(RoundStats.from_row(row))
            if not stats[-1].batches:
                stats[-1].unread, stats[-1].batches = load
        self._counted += 1
        self._totalled -= 1
        return stats

    def request_halt(self) -> None:
        """Have all nodes wait for a decision as soon as they can, unless that is under way."""
        if self._offers is None and self._halt <= self._counted:
            self._offers = {}
            self._send("offer")

    def send_orders(self) -> None:
        """Send the total loads that are complete, and the round of a halt once all nodes have made their offers."""
        known = min((len(self._loads[peer]) for peer in self._channels), default=0)
        if known > self._totalled:
            rounds = range(self._totalled, known)
            loads = ([queue[index] for queue in self._loads.values() if index < len(queue)] for index in rounds)
            self._send("totals", [[sum(column) for column in zip(*parts, strict=True)] for parts in loads])
            self._totalled = known
        if self._offers and self._offers.keys() >= self._channels.keys():
            self._halt = max(self._offers.values())
            self._offers = None
            self._send("halt", self._halt)

    def send_decision(self, decision: NodeDecision) -> None:
        self._send("decision", decision)
        self._is_closed = not decision.keep_training
        if decision.nodes is not None:
            self._loads = {peer: self._loads[peer] for peer in decision.nodes}
            self._reports = {peer: self._reports[peer] for peer in decision.nodes}
            self._totalled = 0

    def _send(self, *order: Any) -> None:
        if not self._is_closed:
            data = json.dumps(order).encode()
            for channel in self._channels.values():
                channel.post(data)
