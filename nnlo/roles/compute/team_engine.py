"""The ranks of a team compute each gradient together: each takes its part of the batch, at the leader's weights.

If rank p has b_p of the b samples, and g_p is the mean gradient of these, then g = sum_p (b_p / b) g_p. Where a step
gives batches a weight, such as their tokens, that weight takes the place of b_p in the gradient. Float buffers are
always averaged by b_p / b. Sums of loss and metrics are added up. Integer buffers are the leader's, except for the
counts that `TeamCounters` adds up.

To the other ranks, the leader is the worker; its members exchange only with their team. For each batch, the leader
broadcasts a command with the weights, the buffers and any newly assigned span of batches; members read the batch by
themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.cut import LEAST_PART, TeamCut
from nnlo.data.loader import Batch
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import DataError, OptionsError, PeerLost
from nnlo.logs import EACH_TIME, LOG
from nnlo.model.metric_sums import update_weight
from nnlo.roles.compute.engine import BatchHook, GradientEngine
from nnlo.roles.compute.pausing_engine import PausingEngine
from nnlo.roles.compute.repeating_engine import RepeatingEngine
from nnlo.roles.compute.retrying_engine import RetryingEngine, RetryingManualEngine
from nnlo.roles.compute.team_counters import TeamCounters
from nnlo.roles.compute.team_parts import TeamParts
from nnlo.roles.context import RankContext
from nnlo.roles.plan import StepKind
from nnlo.roles.team import LEADER, Team
from nnlo.storage.checkpoint.serialize import deserialize, serialize
from nnlo.tensors.flat import HEADER_BYTES, Arena
from nnlo.tensors.missing import mark_missing
from nnlo.tensors.staging import Staging
from nnlo.training.job import Job

_DIFFERENT_BATCHES = (
    "generate_data() gave the ranks of one worker different batches: let its random choices come from torch's, "
    "numpy's or Python's global generators, or drop --n-processes"
)
#: What torch's BatchNorm says of a single sample.
_ONE_VALUE = "Expected more than 1 value per channel"


def _pair_with_host(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Memory for a tensor on the host, and the tensor. On the CPU, both are the same."""
    if tensor.is_cpu:
        return tensor, tensor
    return torch.zeros(tensor.shape, dtype=tensor.dtype, device="cpu"), tensor


class TeamEngine(GradientEngine):
    """What the leader and the members of a team have in common."""

    def __init__(
        self,
        transport: Transport,
        job: Job,
        context: RankContext,
        x: Tensor,
        gradient: Tensor,
        arena: Arena,
        metric_sums: Tensor,
    ) -> None:
        super().__init__(transport, job, context, x, gradient, arena, metric_sums)
        assert context.team is not None
        self._team: Team = context.team
        group = self._team.transport
        cut = TeamCut(group.size, job.data.batch_size)
        warns = context.local_state.warns and group.rank == LEADER
        self._parts = TeamParts(job.data, cut, group.rank, self._accumulation is not None, warns)
        self._counts = TeamCounters(context.module, context.layout, warns)
        self._signals = context.signals
        self._buffers = arena.buffers
        self._int_buffers = torch.zeros_like(arena.counters)
        self._command = torch.zeros(HEADER_BYTES + self._int_buffers.nbytes, dtype=torch.uint8, device="cpu")
        self._copies = Staging(context.device)
        # Each tensor that the team exchanges, after its place in the host's memory.
        self._weights = _pair_with_host(x)
        self._host_buffers = _pair_with_host(self._buffers)
        self._host_gradient = _pair_with_host(gradient)
        self._counters = (self._command[HEADER_BYTES:], self._int_buffers.view(torch.uint8))
        self._new_counters = _pair_with_host(self._int_buffers)  # the command keeps those from before the batch
        broadcast = (self._command, self._weights[0], self._host_buffers[0])
        self._broadcast_tensors = [tensor for tensor in broadcast if tensor.numel()]
        # The number of rows, the sums of loss and metrics, and the number of ranks that have caught a signal.
        self._totals = torch.zeros(2 + len(metric_sums), dtype=torch.float64, device="cpu")
        self._sums = self._copies.mirror(self._totals[1:-1])
        self._unannounced: list[BatchSpan] = []  # on the leader: spans that its members do not know of yet

    async def _next_batch(self) -> Batch | None:
        batch = await super()._next_batch()
        return batch and self._parts.recount(batch)

    def _own_part(self, batch: Batch) -> tuple[Any, Any]:
        part = self._parts.take(batch)
        return part.x, part.y

    def _upload(self, *pairs: tuple[Tensor, Tensor]) -> None:
        for host, target in pairs:
            self._copies.upload(target, host)

    def _compute_own_rows(self, batch: Batch, count: int, samples: int) -> None:
        """Compute this rank's part of the gradient, sums and buffers: `count` of the leader's `samples` samples."""
        self._sums.zero_()
        weight = 0.0
        if count:
            weight = self._compute_part(batch, count)
        else:
            mark_missing(self._gradient)
        self._gradient.mul_(weight / samples)
        self._totals[0] = count
        self._totals[-1] = self._signals.caught is not None
        self.flat.gather(self._int_buffers)
        self._buffers.mul_(count / samples)

    def _compute_part(self, batch: Batch, count: int) -> float:
        """Run the step on this rank's `count` samples of a batch, and return their weight in the gradient."""
        try:
            return self._compute_weighted(*self._inputs(batch), self._sums, count)
        except ValueError as error:
            if not (count == 1 < batch.samples and _ONE_VALUE in str(error)):
                raise
            ranks = self._team.transport.size
            raise OptionsError(
                f"--n-processes {ranks} leaves a rank one sample of a batch of {batch.samples}, on which BatchNorm "
                f"cannot train: raise the batch size to {LEAST_PART * ranks} or more, or lower --n-processes"
            ) from error

    async def _all_reduce(self) -> None:
        """Replace this rank's gradient, sums, buffers and counts by their sums over the team."""
        counters = [self._new_counters] if self._counts.needs_values else []
        self._copies.download(self._host_gradient, self._host_buffers, (self._totals[1:-1], self._sums), *counters)
        if self._counts.changes.numel():
            self._counts.note_changes(self._counters[0].view(torch.int64), self._new_counters[0])
        trace_start = self._transport.trace.now()
        began = self._transport.clock()
        tensors = (self._host_gradient[0], self._totals, self._host_buffers[0], self._counts.changes)
        await self._team.all_reduce([tensor for tensor in tensors if tensor.numel()])
        self._transport.trace.add("team wait", trace_start)
        self._waited_seconds += self._transport.clock() - began


