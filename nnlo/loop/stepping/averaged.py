"""The steps of `allreduce`: `run.backward` averages the gradients, and every worker's optimizer takes the same step.

With `split_batches`, the steps must also equal the steps of a single process, even after a worker is lost.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from nnlo.combinations import CONSTANT_LOSS, LATE_PARAMETERS, OWN_BACKWARD, STEP_IN_BACKWARD, UNSYNCED_STEP, refuse
from nnlo.data.loader import mix_seed
from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import LossBatches
from nnlo.loop.generators import LOOSE_PART
from nnlo.loop.handover import MicroStep
from nnlo.loop.objects import list_parameters
from nnlo.loop.rendezvous import name_loader
from nnlo.loop.roles.averaging import GradientMean
from nnlo.loop.roles.setup import AllreduceRoles
from nnlo.loop.roles.step_rendezvous import Call, StepRendezvous
from nnlo.loop.state import Gradients
from nnlo.loop.stepping.base import Differentiate, Stepping, TorchCall
from nnlo.loop.stepping.terms import LoopTerms
from nnlo.manager.sharing import broadcast_optimizer
from nnlo.model.global_batch.backflow import stop_nan
from nnlo.model.global_batch.same_random import SameNumbers
from nnlo.model.metric_sums import LEAST_PART_WEIGHT
from nnlo.observer import Observer
from nnlo.optim.use import OptimizerUse
from nnlo.runtime.rng import RngState
from nnlo.storage.serialize import Tree
from nnlo.tensors.sharded import is_sharded
from nnlo.training.seeds import SeedPurpose


def _void(loss: Tensor) -> Tensor:
    """Return a loss of 0 with the graph of `loss`, for a mean over no samples, which is NaN.

    The backward pass must run all the same: other workers may need its collectives, and the optimizer a gradient.
    """
    stop_nan(loss)
    return loss.nan_to_num() * 0.0


def _add_factor(keywords: dict[str, Any], loss: Tensor, factor: float) -> dict[str, Any]:
    """Return the keywords with which `loss.backward` gives `factor` times the gradients that `keywords` give."""
    gradient = keywords.get("gradient")
    return keywords | {"gradient": torch.full_like(loss, factor) if gradient is None else factor * gradient}


class AveragedStepping(Stepping):
    roles = AllreduceRoles
    is_lockstep = True
    #: The factor of the last loss in the sum of all workers' losses; None if the loss counts by its weight.
    _loss_share: float | None = None
    _has_own_weight = False  # whether the script has given `samples` for the last loss
    _accumulated_samples: int | None = None
    _stepped_in_backward: tuple[Optimizer, ...] = ()
    _reweighed: tuple[Tensor, Tensor] | None = None  # the last loss, before and after its terms have got factors

    @cached_property
    def _terms(self) -> LoopTerms:
        return LoopTerms(self._collectives)

    def adopt(self, optimizer: Optimizer) -> None:
        super().adopt(optimizer)
        group = self._driver.group
        if group is None:
            return
        uses = self.state.objects.uses
        answers = self._collectives.exchange("prepares an optimizer", list(uses[optimizer]))
        if len(answers) > 1:
            uses[optimizer] = OptimizerUse(*answers[0].value)  # a script may load its own file on one worker only
            self._driver.ask(partial(broadcast_optimizer, group.transport, optimizer))

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Skip the gradient all-reduce within this context, for gradient accumulation.

        DDP and FSDP cannot average afterwards, so they still sync on what may be the last batch of a pass.
        """
        distributed = self.state.objects.distributed
        if not self.syncs or (distributed.roots and self._may_be_last_batch()):
            yield
            return
        self.syncs = False
        try:
            with distributed.no_sync():
                yield
        finally:
            self.syncs = True

    @contextmanager
    def accumulating(self, samples: int | None) -> Iterator[None]:
        """Average the buffers first. The buffers that the micro-batches leave then count by the batch's `samples`."""
        self._average_buffers()
        self._accumulated_samples = samples
        try:
            yield
        finally:
            self._accumulated_samples = None

    def _average_buffers(self) -> None:
        if (worker := self._driver.allreduce) and worker.rendezvous.deferred:
            self._driver.ask(partial(worker.rendezvous.attempt, worker.rendezvous.run_deferred))

    def _may_be_last_batch(self) -> bool:
        iterator = self._collectives.fetcher.find_training()
        if iterator is None or self._progress.policy.counts_steps:
            return False
        return iterator.is_threaded or iterator.shard.steps in (None, iterator.shard.position)

    def _note_gradient(self, parameter: Tensor) -> None:
        super()._note_gradient(parameter)
        if self.state.objects.distributed.holds_gradients and is_sharded(parameter):
            self.state.objects.distributed.holds_gradients = False

    def backward(
        self,
        loss: Tensor,
        samples: float | None,
        batch: Any,
        reduction: str,
        keywords: dict[str, Any],
        differentiate: Differentiate | None = None,
        divisor: float | None = None,
    ) -> None:
        """Run the backward pass and average the gradients. Also end the step if no `optimizer.step()` will follow.

        No step follows if hooks have stepped within the backward pass, or if no optimizer is prepared.
        """
        self._stepped_in_backward = ()
        self._loss_share = 1.0 if reduction == "sum" else None
        self._has_own_weight = samples is not None
        self._reweighed = None
        if divisor == 0 and (samples is not None or differentiate):
            loss = _void(loss)
        super().backward(loss, samples, batch, reduction, keywords, differentiate, divisor)
        if self.handover.micro_step is None or self._progress.is_halted:
            return
        if self._stepped_in_backward:
            self.handover.micro_step.steps += self._stepped_in_backward[:-1]
            self._end_step(self._stepped_in_backward[-1])
        elif not self.state.objects.optimizers and self.syncs:
            self._notify_observer(None)
            self._end_step(None)

    def _add_gradient(
        self, loss: Tensor, batches: LossBatches, keywords: dict[str, Any], differentiate: Differentiate
    ) -> MicroStep | None:
        micro_step = self._enter_micro_step(batches)
        worker = self._driver.allreduce
        if micro_step is None or worker is None:
            return micro_step
        distributed = self.state.objects.distributed
        held_gradients = distributed.holds_gradients
        distributed.holds_gradients = any(part.requires_grad and is_sharded(part) for part in distributed.parameters)
        if micro_step.loss is None:
            self._collectives.warnings.check_losses([stats.sums[0] for stats in worker.progress.stats])
        worker.has_backward = True
        if worker.rendezvous.postponed and not worker.mean.is_needed:  # a single worker makes no other call
            self._driver.ask(partial(worker.rendezvous.call, Call.AVERAGE))
        if worker.mean.is_needed:
            worker.rendezvous.loader = name_loader(next(iter(self.state.iterators.of_last_loss), None))
            self._follow_script(worker.mean)
            worker.mean.recorded_weight = batches.weight
            try:
                if batches.reads_terms:
                    loss, batches = self._count_terms(loss, batches, worker.rendezvous, worker.mean)
                    differentiate = loss.backward
                self._average_backward(worker.mean, loss, batches, keywords, differentiate, held_gradients)
            finally:
                worker.mean.forget_weights()
                self._terms.end(worker.rendezvous)
            if micro_step.loss is None:
                micro_step.total_weight = worker.mean.total_recorded_weight
            if batches.divisor is not None and worker.mean.total_weight and not worker.mean.counts_samples:
                self._loss_share = batches.divisor / worker.mean.total_weight
        elif batches.weight:
            self.call_backward(differentiate, **keywords)
        if worker.has_buffers and not worker.rendezvous.is_aborted:
            samples = micro_step.samples if self._accumulated_samples is None else self._accumulated_samples
            is_counted = loss.isfinite().all() if batches.weight else 1
            worker.rendezvous.deferred = partial(worker.average_buffers, samples * is_counted)
        is_reduced = self.syncs or not (worker.mean.is_needed or distributed.roots)
        self.state.gradients = Gradients.REDUCED if is_reduced else Gradients.LOCAL
        return micro_step

    def _count_terms(
        self, loss: Tensor, batches: LossBatches, rendezvous: StepRendezvous, mean: GradientMean
    ) -> tuple[Tensor, LossBatches]:
        """Weight the loss's terms by `LoopTerms`; return the loss to differentiate, and `batches` with its divisor."""
        counted, divisor = self._terms.count(loss, batches, rendezvous, mean, self.state.objects.get_own_loss_scale())
        if Observer.current:
            Observer.current.see_loss(counted, divisor)
        if not batches.weight:
            return loss, batches
        if divisor == 0:
            counted = _void(counted)
        if counted is not loss:
            self._reweighed = loss.detach(), counted.detach()
        return counted, batches._replace(divisor=divisor)

    def _read_loss(self, loss: Tensor, micro_step: MicroStep) -> Any:
        return self._scale_for_mean(super()._read_loss(self._follow_terms(loss), micro_step), micro_step)

    def _follow_terms(self, loss: Any) -> Any:
        """Correct `loss`, which is the last loss or a sum with it, for the factors that `_count_terms` has applied."""
        if self._reweighed is None:
            return loss
        before, after = self._reweighed
        return torch.where(before.isfinite(), loss - before + after, after)

    def _follow_script(self, mean: GradientMean) -> None:
        """Add newly optimized or unfrozen parameters to the all-reduce, and pass a GradScaler's scale to the codec."""
        objects = self.state.objects
        has_codec = self._collectives.options.get("compress")
        unknown = (parameter for parameter in objects.list_optimized() if parameter not in mean.parameters)
        if added := {part for part in unknown if part.requires_grad and part not in objects.distributed.parameters}:
            if has_codec:
                refuse(LATE_PARAMETERS, mode=self._mode)
            new = [parameter for parameter in objects.list_replicated() if parameter in added]
            self._watch(new)
            mean.add_parameters(new)
        if has_codec:
            mean.follow_loss_scale(objects.read_loss_scale(self._driver.device))

    def _average_backward(
        self,
        mean: GradientMean,
        loss: Tensor,
        batches: LossBatches,
        keywords: dict[str, Any],
        differentiate: Differentiate,
        held_gradients: bool,
    ) -> None:
        """Run the backward pass, and all-reduce the gradients to their weighted mean unless within `no_sync`.

        Args:
            keywords: The script's keywords for `differentiate`, which runs the backward pass of `loss`.
            held_gradients: Whether FSDP already held gradients of earlier backward passes before this call.
        """
        ask = self._driver.ask
        has_ddp_or_fsdp = bool(self.state.objects.distributed.roots)
        if has_ddp_or_fsdp and not loss.requires_grad:
            refuse(CONSTANT_LOSS)
        needs_all = self.state.has_gathered or has_ddp_or_fsdp  # the backward pass itself communicates
        weight = share = batches.weight if batches.divisor is None else max(batches.divisor, LEAST_PART_WEIGHT)
        factor, untouched = self._find_loss_factor(mean, batches, weight, needs_all, held_gradients)
        if factor is not None:
            keywords = _add_factor(keywords, loss, factor)
            share = 1.0  # the all-reduce must not weight the gradient a second time

        overlaps = self._may_overlap(mean)
        if overlaps:
            has_gradient = (weight or needs_all) and not untouched
            ask(partial(mean.begin, share, weight, loss if has_gradient else None))
        with mean.during_backward() if overlaps else nullcontext():
            if needs_all:
                self._differentiate_together(loss, batches, weight, keywords, differentiate)
            elif weight:
                self.call_backward(differentiate, **keywords)
        for parameter in untouched:
            parameter.grad = None

        if self.syncs and mean.parameters:
            with self._driver.trace.span("collective"):
                ask(mean.finish if overlaps else partial(mean.average, share, weight))

    def _find_loss_factor(
        self, mean: GradientMean, batches: LossBatches, weight: float, needs_all: bool, held_gradients: bool
    ) -> tuple[float | None, Sequence[Tensor]]:
        """Decide whether the loss is weighted before its backward pass. This may be a collective call.

        Usually the all-reduce weights each worker's gradient. That is too late for gradients that are added up before
        it: over several batches, or over the workers within a backward pass that `needs_all` of them.

        Returns:
            The factor for the loss, or None if the all-reduce applies `weight`; and the parameters whose `.grad` must
            be None again after the backward pass, because the losses of all workers have the weight 0.
        """
        objects = self.state.objects
        factor = None
        untouched: Sequence[Tensor] = ()
        is_accumulated = not self.syncs or self.state.gradients is Gradients.LOCAL
        if is_accumulated or needs_all:
            is_usual = not (is_accumulated or objects.distributed.roots or batches.is_summed or self._has_own_weight)
            if is_usual and mean.parameters:
                factor = mean.foresee(weight)
            if factor is None:
                factor = self._driver.ask(partial(mean.weigh, weight))
            if factor is None and not held_gradients:  # a gradient of zero would still move weights by their momentum
                untouched = self._list_without_gradient()
            factor = factor or 0.0
        if batches.is_summed:
            factor = self._driver.worker.world_size if weight else 0.0
        return factor, untouched

    def _list_without_gradient(self) -> list[Tensor]:
        return [parameter for parameter in self.state.objects.list_optimized() if parameter.grad is None]

    def _may_overlap(self, mean: GradientMean) -> bool:
        """Whether the all-reduce may begin during the backward pass."""
        if not (mean.overlaps and self.syncs):
            return False
        # DDP and FSDP use torch's group in an order of their own, so nnlo must not use that group meanwhile.
        worker = self._driver.allreduce
        return not (self.state.objects.distributed.roots and worker and worker.torch_group)

    def _differentiate_together(
        self, loss: Tensor, batches: LossBatches, weight: float, keywords: dict[str, Any], differentiate: Differentiate
    ) -> None:
        """Run a backward pass that communicates, which every worker must do even if its loss has the `weight` 0."""
        if not weight and not loss.isfinite().all():
            stop_nan(loss)
        state = self.state
        state.trains_in_eval_mode = not state.is_in_train_mode
        state.loss_weight = batches.weight if math.isnan(weight) else weight
        try:
            # In one thread, the sums for tensors on the host and on a device have the same order on all workers.
            with torch.autograd.set_multithreading_enabled(False) if state.has_gathered else nullcontext():
                self.call_backward(differentiate, **keywords)
        finally:
            state.loss_weight = None

    def _take_step(self, optimizer: Optimizer, step: partial[Any], closure: Any) -> Any:
        if TorchCall.BACKWARD in self._within:  # by a hook of a parameter
            if self._driver.worker.world_size > 1 and not all(map(is_sharded, list_parameters(optimizer))):
                refuse(STEP_IN_BACKWARD)
            if "micro_batch" in self._collectives.options:
                raise OptionsError("a hook would step for each micro-batch: call optimizer.step() in the loop instead")
            self._stepped_in_backward += (optimizer,)
            self._notify_observer(optimizer)
            return step()
        if self.state.gradients is Gradients.LOCAL:
            iterators = self.state.iterators.of_last_loss
            is_after_pass = iterators and not any(iterator.is_active for iterator in iterators)
            if not is_after_pass or self.state.objects.distributed.roots:
                refuse(UNSYNCED_STEP)
            self._progress.rendezvous.reduce_gradients()
        if closure is not None:
            step = partial(step.func, **step.keywords | {"closure": partial(self._average_closure, optimizer, closure)})
        else:
            self._notify_observer(optimizer)
        return super()._take_step(optimizer, step, closure)

    def _notify_observer(self, optimizer: Optimizer | None) -> None:
        if Observer.current:
            optimizers = self.state.objects.optimizers
            weights = list_parameters(optimizer) if optimizer else self.state.objects.list_optimized()
            number = optimizers.index(optimizer) if optimizer else 0
            Observer.current.see_step(weights, [weight.grad for weight in weights], number, len(optimizers) or 1)

    def _average_closure(self, optimizer: Optimizer, closure: Callable[[], Any]) -> Any:
        loss = closure()
        if self._has_foreign_gradients:
            refuse(OWN_BACKWARD)
        self._notify_observer(optimizer)
        micro_step = self.handover.micro_step
        if loss is None or micro_step is None:
            return loss
        return self._collectives.mean(self._scale_for_mean(self._follow_terms(loss), micro_step), micro_step.weight)

    def _scale_for_mean(self, loss: Any, micro_step: MicroStep) -> Any:
        """Scale this worker's loss so that the mean over the workers, by `MicroStep.weight`, is the global loss."""
        if self._loss_share is None:
            return loss
        if not self._loss_share:  # a mean over nothing is NaN
            return torch.zeros_like(loss) if isinstance(loss, Tensor) else 0.0
        loss = loss * self._loss_share
        has_weights = micro_step.weight and micro_step.total_weight
        return loss * (micro_step.total_weight / micro_step.weight) if has_weights else loss

    def _end_step(self, optimizer: Optimizer | None) -> None:
        self.handover.has_stepped |= self.state.has_pending_gradients
        self.state.objects.distributed.holds_gradients = False
        self._average_buffers()
        super()._end_step(optimizer)


