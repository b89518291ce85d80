"""The workers of serverless modes for a custom loop. A round in which none has a batch is a sync point.

In `allreduce`, a round's statistics travel with the first meeting of the next batch. Only then is the round committed
and reported to rank 0. That saves a collective, and keeps a GPU busy. But the checkpoint for a signal can come one step
later. `AllreduceWorker._may_postpone` says which rounds have to end at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.agreement import all_gather_object, raise_on_all
from nnlo.comm.torch_group import TorchGroup, count_group_ranks
from nnlo.data.cut import ShareSchedule
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import DataError, describe_error
from nnlo.loop.data.shards import WorkerRank
from nnlo.loop.distributed.checkpoints import save_shards
from nnlo.loop.handover import Handover
from nnlo.loop.objects import LARGE_ENTRIES
from nnlo.loop.roles.averaging import GradientMean
from nnlo.loop.roles.engine import LoopEngine
from nnlo.loop.roles.step_rendezvous import CALL, RECORD, Call, PostponedEnd, Rows, StepRendezvous
from nnlo.loop.roles.sync_points import IdleSyncPoints
from nnlo.loop.state import LoopState
from nnlo.roles.broadcast import broadcast_tensors, broadcast_tree
from nnlo.roles.compute.device_link import HostFlag
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.late_results import DeviceTimer
from nnlo.roles.compute.reducers import PeerTraffic, wait_for
from nnlo.roles.compute.stats import NO_FULL_REPORT, RoundStats, row_size
from nnlo.roles.peers.collective import CollectiveWorker
from nnlo.roles.peers.gossip import GossipWorker
from nnlo.roles.peers.node_mail import Load
from nnlo.roles.peers.recovery import NewGroup
from nnlo.roles.peers.window import Round
from nnlo.roles.peers.worker import PeerWorker
from nnlo.tensors.named import find_parameter

#: The last columns of a round's record in `allreduce`, after the statistics.
_READ_AHEAD = -2
_ARE_AVERAGED = -1


class LoopPeer(PeerWorker):
    """The base of a custom loop's workers in modes without a server; `state` is the script's `LoopState`."""

    _engine: LoopEngine

    def __init__(self, state: LoopState, *arguments: Any) -> None:
        self._state = state
        super().__init__(*arguments)
        self._sync_points = IdleSyncPoints(self._job.epochs)
        self.progress.sync_points = self._sync_points

    @property
    def _finished(self) -> bool:
        return self._job.is_last_step(self.progress.version)

    @property
    def _has_batches(self) -> bool:
        return True

    def _assign_batches(self, epoch: int) -> None:
        """Assign no batches, since the script fetches its own."""

    def _remaining_spans(self) -> list[BatchSpan]:
        return []

    def _advance_epoch(self, stats: list[RoundStats]) -> None:
        self._sync_points.are_idle = not any(worker.batches for worker in stats)

    def _begin_round(self) -> None:
        self.progress.epoch = self._state.epoch
        super()._begin_round()

    def _apply(self, stats: list[RoundStats], merged: Tensor | None, bad_updates: int) -> None:
        if any(worker.batches for worker in stats):
            super()._apply(stats, merged, bad_updates)  # type: ignore[safe-super]


class LoopCollectiveWorker(LoopPeer, CollectiveWorker):
    """A custom loop's worker in a mode that combines updates by a collective, such as `local`."""


