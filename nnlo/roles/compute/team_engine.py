"""A team is a `BatchGroup` that the other ranks see as one worker: its leader.

The leader's role exchanges updates as any worker does, and its engine has the members help with each batch. Members
talk only to their team. The leader broadcasts commands to them, each with any span of batches that is newly assigned.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import torch

from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.data.loader import EMPTY_PART, Batch
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import DataError, PeerLost
from nnlo.logs import EACH_TIME, LOG
from nnlo.model.metric_sums import LEAST_PART_WEIGHT, update_weight
from nnlo.model.sync_norm.layers import list_norms, without_process_group
from nnlo.roles.compute.batch_group import BatchGroup
from nnlo.roles.compute.device_link import make_link
from nnlo.roles.compute.device_reducers import DeviceMean
from nnlo.roles.compute.engine import GradientEngine
from nnlo.roles.compute.pausing_engine import PausingEngine
from nnlo.roles.compute.reducers import AllReduceMean, wait_for
from nnlo.roles.compute.repeating_engine import RepeatingEngine
from nnlo.roles.compute.retrying_engine import RetryingEngine, RetryingManualEngine
from nnlo.roles.compute.stats import NO_FULL_REPORT, SIGNALLED, RoundStats, StatsAllGather
from nnlo.roles.compute.step.attempt import BatchHook
from nnlo.roles.context import RankContext
from nnlo.roles.plan import StepKind
from nnlo.roles.team import LEADER
from nnlo.storage.serialize import deserialize, serialize
from nnlo.tensors.flat import HEADER_BYTES, Arena
from nnlo.tensors.ops import samples_per_unit
from nnlo.tensors.staging import Staging
from nnlo.training.plan.job_plan import JobPlan

_DIFFERENT_BATCHES = (
    "generate_data() gave the ranks of one worker different batches: let its random choices come from torch's, "
    "numpy's or Python's global generators, or drop --n-processes"
)


class TeamGroup(BatchGroup):
    """The `BatchGroup` of a team, whose ranks begin each batch with the leader's weights and buffers.

    Attributes:
        samples: The size of the batch that was taken last.
        missing: The samples that a `collate_fn` has left out of that batch.
    """

    samples = missing = 0

    def __init__(self, job: JobPlan, context: RankContext, engine: GradientEngine) -> None:
        assert context.team is not None
        ranks, torch_group = context.team.ranks, context.team.torch_group
        self._staging = Staging(context.device)
        link = make_link(ranks, self._staging, torch_group)
        super().__init__(ranks, engine, link, context.train_data.cut, (1,) * ranks.size)
        layout = context.optimized.layout
        self.reducer = DeviceMean(link, layout, self.make_buffer_sum()) if link else AllReduceMean(ranks, layout)
        self.stats_gather = StatsAllGather(ranks, len(job.sum_names))
        self._broadcaster = torch_group or ranks
        self._weight_index = job.weight_index
        self._signals = context.signals
        #: The model's tensors, each after its copy on the host. On the CPU, both are the same tensor.
        self._model = [
            (tensor if tensor.is_cpu else torch.zeros_like(tensor, device="cpu"), tensor)
            for tensor in (engine.flat.vector, engine.arena.buffers, engine.arena.counters)
            if tensor.numel()
        ]

    async def take_part(self) -> Batch | None:
        """Take this rank's part of the next batch; None if the user's generator has ended.

        Raises:
            DataError: If the ranks have read different batches.
        """
        part = await self._engine.prefetcher.next()
        sizes = part or EMPTY_PART
        own = torch.tensor([part is None, sizes.samples, sizes.missing, sizes.whole_samples], device="cpu")
        table = own.repeat(self.ranks.size, 1)
        await wait_for(self.ranks, self.ranks.all_gather(own, table))
        have_ended, samples, missing, whole_samples = table.T.tolist()
        self.samples, self.missing = sum(samples), sum(missing)
        if len(set(have_ended)) > 1 or not set(whole_samples) <= {0, self.samples}:
            raise DataError(_DIFFERENT_BATCHES)
        return part

    async def compute_gradient(self, part: Batch, transport: Transport) -> float:
        """Leave the whole batch's gradient in the engine, and add to its sums; returns the batch's weight in means."""
        engine = self._engine
        await self._broadcast_model()
        if self.ranks.rank != LEADER:
            engine.saver.begin_update()
        earlier_sums = engine.metric_sums.clone()
        engine.metric_sums.zero_()
        part = await engine.compute_guarded(part, lambda _: None, lambda _: None)
        own_sums = engine.metric_sums.tolist()
        began = transport.clock()
        with transport.trace.span("team wait"):
            stats = await self._average_parts(part, own_sums)
        engine.waited_seconds += transport.clock() - began
        self.samples, self.missing = sum(rank.samples for rank in stats), sum(rank.unread for rank in stats)
        sums = [sum(column) for column in zip(*(rank.sums for rank in stats), strict=True)]
        torch.add(earlier_sums, earlier_sums.new_tensor(sums), out=engine.metric_sums)
        if any(rank.report_reason for rank in stats):
            self._signals.caught = self._signals.caught or "a signal"
        weight = update_weight(self.samples, sums, self._weight_index)
        if weight != self.samples:  # the loss is a mean over labels or their weights, not over samples
            engine.gradient.mul_(self.samples / weight)
        return weight

    async def _broadcast_model(self) -> None:
        is_leader = self.ranks.rank == LEADER
        if is_leader:
            self._engine.flat.gather(self._arena.counters)
            self._staging.download(*self._model)
        for request in [self._broadcaster.broadcast(host, LEADER) for host, _ in self._model]:
            await wait_for(self.ranks, request)
        if not is_leader:
            for host, tensor in self._model:
                self._staging.upload(tensor, host)
            self._engine.flat.write_counters(self._arena.counters)

    async def _average_parts(self, part: Batch, sums: list[float]) -> list[RoundStats]:
        """Replace the gradient and the buffers by their means over the team; returns what each rank has computed."""
        gradient = self._engine.gradient
        self._engine.flat.gather(self._arena.counters)
        self._unit = self.samples / samples_per_unit(gradient)  # the rounding that the records of teams hold
        is_finite = True
        if part.samples:
            weight = update_weight(part.samples, sums, self._weight_index, LEAST_PART_WEIGHT)
            is_finite = self.submit(gradient, part.samples, weight / self._unit)
        else:
            self.reducer.submit_empty(gradient)
        reason = SIGNALLED if self._signals.caught else NO_FULL_REPORT
        own = RoundStats(part.samples, poisoned_sum=not is_finite, report_reason=reason, unread=part.missing, sums=sums)
        exchange = self.reducer.start_stats_exchange(self.stats_gather, own)
        stats = await self.reducer.finish_stats_exchange(self.ranks, self.stats_gather, exchange)
        has_result = await self.combine_buffers(stats)
        await self.catch_up(stats)
        if has_result:
            await self.average(gradient, [rank.samples / self._unit for rank in stats])
        else:  # the leader's role then drops the update, as it does for a worker of one rank
            gradient.fill_(math.nan)
            if self.ranks.rank != LEADER:
                self._engine.saver.drop_update()
        return stats

    async def broadcast_command(self, header: Header) -> Header:
        """Return the leader's `header` on all ranks."""
        message = torch.zeros(HEADER_BYTES, dtype=torch.uint8, device="cpu")
        header.write(message.numpy().data)
        await wait_for(self.ranks, self.ranks.broadcast(message, LEADER))
        return Header.read(message.numpy().data)


