"""A worker that applies its updates to the centre weights itself, in memory that all ranks share.

What workers have in common that take the centre's steps themselves, in memory that all ranks share.

A worker of a synchronous mode, in memory that all ranks share: the last to come with its update takes the step.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from nnlo.algos import Lineage, Update
from nnlo.comm.base import SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.loader import as_batch
from nnlo.model.checks import changes_itself
from nnlo.optim.schedules import Constant
from nnlo.roles.context import RankContext
from nnlo.roles.server.replies import low_water, starts_again
from nnlo.roles.server.store import ReceivedUpdate, merge_buffers
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.server.worker import PendingRequest, Worker
from nnlo.roles.shared_store import CALLS, CLOCK, OVER, READS, SharedParameterStore, StepBarrier
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.job import Job


class SharedMemoryWorker(Worker):
    """Has the state of the master's algorithm, whose optimizer all ranks share."""

    def __init__(self, transport: Transport, job: Job, setup: RankContext) -> None:
        super().__init__(transport, job, setup)
        assert setup.centre is not None
        self.shared: SharedParameterStore = setup.centre
        tree = job.topology.crew
        place = job.place(tree.nodes[transport.rank].worker, tree.workers, setup.layout, setup.groups)
        self.master_state, self.master_factor = self.algorithm.init_master(self.weights.vector, place), 1.0
        self.shared.take_over(self.master_state, keeps=False)
        self._scheduled = partial(job.scheduled, samples=setup.intake.samples)
        # A checkpoint may bring the factor of another schedule.
        self._varies = setup.restores or job.schedule != Constant()

    def take_in(self, reply: Header) -> None:
        if reply.kind is Kind.WEIGHTS:
            with self.shared:
                self.start_again()
                self.catch_up()
        self.take_range(reply)

    def wake(self, told: Header) -> None:
        """After a pause, continue from the centre weights as they are now, if that is what the algorithm does."""
        if told.kind is not Kind.STOP and not self.algorithm.pull_first:
            with self.shared:
                if self.algorithm.catches_up:
                    self.receive(self.weights.vector)
                self.catch_up()

    # What needs the lock of the shared centre, unless this worker's update is still missing for the next step.

    def move_centre(self, updates: Sequence[Update], lineages: Sequence[Lineage]) -> None:
        """Take the centre's step with these updates, which have these lineages."""
        algorithm, state, w = self.algorithm, self.master_state, self.weights.vector
        if self._varies and (factor := self._factor_now()) != self.master_factor:
            algorithm.scale(factor, state)
            self.master_factor = factor
        algorithm.step(w, algorithm.merge(updates, w, state), lineages, state)

    def receive(self, w: Tensor) -> None:
        """Take in the centre's weights, as a reply to an update."""
        self.algorithm.receive(self.x, w, self.state)
        self.take_buffers(Kind.REPLY)

    def start_again(self) -> None:
        self.algorithm.start(self.x, self.weights.vector, self.state)
        self.take_buffers(Kind.WEIGHTS)

    def catch_up(self) -> None:
        """Take over the centre's version, and the learning rate at its clock."""
        self.version = self.shared.version
        if self._varies:
            self.scale(self._factor_now())

    def _factor_now(self) -> float:
        """The schedule's factor after the centre's last step."""
        return self._factor(self._scheduled(self.shared.word(CLOCK), self.shared.version))


