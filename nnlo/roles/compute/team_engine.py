"""The ranks of a team compute each gradient together: each takes its rows of the batch, at the lead's weights.

If rank p has b_p of the b rows, and g_p is the mean gradient of these, then g = sum_p (b_p / b) g_p. Sums of loss and
metrics are added up, float buffers are averaged with the same weights, and integer buffers are the lead's. To the other
ranks, the lead is the worker; its members exchange only with their team. For each batch, the lead broadcasts the
weights, the buffers and any range of batches that it has been dealt; the members read the batch by themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.buffer import each
from nnlo.data.loader import Batch
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import DataError, PeerLost
from nnlo.logs import LOG
from nnlo.roles.compute.engine import GradientEngine
from nnlo.roles.context import RankContext
from nnlo.roles.team import LEAD, Team
from nnlo.tensors.flat import HEADER_BYTES, Arena
from nnlo.training.checkpoint.serialize import deserialize, serialize
from nnlo.training.job import Job

UNLIKE = (
    "generate_data() gave the ranks of one worker unlike batches: let its random choices come from numpy's or Python's "
    "global generators, or drop --n-processes"
)


class TeamEngine(GradientEngine):
    """The part that the lead and the members share."""

    def __init__(
        self, transport: Transport, job: Job, setup: RankContext, x: Tensor, gradient: Tensor, up: Arena, sums: Tensor
    ) -> None:
        super().__init__(transport, job, setup, x, gradient, up, sums)
        assert setup.team is not None
        self._team: Team = setup.team
        self._counters, self._buffers = torch.zeros_like(up.counters), up.buffers
        self._opening = torch.zeros(HEADER_BYTES + self._counters.nbytes, dtype=torch.uint8)
        self._tally = torch.zeros(2 + len(sums), dtype=torch.float64)  # rows, sums as in `sums`, ranks told to leave
        self._signals = setup.signals
        self._told = [memory for memory in (self._opening, x, self._buffers) if memory.numel()]

    def part_of(self, batch: Batch, samples: int) -> None:
        """Compute this rank's part of the gradient, sums and buffers; `samples`: the size of the whole batch."""
        rows = self._team.part(batch.samples)
        own = rows.stop - rows.start
        self._tally.zero_()
        if own:
            x, y = (each(value, lambda tensor: tensor[rows]) for value in (batch.x, batch.y))
            self._step(x, y, self._tally[1:-1])
        else:
            self._gradient.zero_()
        self._gradient.mul_(own / samples)
        self._tally[0], self._tally[-1] = own, self._signals.caught is not None
        self.flat.gather(self._counters)
        self._buffers.mul_(own / samples)

    async def add_up(self) -> None:
        """Replace the parts by their sums over the team, on all of its ranks."""
        began, since = self._transport.trace.now(), self._transport.clock()
        memories = (self._gradient, self._tally, self._buffers)
        await self._team.add_up([memory for memory in memories if memory.numel()])
        self._transport.trace.add("team wait", began)
        self.waited += self._transport.clock() - since