class TeamLeader(GradientEngine):
    """The engine of a team's first rank. To its role, it is the engine of a worker that computes each batch alone."""

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, *arguments: Any) -> None:
        super().__init__(transport, job, context, *arguments)
        assert context.team is not None
        self._team = context.team
        self._group = TeamGroup(job, context, weakref.proxy(self))  # a cycle would hold the engine's memory
        self._lone_norms = list_norms(context.module, includes_plain=False) if job.whole_reason else []
        self._unannounced: list[BatchSpan] = []  # spans that the members do not know of yet

    def connect(self, workers: CollectiveTransport) -> None:
        if workers is self._team.ranks:  # a step never meets the ranks of other workers
            super().connect(workers)

    def assign(self, span: BatchSpan) -> None:
        super().assign(span)
        self._unannounced.append(span)

    async def reassign(self, spans: Sequence[BatchSpan]) -> None:
        await super().reassign(spans)
        self._unannounced.clear()
        await self._send_command(Kind.TEAM_RESET)
        self._unannounced.extend(spans)

    async def _next_batch(self) -> Batch | None:
        await self._send_command(Kind.TEAM_COMPUTE)
        async with self._team.end_on_loss():
            return await self._group.take_part()

    async def _compute_batch(self, batch: Batch, before: BatchHook, after: BatchHook) -> Batch:
        group = self._group
        if group.samples:
            before(group.samples)
            async with self._team.end_on_loss():
                with ExitStack() as contexts:
                    for layer in self._lone_norms:  # which must not wait for the members in torch's process group
                        contexts.enter_context(without_process_group(layer))
                    weight = await group.compute_gradient(batch, self._transport)
            after(weight)
        return replace(batch, samples=group.samples, missing=group.missing)

    async def state_dict(self) -> dict[str, Any]:
        """The leader's state for a checkpoint, with the members' states under "team"."""
        await self._send_command(Kind.TEAM_SAVE)
        gathered = await self._team.ranks.all_gather_bytes(b"")
        members = [deserialize(data, "a rank of the team") for data in gathered[1:]]
        return {**await super().state_dict(), "team": members}

    async def load_state_dict(self, state: dict[str, Any]) -> None:
        await super().load_state_dict(state)
        members = state.get("team", [])
        if len(members) == self._team.ranks.size - 1:
            await self._send_command(Kind.TEAM_LOAD)
            await self._team.ranks.all_gather_bytes(serialize(members))

    async def close(self) -> None:
        await self._send_command(Kind.STOP)
        await super().close()

    async def _send_command(self, kind: Kind) -> None:
        """Broadcast a command. It carries one new span; further spans go ahead of it, each in a message of its own."""
        spans, self._unannounced = self._unannounced or [BatchSpan(0, 0, 0)], []
        async with self._team.end_on_loss():
            for command, span in zip([*[Kind.TEAM_ASSIGN] * (len(spans) - 1), kind], spans, strict=True):
                await self._group.broadcast_command(
                    Header(command, epoch=span.epoch, first=span.first, count=span.count)
                )


