"""A worker that applies its updates to the centre weights itself, in memory that all ranks share."""

from __future__ import annotations

import torch
from torch import Tensor

from nnlo.algos import Lineage, Update
from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.roles.centre_worker import SharedMemoryWorker
from nnlo.roles.context import RankContext
from nnlo.roles.server.replies import low_water, starts_again
from nnlo.roles.server.store import ReceivedUpdate, merge_buffers
from nnlo.roles.shared_centre import CALLS, OVER, READS
from nnlo.roles.worker import PendingRequest
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.job import Job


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