class AsyncSharedMemoryWorker(SharedMemoryWorker):
    """Does with each update what a master would, and asks the master for batches before it runs out of them.

    `asked`: the question that the master has not answered yet.
    """

    def __init__(self, transport: Transport, job: Job, setup: RankContext) -> None:
        super().__init__(transport, job, setup)
        # What `receive` needs along with the update that was sent, which the step needs first.
        self.before = torch.zeros_like(self.x) if self.algorithm.recalls else None
        self.low_water = low_water(self.algorithm) + setup.intake.ahead
        self.asked: PendingRequest | None = None
        self.next_look = 0.0

    # Messages.

    async def step(self) -> Header:
        """Compute and apply updates until the master says more than which batches come next; returns that."""
        while True:
            if self.computing.prefetch.ranges:
                header = self.signed(await self.work())
                while not self.apply(header):
                    reply = await self.told(Kind.REQUEST)
                    if reply.kind is Kind.STOP or self.shared.word(OVER):
                        self.drop(header)
                        return reply
                    self.take_range(reply)
            news = await self.news()
            if news is not None:
                if news.kind is Kind.STOP or news.flags & Flag.SAVE:
                    return news
                self.take_range(news)

    async def news(self) -> Header | None:
        """The master's answer, if one has come or this worker cannot go on without; asks for batches in time."""
        ranges = self.computing.prefetch.ranges
        if not ranges or self.shared.word(CALLS) or self.shared.closed:
            earlier = self.asked is not None
            reply = await self.told(Kind.IDLE)
            if not ranges:
                self.wake(reply)
            elif earlier and reply.kind is not Kind.STOP and not reply.flags & Flag.SAVE:
                self.take_range(reply)  # the master had not seen yet that this worker has to wait
                return await self.news()
            return reply
        if self.asked is None and sum(dealt.count for dealt in ranges) < self.low_water:
            self.ask(Kind.IDLE)
        if self.asked is None and self.transport.clock() < self.next_look:
            return None
        self.next_look = self.transport.clock() + READS
        self.transport.progress()
        self.transport.look()
        return await self.told(Kind.IDLE) if self.channel.ready else None

    def ask(self, kind: Kind) -> None:
        began = self.transport.trace.now()
        self.channel.post()
        header = Header(kind, version=self.version)
        self.asked = PendingRequest(header, self.leave(header), began)

    async def told(self, kind: Kind) -> Header:
        """The master's answer to the question under way, or else to one of this kind."""
        if self.asked is None:
            self.ask(kind)
        assert self.asked is not None
        reply = await self.answer(self.asked)
        self.asked = None
        return reply

    def apply(self, header: Header) -> bool:
        """Apply an update to the centre weights, and take in the result; False if the centre is closed."""
        began = self.transport.trace.now()
        with self.shared:
            if self.shared.closed:
                return False
            self._apply(header)
        self.transport.trace.add("exchange", began, header.nbytes, header.version, self.version)
        return True

    def drop(self, header: Header) -> None:
        """Training ends before this update could be applied."""
        if starts_again(self.algorithm, header):
            with self.shared:
                self.start_again()

    # What holds the lock of the shared centre.

    def _apply(self, header: Header) -> None:
        algorithm = self.algorithm
        if algorithm.pull_first and header.nbytes > HEADER_BYTES:
            self.catch_up()
            header = self.pulled(header)
        delay = self.shared.version - header.version
        lineage = Lineage(self.transport.id, header.version, delay, header.samples)
        applied = header.nbytes > HEADER_BYTES and algorithm.accepts(lineage, self.master_state)
        again = not applied and starts_again(algorithm, header)
        if applied:
            self._step(lineage, header)
        elif again:
            self.start_again()
        self.shared.note(header, self.up.totals.tolist(), applied)
        if again or (applied and not algorithm.pull_first):
            self.catch_up()

    def pulled(self, header: Header) -> Header:
        """Take in the centre weights, and make the update that depends on them."""
        self.receive(self.weights.vector)
        return self.sealed(header)

    def _step(self, lineage: Lineage, header: Header) -> None:
        """Apply an update, and take in the weights that the master would send: from before the step or from after."""
        algorithm, w = self.algorithm, self.weights.vector
        if self.before is not None:
            self.before.copy_(w)
        elif algorithm.answers_before:
            self.receive(w)
        self.move_centre([Update(self.update, lineage)], [lineage])
        self._merge_buffers(lineage, header)
        if self.before is not None:
            self.receive(self.before)
        elif not (algorithm.answers_before or algorithm.pull_first):
            self.receive(w)

    def _merge_buffers(self, lineage: Lineage, header: Header) -> None:
        if self.up.has_buffers:
            merge_buffers(self.weights, [[ReceivedUpdate(lineage, header, self.up, [])]], 1 / self.shared.workers)


class MeetingWorker(AsyncSharedMemoryWorker):
    """Has the algorithm change its weights and the centre's at once, so that neither are copied."""

    async def work(self) -> Header:
        header = await super().work()
        return self.sealed(header) if self.algorithm.pull_first and header.nbytes > HEADER_BYTES else header

    def made(self) -> Tensor:
        return self.algorithm.brings(self.x, self.state)

    def pack(self, update: Tensor) -> bool:
        """The update stays where it is."""
        return True

    def pulled(self, header: Header) -> Header:
        """The algorithm does that when it meets the centre."""
        return header

    def _step(self, lineage: Lineage, header: Header) -> None:
        self.algorithm.meet(self.x, self.weights.vector, self.state)
        self._merge_buffers(lineage, header)