class EncodingWorker(LoopCollectiveWorker):
    """A worker that compresses its updates, and keeps the codec's errors out of parameters frozen on all workers."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        slots = self._context.layout.parameters
        self._slots = {find_parameter(self._context.module, slot.name): slot for slot in slots}
        self._are_trained = torch.zeros(len(self._slots), dtype=torch.uint8, device="cpu")

    def _make_update(self) -> Tensor:
        """Return the update, and flag each parameter that is trainable or that changed before it was frozen."""
        update = super()._make_update()
        flags = [parameter.requires_grad or bool(slot.view(update).any()) for parameter, slot in self._slots.items()]
        self._are_trained = torch.tensor(flags, dtype=torch.uint8, device="cpu")
        return update

    async def _combine(self, stats: list[RoundStats]) -> Tensor:
        table = self._are_trained.repeat(self._workers.size, 1)
        gathering = self._workers.all_gather(self._are_trained, table)
        merged = await super()._combine(stats)
        await wait_for(self._workers, gathering)
        contributors = [rank for rank, worker in enumerate(stats) if worker.samples]
        for slot, is_trained in zip(self._slots.values(), table[contributors].any(0).tolist(), strict=True):
            if not is_trained:
                slot.view(merged).zero_()
        return merged


class LoopNode(LoopPeer, GossipWorker):
    """A custom loop's worker in a gossip mode. It waits for the others' sample counts only when it has no batch."""

    _is_empty_round = False
    _unread_totals = 0

    def _announce_loads(self) -> None:
        """Send no sample counts in advance, since they are known only after the script has run its batches."""

    async def _compute(self) -> ComputeResult:
        result = await self._compute_batches()
        self._mail.confirm(Load(result.samples + result.unread, result.count))
        self._unread_totals += 1
        self._is_empty_round = not result.count and not (await self._read_totals()).batches
        if not self._is_empty_round:
            self._reducer.begin_round(self._nodes, self.progress.version, self._mixing)
            await self._mail.wait(self._reducer.unsent)
        return result

    async def _read_totals(self) -> Load:
        """Wait for and return the total samples and batches of all gossip workers in the current round."""
        total = Load(0, 0)
        while self._unread_totals:
            total = await self._mail.total_load()
            self._unread_totals -= 1
        return total

    def _submit_update(self, result: ComputeResult) -> bool:
        return not self._is_empty_round and super()._submit_update(result)

    async def _exchange(self, own_stats: RoundStats) -> None:
        self._own_stats = own_stats
        if self._is_empty_round:
            self._commit_round([own_stats], None)
            return
        self._reducer.send()
        stats = [replace(own_stats, non_finite=0, batches=max(1, own_stats.batches))]
        self._commit_round(stats, await self._reduce(stats))

    async def _follow_decision(self) -> bool:
        await self._read_totals()
        return await super()._follow_decision()


class AllreduceWorker(LoopCollectiveWorker):
    """The worker role in mode `allreduce`, where each round of communication covers one batch (a micro-step).

    The script averages the gradients and steps, so the layout has no parameters. Its step also averages the buffers.
    The end of the round exchanges statistics, whose last sum says whether the script has stepped, and averages the
    buffers only if a worker has changed them since. The statistics of a routine round travel with the script's next
    call instead, so rank 0 learns of that round, and of a signal in it, one micro-step later.

    Attributes:
        rewind: With `split_batches`, takes the script back to its last optimizer step after a worker is lost.
        schedule: With `split_batches`, the workers' shares of each batch.
        shard_drafts: The shards that the workers have written for the last checkpoint.
        has_backward: Whether the script has run a backward pass in this round, as all scripts then have.
    """

    shard_drafts: Sequence[Any] = ()
    rewind: Callable[[], None] | None = None
    _mean_buffers: Tensor | None = None  # as they were last averaged in this round
    has_backward = False
    _was_routine = False  # the last round that was committed
    _owed_report = NO_FULL_REPORT  # for a postponed round
    _unaveraged_samples: int | None = None  # this worker's samples behind buffers that differ between the workers

    def __init__(self, handover: Handover, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._handover = handover
        self.schedule = ShareSchedule(self.share_policy.shares)

    @property
    def torch_group(self) -> TorchGroup | None:
        """The torch.distributed group that all-reduces the gradients between GPUs; None if there is none."""
        return self._context.torch_group

    def _make_traffic(self) -> PeerTraffic:
        codec = self._choice.make_reducer(self._init_context().stream) if self._job.algorithm.codec else None
        self._group.buffer_sum = None
        distributed = self._state.objects.distributed
        record_size = row_size(len(self._job.sum_names)) + 2
        self.rendezvous = StepRendezvous(
            self._workers, self._engine, self._context.watchdog, record_size, distributed, self._state.norm_names
        )
        self.mean = GradientMean(self.rendezvous, self._bucket_group, self._link, codec, self._choice.bucket_bytes)
        slots = self._context.optimized.layout.parameters
        parameters = [find_parameter(self._context.module, slot.name) for slot in slots]
        if averaged := [parameter for parameter in parameters if parameter not in distributed.parameters]:
            self.mean.add_parameters(averaged)
        return self.mean

    async def _receive_initial_weights(self) -> None:
        await super()._receive_initial_weights()
        await self._broadcast_weights()

    async def _broadcast_weights(self) -> None:
        if self._workers.size == 1:
            return
        trained = self._state.objects.list_replicated()
        parameters = list(self.mean.parameters | dict.fromkeys(trained))
        weights = [parameter.data.contiguous() for parameter in parameters]
        await broadcast_tensors(self._workers, weights, self._workers.rank == 0)
        for parameter, values in zip(parameters, weights, strict=True):
            parameter.data.copy_(values)

    async def _compute(self) -> ComputeResult:
        self.mean.bytes_up = self.mean.bytes_down = 0
        self._mean_buffers = None
        self.has_backward = False
        self._engine.start_device_timer()
        result = await self._compute_batches()
        if self.rendezvous.lost:
            raise self.rendezvous.lost
        await self.rendezvous.run_deferred()
        return result

    @property
    def has_buffers(self) -> bool:
        """Whether the model has buffers to average, and there is more than one worker."""
        return self._workers.size > 1 and self.model.arena.buffers.numel() > 0

    async def average_buffers(self, samples: Tensor | int) -> None:
        """Replace the model's buffers by their mean over the workers, weighted by each worker's `samples`."""
        self._unaveraged_samples = None
        self.model.gather_int_buffers()
        buffers = self.model.arena.buffers
        total = torch.cat([buffers, torch.ones(1, dtype=torch.float32, device=buffers.device)]) * samples
        total.masked_fill_(total[-1] == 0, 0)  # also what is not finite
        await self.mean.add_up(total)
        self._mean_buffers = buffers.copy_(torch.where(total[-1] > 0, total[:-1] / total[-1], buffers)).clone()
        self._engine.flat.write_float_buffers()

    def _submit_update(self, result: ComputeResult) -> bool:
        """Return whether this round had samples. No gradient is submitted, since the script has already stepped."""
        self.model.gather_int_buffers()
        return result.samples > 0

    def _submit_from_device(self, result: ComputeResult) -> bool:
        return self._submit_update(result)

    def _start_record(self, stats: RoundStats) -> Callable[[], list[float]]:
        """Start copying this round's statistics from the GPU, and return a function that waits for and returns them."""
        model = self.model
        stats.sums[-1] = float(self._handover.has_stepped)
        self._handover.has_stepped = False
        if timer := self._engine.device_timer:
            timer.stop()
        sums = None
        if self._is_on_device:
            sums = torch.empty_like(model.host_sums[:-1])
            model.staging.start_download(sums, model.metric_sums[:-1].clone())
        are_averaged = None
        if self._mean_buffers is not None:
            are_averaged = HostFlag(model.staging, (self._mean_buffers == model.arena.buffers).all())
        return partial(self._read_record, stats, sums, are_averaged, timer)

    def _read_record(
        self, stats: RoundStats, sums: Tensor | None, are_averaged: HostFlag | None, timer: DeviceTimer | None
    ) -> list[float]:
        """Return this worker's statistics of a round as a list of numbers. On a GPU, this is a step's only sync."""
        if sums is not None:
            _, seconds = self._engine.wait_for_device(self.model.staging.finish_downloads)
            stats.busy = timer.read_seconds() if timer and stats.batches else stats.busy + seconds
            stats.sums[:-1] = sums.tolist()
        if not math.isfinite(stats.sums[0]):
            stats = replace(stats, samples=0, non_finite=stats.samples)
        return [*stats.to_row(), self.schedule.read_ahead, bool(are_averaged)]

    async def train_step(self) -> None:
        self._begin_round()
        own_stats = self._submit_round(await self._compute())
        await self._exchange(own_stats)
        self._record_exchange()

    async def _exchange(self, own_stats: RoundStats) -> None:
        own_stats.report_reason = max(own_stats.report_reason, self._owed_report)
        self._owed_report = NO_FULL_REPORT
        rendezvous = self.rendezvous
        rendezvous.read_postponed()
        read_record = self._start_record(own_stats)
        if self._may_postpone:
            at_hand = None if self._is_on_device else read_record()
            rendezvous.postponed = PostponedEnd(read_record, self._commit_postponed, at_hand)
            self._owed_report = own_stats.report_reason
            self.schedule.advance()
            return
        record = read_record()
        call = Call.END if own_stats.batches else Call.IDLE
        rows = await rendezvous.meet(call, record=record)
        while rows[:, CALL].min() < Call.END:
            rows = await rendezvous.meet(call, record=record)
        stats = self._read_records(rows[:, RECORD:])
        if rendezvous.is_cut_short and not any(worker.batches for worker in stats):
            rendezvous.is_cut_short = False
            await self._align_scripts([])
        if self._unaveraged_samples is not None:
            await self.average_buffers(self._unaveraged_samples)
        self._commit_round(stats, self.model.update)
        if any(worker.batches for worker in stats):
            self.schedule.advance()
        if self.share_policy.observe(stats):
            self.schedule.change(self.share_policy.shares, delay=int(rows[:, _READ_AHEAD].max()))

    @property
    def _may_postpone(self) -> bool:
        """Whether this round's statistics may wait for the next batch's first collective. All workers agree on this."""
        if self._workers.is_fault_tolerant and self._workers.size > 1:  # a lost worker changes the next parts
            return False
        if not self._gains_by_postponing:
            return False
        if self.rendezvous.is_aborted or self.rendezvous.postponed or (self.has_buffers and self._mean_buffers is None):
            return False
        needs_rank_zero = self._control.is_stepwise or self._job.is_last_step(self.progress.version + 1)
        return self.has_backward and self._was_routine and not needs_rank_zero

    @property
    def _gains_by_postponing(self) -> bool:
        """Whether it saves time to exchange a round's statistics only with the next batch's first collective.

        A GPU then computes during the fetch. Otherwise, workers only save a collective, which is not worth a later
        change of automatic shares, nor a commit that holds up DDP's or FSDP's forward pass.
        """
        is_alone = self._workers.size == 1
        if self._is_on_device and (is_alone or self.torch_group):
            return True
        return not (is_alone or self._engine.measures_speed or self._state.objects.distributed.roots)

    def _read_records(self, records: Rows) -> list[RoundStats]:
        """Decode the workers' gathered `records` into `RoundStats`, and note whether buffers still need averaging."""
        self._stats_gather.table.numpy()[:] = records[:, :_READ_AHEAD]
        stats = self._stats_gather.result()
        if self.has_buffers and any(worker.samples for worker in stats) and not records[:, _ARE_AVERAGED].all():
            self._unaveraged_samples = stats[self._workers.rank].samples
        is_routine = all(worker.batches and not (worker.non_finite or worker.report_reason) for worker in stats)
        self._was_routine = is_routine and self._unaveraged_samples is None
        return stats

    async def _commit_postponed(self, records: Rows) -> None:
        """Commit and report the previous round, whose statistics have only now arrived from all workers.

        A full report, with weights, has to wait for the end of the current round.
        """
        stats = self._read_records(records)
        self._commit_round(stats, self.model.update)
        if self.share_policy.observe(stats):  # this round's batch is cut already
            self.schedule.change(self.share_policy.shares, delay=1 + int(records[:, _READ_AHEAD].max()))
        self._window.append(Round(stats, self.progress.flags))
        if stats[0].ends_window:
            await self._report_window()

    async def _report_round(self) -> bool:
        return self.rendezvous.postponed is not None or await super()._report_round()

    async def _state_dict(self) -> dict[str, Any]:
        """Return this worker's checkpoint state. Only the first worker includes the large states that all share.

        If the optimizers' states differ between workers, as torch.distributed allows, each worker saves its own.
        """
        state = await self._read_own_state()
        computing = state["computing"]
        if not computing:
            return state
        objects = self._state.objects
        base = self._context.rescue.path if self._context.rescue else self._job.config.checkpoints.checkpoint
        if objects.distributed.mesh is not None and base:
            computing["loop"], self.shard_drafts = await save_shards(self._workers, base, objects, computing["loop"])
        if count_group_ranks():
            norms = await all_gather_object(self._workers, objects.measure_optimizer_states())
            are_alike = all(len(own) == len(norms[0]) and np.allclose(own, norms[0], 1e-3, 0) for own in norms)
            computing["loop"]["has_own_optimizers"] = not are_alike
        if self._workers.rank and not computing["loop"].get("has_own_optimizers"):
            for name in LARGE_ENTRIES:
                computing["loop"]["objects"].pop(name, None)
        return state

    async def _read_own_state(self) -> dict[str, Any]:
        """Return `PeerWorker`'s state. Training outlives a failed rescue checkpoint, so all workers fail it alike."""
        if not (self._context.rescue and count_group_ranks()):
            return await super()._state_dict()
        try:
            state = await super()._state_dict()
        except Exception as error:
            await raise_on_all(self._workers, DataError(describe_error(error)))
            raise
        await raise_on_all(self._workers, None)
        return state

    async def _join(self, group: NewGroup) -> None:
        """Join the group of surviving workers after one is lost, and reassign the batches of the aborted step."""
        aborted = self._engine.update.count if self.progress.in_round else 0
        await super()._join(group)
        self.schedule.change(self.share_policy.shares)
        iterators = [iterator for iterator in self._state.iterators.trained if iterator.is_open]
        steps = [max(0, iterator.shard.position - aborted) for iterator in iterators]
        if self.rewind:
            self.rewind()
            steps = [iterator.stepped for iterator in iterators]
        steps = await self._align_scripts(steps)
        for iterator, done in zip(iterators, steps, strict=False):
            iterator.stepped = done
            iterator.queue.renumber(done - iterator.shard.position)
            iterator.shard.regroup(WorkerRank(self._workers.rank, self._workers.size), done)

    async def _align_scripts(self, steps: list[int]) -> list[int]:
        """Broadcast the first worker's weights and state, clear the gradients, and return that worker's `steps`.

        An aborted step may have left the workers unequal.
        """
        workers = self._workers
        state = self._state
        await self._broadcast_weights()
        own = [state.objects.state_dict(), state.step, steps] if workers.rank == 0 else None
        first = await broadcast_tree(workers, own, workers.rank == 0)
        if workers.rank > 0:
            objects, state.step, steps = first
            state.objects.load_state_dict(objects)
            state.objects.load_late_objects()
        for parameter in state.objects.list_optimized():
            parameter.grad = None
        return steps
