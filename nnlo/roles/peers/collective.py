"""A worker of a collective: all workers combine their updates, and each takes the same step with the result.

`CollectiveWorker.train_step` shows a whole step. The workers are a `BatchGroup`, which averages their updates and
buffers. On a device, the host queues the steps of a `window` without waiting for any: the device itself skips a step
that is not finite, and keeps the sums in a `ResultTable` until the window ends.

`nnlo.gather` adds two collectives to a step of `fit`: one for the rows, and one in the backward pass, in which each
worker gets only the gradients of its own rows. With one gather and a short gradient, that makes three. More come with:

- rows of more than 64 KiB for all workers together, between hosts: one more in each direction;
- on GPUs, with buckets, or with gaps in the labels: one to compare the terms of the loss (`division_guard.py`);
- a loss whose divisor depends on the labels: one for that divisor;
- a loss scale, as for float16: one, by which the workers decide together whether to repeat the step;
- GPUs, or several hosts with a model that has buffers or without buckets: one, by which the workers learn that all
  have ended their step;
- synchronised BatchNorm: that last one, and one before each collective of the gather, and with `torch.distributed` one
  before each bucket that leaves during the backward pass.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.allreduce import Allreduce
from nnlo.algos.base import Algorithm
from nnlo.algos.voting import Voting
from nnlo.comm.messages import Flag
from nnlo.comm.sum_sizes import choose_bucket_bytes
from nnlo.compress import Codec, Compressor, Reduction
from nnlo.compress.base import Identity
from nnlo.data.datasets.order_digest import OrderComparison
from nnlo.data.scheduler import BatchSpan
from nnlo.model.backward.gradient_tracker import split_into_runs
from nnlo.model.metric_sums import update_weight
from nnlo.observer import Observer
from nnlo.roles.compute.batch_group import BatchGroup
from nnlo.roles.compute.buckets import BucketSource, find_bucket_obstacle
from nnlo.roles.compute.device_link import CpuLink, DirectLink, HostFlag, make_link
from nnlo.roles.compute.device_reducers import (
    BucketedDeviceMean,
    BufferSum,
    CompressedDeviceMean,
    DeviceMean,
    flag_summable,
)
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.late_results import ResultTable
from nnlo.roles.compute.pausing_engine import PausingEngine
from nnlo.roles.compute.reducers import (
    AllReduceMean,
    BucketedAllReduce,
    CompressedAllReduce,
    Exchange,
    FusedStatsMean,
    LoneMean,
    Reducer,
    SharedMemoryMean,
    wait_for,
)
from nnlo.roles.compute.retrying_engine import RetryingEngine
from nnlo.roles.compute.stats import (
    NO_FULL_REPORT,
    LoneStats,
    RoundStats,
    StatsAllGather,
    StatsInLastCall,
    StatsWithBuffers,
)
from nnlo.roles.compute.step_calls import StepCalls
from nnlo.roles.peers.encoded.cast_buckets import BucketedCast, EarlyMeans
from nnlo.roles.peers.encoded.schemes import GatheredMerge, Scheme, SlicedMerge, aligned, choose_mean, slice_if_cheaper
from nnlo.roles.peers.state import has_average_on_worker
from nnlo.roles.peers.step_settings import steps_by_optimizer
from nnlo.roles.peers.window import MOST_ROUNDS, has_windows
from nnlo.roles.peers.worker import PeerWorker
from nnlo.roles.plan import StepKind
from nnlo.runtime.memory import discard_shared_pages
from nnlo.tensors.ops import flag_finite, samples_per_unit

#: The default size of a bucket on a device, where each has a larger fixed cost; it is that of torch's DDP.
DEVICE_BUCKET_BYTES = 25 << 20
#: The statistics are doubles, so for more numbers a collective of the buffers' own type is cheaper.
_MOST_BUFFERS_IN_STATS = 1 << 16


class CollectiveWorker(PeerWorker):
    """A peer whose weights are the same as all others', before a round and after it."""

    #: Whether the round's statistics travel with the last of the engine's calls.
    _stats_end_calls = False
    #: The weight of this round's batches, as the engine has told it.
    _weight = 0.0
    #: Exists if the host reads late: it has the results of the window's steps, which all count as applied until then.
    _results: ResultTable | None = None
    #: With `_results`, whether the last step is finite, on the device.
    _is_finite: Tensor | None = None
    #: With `_results`, how long an optimizer that cannot skip on the device has waited for it in this window.
    _waited_seconds = 0.0

    def _begin_group(self) -> None:
        workers = self._workers
        self._bucket_group = workers.duplicates[0] if workers.duplicates else workers
        self._link = make_link(self._bucket_group, self.model.staging, self._context.torch_group)
        engine = self._engine
        #: The engine, if its steps wait for the other workers. The step of a team waits only for the team.
        self._pausing = engine if isinstance(engine, PausingEngine) and not self._job.has_teams else None
        self._group = BatchGroup(workers, engine, self._link, self._cut, self.share_policy.shares)
        if self._can_read_late:
            self._results = ResultTable(self.model.metric_sums, MOST_ROUNDS, self.model.staging)
        if isinstance(self._pausing, RetryingEngine):
            self._pausing.undo_exchange = self._undo_exchange
        if self._pausing:
            self._pausing.sums_on_device = bool(self._results and self._context.torch_group)
        engine.missing.is_complete = self._is_alone and not self._job.has_teams
        keeps_average = workers.rank == 0 and has_average_on_worker(self._job, self.transport)
        self._average_decay = self._job.config.ema if keeps_average else None
        self._group.stats_gather = self._stats_gather = self._make_stats_gather()
        super()._begin_group()
        self._group.reducer = self._reducer
        keeps_no_state = type(self._reducer) in (FusedStatsMean, SharedMemoryMean, AllReduceMean)
        is_one_batch = self._plan.step is StepKind.GRADIENT and self._job.step_batches == 1 and not self._job.has_teams
        if keeps_no_state and is_one_batch and isinstance(self._job.algorithm, Allreduce):
            engine.defer_comparisons()

    @property
    def _can_read_late(self) -> bool:
        """Whether the host needs nothing of a step's result for the next, as the device takes or skips it whole."""
        job = self._job
        if not (self._is_on_device and has_windows(job, self.transport) and steps_by_optimizer(job, self._plan)):
            return False
        is_one_batch = job.topology.workers == 1 or self._cut is not None  # else only the bad update is left out
        needs_host = job.has_teams or job.config.ranks.has_automatic_shares or self._context.layout.mutated
        return is_one_batch and not needs_host

    def _make_stats_gather(self) -> StatsAllGather:
        buffers = self.model.arena.buffers
        is_between_cpu_hosts = not (self._link or self._workers.has_shared_memory)
        arguments = self._workers, len(self._job.sum_names)
        self._stats_end_calls = False
        if self._is_alone:
            return LoneStats(*arguments)
        if self._cut and is_between_cpu_hosts and 0 < buffers.numel() <= _MOST_BUFFERS_IN_STATS:
            return StatsWithBuffers(*arguments, buffers)
        if self._may_end_calls:
            self._stats_end_calls = True
            return StatsInLastCall(*arguments, self._engine.calls)
        if self._is_update_short:
            return StatsInLastCall(*arguments, StepCalls(self._workers))
        return StatsAllGather(*arguments)

    @property
    def _is_alone(self) -> bool:
        """Whether this is the job's only worker, and nothing but the end of a round would need a collective."""
        if self._job.kind.is_loop or self._pausing or (self._link and not self._results):
            return False
        return self._job.topology.workers == 1 and self._plan.step is StepKind.GRADIENT

    @property
    def _may_end_calls(self) -> bool:
        """Whether the step makes any number of calls, and the statistics can tell the others that these are over.

        The worker may then have to follow calls after it has submitted its update. So that must neither block, as on
        a device, nor start a collective in the group of the calls.
        """
        if not self._pausing or self._plan.syncs_norms or self._link:
            return False
        codec = self._job.collective.wire(self._context.optimized.layout)
        starts_nothing = not (codec or self._plan.gathers or self._has_several_buckets)
        return bool(self._workers.duplicates or (starts_nothing and (self._workers.shared or self._is_update_short)))

    @property
    def _is_update_short(self) -> bool:
        layout = self._context.optimized.layout
        return self._workers.is_short(layout.numel * layout.dtype.itemsize)

    def _make_exchange(self) -> Exchange:
        reducer = self._make_reducer()
        if isinstance(reducer, BucketedCast):
            reducer.follow(self._bucket_source())
        return reducer

    def _make_reducer(self) -> Reducer:
        workers = self._workers
        model = self.model
        layout = self._context.optimized.layout
        codec = self._job.collective.wire(layout)
        stream = self._init_context().stream
        compressor = None
        if not isinstance(codec, Reduction) and (codec or self._plan.gathers):
            return self._make_encoded_reducer(codec or Identity(layout), stream)
        if codec:
            compressor = Compressor(codec, self._plan.error_feedback, stream, device=model.x.device)
        if self._is_alone and not compressor:
            return LoneMean(checks=not self._results)
        if link := self._link:
            buffers = self._group.make_buffer_sum()
            if 0 < self._bucket_bytes < model.gradient.nbytes:
                return BucketedDeviceMean(link, layout, buffers, self._bucket_source(), checks=not self._results)
            if compressor:
                return CompressedDeviceMean(link, buffers, compressor)
            return DeviceMean(link, layout, buffers, checks=not self._results)
        if self._has_several_buckets:
            return BucketedAllReduce(CpuLink(self._bucket_group, model.staging), layout, self._bucket_source())
        if compressor:
            return CompressedAllReduce(workers, compressor, self._group.add_up)
        if self._is_update_short and isinstance(self._stats_gather, StatsInLastCall):
            return FusedStatsMean(workers, layout)
        if workers.shared:
            return SharedMemoryMean(workers, layout, workers.shared)
        return AllReduceMean(self._bucket_group, layout)

    def _make_encoded_reducer(self, codec: Codec[Any], seed: int) -> Reducer:
        link = self._link or CpuLink(self._bucket_group, self.model.staging)
        algorithm = self._job.collective
        feedback = self._plan.error_feedback
        buffer_sum = self._group.make_buffer_sum() if self._link else None
        if not self._plan.gathers and getattr(algorithm.merge, "__func__", None) is Algorithm.merge:
            if codec.is_cast and not feedback and self._has_several_buckets:
                if self._link:
                    return BucketedCast(link, codec, self._bucket_bytes, buffer_sum)
                # Plain memory: that of the transport takes a segment, or whole huge pages, for each bucket.
                link = DirectLink(self._bucket_group, self.model.staging, self._bucket_group)
                means = EarlyMeans(link, self._workers.duplicates[1])
                return BucketedCast(link, codec, self._bucket_bytes, None, means)
            scheme = choose_mean(link, codec, feedback, seed)
        elif isinstance(algorithm, Voting) and (sliced := slice_if_cheaper(codec, self._workers.size)):
            scheme = SlicedMerge(link, sliced, algorithm, self.model.state)
        else:
            model = self.model  # the scheme keeps the function, and a cycle would hold the worker's memory
            scheme = GatheredMerge(link, codec, lambda updates: algorithm.merge(updates, model.x, model.state))
        return EncodedReducer(scheme, feedback, seed, buffer_sum)

    def _bucket_source(self) -> BucketSource:
        engine = self._engine
        get_weight = None if self._plan.weight_index is None else engine.get_batch_weight
        may_block = self._context.torch_group is not None  # MPI's starts never do
        ask_others = self._pausing.may_start_bucket if may_block and self._pausing else None
        gradients = engine.batch_gradient.gradients
        return BucketSource(gradients, engine.flat.read_buffers, self._bucket_bytes, get_weight, ask_others)

    @property
    def _has_several_buckets(self) -> bool:
        return self._bucket_bytes > 0 and len(split_into_runs(self._context.optimized.layout, self._bucket_bytes)) > 1

    @property
    def _bucket_bytes(self) -> int:
        """The size of the buckets that are reduced during the backward pass; 0 if none are."""
        if not self._plan.bucket_bytes or self._workers.size == 1 or find_bucket_obstacle(self._job, self._plan):
            return 0
        if self._plan.forces_buckets:
            return self._plan.bucket_bytes
        if self._link:
            return DEVICE_BUCKET_BYTES
        if self._workers.has_shared_memory:
            return 0
        layout = self._context.optimized.layout
        default = choose_bucket_bytes(self._workers.hosts, layout.numel * layout.dtype.itemsize)
        return max(self._plan.bucket_bytes, default)

    async def _close(self) -> None:
        await super()._close()
        if not self._job.kind.is_loop:  # makes room for the model's own weights
            discard_shared_pages(self.model.gradient)

    def _advance_epoch(self, stats: list[RoundStats]) -> None:
        self._partition.advance([worker.batches for worker in stats])
        if not any(worker.has_batches for worker in stats):
            self.progress.epoch += 1
            self._partition.begin_epoch()
            if self._workers.rank == 0:  # it compares the orders of the epoch that has just ended
                for order in {worker.order for worker in stats} - {-1}:
                    self._orders.add(self.progress.epoch - 1, order)

    @cached_property
    def _orders(self) -> OrderComparison:
        return OrderComparison()

    # One round.

    async def train_step(self) -> None:
        """Take one step, from the batch to the optimizer. `_report_round` follows it."""
        engine = self._engine
        progress = self.progress
        self._begin_round()
        report_reason = NO_FULL_REPORT
        while True:  # on CPUs, a batch is computed again if the workers' losses turn out to have different terms
            # 1. Take this worker's rows of the next batch, and run the forward and the backward pass.
            result = await (self._compute_alone() if self._lone_norms else self._compute())

            # 2. Start the all-reduce of the gradient. Meanwhile, exchange what the hosts know, and read ahead.
            own_stats = self._submit_round(result)
            report_reason = own_stats.report_reason = max(own_stats.report_reason, report_reason)
            with engine.device_waiting():
                exchange = self._reducer.start_stats_exchange(self._stats_gather, own_stats)
                self._prepare_next_batch()
                stats = await self._reducer.finish_stats_exchange(self._workers, self._stats_gather, exchange)
                if not engine.take_back_if_unusual(worker.loss_digest for worker in stats):
                    gradient = await self._reduce(stats)  # the mean of all workers; None if the host knows of none
                    break

        # 3. Give the optimizer the settings that the scheduler has made since the last step.
        if self._step_settings.are_due:
            self._adopt_control(await self._step_settings.receive(self._workers))
            self._follow_schedule()

        # 4. Step the optimizer, unless the gradient is not finite: by `_apply`, or on a device by `_step_if_finite`.
        steps_before = progress.version
        self._commit_round(stats, gradient)
        self._record_exchange()

        # 5. Update the moving average, and have the scheduler take its step.
        if self._average_decay is not None and progress.version > steps_before:
            self.model.update_average(self._average_decay, self._is_finite)
        if self._control.changes_each_step:
            has_stepped = any(worker.samples or worker.non_finite for worker in stats)
            self._step_settings.request(self._workers, has_stepped, self._locate_schedule())

    def _begin_round(self) -> None:
        self._job.collective.begin(self.progress.epoch, self.model.state)
        if self._results and self._context.torch_group and not self._window:
            self._engine.start_device_timer()
        super()._begin_round()

    def _compute(self) -> Awaitable[ComputeResult]:
        return self._compute_with_others(self._pausing) if self._pausing else self._compute_batches()

    async def _compute_with_others(self, engine: PausingEngine) -> ComputeResult:
        """Compute the batches of a step that waits for the other workers, and follow their calls to the round's end."""
        has_one_batch = self._job.algorithm.batches(self.progress.epoch) == 1
        engine.follows_later = has_one_batch and self._stats_end_calls
        result = await self._compute_batches()
        if not result.samples:
            self._before_batch(0)
        with self.transport.trace.span("collective"):
            await engine.end_round()
        return result

    async def _undo_exchange(self) -> None:
        """End what a step that was given up has begun. If any worker's buckets have left, all sum theirs in vain."""
        reducer = self._reducer
        senders = torch.tensor([reducer.has_early_sums], dtype=torch.float64, device="cpu")
        await wait_for(self._workers, self._workers.all_reduce(senders))
        if not senders:
            return
        reducer.submit_empty(self.model.update)
        while pending := [source for source in reducer.started if not source.ready]:
            await self._workers.wait(pending)
        await self._group.complete_sums()

    def _after_batch(self, samples: int) -> None:
        self._weight += samples
        super()._after_batch(samples)

    async def _compute_batches(self) -> ComputeResult:
        self._weight = 0.0
        if not self._has_batches:
            self.model.metric_sums.zero_()
            self._engine.saver.begin_update()
            return ComputeResult(0, 0)
        if self._job.data.is_full_batch and len(spans := self._remaining_spans()) > 1:  # after a worker was lost
            later = self._engine.prefetcher.spans[len(spans) :]
            whole = BatchSpan(spans[0].epoch, spans[0].first, sum(span.count for span in spans))
            await self._engine.reassign([whole, *later])
        batches = self._job.algorithm.batches(self.progress.epoch)
        return await self._engine.compute(batches, self._before_batch, self._after_batch)

    def _submit_round(self, result: ComputeResult) -> RoundStats:
        stats = super()._submit_round(result)
        if self._results:
            if (index := self._plan.weight_index) is not None:
                stats.sums[index] = self._weight
            stats.ends_window |= self._job.schedules_by_steps  # the next rate depends on this step's result
        layout = self._context.layout
        nbytes = layout.summand_bytes + (self.model.arena.buffers.nbytes if layout.has_averaged_buffers else 0)
        buffer_bytes = round(2 * (1 - 1 / self._workers.size) * nbytes)
        stats.bytes_up += buffer_bytes
        stats.bytes_down += buffer_bytes
        if self._cut and self._workers.rank:  # a split batch counts once
            stats.batches = 0
        if self._cut and stats.non_finite:  # one process would drop the whole batch
            return replace(stats, samples=stats.non_finite, non_finite=0, poisoned_sum=True)
        return stats

    def _submit_from_device(self, result: ComputeResult) -> bool:
        return self._submit_update(result) if self._results else super()._submit_from_device(result)

    def _weigh(self, samples: int, sums: Sequence[float] | Tensor) -> float:
        return update_weight(samples, sums, self._plan.weight_index, self._job.least_weight)

    def _make_update(self) -> Tensor:
        return self.model.make_update()

    def _submit_update(self, result: ComputeResult) -> bool:
        model = self.model
        if not result.samples:
            self._reducer.submit_empty(model.update)
            return False
        model.gather_int_buffers()
        is_finite = False
        try:
            index = self._plan.weight_index
            weight: Any
            if self._is_on_device and index is not None:  # reading the sums would make the host wait
                weight = update_weight(result.samples, [self._weight], 0, self._job.least_weight)
            else:
                weight = self._weigh(result.samples, model.metric_sums)
            is_finite = self._group.submit(self._make_update(), result.samples, weight)
        finally:  # also if another worker turns out to be lost
            if not is_finite:
                self._job.collective.dropped(model.x, model.state)
                self._engine.drop_update()
        return is_finite

    async def _reduce(self, stats: list[RoundStats]) -> Tensor | None:
        has_result = await self._group.combine_buffers(stats)
        if self._engine.keeps_up:
            ends_epoch = self._job.step_batches > 1 and not any(worker.has_batches for worker in stats)
            await self._group.catch_up(stats, may_have_rested=ends_epoch)
        return await self._combine(stats) if has_result else None

    async def _combine(self, stats: list[RoundStats]) -> Tensor:
        weights = [self._weigh(worker.samples, worker.sums) for worker in stats]
        merged = await self._group.average(self.model.update, weights, self.progress.version)
        if Observer.current and not self._job.kind.is_loop:
            merged = merged.clone()  # the workers of a host may share its memory
            Observer.current.see_step([self.model.x], [merged])
        return merged

    def _apply(self, stats: list[RoundStats], merged: Tensor | None, bad_updates: int) -> None:
        if not any(worker.samples for worker in stats):
            self._roll_back()
        elif self._results:
            assert merged is not None
            self._step_if_finite(self._results, merged)
        elif merged is None or not self._reducer.may_apply(merged):
            self.progress.flags = Flag.NON_FINITE
            if not bad_updates:  # else the round has been counted already
                self._count_bad_updates(1)
            self._reducer.on_dropped()
            if self._cut or self._engine.norms:
                self._engine.drop_update()
            self._roll_back()
        else:
            sums = next(worker.sums for worker in stats if worker.samples)  # custom loops may differ in their steps
            if (groups := self._job.kind.read_loop_settings(sums)) is not None:
                self._follow_loop(groups)
            if norms := self._engine.norms:
                norms.follow(self._group.norms_sum, sum(worker.samples > 0 for worker in stats))
            self._context.layout.apply_mutations(self.model.x, self.model.arena.buffers)
            self._job.collective.apply(self.model.x, merged, self.model.state)
            self.progress.version += 1
            self.progress.bad_in_a_row = 0

    def _step_if_finite(self, results: ResultTable, gradient: Tensor) -> None:
        """Queue the optimizer's step, which the device skips unless the mean and the buffers are finite."""
        model = self.model
        optimizer = model.state["optimizer"]
        self._is_finite = condition = flag_finite(gradient, model.arena.buffers)
        results.add(condition)
        self._engine.saver.drop_update_unless(condition)
        if not optimizer.skips_on_device:
            condition, seconds = self._engine.wait_for_device(condition.cpu)
            self._waited_seconds += seconds
        self._context.watchdog.begin()  # a launch blocks if the device has too much to do
        with optimizer.only_if(condition):
            self._job.collective.apply(model.x, gradient, model.state)
        self._context.watchdog.end()
        self.progress.version += 1

    async def _read_results(self) -> None:
        """With one wait for the device and one exchange, learn the sums of the window's steps, and which it skipped."""
        steps = [each for each in self._window if any(worker.samples for worker in each.stats)] if self._results else []
        if not (self._results and steps):
            return
        if timer := self._engine.device_timer:
            timer.stop()
        rows, seconds = self._engine.wait_for_device(self._results.take)
        seconds += self._waited_seconds
        self._waited_seconds = 0.0
        if timer:  # which knows when the device has only waited for the others
            seconds = max(0.0, timer.read_seconds() - sum(each.stats[self._workers.rank].busy for each in steps))
        table = torch.cat([rows.new_full((len(rows), 1), seconds / len(rows)), rows], 1)[None]
        if self._workers.size > 1:
            own, table = table, table.new_empty(self._workers.size, *table.shape[1:])
            await wait_for(self._workers, self._workers.all_gather(own.view(-1), table.view(len(table), -1)))
        for step, workers in zip(steps, table.transpose(0, 1).tolist(), strict=True):
            for stats, (busy, _, *sums) in zip(step.stats, workers, strict=True):
                stats.busy += busy
                stats.sums = sums
            if is_finite := workers[0][1]:
                self.progress.bad_in_a_row = 0
            else:
                self.progress.version -= 1
                self._count_bad_updates(1)
            step.flags = Flag.NONE if is_finite else Flag.NON_FINITE

    def _roll_back(self) -> None:
        self._job.collective.refused(self.model.x, self.model.state)