class SyncSharedMemoryWorker(SharedMemoryWorker):
    """Every update lies in the slot of its worker, where the others and the master can read it.

    `round`: the centre's version when this worker last arrived.
    """

    def __init__(self, transport: Transport, job: Job, setup: RankContext) -> None:
        super().__init__(transport, job, setup)
        assert self.shared.gathering is not None
        self.gathering: StepBarrier = self.shared.gathering
        self.arenas = {peer: self.wires.update(slot) for peer, slot in self.gathering.slots.items()}
        self.update_bytes = WireFormat(job.server, setup.layout, len(job.metric_names)).update_bytes  # if it were sent
        self.round = 0
        self.bell = transport.bell(lambda: self.gathering.over(self.round))

    def lies_there(self, setup: RankContext) -> bool:
        """If the model leaves its weights alone, as the centre's stay the same while any worker computes."""
        sample = setup.intake.sample
        if not self.algorithm.keeps_x or sample is None:
            return False
        return not changes_itself(setup.module, as_batch(sample.x, sample.y, setup.layout.dtype).x)

    def leave(self, header: Header) -> SendRequest:
        """Tell the master what lies in the slot."""
        self.signed(header).write(self.up.memory)
        return self.channel.send_written(self.up.header, HEADER_BYTES)

    def take_in(self, reply: Header) -> None:
        if reply.kind is Kind.REPLY and reply.version > self.version:
            self._take_up()
        super().take_in(reply)

    async def step(self) -> Header:
        """Compute updates for joint steps until one goes to the master; returns the reply to that."""
        while True:
            header = self.signed(await self.work())
            if not await self.meet(header):
                return await self.exchange(header)

    async def meet(self, header: Header) -> bool:
        """Wait until the step with this update has been taken; False if the master takes it."""
        began = self.transport.trace.now()
        header.write(self.up.memory)
        others, waits = self._arrive(header)
        if waits:
            self.computing.prefetch.prepare()
            while not self.bell.ready:
                await self.transport.wait([self.bell, self.channel])
                if self.channel.ready:
                    self.channel.take()  # no message is due, so the master is lost: this raises PeerLost
        else:
            self.bell.ring(others)
        if self.shared.version == self.round:
            return False
        self._take_up()
        self.transport.trace.add("exchange", began, header.nbytes, header.version, self.version)
        return True

    def _arrive(self, header: Header) -> tuple[list[int], bool]:
        """Join the others, and take the step if this is the last worker.

        Returns those that have arrived before, and whether this worker has to wait, too.
        """
        plain = header.nbytes > HEADER_BYTES and header.flags == Flag.NONE
        unit = self.algorithm.sync_every
        left = sum(-(-dealt.count // unit) for dealt in self.computing.prefetch.ranges)
        with self.shared:
            self.round, others = self.shared.version, list(self.gathering.here())
            waits = self.gathering.arrives(self.transport.id, left, plain)
            if waits and self.gathering.complete:
                self._step_together()
                waits = False
        return others, waits

    def _step_together(self) -> None:
        """Take the step with all updates, as the master would."""
        arrived = [self._arrived(peer) for peer in self.gathering.here()]
        updates = [Update(self.wires.vector(one.arena), one.lineage) for one in arrived]
        self.move_centre(updates, [one.lineage for one in arrived])
        if self.up.has_buffers:
            merge_buffers(self.weights, [[one] for one in arrived], 1.0)
        self.gathering.end()
        for one in arrived:
            self.shared.note(one.header, one.sums, one is arrived[-1], one.peer)

    def receive(self, w: Tensor) -> None:
        """Take in the centre's weights, even if the algorithm has workers take the same step themselves."""
        if self.algorithm.follows:
            super().receive(w)
            return
        if self.x.data_ptr() != w.data_ptr():
            self.x.copy_(w)
        self.take_buffers(Kind.REPLY)

    def _arrived(self, peer: int) -> ReceivedUpdate:
        arena = self.arenas[peer]
        header = Header.read(arena.memory)
        return ReceivedUpdate(Lineage(peer, header.version, 0, header.samples), header, arena, list(arena.totals))

    def _take_up(self) -> None:
        """Take over the centre's weights, which do not change before this worker has sent another update."""
        self.receive(self.weights.vector)
        self.catch_up()
