"""A worker of a collective: all workers combine their updates, and each takes the same step with the result.

`CollectiveWorker.train_step` shows a whole step. The workers are a `BatchGroup`, which averages their updates and
buffers. `reducer_choice.py` chooses how the updates travel. On a device, the host queues the steps of a `window`
without waiting for their results (`late_reading.py`).

`nnlo.gather` adds two collectives to a step of `fit`: one for the rows, and one in the backward pass, in which each
worker gets only the gradients of its own rows. With one gather and a short gradient, a step has three collectives.
These cases add more:

- Between hosts, rows of more than 64 KiB for all workers together take a second collective in each direction.
- On GPUs, with buckets, or with gaps in the labels, a collective compares the terms of the loss (`division_guard.py`).
- If the divisor of the loss depends on the labels, a collective sums the divisors.
- With a loss scale, as for float16, a collective decides whether all workers repeat the step.
- A closing collective tells the workers that all have ended their step. GPUs need it, and so do several hosts if the
  model has buffers or the gradient has no buckets.
- Synchronised BatchNorm needs the closing collective too. It also adds a collective before each collective of the
  gather, and with `torch.distributed` before each bucket that leaves during the backward pass.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.allreduce import Allreduce
from nnlo.comm.messages import Flag
from nnlo.data.datasets.order_digest import OrderComparison
from nnlo.data.scheduler import BatchSpan
from nnlo.model.metric_sums import update_weight
from nnlo.observer import Observer
from nnlo.roles.compute.batch_group import BatchGroup
from nnlo.roles.compute.device_link import make_link
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.late_results import ResultTable
from nnlo.roles.compute.pausing_engine import PausingEngine
from nnlo.roles.compute.reducers import (
    AllReduceMean,
    FusedStatsMean,
    PeerTraffic,
    SharedMemoryMean,
    wait_for,
)
from nnlo.roles.compute.retrying_engine import RetryingEngine
from nnlo.roles.compute.stats import (
    NO_FULL_REPORT,
    RoundStats,
)
from nnlo.roles.peers.encoded.cast_buckets import BucketedCast
from nnlo.roles.peers.late_reading import can_read_late, complete_rounds
from nnlo.roles.peers.reducer_choice import ReducerChoice
from nnlo.roles.peers.state import has_average_on_worker
from nnlo.roles.peers.window import MOST_ROUNDS
from nnlo.roles.peers.worker import PeerWorker
from nnlo.roles.plan import StepKind
from nnlo.runtime.memory import discard_shared_pages
from nnlo.tensors.ops import flag_finite


class CollectiveWorker(PeerWorker):
    """A worker that has the same weights as all other workers, before and after each round."""

    #: The weight of this round's batches, as the engine has told it.
    _weight = 0.0
    #: The results of the window's steps, on the device; None unless the host reads them only when the window ends.
    _results: ResultTable | None = None
    #: With `_results`, whether the last step is finite, on the device.
    _is_finite: Tensor | None = None
    #: With `_results`, how long this window has waited for the device, if the optimizer cannot skip a step there.
    _waited_seconds = 0.0

    def _begin_group(self) -> None:
        workers = self._workers
        self._bucket_group = workers.duplicates[0] if workers.duplicates else workers
        self._link = make_link(self._bucket_group, self.model.staging, self._context.torch_group)
        engine = self._engine
        #: The engine, if its steps wait for the other workers. The step of a team waits only for the team.
        self._pausing = engine if isinstance(engine, PausingEngine) and not self._job.has_teams else None
        self._group = BatchGroup(workers, engine, self._link, self._cut, self.share_policy.shares)
        if self._is_on_device and can_read_late(self._job, self._context, self.transport, self._cut is not None):
            self._results = ResultTable(self.model.metric_sums, MOST_ROUNDS, self.model.staging)
        if isinstance(self._pausing, RetryingEngine):
            self._pausing.undo_exchange = self._undo_exchange
        if self._pausing:
            self._pausing.sums_on_device = bool(self._results and self._context.torch_group)
        self._choice = ReducerChoice(
            self._job,
            self._context,
            self.model,
            self._group,
            workers=workers,
            bucket_group=self._bucket_group,
            link=self._link,
            is_cut=bool(self._cut),
            pausing=self._pausing,
            reads_late=bool(self._results),
        )
        engine.missing.is_complete = self._choice.is_alone and not self._job.has_teams
        keeps_average = workers.rank == 0 and has_average_on_worker(self._job, self.transport)
        self._average_decay = self._job.config.ema if keeps_average else None
        self._group.stats_gather = self._stats_gather = self._choice.make_stats_gather()
        super()._begin_group()
        self._group.reducer = self._reducer
        keeps_no_state = type(self._reducer) in (FusedStatsMean, SharedMemoryMean, AllReduceMean)
        is_one_batch = self._plan.step is StepKind.GRADIENT and self._job.step_batches == 1 and not self._job.has_teams
        if keeps_no_state and is_one_batch and isinstance(self._job.algorithm, Allreduce):
            engine.defer_comparisons()

    def _make_traffic(self) -> PeerTraffic:
        reducer = self._choice.make_reducer(self._init_context().stream)
        if isinstance(reducer, BucketedCast):
            reducer.follow(self._choice.make_bucket_source())
        return reducer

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
                    gradient = await self._reduce(stats)  # the mean; None without samples, or after inf or nan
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
        engine.follows_later = has_one_batch and self._choice.stats_end_calls
        result = await self._compute_batches()
        if not result.samples:
            self._before_batch(0)
        with self.transport.trace.span("collective"):
            await engine.end_round()
        return result

    async def _undo_exchange(self) -> None:
        """End the exchange of an attempt that was given up.

        If any worker has started to send buckets, all workers complete those sums, and discard the result.
        """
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
        """With one wait for the device and one exchange, learn the window's sums, and which steps were skipped."""
        steps = [each for each in self._window if any(worker.samples for worker in each.stats)] if self._results else []
        if not (self._results and steps):
            return
        waited_seconds, self._waited_seconds = self._waited_seconds, 0.0
        await complete_rounds(steps, self._results, self._engine, self._workers, waited_seconds)
        for step in steps:
            if step.flags == Flag.NON_FINITE:
                self.progress.version -= 1
                self._count_bad_updates(1)
            else:
                self.progress.bad_in_a_row = 0

    def _roll_back(self) -> None:
        self._job.collective.refused(self.model.x, self.model.state)