class TeamLeader(TeamEngine):
    """Computes gradients like a worker of one rank, with the help of its members."""

    def assign(self, span: BatchSpan) -> None:
        super().assign(span)
        self._unannounced.append(span)

    async def reassign(self, spans: Sequence[BatchSpan]) -> None:
        await super().reassign(spans)
        self._unannounced.clear()
        await self._send_command(Kind.TEAM_RESET)
        self._unannounced.extend(spans)

    async def _next_batch(self) -> Batch | None:
        batch = await super()._next_batch()
        if batch is None:
            await self._send_command(Kind.TEAM_COMPUTE, Flag.EXHAUSTED)
        return batch

    async def _compute_batch(self, batch: Batch, before: BatchHook, after: BatchHook) -> None:
        if not batch.samples:  # a collate_fn has left them all out, and the members have to pass the batch over too
            await self._send_command(Kind.TEAM_COMPUTE)
            return
        before(batch.samples)
        await self._send_command(Kind.TEAM_COMPUTE, samples=batch.samples)
        count = self._parts.take(batch).samples
        await self._transport.compute(partial(self._compute_own_rows, batch, count, batch.samples), count)
        await self._all_reduce()
        if int(self._totals[0]) != batch.samples:
            raise DataError(_DIFFERENT_BATCHES)
        self._upload(self._host_gradient, self._host_buffers, (self._totals[1:-1], self._sums))
        self._metric_sums.add_(self._sums)
        if self._counts.needs_values:
            self._combine_counters(count, batch.samples)
        weight = update_weight(batch.samples, self._totals[1:-1], self._weight_index)
        if weight != batch.samples:
            self._gradient.mul_(batch.samples / weight)
        if self._totals[-1]:
            self._signals.caught = self._signals.caught or "a signal"
        after(weight)

    def _combine_counters(self, count: int, samples: int) -> None:
        """Give the model the team's counts, after a batch of which the leader has had `count` of the `samples`."""
        before = self._counters[0].view(torch.int64)
        after = self._new_counters[0]
        if 1 < count < samples:  # with one sample, a count of batches would look like a count of samples
            self._counts.warn_of_unlisted(before, after, count)
        if self._counts.changes.numel():
            self._counts.apply_changes(before, after)
            self._upload(self._new_counters)
            self.flat.write_counters(self._int_buffers)

    async def state_dict(self) -> dict[str, Any]:
        """The leader's state for a checkpoint, with the members' states under "team"."""
        await self._send_command(Kind.TEAM_SAVE)
        gathered = await self._team.transport.all_gather_bytes(b"")
        members = [deserialize(data, "a rank of the team") for data in gathered[1:]]
        return {**await super().state_dict(), "team": members}

    async def load_state_dict(self, state: dict[str, Any]) -> None:
        await super().load_state_dict(state)
        members = state.get("team", [])
        if len(members) == self._team.transport.size - 1:
            await self._send_command(Kind.TEAM_LOAD)
            await self._team.transport.all_gather_bytes(serialize(members))

    async def close(self) -> None:
        await self._send_command(Kind.STOP)
        await super().close()

    async def _send_command(self, kind: Kind, flags: int = Flag.NONE, samples: int = 0) -> None:
        """Broadcast a command. It carries one new span; further ones go ahead of it, each in a message of its own."""
        while len(self._unannounced) > 1:
            await self._broadcast(Kind.TEAM_ASSIGN, Flag.NONE, 0, self._unannounced.pop(0))
        span = self._unannounced.pop() if self._unannounced else BatchSpan(0, 0, 0)
        await self._broadcast(kind, flags, samples, span)

    async def _broadcast(self, kind: Kind, flags: int, samples: int, span: BatchSpan) -> None:
        header = Header(kind, flags, samples=samples, epoch=span.epoch, first=span.first, count=span.count)
        header.write(self._command.numpy().data)
        self.flat.gather(self._int_buffers)
        self._copies.download(self._counters, self._weights, self._host_buffers)
        await self._team.broadcast(self._broadcast_tensors)