class SplitStepping(AveragedStepping):
    """Steps for `split_batches`: repeats a step aborted by a lost worker, and keeps random draws reproducible.

    The draws of `same_random`, and the batches drawn for `Run.split`, do not depend on the number of workers.
    """

    def __init__(self, collectives: Collectives) -> None:
        super().__init__(collectives)
        self._before_abort: tuple[Tree, int] | None = None  # the prepared objects, and `LoopState.step`
        self._passes_at_step = 0
        self._progress.on_start.append(self._follow_start)
        self._same_numbers = SameNumbers(self._locate, lambda: self.state.generators.are_workers)
        self.state.generators.same_numbers = self._same_numbers
        self._driver.at_close.callback(delattr, self, "_same_numbers")  # a reference cycle
        self._driver.at_close.callback(self.state.generators.close)

    def _locate(self) -> tuple[Hashable, Hashable]:
        """Return keys for the script's current step and batch, from which `same_random` derives its seed.

        A resumed run repeats the first lines of its epoch in a later step. The last batch of an evaluation may leave a
        worker out, so each batch is a place of its own. All training loaders share a place, since a resumed run
        does not know yet which loader leads.
        """
        state = self.state
        progress = self._progress
        iterator = self._collectives.fetcher.find_reading() if state.generators.are_workers else None
        has_trained = progress.policy.counts_steps or (state.is_within_epoch and not progress.restoring)
        step = (progress.seeding.common_seed, state.epoch, state.step if has_trained else None)
        batch = iterator and (iterator.source.trains or (iterator.source.key, iterator.current.index))
        return step, (batch, state.backward_passes)

    def _follow_start(self, _: object) -> None:
        self._passes_at_step = self.state.backward_passes
        if worker := self._driver.allreduce:
            worker.rewind = self._rewind
            assert self._collectives.fetcher.splitter is not None
            worker.schedule = self._collectives.fetcher.splitter.schedule
            worker.schedule.change(worker.share_policy.shares)

    @property
    def divides_batches(self) -> bool:
        return self._driver.worker.world_size > 1

    def backward(self, *args: Any, **kwargs: Any) -> None:
        self.state.generators.note_loss()
        super().backward(*args, **kwargs)
        if self._driver.has_lost_worker and self._before_abort is None:
            self._before_abort = copy.deepcopy(self.state.objects.state_dict()), self.state.step
        if self.state.iterators.drawn.fetched and not self.state.iterators.trained:
            self.state.backward_passes += 1
            self._reseed()

    def _reseed(self) -> None:
        """Reseed the worker's generators, so that the next random batch does not depend on what dropout has drawn.

        Dropout's number of draws depends on the size of this worker's slice, and so on the number of workers.
        """
        job_seed = self._progress.seeding.seeds.training
        seed = mix_seed(job_seed, SeedPurpose.DRAWN_BATCHES, self._driver.stream, self.state.backward_passes)
        with self.state.generators.use_workers():
            RngState.seed_torch(seed)

    def _end_step(self, optimizer: Optimizer | None) -> None:
        if not self._driver.has_lost_worker:
            self._passes_at_step = self.state.backward_passes
        elif self._progress.policy.counts_steps:  # which ends the micro-step later, after the scheduler's step
            return
        super()._end_step(optimizer)
        iterators = self.state.iterators
        has_further_part = any(iterator.is_exhausted and iterator.is_active for iterator in iterators.trained)
        is_in_pass = any(iterator.is_open for iterator in iterators.of_last_loss)
        is_step_over = is_in_pass or self.handover.micro_step is None  # else another optimizer has yet to step
        if is_step_over and not has_further_part:
            self.state.generators.release(LOOSE_PART)

    def _rewind(self) -> None:
        """Undo what the script did for a step that a lost worker has aborted, such as stepping a scheduler."""
        state = self.state
        state.gradients = Gradients.CLEAN
        self._same_numbers.restart()
        if self._before_abort is None:
            return
        objects, step = self._before_abort
        self._before_abort = None
        state.objects.load_state_dict(objects)
        state.objects.load_late_objects()
        state.objects.end_restoring()
        state.step = step - self._progress.policy.counts_steps
        state.backward_passes = self._passes_at_step
        if state.backward_passes:
            self._reseed()