class TeamLeader(TeamEngine):
    """Computes gradients like a worker of one rank, with the help of its members."""

    def __init__(
        self, transport: Transport, job: Job, setup: RankContext, x: Tensor, gradient: Tensor, up: Arena, sums: Tensor
    ) -> None:
        super().__init__(transport, job, setup, x, gradient, up, sums)
        self._dealt: list[BatchSpan] = []

    def add(self, dealt: BatchSpan) -> None:
        super().add(dealt)
        self._dealt.append(dealt)

    async def deal_again(self, dealt: Sequence[BatchSpan]) -> None:
        await super().deal_again(dealt)
        self._dealt.clear()
        await self._tell(Kind.STOPPED)
        self._dealt.extend(dealt)

    async def next(self) -> Batch | None:
        batch = await super().next()
        if batch is None:
            await self._tell(Kind.UPDATE, Flag.EXHAUSTED)
        return batch

    async def one(self, batch: Batch, before: Callable[[int], None], after: Callable[[int], None]) -> None:
        before(batch.samples)
        await self._tell(Kind.UPDATE, samples=batch.samples)
        own = self._team.part(batch.samples)
        await self._transport.compute(partial(self.part_of, batch, batch.samples), own.stop - own.start)
        await self.add_up()
        if int(self._tally[0]) != batch.samples:
            raise DataError(UNLIKE)
        self._sums.add_(self._tally[1:-1])
        if self._tally[-1]:
            self._signals.caught = self._signals.caught or "a signal"
        after(batch.samples)

    async def state_dict(self) -> dict[str, Any]:
        """The state of `GradientEngine`, with those of the members."""
        await self._tell(Kind.STATE)
        told = await self._team.transport.allgather(b"")
        streams = [deserialize(data, "a rank of the team") for data in told[1:]]
        return {**await super().state_dict(), "team": streams}

    async def load_state_dict(self, state: dict[str, Any]) -> None:
        await super().load_state_dict(state)
        streams = state.get("team", [])
        if len(streams) == self._team.transport.size - 1:
            await self._tell(Kind.WEIGHTS)
            await self._team.transport.allgather(serialize(streams))

    async def end(self) -> None:
        await self._tell(Kind.STOP)
        await super().end()

    async def _tell(self, kind: Kind, flags: int = Flag.NONE, samples: int = 0) -> None:
        """Tell the members what to do, and which ranges have been dealt since the last message, one in each message."""
        while len(self._dealt) > 1:
            await self._say(Header(Kind.REPLY), self._dealt.pop(0))
        await self._say(Header(kind, flags, samples=samples), self._dealt.pop() if self._dealt else BatchSpan(0, 0, 0))

    async def _say(self, header: Header, dealt: BatchSpan) -> None:
        Header(
            header.kind, header.flags, samples=header.samples, epoch=dealt.epoch, first=dealt.first, count=dealt.count
        ).write(self._opening.numpy().data)
        self.flat.gather(self._counters)
        self._opening[HEADER_BYTES:].copy_(self._counters.view(torch.uint8))
        await self._team.share(self._told)


class TeamMember(TeamEngine):
    """Computes what its lead tells it to."""

    def __init__(self, transport: Transport, job: Job, setup: RankContext) -> None:
        layout, sums = setup.layout, len(job.metric_names)
        up = Arena(layout, sums, transport.storage(Arena.nbytes(layout, sums)))
        gradient = torch.zeros_like(up.vector)
        super().__init__(transport, job, setup, up.vector, gradient, up, torch.zeros_like(up.sums))

    async def run(self) -> None:
        """Serve until the lead stops or a rank of the team is lost."""
        try:
            await self.serve()
        except PeerLost as lost:
            LOG.warning("%s: rank %d has nobody to compute for", lost, self._transport.id)
            await self.end()

    async def serve(self) -> None:
        while True:
            began = self._transport.trace.now()
            await self._team.share(self._told)
            self._transport.trace.add("idle", began)
            header = Header.read(self._opening.numpy().data)
            if header.count:
                self.add(BatchSpan(header.epoch, header.first, header.count))
            if header.kind is Kind.STOP:
                await self.end()
                return
            if header.kind is Kind.UPDATE:
                await self._batch(header)
            if header.kind is Kind.STOPPED:
                await self.deal_again([])
            if header.kind is Kind.STATE:
                await self._team.transport.allgather(serialize(await GradientEngine.state_dict(self)))
            if header.kind is Kind.WEIGHTS:
                streams = deserialize((await self._team.transport.allgather(b""))[LEAD], "the checkpoint")
                await GradientEngine.load_state_dict(self, streams[self._team.transport.rank - 1])

    async def _batch(self, header: Header) -> None:
        batch = await self.next()
        if (batch is None) != bool(header.flags & Flag.EXHAUSTED):
            raise DataError(UNLIKE)
        if batch is None:
            return
        self._counters.view(torch.uint8).copy_(self._opening[HEADER_BYTES:])
        self.flat.write_counters(self._counters)
        own = self._team.part(batch.samples)
        began = self._transport.trace.now()
        await self._transport.compute(partial(self.part_of, batch, header.samples), own.stop - own.start)
        self._transport.trace.add("compute", began, own.stop - own.start)
        await self.add_up()


def computing(
    transport: Transport, job: Job, setup: RankContext, x: Tensor, gradient: Tensor, up: Arena, sums: Tensor
) -> GradientEngine:
    """Computes a worker's gradients: on this rank alone or, if the worker has a team, as its lead."""
    kind = TeamLeader if setup.team else GradientEngine
    return kind(transport, job, setup, x, gradient, up, sums)