class TeamMember(TeamEngine):
    """A rank of a team other than the first: it computes its rows of each batch when the leader says so."""

    def __init__(self, transport: Transport, job: Job, context: RankContext) -> None:
        sums = len(job.sum_names)
        mirror = Staging(context.device).mirror
        arena = Arena(context.layout, sums, mirror(transport.alloc(Arena.nbytes(context.layout, sums))))
        gradient = torch.zeros_like(arena.vector)
        super().__init__(transport, job, context, arena.vector, gradient, arena, mirror(torch.zeros_like(arena.sums)))

    async def run(self) -> None:
        """Serve until the leader stops or a rank of the team is lost."""
        try:
            while (header := await self._receive_command()).kind is not Kind.STOP:
                await self._execute(header)
        except PeerLost as lost:
            error = lost.renumber(self._transport.rank_in_job)
            rank = self._transport.rank_in_job(self._transport.id)
            LOG.warning("%s: rank %d stops, since its team is incomplete", error, rank, extra=EACH_TIME)
        await self.close()

    async def _receive_command(self) -> Header:
        began = self._transport.trace.now()
        await self._team.broadcast(self._broadcast_tensors)
        self._transport.trace.add("idle", began)
        header = Header.read(self._command.numpy().data)
        if header.count:
            self.assign(BatchSpan(header.epoch, header.first, header.count))
        return header

    async def _execute(self, header: Header) -> None:
        group = self._team.transport
        if header.kind is Kind.TEAM_COMPUTE:
            await self._compute_next_batch(header)
        elif header.kind is Kind.TEAM_RESET:
            await self.reassign([])
        elif header.kind is Kind.TEAM_SAVE:
            await group.all_gather_bytes(serialize(await self.state_dict()))
        elif header.kind is Kind.TEAM_LOAD:
            members = deserialize((await group.all_gather_bytes(b""))[LEADER], "the checkpoint")
            await self.load_state_dict(members[group.rank - 1])

    async def _compute_next_batch(self, header: Header) -> None:
        batch = await self._next_batch()
        if (batch is None) != bool(header.flags & Flag.EXHAUSTED):
            raise DataError(_DIFFERENT_BATCHES)
        if batch is None or not header.samples:
            return
        self._upload(self._counters, self._weights, self._host_buffers)
        self.flat.write_counters(self._int_buffers)
        count = self._parts.take(batch).samples
        began = self._transport.trace.now()
        await self._transport.compute(partial(self._compute_own_rows, batch, count, header.samples), count)
        self._transport.trace.add("compute", began, count)
        await self._all_reduce()


def choose_engine(job: Job, context: RankContext) -> Callable[..., GradientEngine]:
    """What builds the engine of a worker, which computes on this rank alone or as the leader of its team."""
    if job.kind.make_engine:
        return job.kind.make_engine
    if context.plan.step is StepKind.CLOSURE:
        return RepeatingEngine
    if context.plan.syncs_norms and job.splits_batches:
        return RetryingManualEngine if context.plan.step is StepKind.MANUAL else RetryingEngine
    if context.plan.syncs_norms or context.plan.calls_gather or context.plan.shares_weights:
        return PausingEngine
    if context.plan.averages_in_step and context.exchange_group and context.exchange_group.size > 2:
        return PausingEngine
    return TeamLeader if context.team else GradientEngine
