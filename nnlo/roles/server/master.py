"""The master: deals batches to workers, applies their updates to the centre weights, and replies with these.

Decides whose updates make up the next step of the centre.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from nnlo.algos import ServerAlgorithm
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.scheduler import BatchScheduler, BatchSpan
from nnlo.errors import NnloError, PeerLost, Preempted, ProtocolError, TrainingError
from nnlo.logs import LOG
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import StepRecorder, UpdateFilter
from nnlo.roles.coordinator.checkpointer import Checkpointer, preempted
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.roles.coordinator.validation import StopRequest, ValidationScheduler
from nnlo.roles.express import Express, suits
from nnlo.roles.server.links import WorkerLink, links_of
from nnlo.roles.server.replies import QUESTIONS, Reply, ReplyQueue
from nnlo.roles.server.snapshot import SnapshotBarrier
from nnlo.roles.server.store import ParameterStore, ReceivedUpdate
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.sync_points import ENDLESS, NEVER
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.callbacks import Callbacks
from nnlo.training.checkpoint.contents import understood
from nnlo.training.history import History
from nnlo.training.job import Job
from nnlo.training.recorder import Recorder


class Quorum:
    """The rule of one algorithm. `busy(peer)`: how many batches a worker still has to compute."""

    def __init__(self, algorithm: ServerAlgorithm, busy: Callable[[int], int]) -> None:
        self._algorithm, self._busy = algorithm, busy

    def next(self, pending: Collection[int], present: Collection[int], strangers: Collection[int]) -> list[int]:
        """The workers whose updates, out of those `pending`, make up the next step; empty if it has to wait.

        An asynchronous step takes the first update. A synchronous one waits for `strangers`, which have not said hello
        yet, and for all workers that have batches (in lockstep, for all workers), except for as many as there are
        backup workers.
        """
        if not self._algorithm.synchronous:
            return list(pending)[:1]
        awaited = [peer for peer in present if peer not in pending and (self._algorithm.lockstep or self._busy(peer))]
        return [] if len(awaited) > self._algorithm.backup_workers or strangers else sorted(pending)


class Master:
    """The loop of the master of a server algorithm.

    It holds at most one update of each worker, in `pending`. Once a step has applied it, the worker waits for its
    answer, in `answers`. A worker that goes on without a reply may send its next message before that: this is kept in
    `afterwards` until the update is applied. An asynchronous step takes one update; a synchronous one takes those of
    all workers that still have batches in the epoch. `strangers` are workers that have not said hello yet.
    """

    #: The shortest range of batches to deal, other than at the end.
    least_range = 1

    def __init__(
        self,
        transport: Transport,
        job: Job,
        setup: RankContext,
        callbacks: Callbacks,
        owner: StopRequest,
        history: History,
    ) -> None:
        self.transport, self.algorithm, self.job = transport, job.server, job
        self.owner = owner
        tree, samples = job.topology.crew, setup.intake.samples
        shares = setup.common is not None
        wires = WireFormat(job.server, setup.layout, len(job.metric_names), tree.behind, shares)
        self.links = links_of(transport, tree, wires, setup.slots)
        self._link_to, self._heard = dict(self.links), dict.fromkeys(link.channel for link in self.links.values())
        self._link_of: dict[Waitable, WorkerLink] = {link.channel: link for link in self.links.values()}
        workers = list(self.links)
        place = job.place(0, len(workers), setup.layout, setup.groups)
        self.stepper = ParameterStore(transport.storage, wires, job.server, place, setup.common)
        self._began, self._samples = transport.clock(), samples
        self.recorder = Recorder(job.metric_names, self.seconds)
        self.account = StepRecorder(self.recorder, callbacks, samples)
        self.losses = FailureDetector(transport, job, history, self.seconds)
        self.judge = UpdateFilter(self.recorder, job.max_bad_updates, job.algorithm.rate_flag)
        centre = self.stepper.centre
        self.milestones = ValidationScheduler(
            transport, job, setup, centre, self.recorder, callbacks, owner, history, self.stepper
        )
        self.milestones.snapshot.put(centre.arena)
        unit, grain = job.algorithm.sync_every, setup.intake.grain
        epochs = job.epochs if job.rounds is None else NEVER  # updates that are refused do not count as rounds
        self.dealer = BatchScheduler(
            setup.intake.pools, workers, epochs, grain=grain, unit=unit, synchronous=job.algorithm.synchronous,
            evenly=not job.server.backup_workers, most_ahead=setup.intake.ahead, least=self.least_range,
        )  # fmt: skip
        self.quorum = Quorum(job.server, self.dealer.outstanding)
        self.answers = ReplyQueue(job.server, self.dealer, self.stepper, self.recorder, self.links, wires)
        self.clock = self.batches = 0
        self.checkpoints = Checkpointer(transport, job, setup, self.milestones, owner, history, self.seconds)
        self.restored, self.saving, self.turns = setup.restored, SnapshotBarrier(self, setup), setup.turns
        if self.restored:
            with understood(self.restored.saved.folder):
                self._began -= self.restored.master["seconds"]
                self.saving.load_state_dict(self.restored)
        self.express = Express(self) if suits(job, setup) else None
        self.pending: dict[int, Header] = {}
        self.afterwards: dict[int, Header] = {}
        self.strangers = set(workers)
        self.stopping = False
        self.failure: NnloError | None = None

    def seconds(self) -> float:
        """The training clock, in seconds; it continues that of a restored checkpoint."""
        return self.transport.clock() - self._began

    @property
    def scheduled(self) -> int:
        """The clock by which schedules go."""
        return self.job.scheduled(self.clock, self.stepper.version, self._samples)

    @property
    def finished(self) -> bool:
        """Whether all epochs, or rounds, are done."""
        return self.dealer.finished or self.job.ends(self.stepper.version)

    async def run(self) -> None:
        """Serve until every worker has left."""
        self.checkpoints.tell("running")
        if self.restored:
            await self.saving.hand_out(self.restored)
            self.milestones.take_up(self.restored.master.get("validation"))
            await self.pass_point()
        for link in self._link_of.values():
            link.channel.post()
        while self.links:
            began = self.transport.trace.now()
            listens = self.turns.of(self._heard, self.answers.parked)
            ready = await self.transport.wait([*listens, *self.milestones.sources()], self.next_look)
            self.transport.trace.add("idle", began)
            await self.catch_up()
            for source in ready:
                await self.handle(source)
            if self.transport.clock() >= self.losses.next_look:
                self.look(listens)
        if not (self.finished or self.stopping):
            self.failure = TrainingError("every worker is lost")
        elif not isinstance(self.failure, Preempted):
            await self.pass_point()
        await self.checkpoints.written()
        self.milestones.snapshot.take(self.stepper.centre.arena)
        if self.failure is None:
            self.turns.end(self.stepper.centre.arena)

    @property
    def next_look(self) -> float:
        """The time on the transport's clock at which to wake up even if no message has arrived."""
        return self.losses.next_look

    async def catch_up(self) -> None:
        """Called before messages are processed: account for what workers did without any."""

    async def pass_point(self) -> None:
        """Pass a point of the run if one is due, perhaps left over from a checkpoint; training may stop there."""
        if self.milestones.due(self.clock, self.batches, self.finished):
            self.stopping |= await self.milestones.pass_all(self.clock, self.batches, self.finished) or self.finished

    def look(self, listens: Collection[Waitable]) -> None:
        """Give up workers that hang, together with all others behind the same master in between."""
        waiting = self.waiting()
        heard = [peer for peer, link in self.links.items() if link.channel in listens and peer not in waiting]
        for link in dict.fromkeys(self.links[peer] for peer in self.losses.silent(heard)):
            self.losses.give_up(list(dict.fromkeys([link.channel.peer, *link.workers])))

    def waiting(self) -> set[int]:
        """The workers that cannot go on by themselves."""
        return self.answers.parked.keys() | self.pending.keys() | self.saving.quiet

    async def handle(self, source: Waitable) -> None:
        """Process a message or the result of a validation, then take the steps and send the answers that it allows."""
        link = self._link_of.get(source)
        if link is None:
            self.milestones.collect()
            return
        if not self.take(link):
            return
        while self.pending and (step := self.next_step()):
            await self.apply(step)
            if self.afterwards:
                for peer in self.afterwards.keys() - self.pending.keys():
                    self.hear(peer, self.afterwards.pop(peer))
        await self.saving.complete()
        self.serve()
        link.put_aside()

    def take(self, link: WorkerLink) -> bool:
        """Process the message that has arrived on a link, or the loss of its peer; False if nothing follows from it."""
        try:
            opening = link.channel.take()
        except PeerLost as lost:
            self.turns.lost(link.channel)
            self.lose(list(link.workers), lost)
            return True
        self.turns.takes(link.channel)
        if self.express and self.express.serves(link, opening):
            return False
        headers = link.take(opening)
        speaking = [peer for peer, header in headers.items() if header.kind is not Kind.BYE]
        if speaking:
            self.recorder.received(speaking[0], opening.nbytes)
        for peer, header in headers.items():
            self.hear(peer, header)
        return True

    def hear(self, peer: int, header: Header) -> None:
        """Process what one worker has sent."""
        self.losses.heard(peer)
        if header.flags & Flag.SIGNALLED:
            self.saving.signalled = True
        if peer in self.pending:
            self.links[peer].settle(peer)
            self.afterwards[peer] = header
        elif header.kind is Kind.UPDATE:
            self.take_update(peer, header)
        elif header.kind is Kind.STATE:
            self.links[peer].settle(peer)
            self.saving.quiet.add(peer)
        elif header.kind is Kind.BYE:
            LOG.debug("worker %d leaves", peer)
            if header.flags & Flag.LOST:
                self.lose([peer], PeerLost(peer))
            else:
                self.leave(peer)
        elif header.kind in QUESTIONS:
            self.strangers.discard(peer)
            self.links[peer].settle(peer)
            moves = header.kind is Kind.HELLO and self.stepper.moves and peer in self.saving.owed
            self.answers.parked[peer] = self.answers.move if moves else self.answers.answer(QUESTIONS[header.kind])
        else:
            raise ProtocolError(f"the master got {header.kind.name} from rank {peer}")

    def take_update(self, peer: int, header: Header) -> None:
        if header.count:
            self.dealer.done(peer, BatchSpan(header.epoch, header.first, header.count))
        if header.flags & Flag.EXHAUSTED:
            self.dealer.exhaust(peer, header.epoch)
        self.pending[peer] = header
        if header.nbytes > HEADER_BYTES:
            self.stepper.arrives(peer, self.links[peer].arena(peer))
        if self.milestones.marks.endless(self.clock):
            self.fail(ENDLESS)

    def lose(self, workers: Sequence[int], lost: PeerLost) -> None:
        """Remove workers that are lost; the run fails if --on-worker-loss or --min-workers demands it."""
        for peer in workers:
            self.leave(peer)
        if reason := self.losses.note(workers, lost, len(self.links), self.clock):
            self.fail(reason)

    def leave(self, peer: int) -> None:
        """Remove a worker that is done or lost; its unfinished batches are dealt to others."""
        self.links.pop(peer).leave(peer)
        self._heard = dict.fromkeys(link.channel for link in self.links.values())
        self.strangers.discard(peer)
        self.afterwards.pop(peer, None)
        self.answers.drop(peer)
        self.saving.quiet.discard(peer)
        self.dealer.lose(peer)

    def next_step(self) -> list[int]:
        """The workers whose updates to take next, in one step; empty if it has to wait.

        With backup workers, updates that are too late come first: they are refused without waiting for others.
        """
        if self.algorithm.backup_workers:
            coming = [self.stepper.lineage(peer, header) for peer, header in self.pending.items()]
            late = [one.sender for one in coming if not self.stepper.accepts(one)]
            if late:
                return self.together(late)
        return self.together(self.quorum.next(self.pending, self.links, self.strangers))

    def together(self, step: list[int]) -> list[int]:
        """These workers, and those whose updates a master in between has combined with theirs."""
        if len(step) == len(self.pending):
            return step
        arenas = {id(self._link_to[peer].arena(peer)) for peer in step}
        others = (peer for peer in self.pending if peer not in step)
        return step + [peer for peer in others if id(self._link_to[peer].arena(peer)) in arenas]

    async def apply(self, step: Sequence[int]) -> None:
        """Take a step with these workers' updates; they are answered before it is recorded, unless a point is due."""
        headers = {peer: self.pending.pop(peer) for peer in step}
        if self.stopping:
            self.release({peer: self.answers.unmoved(header) for peer, header in headers.items()})
        else:
            await self.take_step([self.arrived(peer, header) for peer, header in headers.items()])

    async def take_step(self, arrived: Sequence[ReceivedUpdate]) -> None:
        """Take a step with these updates, as far as they are good, and pass the point of the run that it reaches."""
        headers, before = {one.peer: one.header for one in arrived}, self.scheduled
        for header in headers.values():
            self.clock, self.batches = self.clock + header.samples, self.batches + header.count
        good = [one for one in arrived if self.judge.accepts(one, self.stepper)]
        if self.judge.failure:
            self.fail(self.judge.failure)
        answers = self.step(good, headers, before)
        number, due = self.stepper.version - 1, self.milestones.due(self.clock, self.batches, self.finished)
        if not due:
            self.saving.consider()
            self.stopping |= self.owner.stop_at_once and not self.saving.under_way
            self.release(answers)
        self.stepper.finish()
        if good:
            self.account.add(good, number, self.clock)
        if due:
            await self.pass_point()
            self.saving.consider()
            self.release(answers)

    def arrived(self, peer: int, header: Header) -> ReceivedUpdate:
        link = self._link_to[peer]
        return ReceivedUpdate(self.stepper.lineage(peer, header), header, link.arena(peer), link.sums(peer))

    def step(self, good: Sequence[ReceivedUpdate], headers: dict[int, Header], clock: int) -> dict[int, Reply | None]:
        """Apply the `good` updates at the learning rate scheduled for `clock`; returns the answers to all senders."""
        if not good:
            return {peer: self.answers.unmoved(header) for peer, header in headers.items()}
        began = self.transport.trace.now()
        self.schedule(clock)
        taking = headers if len(good) == len(headers) or self.algorithm.lockstep else {one.peer for one in good}
        pinned = self.stepper.step(good, len(self.links), len(self.links.keys() & taking))
        self.trace(good, began)
        moved, unmoved = self.answers.moved(pinned, clock), self.answers.unmoved
        return {peer: moved if peer in taking else unmoved(header) for peer, header in headers.items()}

    def schedule(self, clock: int) -> None:
        """Set the learning rate that is scheduled for `clock`."""
        self.stepper.scale(self.job.factor(clock, self._samples))

    def trace(self, good: Sequence[ReceivedUpdate], began: float) -> None:
        """Add a step with these updates to the timeline."""
        if self.transport.trace.on:
            samples, staleness = sum(one.lineage.samples for one in good), max(one.lineage.delay for one in good)
            self.transport.trace.add("step", began, self.stepper.version, len(good), samples, staleness)

    def fail(self, reason: str) -> None:
        """Stop training; every rank raises a TrainingError with this reason."""
        self.failure, self.stopping = TrainingError(reason), True

    def preempt(self, signal: str, checkpoint: str | None) -> None:
        """Stop training because a signal has told the job to leave."""
        self.failure, self.stopping = preempted(signal, checkpoint), True

    def release(self, answers: dict[int, Reply | None]) -> None:
        """Accept the next messages of these workers, and answer those that expect a reply."""
        for peer, answer in answers.items():
            if peer in self.links:
                self.links[peer].settle(peer)
                if answer:
                    self.answers.parked[peer] = answer
        self.serve()

    def serve(self) -> None:
        """Answer the workers that need not wait longer; in a synchronous mode, none before all have said hello."""
        if not (self.algorithm.synchronous and self.strangers):
            self.answers.serve(self.scheduled, self.stopping, self.pending)
