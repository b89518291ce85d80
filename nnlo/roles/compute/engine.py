"""Computes the gradients of a worker's batches, with the model laid out in flat memory."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.data.datasets.wrappers import has_lists_of_fields
from nnlo.data.loader import EMPTY_PART, Batch
from nnlo.data.scheduler import BatchSpan
from nnlo.logs import LOG
from nnlo.model import BatchGradient
from nnlo.model.batch_step import BatchWeight, StepResult
from nnlo.model.global_batch.gathered_loss import read_loss_part
from nnlo.model.global_batch.same_random import SameNumbers
from nnlo.model.global_batch.step_group import GatherContext
from nnlo.model.global_batch.terms.form import FormKeys
from nnlo.model.global_batch.terms.shares import ANY_DIGEST, are_usual
from nnlo.model.manual.step import ManualStep
from nnlo.model.metric_sums import update_weight
from nnlo.model.replica import place_objective
from nnlo.observer import Observer
from nnlo.roles.compute.compiled import CompiledGradient
from nnlo.roles.compute.division_guard import DivisionGuard, LateGather, PartGivenUp
from nnlo.roles.compute.late_results import DeviceTimer
from nnlo.roles.compute.loss_joiner import LossJoiner, UnjoinableParts
from nnlo.roles.compute.norm_tracker import NormTracker
from nnlo.roles.compute.prefetch import Prefetcher
from nnlo.roles.compute.step_calls import Sequel, StepCalls
from nnlo.roles.context import RankContext
from nnlo.roles.heartbeats import HeartbeatSender
from nnlo.roles.plan import StepKind
from nnlo.runtime.accelerator import device_generator, read_free_memory
from nnlo.runtime.out_of_memory import OutOfDeviceMemory
from nnlo.runtime.rng import RngState, restart_rnn_dropout
from nnlo.runtime.watchdog import Watchdog
from nnlo.runtime.worker_info import ModelContext
from nnlo.tensors.flat import Arena, FlatModel, count_elements
from nnlo.tensors.gather.joining import Joined
from nnlo.tensors.gather.parts import ListMemory
from nnlo.tensors.placement import HOST
from nnlo.tensors.staging import StagedBatch, Staging
from nnlo.training.kind import Groups
from nnlo.training.plan.job_plan import JobPlan

if TYPE_CHECKING:
    from nnlo.model.micro_batches.step import AccumulationPlan

T = TypeVar("T")

#: Called before or after the gradient of a batch is computed, with its number of samples; after it, with its weight.
BatchHook: TypeAlias = Callable[[Any], None]
#: Is given the forward pass of a part of so many samples.
_Meeting: TypeAlias = Callable[[Awaitable[StepResult], int], Awaitable[None]]
#: The updates before which what is taken for constant is checked, so that a warning comes early and costs little.
_STATE_CHECKS = frozenset(8**power for power in range(2, 9))
#: Up to this size for all workers together, the rows for a gathered loss take one collective between hosts.
_MOST_LOSS_BYTES = 2 << 20
_WEIGHTLESS = (
    "a batch has only labels with the weight 0, so what label smoothing adds for them is left out of the gradient: "
    "give each class of the loss a weight above 0"
)


@dataclass(slots=True)
class ComputeResult:
    """The batches behind one update: `first` to `first + count - 1` of an epoch.

    Attributes:
        samples: The number of samples in them.
        busy: The seconds that they took; on a device, without those of `GradientEngine.wait_for_device`.
        exhausted: The user's generator has ended.
        unread: The number of samples in a batch that could not be read, which is then the only one; or the number
            of samples that a `collate_fn` has left out. They count towards the epoch.
    """

    epoch: int
    first: int
    count: int = 0
    samples: int = 0
    busy: float = 0.0
    exhausted: bool = False
    unread: int = 0


def _plan_accumulation(job: JobPlan, context: RankContext, lists: ListMemory) -> AccumulationPlan | None:
    if job.loss.step.micro_batching is None:
        return None
    from nnlo.model.micro_batches.state import ModelState
    from nnlo.model.micro_batches.step import AccumulationPlan

    module = context.module
    layout = context.layout
    changing = {slot.name for slot in (*layout.buffers, *layout.counters, *layout.mutated)} | set(job.changing_in_loss)
    is_fixed = job.config.ranks.fixed_micro_batches
    # The worker with the most micro-batches warns.
    warns = context.train_data.locator.worker == job.topology.workers - 1 if is_fixed else context.local_state.warns
    has_own_collation = not (has_lists_of_fields(job.data) or job.data.makes_batches)
    has_two_forms = has_own_collation and not (is_fixed or job.collates_whole)
    return AccumulationPlan(
        ModelState(lambda: [module], lambda _: changing, LOG.warning if warns else None, lambda _: changing),
        lists,
        joins_outputs=job.loss_rule.gathers,
        calls_gather=job.loss_rule.calls_gather,
        is_weighted=job.weight_index is not None,
        is_fixed=is_fixed,
        is_cut_by_micro_batches=bool(context.train_data.cut and context.train_data.cut.fixed_size),
        may_recut=has_two_forms and job.loss_rule.calls_gather and job.batch_parts > 1,
    )


def _can_leave_divisor_on_device(job: JobPlan, context: RankContext) -> bool:
    """Whether the divisor of a step's cross entropy only weighs the loss's terms, for which the devices add it up.

    Metrics and further numbers count by that divisor on the host, as do the batches of one update.
    """
    step = job.loss.step
    adds_on_devices = context.device != HOST and context.torch_group is not None and not job.has_teams
    is_only_for_terms = not (job.metrics or step.names or job.config.devices.compile) and job.step_batches == 1
    has_parts = job.loss_rule.weighs_terms and job.batch_parts > 1
    return adds_on_devices and has_parts and is_only_for_terms and step.weight is BatchWeight.DIVISOR


def _keep_small_data(prefetcher: Prefetcher, job: JobPlan, device: torch.device, ranks: int, batch: Batch) -> None:
    """Have the data stay on `device` if they are small beside this rank's share of the memory that is still free."""
    passes = (job.rounds_in_epochs or job.epochs) / (job.topology.workers * job.topology.processes)
    prefetcher.keep_on_device(batch, device, read_free_memory(device) / ranks, passes)


