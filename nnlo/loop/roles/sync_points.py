"""The sync points of a custom loop, at which the scripts take the place of rank 0's validation.

Once all workers idle, rank 0 tells them so, with the centre weights unless they all have these, and waits. Each worker
then pauses for its script, wherever it waits for rank 0, and answers with the script's `Report`. Rank 0 closes the
epoch if the report says so, and tells the workers whether a checkpoint follows. A lost worker is left out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

from nnlo.comm import tags
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.loop.handover import CheckpointStatus, Handover, Stage
from nnlo.loop.optimizers import OptimizerLink, read_rate
from nnlo.loop.roles.engine import Activity, LoopEngine, SendingEngine
from nnlo.loop.state import LoopState
from nnlo.roles.heartbeats import HeartbeatSender
from nnlo.roles.sync_points import NEVER, SyncPointSchedule
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.serialize import Tree, serialize
from nnlo.tensors.flat import HEADER_BYTES, Arena, Layout
from nnlo.training.signals import SignalCatcher


class IdleSyncPoints(SyncPointSchedule):
    """Schedules a sync point, where rank 0 may end an epoch, when all workers idle or `rounds` ends the training."""

    are_idle = False
    step = 0  # the lowest `Run.step` of the workers at the last sync point

    def __init__(self, epochs: int) -> None:
        super().__init__(NEVER, epochs, None)

    def is_due(self, samples: int, batches: int, finished: bool) -> bool:
        return self.are_idle or finished

    def may_be_last(self, finished: bool) -> bool:
        return finished or self.epochs_closed + 1 >= self.epochs

    def next_due(self) -> tuple[int, int]:
        return NEVER, NEVER

    def advance_all(self, samples: int, batches: int, finished: bool) -> bool:
        self.are_idle = False
        return True

    def state_dict(self) -> dict[str, int]:
        return {**super().state_dict(), "step": self.step}


def _count_notice_bytes(centre: Layout | None) -> int:
    return HEADER_BYTES if centre is None else Arena.nbytes(centre, 0)


class Announcer:
    """On rank 0, announces to the workers that all have paused training (a sync point), and collects their reports.

    `workers` are peer ids, and `channels` lead to those that are not lost. `centre` is the layout of the centre
    weights; None if all workers have the same weights anyway.
    """

    def __init__(self, transport: Transport, workers: Sequence[int], centre: Layout | None) -> None:
        self._memory = transport.alloc(_count_notice_bytes(centre))
        self._centre = Arena(centre, 0, self._memory) if centre else None
        self._notices = {peer: transport.channel(peer, tags.SYNC_POINTS, HEADER_BYTES) for peer in workers}
        self.channels = {peer: BlobChannel(transport, peer, tag=tags.SCRIPT_REPORTS) for peer in workers}

    async def announce(self, arena: Arena, is_over: bool, samples: dict[int, int]) -> list[Tree]:
        """Tell the workers that all have paused, send them any centre weights, and return their scripts' reports.

        Args:
            arena: The weights. If all workers have the same, it receives any changes that the first script makes.
            is_over: Whether training ends here in any case.
            samples: The samples of each worker that have arrived since the last sync point.
        """
        if self._centre is not None:
            self._centre.vector.copy_(arena.vector)
            self._centre.copy_buffers(arena)
        for peer in self.channels:
            self._notices[peer].send(Header(Kind.WEIGHTS, nbytes=len(self._memory)), self._memory)
        self.send([is_over, samples])
        reports = []
        for peer, channel in list(self.channels.items()):
            try:
                reports.append(await channel.receive_tree("a worker"))
            except PeerLost:  # the coordinator finds that out on its own channels
                del self.channels[peer]
        if reports:
            for name, values in reports[0]["weights"].items():
                getattr(arena, name).copy_(values)
        return reports

    def send(self, message: Tree) -> None:
        """Post `message` to all workers without waiting, since a worker in this process may block rank 0 on receipt."""
        data = serialize(message)
        for channel in self.channels.values():
            channel.post(data)


class Follower:
    """On a worker, receives rank 0's announcements that all have paused, runs the script, and sends its report."""

    engine: LoopEngine  # once it is built
    heartbeats: HeartbeatSender  # sent during a long step, or a validation between two steps

    def __init__(
        self,
        transport: Transport,
        handover: Handover,
        state: LoopState,
        optimizers: OptimizerLink,
        layout: Layout | None,
        signals: SignalCatcher,
    ) -> None:
        self._transport = transport
        self._handover = handover
        self._state = state
        self._optimizers = optimizers
        self._layout = layout  # of the centre weights, as for `Announcer`
        self._signals = signals
        coordinator = transport.peers[tags.MASTER]
        self._trace = transport.trace
        self._centre: Arena | None = None
        self._notices = transport.channel(coordinator, tags.SYNC_POINTS, _count_notice_bytes(self._layout))
        self._notices.post_recv()
        self.channel = BlobChannel(transport, coordinator, tag=tags.SCRIPT_REPORTS)
        self._arrived: Counter[int] = Counter()

    async def wait(self, transport: Transport, sources: Sequence[Waitable]) -> list[Waitable]:
        """Wait for `sources` like `Transport.wait`, and meanwhile handle any sync point that rank 0 announces."""
        while True:
            ready = await transport.wait([*sources, self._notices])
            if ready != [self._notices]:
                return [source for source in ready if source is not self._notices]
            self._notices.recv_header()
            await self._pass_sync_point()

    def take_arrived(self) -> Counter[int]:
        """Return and reset the number of samples that rank 0 has received from each worker since the last call."""
        arrived = self._arrived
        self._arrived = Counter()
        return arrived

    def use_centre(self) -> AbstractContextManager[None]:
        """Return a context in which the model has the centre weights that rank 0 last sent, if it sends any."""
        return nullcontext() if self._centre is None else self.engine.use_weights(self._centre)

    async def _pass_sync_point(self) -> None:
        handover = self._handover
        engine = self.engine
        handover.is_over, arrived = await self.channel.receive_tree("rank 0")
        self._arrived.update(arrived)
        self._centre = Arena(self._layout, 0, self._notices.incoming) if self._layout else None
        shared = {} if self._layout else {"vector": engine.flat.vector, "buffers": engine.flat.buffers}
        sums = [part.sum().item() for part in shared.values()]
        rate = read_rate(self._optimizers.first) if self._state.iterators.lead else self._optimizers.last_rate
        engine.activity = Activity.RESTED
        # A worker that sends gradients gets the reply with these weights only after the sync point.
        with self.use_centre() if isinstance(engine, SendingEngine) else nullcontext(), self._trace.span("evaluation"):
            await engine.hand_over(Stage.SYNC_POINT)
        has_changed = sums != [part.sum().item() for part in shared.values()]
        details: Tree = {"lr": rate, "step": self._state.step, "is_signalled": self._signals.caught is not None}
        details["has_stepped"] = handover.has_stepped
        handover.has_stepped = False
        scored = self._state.scores.for_rank_zero
        details["scored_weights"] = {} if self._transport.shares_process else scored  # rank 0 reads them in place
        self._notices.post_recv()
        await self.channel.send_tree({**vars(handover.report), **details, "weights": shared if has_changed else {}})
        handover.checkpoint = CheckpointStatus(await self.channel.receive_tree("rank 0"))
        scored.clear()