class PausingLeader(TeamLeader, PausingEngine):
    """The leader of a team whose step calls `nnlo.gather`, or needs the weight of the whole batch."""


class RetryingLeader(TeamLeader, RetryingEngine):
    """The leader of a team with synchronised BatchNorm."""


class TeamMember:
    """The role of a team's other ranks: each computes its part of a batch when the leader says so."""

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        sums = len(job.sum_names)
        mirror = Staging(context.device).mirror
        arena = Arena(context.layout, sums, mirror(transport.alloc(Arena.nbytes(context.layout, sums))))
        memory = (arena.vector, torch.zeros_like(arena.vector), arena, mirror(torch.zeros_like(arena.sums)))
        self._transport = transport
        self._watchdog = context.watchdog
        self._engine = _choose_part_engine(job, context)(transport, job, context, *memory)
        self._group = TeamGroup(job, context, self._engine)

    async def run(self) -> None:
        """Serve until the leader stops or a rank of the team is lost."""
        try:
            while (kind := await self._receive_command()) is not Kind.STOP:
                await self._execute(kind)
        except PeerLost as lost:
            error = lost.renumber(self._transport.rank_in_job)
            rank = self._transport.rank_in_job(self._transport.id)
            LOG.warning("%s: rank %d stops, since its team is incomplete", error, rank, extra=EACH_TIME)
        await self._engine.close()

    async def _receive_command(self) -> Kind:
        self._watchdog.end()
        with self._transport.trace.span("idle"):
            header = await self._group.broadcast_command(Header(Kind.IDLE))
        if header.count:
            self._engine.assign(BatchSpan(header.epoch, header.first, header.count))
        return header.kind

    async def _execute(self, kind: Kind) -> None:
        group = self._group
        if kind is Kind.TEAM_COMPUTE:
            part = await group.take_part()
            if part is not None and group.samples:
                self._watchdog.begin()  # the leader's rests while it waits for this rank at a layer
                began = self._transport.trace.now()
                await group.compute_gradient(part, self._transport)
                self._transport.trace.add("compute", began, part.samples)
        elif kind is Kind.TEAM_RESET:
            await self._engine.reassign([])
        elif kind is Kind.TEAM_SAVE:
            await group.ranks.all_gather_bytes(serialize(await self._engine.state_dict()))
        elif kind is Kind.TEAM_LOAD:
            members = deserialize((await group.ranks.all_gather_bytes(b""))[LEADER], "the checkpoint")
            await self._engine.load_state_dict(members[group.ranks.rank - 1])


def choose_engine(job: JobPlan, context: RankContext) -> Callable[..., GradientEngine]:
    """What builds the engine of a worker, which computes on this rank alone or as the leader of its team."""
    if job.kind.make_engine:
        return job.kind.make_engine
    engine = _choose_part_engine(job, context)
    leaders = {GradientEngine: TeamLeader, PausingEngine: PausingLeader, RetryingEngine: RetryingLeader}
    return leaders[engine] if context.team else engine


def _choose_part_engine(job: JobPlan, context: RankContext) -> type[GradientEngine]:
    """The engine for a rank's own samples, by what the step needs from other ranks."""
    plan = context.plan
    if plan.step is StepKind.CLOSURE:
        return RepeatingEngine
    if plan.syncs_norms and job.divides_batches:
        return RetryingManualEngine if plan.step is StepKind.MANUAL else RetryingEngine
    if plan.syncs_norms or plan.calls_gather or plan.shares_weights:
        return PausingEngine
    if plan.averages_in_step and context.exchange_group and context.exchange_group.size > 2:
        return PausingEngine
    return GradientEngine
