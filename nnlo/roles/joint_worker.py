"""A worker of a synchronous mode, in memory that all ranks share: the last to come with its update takes the step."""

from __future__ import annotations

from torch import Tensor

from nnlo.algos import Lineage, Update
from nnlo.comm.base import SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.loader import as_batch
from nnlo.model.checks import changes_itself
from nnlo.roles.centre_worker import SharedMemoryWorker
from nnlo.roles.context import RankContext
from nnlo.roles.gathering import StepBarrier
from nnlo.roles.server.store import ReceivedUpdate, merge_buffers
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.job import Job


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