class EncodedReducer(Reducer):
    """Combines updates that cannot be summed in transit: encodes them, and has a `Scheme` exchange them.

    On a device, it also sums the `buffers`, and the device itself leaves out an update that is not finite.
    """

    def __init__(self, scheme: Scheme, feedback: bool, seed: int, buffers: BufferSum | None = None) -> None:
        self._scheme = scheme
        self._buffer_sum = buffers
        self._link = scheme.link
        self._compressor = Compressor(scheme.codec, feedback, seed, device=scheme.message.device, in_place=True)
        self.bytes_up = self.bytes_down = scheme.nbytes

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        memory = aligned(self._scheme.message)
        is_finite: HostFlag | bool
        if self._buffer_sum:
            factor = samples / samples_per_unit(vector) * self._link.transport.size
            flag = flag_summable(vector, factor if self._scheme.is_mean else 1) & flag_finite(buffers)
            flag = self._compressor.encode_if(flag, vector, memory)
            is_finite = HostFlag(self._link.staging, flag)
            self._buffer_sum.add(flag)
        else:
            is_finite = super().submit(vector, buffers, samples) and self._compressor.encode(vector, memory)
        self._start(memory)
        return bool(is_finite)

    def submit_empty(self, vector: Tensor) -> None:
        """Take part with whatever the message holds, which nobody reads."""
        if self._buffer_sum:
            self._buffer_sum.add(False)
        self._start(self._scheme.message)

    def _start(self, memory: Tensor) -> None:
        if memory is not self._scheme.message:
            self._scheme.message.copy_(memory)
        self._scheme.send()
        self.started = self._link.start()

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        return await self._scheme.merge(vector, samples, version)

    def may_apply(self, merged: Tensor) -> bool:
        return (self._buffer_sum is not None and self._scheme.is_mean) or super().may_apply(merged)

    def set_lr_factor(self, factor: float) -> None:
        self._compressor.scale(factor)
        if second := self._scheme.slice_compressor:
            second.scale(factor)

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The keys are part of the file format, in which "slice" is optional."""
        own = dict(self._compressor.state)
        if second := self._scheme.slice_compressor:
            own["slice"] = {"workers": self._link.transport.size, "state": dict(second.state)}
        return own, {}

    def load_state_dict(self, own: dict[str, Any], replicated: dict[str, Any]) -> None:
        """Load the residuals. With another number of workers the slices differ, so their residuals start at 0."""
        own = dict(own)
        saved = own.pop("slice", None)
        self._compressor.state.update(own)
        if (second := self._scheme.slice_compressor) and saved and saved["workers"] == self._link.transport.size:
            second.state.update(saved["state"])