async def _continue_step(work: Callable[[], T]) -> T:
    """Run `work` without the transport, which has counted the time of the whole step at its start."""
    return work()


class GradientEngine:
    """Reads the batches that were assigned to a worker, and runs their forward and backward passes.

    All tensors that it is given are on `context.device`. It sends each batch there while the one before is computed.

    Args:
        x: The memory of the model's weights, shape (n,).
        gradient: The memory of its gradient, shape (n,).
        arena: Holds the model's float buffers.
        metric_sums: Receives the loss and metrics, summed over samples.

    Attributes:
        waited_seconds: The time for which the current batch has waited for other ranks.
        saved_buffers: The float buffers from before the last `compute`.
        norms: Has what the batches do to the running statistics, if these follow the batches of all workers.
        missing: On a device, notes the parameters without a gradient for this rank's optimizer.
        before_discard: Called before the gradient of a batch without weight is overwritten with zeros.
        device_timer: See `start_device_timer`; None if nothing is timed.
    """

    device_timer: DeviceTimer | None = None

    def __init__(
        self,
        transport: Transport,
        job: JobPlan,
        context: RankContext,
        x: Tensor,
        gradient: Tensor,
        arena: Arena,
        metric_sums: Tensor,
    ) -> None:
        self._transport = transport
        self.gradient = gradient
        self.arena = arena
        self.metric_sums = metric_sums
        self._device = context.device
        self._staging = None if context.device == HOST else Staging(context.device)
        self._staged: tuple[Batch, StagedBatch] | None = None
        self._watchdog = context.watchdog
        self._progress: _ClosureProgress | None = None
        self._delay = job.config.delay
        self._is_deterministic = job.config.devices.deterministic
        self._skips_bad_batches = job.config.fault_tolerance.on_bad_file == "skip"
        self.waited_seconds = 0.0
        self._weight_index = job.weight_index
        self._least_weight = job.least_weight
        self._warns_of_weightless = job.loss.has_weightless_terms
        adopts = context.shared is not None or context.common_weights is not None
        self.flat = FlatModel(context.module, context.layout, x, arena.buffers, adopts)
        self._lists = ListMemory(has_lists_of_fields(job.data))
        self._accumulation: AccumulationPlan | None = None
        self._step = self._prepare_step(job, context)
        self._has_whole_batches = job.batch_parts == 1
        warn_once = cache(partial(LOG.warning, "%s"))  # of each text
        self._warn: Callable[[str], None] = warn_once if context.local_state.warns else lambda text: None
        self._joiner: LossJoiner | None = None
        if job.loss_rule.gathers and not self._has_whole_batches:
            self._joiner = LossJoiner(job.loss_rule, self.batch_gradient.step.loss, self._warn)
            self.batch_gradient.step.complete = self._joiner
        self._guard: DivisionGuard | None = None
        self._taken = EMPTY_PART
        self._undo_step: Callable[[], None] | None = None
        self._weighs_terms = job.loss_rule.weighs_terms and not self._has_whole_batches
        if self._weighs_terms or context.late_trial:
            self._guard = DivisionGuard(job, context, self.batch_gradient.step.loss)
            if self._weighs_terms:
                self.batch_gradient.step.complete = self._guard.complete
        #: Whether the workers meet between the forward and the backward pass, where they may give up their parts.
        self._may_replace_parts = self._joiner is not None or self._weighs_terms
        self.saved_buffers = arena.buffers.clone()
        has_micro_batches = bool(job.loss.step.micro_batching or job.config.ranks.micro_batch)
        self.norms = NormTracker(self.flat, has_micro_batches) if context.layout.norms else None
        self.missing = context.optimized.missing
        self.before_discard: Callable[[], None] = lambda: None
        self._local_state = context.local_state
        self._offer_state = context.offer_state
        self._locator = context.train_data.locator
        self._epoch_starts = context.train_data.epoch_starts
        self._replay_check = context.train_data.replay_check
        self._updates = 0
        self._loss: Tensor | float = 0.0  # that of the last batch, as it was differentiated
        loader = context.train_data.make_loader(context.layout.input_dtype)
        loader.cut = context.train_data.cut
        loader.keeps_whole = self._may_replace_parts or self._guard is not None
        loader.pin_for(context.device)
        self.prefetcher = Prefetcher(transport, loader, self._skips_bad_batches)
        prefetcher = self.prefetcher  # a cycle would hold the engine's memory
        self._keep_data: Callable[[Batch], None] | None = None  # for the first batch, once its step has taken memory
        has_streams = self._staging is not None and self._staging.has_streams
        if has_streams and loader.fixed_samples and context.plan.step is not StepKind.CLOSURE:
            self._keep_data = partial(_keep_small_data, prefetcher, job, self._device, context.ranks_on_device)
        seed = (job.seed, self._locator.worker) if job.has_teams else job.seed  # each team has batches of its own
        numbers = SameNumbers(lambda: (seed, prefetcher.taken), lambda: True)
        self._same_numbers = numbers if job.divides_batches else nullcontext()

    def _prepare_step(self, job: JobPlan, context: RankContext) -> BatchGradient | ManualStep:
        """Return what runs the forward and backward passes of a batch, and ready the engine for that."""
        if context.plan.step is not StepKind.GRADIENT:
            self._progress = _ClosureProgress(self._transport, self._watchdog, job.config.fault_tolerance.stall_timeout)
        self.flat.allow_resizing_in_passes()
        self._accumulation = _plan_accumulation(job, context, self._lists)
        loss, metrics = job.loss, job.metrics
        if self._staging:
            loss, metrics = place_objective(loss, metrics, self._device)
        if job.loss_rule.gathers and (job.batch_parts > 1 or self._accumulation):
            loss = loss.with_step(replace(loss.step, defers_loss=True))
        if self._accumulation is None and _can_leave_divisor_on_device(job, context):
            loss = loss.with_step(replace(loss.step, reads_divisor=False))
        if context.plan.step is StepKind.MANUAL:
            assert self._progress is not None
            context.optimized.optimizers.on_evaluation = self._progress.make_hook()
            return ManualStep(self.flat, context.optimized.optimizers, loss, metrics)
        if job.config.devices.compile:
            return CompiledGradient(job, context, self.gradient, loss, metrics, self._accumulation)
        return BatchGradient(context.module, context.layout, self.gradient, loss, metrics, job.amp, self._accumulation)

    @property
    def batch_gradient(self) -> BatchGradient:
        """What computes the gradient of a batch; a step that calls the optimizers itself has none."""
        assert isinstance(self._step, BatchGradient)
        return self._step

    def get_batch_weight(self) -> float | None:
        """During a backward pass, the weight of its gradient in means; None if that is its number of samples."""
        return self.batch_gradient.step.batch_weight

    @property
    def has_batches(self) -> bool:
        return bool(self.prefetcher.spans)

    def connect(self, workers: CollectiveTransport) -> None:
        """Name the ranks that compute the other parts of each batch. Each new `BatchGroup` calls this."""
        self.calls = self._make_calls(workers)
        if self._guard:
            self._guard.connect(self.calls)

    def _make_calls(self, workers: CollectiveTransport) -> StepCalls:
        return StepCalls(workers, _MOST_LOSS_BYTES)

    def pass_settings_to(self, follow: Callable[[Groups], None]) -> None:
        """Call `follow` with the settings that a custom loop gives its optimizer. In `fit`, there are none."""

    def assign(self, span: BatchSpan) -> None:
        """Add a span of batches to compute."""
        self.prefetcher.add(span)

    async def reassign(self, spans: Sequence[BatchSpan]) -> None:
        """Replace all spans that are still to be computed by `spans`."""
        self.prefetcher.restart(spans)

    async def compute(
        self, max_batches: int, before: BatchHook, after: BatchHook, refill: Callable[[], None] | None = None
    ) -> ComputeResult:
        """Compute the gradients of the batches for one update, each between the calls of `before` and `after`.

        `refill` is called before each batch, to assign the next span in time. Without it, all batches are of one span.
        """
        transport = self._transport
        self.metric_sums.zero_()
        self.flat.clear_mutations()
        self.save_buffers()
        if self.norms:
            self.norms.begin()
        self._check_constants()
        if self._progress:
            self._progress.heartbeats.postpone()  # rank 0 has just heard of this worker
        span = self.prefetcher.spans[0]
        result = ComputeResult(span.epoch, span.first)
        limit = max_batches if refill else min(max_batches, span.count)
        count_at_exhaustion = None
        while result.count < limit:
            self._watchdog.begin()
            if refill:
                refill()
            if result.count and self._skips_bad_batches and (ahead := await self.prefetcher.peek()) and ahead.fault:
                break  # a batch that cannot be read is an update of its own
            batch = await self._next_batch()
            if batch is None:
                result.exhausted = True
                if refill is None or count_at_exhaustion == result.count:
                    break
                count_at_exhaustion = result.count
                continue
            if batch.fault is not None:
                result.unread = batch.samples
                result.count = 1
                break
            if Observer.current:
                Observer.current.see_numbered_batch([batch.x, batch.y], self.prefetcher.taken)
            mark = transport.trace.now()  # first, so that the span holds all the time that counts as busy
            began = transport.clock()
            batch = await self._compute_batch(batch, before, after)
            if self.norms:
                self.norms.note()
            if self._keep_data and batch.samples:
                self._keep_data(batch)
                self._keep_data = None
            if self._staging and (ahead := self.prefetcher.assemble_next()) and ahead.samples and not ahead.fault:
                self._staged = (ahead, self._staging.start_batch((ahead.x, ahead.y)))
            if self._delay is not None:
                await transport.wait([], transport.clock() + self._delay(transport.id))
            result.busy += transport.clock() - began - self.waited_seconds
            self.waited_seconds = 0.0
            transport.trace.add("compute", mark, batch.samples)
            result.samples += batch.samples
            result.unread += batch.missing
            result.count += 1
        self._watchdog.end()
        if self._offer_state:
            await self._offer_state()
        return result

    def _check_constants(self) -> None:
        self._updates += 1
        if self._updates == 2:
            self._local_state.check_removed()
        if self._updates in _STATE_CHECKS and self._local_state.warns:
            self._local_state.find_changes()

    def wait_for_device(self, work: Callable[[], T]) -> tuple[T, float]:
        """Run `work`, which reads from the device and so waits for the kernels that `compute` has only queued.

        Returns its result, and the seconds that count as computing: none on the CPU. The watchdog times the wait.
        """
        if self._staging is None:
            return work(), 0.0
        began = self._transport.clock()
        self._watchdog.begin()
        with self._transport.trace.span("device wait"):
            result = work()
        self._watchdog.end()
        return result, self._transport.clock() - began

    def start_device_timer(self) -> None:
        """Time the next steps on a device with streams, which may still be working on earlier ones."""
        if not (self._staging and self._staging.has_streams):
            return
        timers = [timer for timer in (self.device_timer, DeviceTimer(self._device)) if timer]
        self.device_timer = timers[-1]
        self._watchdog.is_device_waiting = lambda: any(timer.is_waiting() for timer in timers)

    def device_waiting(self) -> AbstractContextManager[None]:
        """A context in which the device may wait for other workers, which does not count as its own time."""
        return self.device_timer.waiting() if self.device_timer else nullcontext()

    async def _next_batch(self) -> Batch | None:
        return await self.prefetcher.next()

    def _compute_batch(self, batch: Batch, before: BatchHook, after: BatchHook) -> Awaitable[Batch]:
        """Compute this worker's gradient of a batch. Only the leader of a team has more to do than its own part."""
        return self.compute_guarded(batch, before, after) if self._guard else self.compute_part(batch, before, after)

    async def compute_guarded(self, part: Batch, before: BatchHook, after: BatchHook) -> Batch:
        """Compute the `part` that was taken last, or the whole batch if batches are no longer divided."""
        self._taken = part
        self._undo_step = None
        if guard := self._guard:
            guard.forget()
            epoch = self.prefetcher.taken[0]
            if guard.is_trial_due(epoch):
                await self._wait(partial(guard.repeat_trial, epoch, partial(self._try_division, part)), "setup")
            if self.calls.has_given_up:
                whole = EMPTY_PART if self.calls.rank else await self.prefetcher.read_whole(part)
                part = replace(whole, missing=part.missing)
        return await self.compute_part(part, before, after)

    def _try_division(self, part: Batch, form: FormKeys | None = None) -> str:
        assert self._guard is not None and self._guard.trial is not None
        return self._call_step(self._guard.trial.find_fault, part, self.prefetcher.taken[0], form)

    async def compute_part(self, batch: Batch, before: BatchHook, after: BatchHook) -> Batch:
        """Run the step on this rank's samples of a batch, and return the samples that count as this rank's."""
        if self._accumulation:
            self._accumulation.first_row = batch.first_row
        if self._is_deterministic:
            restart_rnn_dropout(self._device)
        if not batch.samples:  # it still takes part in what the other workers exchange within the batch
            if self._joiner:
                await self._wait(self.calls.follow_one)
            elif self._weighs_terms and self._guard and not self._guard.defers:
                await self._wait(self.calls.follow_comparisons)
        elif self._joiner:
            return await self._compute_with_loss_of_all(self._joiner, batch, before, after)
        elif self._weighs_terms:
            return await self._compute_with_terms(batch, before, after)
        else:
            await self._run(partial(self._forward_backward, batch, before, after), batch.samples)
        return batch

    def _run(self, work: Callable[[], T], samples: int) -> Awaitable[T]:
        """Run `work`, a step on `samples` samples. With 0 samples, it continues a step that has begun."""
        return self._transport.compute(work, samples) if samples else _continue_step(work)

    async def _compute_with_loss_of_all(
        self, joiner: LossJoiner, part: Batch, before: BatchHook, after: BatchHook
    ) -> Batch:
        """Compute a part for a loss that needs all rows; returns the samples that count as this rank's.

        If the parts cannot be joined, the first worker with samples computes the whole batch. The others go on as if
        their parts were empty, so workers whose parts are empty need not be told.
        """
        undo = self._prepare_undoing()
        with suppress(UnjoinableParts):
            await self._compute_in_halves(part, before, after, partial(self._gather_rows, joiner))
            return part
        undo()
        joiner.is_alone = True
        return await self._compute_replaced(part, before, after)

    async def _compute_with_terms(self, part: Batch, before: BatchHook, after: BatchHook) -> Batch:
        """Compute a part whose loss counts term by term; returns the samples that count as this rank's.

        The forward pass is given up if its loss has a new form. After a trial of that form it is repeated, or else the
        batch is computed whole, as for parts that cannot be joined. If the guard `defers`, the part is computed as if
        all losses were usual, which `take_back_if_unusual` finds out later.
        """
        guard = self._guard
        assert guard is not None
        if guard.defers and part is not self._taken:  # the whole batch
            await self._run(partial(self._forward_backward, part, before, after), part.samples)
            return part
        while True:
            undo = self._prepare_undoing()
            self._undo_step = undo if guard.defers else None
            guard.begin(part)
            with suppress(PartGivenUp):
                await self._compute_in_halves(part, before, after, self._compare_terms)
                return part
            if guard.defers:
                return EMPTY_PART
            undo()
            if self.calls.sequel is Sequel.TRY:
                await self._wait(partial(guard.try_form, self._try_division), "setup")
            if self.calls.sequel is Sequel.TRY or self.calls.is_first_caller:
                part = guard.rewind()
            if self.calls.sequel is not Sequel.TRY:
                return await self._compute_replaced(part, before, after)

    async def _compare_terms(self, start: Awaitable[StepResult], samples: int) -> None:
        assert self._guard is not None
        with suppress(LateGather):
            await start
        if not self._guard.defers:
            await self._wait(self._guard.compare)
        elif not self._guard.defer():
            raise PartGivenUp

    def defer_comparisons(self) -> None:
        """Compare the terms of the workers' losses after each round, which has one batch and can be repeated."""
        if self._guard and self._weighs_terms:
            self._guard.allow_deferring()

    @property
    def loss_digest(self) -> float:
        """That of the last batch, for the round's statistics."""
        return self._guard.digest if self._guard else ANY_DIGEST

    def take_back_if_unusual(self, digests: Iterable[float]) -> bool:
        """Given each worker's `loss_digest`, return whether the last batch has been undone, to be computed again."""
        if not (self._guard and self._guard.defers) or are_usual(digests):
            return False
        self._guard.defers = False
        if self._undo_step:
            self._undo_step()
        self.prefetcher.put_back(self._guard.rewind() if self._undo_step else self._taken)
        return True

    def _prepare_undoing(self) -> Callable[[], None]:
        """Return a function that gives up the step that begins now, and puts the buffers back."""
        flat, gradient = self.flat, self.batch_gradient  # a cycle through the engine would hold its memory
        has_state = flat.layout.counters or flat.buffers.numel()
        saved = (self._read_counters(), flat.buffers.clone()) if has_state else None

        def undo() -> None:
            if saved:
                counters, buffers = saved
                flat.gather(counters.clone())  # the step may have replaced a float buffer by a new tensor
                flat.buffers.copy_(buffers)
                flat.write_counters(counters)
            gradient.step.abandon()
            gradient.gradients.abandon()

        return undo

    async def _compute_replaced(self, part: Batch, before: BatchHook, after: BatchHook) -> Batch:
        """Have the first worker with samples compute the whole batch in the place of its `part`."""
        batch = await self._replace_part(part)
        if batch.samples:
            await self._run(partial(self._forward_backward, batch, before, after), batch.samples)
        else:
            before(0)
        return replace(batch, missing=part.missing)

    async def _replace_part(self, part: Batch) -> Batch:
        """After a meeting in vain, return the whole batch on the first worker with samples, and nothing on others."""
        if self._accumulation:
            self._accumulation.first_row = 0
        return await self.prefetcher.read_whole(part) if self.calls.is_first_caller else EMPTY_PART

    def _read_counters(self) -> Tensor:
        """A copy of the integer buffers. This also brings `flat.buffers` up to date."""
        counters = torch.zeros(count_elements(self.flat.layout.counters), dtype=torch.int64, device=self._device)
        self.flat.gather(counters)
        return counters

    async def _compute_in_halves(self, batch: Batch, before: BatchHook, after: BatchHook, meet: _Meeting) -> None:
        """Compute a part. `meet` awaits the forward pass, and meets the other workers before the backward pass."""
        before(batch.samples)
        x, y = self._inputs(batch)
        sums = torch.zeros_like(self.metric_sums)
        with self.flat.track_parameters():
            forward = partial(self._call_step, self._start_step, x, y, batch.samples)
            await meet(self._run(forward, batch.samples), batch.samples)
            self._loss = await self._run(partial(self._run_step, x, y, sums, batch.samples), 0)
        after(self._settle(sums, batch.samples))

    async def _gather_rows(self, joiner: LossJoiner, start: Awaitable[StepResult], samples: int) -> None:
        """Between the forward pass and the loss, get the outputs and labels of the other workers."""
        result = await start
        weight = samples if result.weight is None else result.weight
        part = read_loss_part(result, samples, self._lists)
        if self._staging:  # the time of the kernels that are queued is this worker's own
            part = part.on_host()
        joiner.samples = samples
        joiner.parts = None  # frees the rows of the last batch before the new ones arrive
        joiner.parts = await self._wait(partial(self.calls.gather, part, weight, joiner.most_bytes))
        joiner.is_alone = len(self.calls.list_callers()) == 1

    async def _wait(self, operation: Callable[[], Awaitable[T]], span: str = "collective") -> T:
        """Await an exchange or a trial with the other workers within a batch. That does not count as computing."""
        self._watchdog.end()
        began = self._transport.clock()
        with self._transport.trace.span(span), self.device_waiting():
            result = await operation()
        self.waited_seconds += self._transport.clock() - began
        self._watchdog.begin()
        self._note_progress()
        return result

    def _note_progress(self) -> None:
        if self._progress:
            self._progress.note()

    def _inputs(self, batch: Batch) -> tuple[Any, Any]:
        """This rank's features and labels of a batch, on its device."""
        if self._staging is None:
            return batch.x, batch.y
        if self._staged and self._staged[0] is batch:
            staged = self._staged[1]
            self._staged = None
        else:
            staged = self._staging.start_batch((batch.x, batch.y))
        x, y = self._staging.finish_batch(staged)
        return x, y

    def _forward_backward(self, batch: Batch, before: BatchHook, after: BatchHook) -> None:
        before(batch.samples)
        if self._weight_index is None and not self.flat.needs_tracking:
            self._loss = self._run_step(batch.x, batch.y, self.metric_sums, batch.samples)
            after(batch.samples)
        else:
            sums = torch.zeros_like(self.metric_sums)
            x, y = self._inputs(batch)
            with self.flat.track_parameters():
                self._loss = self._run_step(x, y, sums, batch.samples)
            after(self._settle(sums, batch.samples))

    def _start_step(self, x: Any, y: Any, samples: int) -> StepResult:
        self._lists.note_batch((x, y), samples)
        result = self.batch_gradient.start(x, y, samples)
        return self._guard.read(result) if self._guard and self._weighs_terms else result

    def _run_step(self, x: Any, y: Any, sums: Tensor, samples: int) -> Tensor:
        return self._call_step(self._step, x, y, sums, samples)

    def _call_step(self, step: Callable[..., T], *arguments: Any) -> T:
        """Call `step`, in which the user's code may ask nnlo for the batch's place, a gather or random numbers."""
        try:
            with ModelContext(self._locator, *self.prefetcher.taken), GatherContext(self._gather), self._same_numbers:
                return step(*arguments)
        except torch.OutOfMemoryError as error:
            raise OutOfDeviceMemory.in_step(error) from error

    def _gather(self, value: Any) -> Joined | None:
        """`nnlo.gather` within a step."""
        if not (self._has_whole_batches or self.calls.has_given_up):
            raise LateGather
        return None

    def _settle(self, sums: Tensor, samples: int) -> float:
        """Add a batch's `sums`, and return its weight in means; a mean over nothing gets zeros as its gradient."""
        self.metric_sums.add_(sums)
        if self._staging and isinstance(self._step, BatchGradient):
            self.missing.note(self._step.gradients.missing)
        if self._weight_index is None:
            return samples
        weight = self._read_weight(sums)
        if not weight:  # a mean over nothing
            if self._warns_of_weightless:
                LOG.warning(_WEIGHTLESS)
                self._warns_of_weightless = False
            self.before_discard()
            self.gradient.zero_()
            if isinstance(self._step, BatchGradient):
                self._step.gradients.mark_again()
            self._loss = 0.0
            self.missing.void()
        return update_weight(samples, [weight], 0, self._least_weight)

    def _read_weight(self, sums: Tensor) -> float:
        weight = None if sums.is_cpu else self._step.step.batch_weight
        return float(sums[self._weight_index]) if weight is None else weight

    def save_buffers(self) -> None:
        """Save the float buffers for `restore_buffers`."""
        if self.saved_buffers.numel():
            self.saved_buffers.copy_(self.flat.buffers)

    def restore_buffers(self) -> None:
        """Return to the float buffers from before the last `compute`, whose update is dropped."""
        self.flat.buffers.copy_(self.saved_buffers)
        if self.norms:
            self.norms.discard()
        self.missing.void()

    def restore_buffers_unless(self, is_finite: Tensor) -> None:
        """As `restore_buffers`, if a flag on the device is false. This does not wait for the device."""
        if self.saved_buffers.numel():
            torch.where(is_finite, self.flat.buffers, self.saved_buffers, out=self.flat.buffers)

    async def state_dict(self) -> dict[str, Any]:
        """The state of the random generators, here and on a GPU, the loss scale of fp16, and unsent buffers."""
        generator = device_generator(self._device)
        state: dict[str, Any] = {"random": RngState().state_dict(), "step": self._step.state_dict()}
        state["device"] = generator.get_state() if generator else None
        if local := self._local_state.save():
            state["local"] = local
        if self._epoch_starts and (starts := self._epoch_starts.state_dict()):
            state["generator"] = starts  # the set-up loads it, since workers without a saved state may need it too
        if self._replay_check and self._replay_check.orders:
            state["orders"] = self._replay_check.orders
        return state

    async def load_state_dict(self, state: dict[str, Any]) -> None:
        RngState.from_state_dict(state["random"]).restore()
        self._step.load_state_dict(state["step"])
        self._restore_local_state(state.get("local", {}))
        generator = device_generator(self._device)
        if generator and state.get("device") is not None and state["device"].shape == generator.get_state().shape:
            generator.set_state(state["device"])  # else it is from another kind of device

    def complete_own_weights(self) -> None:
        """After a worker has loaded weights of its own, change them as the load hooks have changed those of rank 0."""
        self._local_state.write_adopted(self.flat.vector, self.flat.layout)

    def _restore_local_state(self, saved: dict[str, Any]) -> None:
        self._local_state.restore(saved)
        self._local_state.watch_removed()

    async def close(self) -> None:
        """Called once there is nothing more to compute."""
        self.prefetcher.drop_device_copy()
        self._staged = None
        self._step.close()
        self.flat.cast_parameters()
        self.flat.write_float_buffers()


class _ClosureProgress:
    """Counts each evaluation of a closure as progress, so that a long step of L-BFGS is no stall.

    The worker's watchdog and rank 0 are told. Create this object on the thread of the worker's role.
    """

    def __init__(self, transport: Transport, watchdog: Watchdog, stall_timeout: float) -> None:
        self._watchdog = watchdog
        self.heartbeats = HeartbeatSender(transport, stall_timeout)
        self._role_thread = threading.current_thread()

    def note(self) -> None:
        """Call this after each evaluation. A `StepThread` sends nothing: its role does, whenever the step waits."""
        self._watchdog.restart_timers()
        if threading.current_thread() is self._role_thread:
            self.heartbeats.send_if_due()

    def make_hook(self) -> Callable[[], None]:
        """Return a weak `note` for optimizers, which may outlive the training and must not keep its shared memory."""
        reference = weakref.ref(self)

        def hook() -> None:
            if progress := reference():
                progress.note()

        return hook
