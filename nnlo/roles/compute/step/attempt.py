"""Runs the forward and the backward pass on a worker's samples once, with the model laid out in flat memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from enum import Enum, auto
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.data.datasets.wrappers import has_lists_of_fields
from nnlo.data.loader import Batch
from nnlo.logs import LOG
from nnlo.model import BatchGradient
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.gathered_loss import read_loss_part
from nnlo.model.global_batch.same_random import SameNumbers
from nnlo.model.global_batch.step_group import GatherContext
from nnlo.model.manual.step import ManualStep
from nnlo.model.metric_sums import update_weight
from nnlo.roles.compute.division_guard import DivisionGuard, LateGather, PartGivenUp
from nnlo.roles.compute.late_results import DeviceTimer
from nnlo.roles.compute.loss_joiner import LossJoiner
from nnlo.roles.compute.norm_tracker import NormTracker
from nnlo.roles.compute.prefetch import Prefetcher
from nnlo.roles.compute.step.choice import make_step, plan_accumulation
from nnlo.roles.compute.step.progress import ClosureProgress
from nnlo.roles.compute.step_calls import StepCalls
from nnlo.roles.context import RankContext
from nnlo.roles.plan import StepKind
from nnlo.runtime.out_of_memory import OutOfDeviceMemory
from nnlo.runtime.worker_info import ModelContext
from nnlo.tensors.flat import Arena, FlatModel
from nnlo.tensors.gather.joining import Joined
from nnlo.tensors.gather.parts import ListMemory
from nnlo.tensors.placement import HOST
from nnlo.tensors.staging import StagedBatch, Staging
from nnlo.training.plan.job_plan import JobPlan

if TYPE_CHECKING:
    from nnlo.model.micro_batches.step import AccumulationPlan

T = TypeVar("T")

#: A hook before the gradient of a batch gets the number of samples. A hook after the gradient gets the batch's weight.
BatchHook: TypeAlias = Callable[[Any], None]
#: Gets a part's forward pass and number of samples. It awaits the pass, and then meets the other workers.
_Meeting: TypeAlias = Callable[[Awaitable[StepResult], int], Awaitable[None]]
#: Up to this size for all workers together, the rows for a gathered loss take one collective between hosts.
_MOST_LOSS_BYTES = 2 << 20
_WEIGHTLESS = (
    "a batch has only labels with the weight 0, so what label smoothing adds for them is left out of the gradient: "
    "give each class of the loss a weight above 0"
)


class AttemptKind(Enum):
    """How a batch is attempted."""

    DIVIDED = auto()  # each worker has its part, and they meet before the backward pass if the loss needs that
    WHOLE = auto()  # after the parts were given up: one worker has all samples, and the others have none
    AGAIN = auto()  # after an overflow: what the workers have told each other in their meeting still holds


async def _continue_step(work: Callable[[], T]) -> T:
    """Run `work` without the transport, which has counted the time of the whole step at its start."""
    return work()


def _do_nothing(samples: Any) -> None:
    """Stands for a hook that has been called for this batch already."""


class Attempter:
    """Runs the step on a batch, and meets the other workers within it. All tensors that it is given are on its device.

    Args:
        x: The memory of the model's weights, shape (n,).
        gradient: The memory of its gradient, shape (n,).
        arena: Holds the model's float buffers.
        metric_sums: Receives the loss and metrics, summed over samples.

    Attributes:
        waited_seconds: The time for which the current batch has waited for other ranks.
        norms: Tracks how the batches change BatchNorm's running statistics, if those follow all workers' batches.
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
        self._progress: ClosureProgress | None = None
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
        warn_once = cache(partial(LOG.warning, "%s"))  # once for each text
        self._warn: Callable[[str], None] = warn_once if context.local_state.warns else lambda text: None
        self._joiner: LossJoiner | None = None
        if job.loss_rule.gathers and not self._has_whole_batches:
            self._joiner = LossJoiner(job.loss_rule, self.batch_gradient.step.loss, self._warn)
            self.batch_gradient.step.complete = self._joiner
        self._guard: DivisionGuard | None = None
        self._weighs_terms = job.loss_rule.weighs_terms and not self._has_whole_batches
        if self._weighs_terms or context.late_trial:
            self._guard = DivisionGuard(job, context, self.batch_gradient.step.loss)
            if self._weighs_terms:
                self.batch_gradient.step.complete = self._guard.complete
        #: Whether the workers meet between the forward and the backward pass, where they may give up their parts.
        self._may_replace_parts = self._joiner is not None or self._weighs_terms
        has_micro_batches = bool(job.loss.step.micro_batching or job.config.ranks.micro_batch)
        self.norms = NormTracker(self.flat, has_micro_batches) if context.layout.norms else None
        self.missing = context.optimized.missing
        self.before_discard: Callable[[], None] = lambda: None
        self._locator = context.train_data.locator
        self._loss: Tensor | float = 0.0  # the last batch's loss, as it was differentiated
        loader = context.train_data.make_loader(context.layout.input_dtype)
        loader.cut = context.train_data.cut
        loader.keeps_whole = self._may_replace_parts or self._guard is not None
        loader.pin_for(context.device)
        self.prefetcher = Prefetcher(transport, loader, self._skips_bad_batches)
        prefetcher = self.prefetcher  # a cycle would hold the engine's memory
        seed = (job.seed, self._locator.worker) if job.has_teams else job.seed  # each team has batches of its own
        numbers = SameNumbers(lambda: (seed, prefetcher.taken), lambda: True)
        self._same_numbers = numbers if job.divides_batches else nullcontext()

    def _prepare_step(self, job: JobPlan, context: RankContext) -> BatchGradient | ManualStep:
        """Return what runs the forward and backward passes of a batch, and prepare the engine for it."""
        if context.plan.step is not StepKind.GRADIENT:
            self._progress = ClosureProgress(self._transport, self._watchdog, job.config.fault_tolerance.stall_timeout)
            if context.plan.step is StepKind.MANUAL:
                context.optimized.optimizers.on_evaluation = self._progress.make_hook()
        self.flat.allow_resizing_in_passes()
        self._accumulation = plan_accumulation(job, context, self._lists)
        return make_step(job, context, self.flat, self.gradient, self._accumulation)

    @property
    def batch_gradient(self) -> BatchGradient:
        """What computes the gradient of a batch. Do not read this if the step calls the optimizers itself."""
        assert isinstance(self._step, BatchGradient)
        return self._step

    def get_batch_weight(self) -> float | None:
        """During a backward pass, the weight of its gradient in means; None if the samples are the weight."""
        return self.batch_gradient.step.batch_weight

    def connect(self, workers: CollectiveTransport) -> None:
        """Name the ranks that compute the other parts of each batch. Each new `BatchGroup` calls this."""
        self.calls = self._make_calls(workers)
        if self._guard:
            self._guard.connect(self.calls)

    def _make_calls(self, workers: CollectiveTransport) -> StepCalls:
        return StepCalls(workers, _MOST_LOSS_BYTES)

    def wait_for_device(self, work: Callable[[], T]) -> tuple[T, float]:
        """Run `work`, which reads from the device and so waits for the kernels that `compute` has only queued.

        Returns its result, and the seconds that count as computing, 0 on the CPU. The watchdog times the wait.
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
        """Time the next steps on a device with streams, which may still be working on earlier steps."""
        if not (self._staging and self._staging.has_streams):
            return
        timers = [timer for timer in (self.device_timer, DeviceTimer(self._device)) if timer]
        self.device_timer = timers[-1]
        self._watchdog.is_device_waiting = lambda: any(timer.is_waiting() for timer in timers)

    def device_waiting(self) -> AbstractContextManager[None]:
        """A context in which the device may wait for other workers. The wait does not count as computing."""
        return self.device_timer.waiting() if self.device_timer else nullcontext()

    async def _attempt(self, batch: Batch, before: BatchHook, after: BatchHook, way: AttemptKind) -> None:
        """Run the step on this rank's samples of a batch; `PartStep.compute_part` names what this may raise."""
        guard = self._guard if self._weighs_terms else None
        if way is AttemptKind.AGAIN:
            await self._run(partial(self._forward_backward, batch, _do_nothing, after), 0)
        elif not batch.samples:  # it still takes part in what the other workers exchange within the batch
            if way is AttemptKind.WHOLE:
                before(0)
            elif self._joiner:
                await self._wait(self.calls.follow_one)
            elif guard and not guard.defers:
                await self._wait(self.calls.follow_comparisons)
        elif way is AttemptKind.DIVIDED and self._joiner:
            await self._compute_in_halves(batch, before, after, partial(self._gather_rows, self._joiner))
        elif way is AttemptKind.DIVIDED and guard and not (guard.defers and self.calls.has_given_up):
            guard.begin(batch)
            await self._compute_in_halves(batch, before, after, self._compare_terms)
        else:
            await self._run(partial(self._forward_backward, batch, before, after), batch.samples)

    def _run(self, work: Callable[[], T], samples: int) -> Awaitable[T]:
        """Run `work`, a step on `samples` samples. With 0 samples, it continues a step that has begun."""
        return self._transport.compute(work, samples) if samples else _continue_step(work)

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

    async def _compare_terms(self, start: Awaitable[StepResult], samples: int) -> None:
        assert self._guard is not None
        with suppress(LateGather):
            await start
        if not self._guard.defers:
            await self._wait(self._guard.compare)
        elif not self._guard.defer():
            raise PartGivenUp

    async def _gather_rows(self, joiner: LossJoiner, start: Awaitable[StepResult], samples: int) -> None:
        """Between the forward pass and the loss, get the outputs and labels of the other workers."""
        result = await start
        weight = samples if result.weight is None else result.weight
        part = read_loss_part(result, samples, self._lists)
        if self._staging:  # waits for the queued kernels now, so that their time counts as computing
            part = part.on_host()
        joiner.samples = samples
        joiner.parts = None  # frees the rows of the last batch before the new ones arrive
        joiner.parts = await self._wait(partial(self.calls.gather, part, weight, joiner.most_bytes))
        joiner.is_alone = len(self.calls.list_callers()) == 1

    async def _wait(self, operation: Callable[[], Awaitable[T]], span: str = "collective") -> T:
        """Await an exchange or a trial with the other workers within a batch. The wait is not counted as busy."""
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
        """Implement `nnlo.gather` for a step that cannot pause: a whole batch needs no join, and a part fails."""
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
