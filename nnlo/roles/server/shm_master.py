"""A master whose workers apply their updates to the centre weights themselves, in memory that all of them share."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.algos import Lineage
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.compute.prefetch import DEPTH
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.validation import StopRequest
from nnlo.roles.server.master import Master
from nnlo.roles.server.replies import Reply
from nnlo.roles.server.store import ReceivedUpdate
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shared_store import HOLDER, READS, WRITTEN, JournalEntry, SharedParameterStore, StepBarrier
from nnlo.roles.sync_points import NEVER
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.callbacks import Callbacks
from nnlo.training.history import History
from nnlo.training.job import Job


class SharedMemoryMaster(Master):
    """Reads in the journal of the shared centre which updates were applied, and accounts for them like for its own.

    Workers send messages to get batches, when the centre is closed, and while a checkpoint is under way. In synchronous
    modes, they then bring updates, for steps that the master takes itself.
    """

    #: Batches are the only thing that workers have to ask for, so they get several at a time.
    least_range = 2 * DEPTH

    def __init__(
        self,
        transport: Transport,
        job: Job,
        setup: RankContext,
        callbacks: Callbacks,
        owner: StopRequest,
        history: History,
    ) -> None:
        super().__init__(transport, job, setup, callbacks, owner, history)
        assert setup.centre is not None
        self.shared: SharedParameterStore = setup.centre
        self.shared.take_over(self.stepper.state, keeps=True)
        self.shared.count_from(self.stepper.version, self.clock, self.batches)
        self._read: list[JournalEntry] = []  # and not accounted for yet
        self._applied = False  # whether the updates of the current step have been applied
        self.bell = transport.bell(lambda: True)
        self._held = -1, 0  # at the last look: who held the lock, and how many updates there had been
        self._last = NEVER if job.rounds is None else job.rounds
        wires = WireFormat(job.server, setup.layout, len(job.metric_names), shares=job.server.in_place)
        self._reply_bytes = wires.told_bytes[1]

    @property
    def next_look(self) -> float:
        return min(self.losses.next_look, self.transport.clock() + READS)

    async def catch_up(self) -> None:
        self._read += self.shared.read()
        while step := self._next_read():
            self._applied = True
            await self.take_step([self._noted(entry) for entry in step])
            self._applied = False
        self.serve()

    def _next_read(self) -> list[JournalEntry]:
        """The journal's next entries that belong to one step; empty if there are none, or not all of them yet."""
        ends = (k for k, entry in enumerate(self._read, 1) if entry.moves or not self.algorithm.synchronous)
        count = next(ends, 0)
        step, self._read = self._read[:count], self._read[count:]
        return step

    def _noted(self, entry: JournalEntry) -> ReceivedUpdate:
        """An update that has been applied."""
        peer, header = entry.peer, entry.header
        if peer in self.links:  # it may have been given up while it was still applying an update
            self.hear(peer, header)
            del self.pending[peer]
        self.recorder.received(peer, header.nbytes)
        lineage = Lineage(peer, header.version, entry.version - header.version, header.samples)
        return ReceivedUpdate(lineage, header, self.stepper.centre.arena, entry.sums)

    def release(self, answers: dict[int, Reply | None]) -> None:
        """Nobody waits for an answer to an update that has been applied; `catch_up` serves once for all of them."""
        if not self._applied:
            super().release(answers)

    def step(self, good: Sequence[ReceivedUpdate], headers: dict[int, Header], clock: int) -> dict[int, Reply | None]:
        if not self._applied:
            answers = super().step(good, headers, clock)
            self.stepper.finish()  # the workers read the centre weights once they are answered
            self.shared.count_from(self.stepper.version, self.clock, self.batches)
            for peer in headers:
                self.recorder.replied(peer, self._reply_bytes - HEADER_BYTES)
            return answers
        if good:
            self.schedule(clock)
            self.stepper.version += 1
            self.trace(good, self.transport.trace.now())
        for one in good:
            self.recorder.replied(one.peer, self._reply_bytes)
        return {}

    def leave(self, peer: int) -> None:
        if self.shared.gathering:
            self._settle(peer, self.shared.gathering)
        super().leave(peer)
        if self.shared.gathering:
            self.bell.ring(self.links)

    def _settle(self, peer: int, gathering: StepBarrier) -> None:
        """Before a worker's batches are dealt to others: leave out those behind a step that has been taken for it."""
        with self.shared:
            self._read += self.shared.read()
            gathering.lose(peer)
        while self._read and not self._read[-1].moves:  # the worker that took this step has died
            self._read.pop()
        for entry in self._read:
            if entry.peer == peer:
                self.dealer.done(peer, BatchSpan(entry.header.epoch, entry.header.first, entry.header.count))

    def serve(self) -> None:
        # If a point is still due, the job has been told to leave: workers go on until the checkpoint, and the point is
        # passed once the job is resumed.
        left = self.milestones.due(self.clock, self.batches, self.finished)
        due = (NEVER, NEVER) if left else self.milestones.marks.next()
        self.shared.rule(self.stopping, self.answers.saving, len(self.links), (self._last, *due))
        super().serve()

    def waiting(self) -> set[int]:
        """If a worker has held the centre's lock since the last look, all others may be waiting for that.

        In synchronous modes, those that have arrived wait for the others.
        """
        before, self._held = self._held, (self.shared.word(HOLDER) - 1, self.shared.word(WRITTEN))
        holder = self._held[0]
        if holder in self.links and self._held == before:
            return self.links.keys() - {holder}
        return super().waiting().union(self.shared.gathering.here() if self.shared.gathering else ())
