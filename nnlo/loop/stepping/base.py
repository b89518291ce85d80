"""The parts of `run.backward` and `optimizer.step` in a custom loop that all modes share."""

from __future__ import annotations

import functools
import types
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from enum import Enum, auto
from itertools import filterfalse
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from nnlo.combinations import ENDED, OWN_BACKWARD, UNPREPARED_STEP, refuse
from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import LossBatches
from nnlo.loop.diagnostics.shard_scores import UNCOMBINED
from nnlo.loop.handover import MicroStep, Stage
from nnlo.loop.objects import list_parameters
from nnlo.loop.roles.setup import LoopRoles
from nnlo.loop.state import Gradients
from nnlo.torch_compat import mark_stepped

#: A function that runs a backward pass, and takes the keywords of `Tensor.backward`.
Differentiate = Callable[..., None]


class TorchCall(Enum):
    """The torch call that is in progress, from which a hook or a closure may call back into nnlo."""

    BACKWARD = auto()
    STEP = auto()


class Stepping(ABC):
    """Runs the script's backward passes, and wraps `step` of its prepared optimizers until the training ends.

    A micro-step, the work on one batch, ends at the next fetch. Without a prepared loader, it ends with the step.

    Attributes:
        roles: The class that sets up the roles for this family of modes.
        is_lockstep: Whether all workers make the same calls, and so have the same weights.
        syncs: False within `Run.no_sync`.
        most_steps: A micro-step ends after this many optimizer steps in any case, so that workers exchange and report.
        trainable: The parameters that were trainable when they were prepared.
    """

    roles: ClassVar[type[LoopRoles]]
    is_lockstep = False
    syncs = True
    most_steps = 64

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives
        self._progress = collectives.progress
        self._driver = collectives.driver
        self._mode = collectives.options["mode"]
        self._watched: set[Tensor] = set()
        self._within: list[TorchCall] = []
        self._has_foreign_gradients = False
        self.state = collectives.state
        self.handover = self._driver.handover
        self.trainable: dict[Tensor, None] = {}
        self._progress.at_finish.callback(self._watched.clear)
        self._progress.at_finish.callback(self.trainable.clear)
        self._progress.at_finish.enter_context(register_optimizer_step_pre_hook(self._refuse_unprepared))

    def adopt(self, optimizer: Optimizer) -> None:
        """Wrap the `step` method of an optimizer that the script prepares, and watch its parameters' gradients."""
        parameters = [parameter for parameter in list_parameters(optimizer) if parameter.requires_grad]
        if self.handover.stage is Stage.SETUP:
            self.trainable |= dict.fromkeys(parameters)
        self._watch(parameters)
        self._wrap_method(optimizer, "step", self._step)

    def _watch(self, parameters: Iterable[Any]) -> None:
        for parameter in set(filterfalse(is_lazy, parameters)) - self._watched:
            self._watched.add(parameter)
            self._progress.at_finish.enter_context(parameter.register_post_accumulate_grad_hook(self._note_gradient))

    def _note_gradient(self, parameter: Tensor) -> None:
        self._has_foreign_gradients |= TorchCall.BACKWARD not in self._within

    def _wrap_method(self, optimizer: Optimizer, name: str, wrapper: Callable[..., Any]) -> None:
        """Have the optimizer's method `name` call `wrapper(optimizer, original, ...)` until the training ends."""
        original = getattr(optimizer, name)

        @functools.wraps(original)
        def method(_: Optimizer, *args: Any, **kwargs: Any) -> Any:
            return wrapper(optimizer, original, *args, **kwargs)

        attributes = vars(optimizer)
        if name in attributes:
            self._progress.at_finish.callback(attributes.__setitem__, name, attributes[name])
        else:
            self._progress.at_finish.callback(attributes.pop, name)
        attributes[name] = types.MethodType(method, optimizer)  # torch's schedulers expect a bound method

    def begin_training(self) -> None:
        """Unfreeze the parameters frozen since `prepare`, so that the set-up includes them: they may train later."""
        for parameter in self.trainable:
            parameter.requires_grad = True
        self._watch(self.trainable)  # those that were lazy

    def note_prepare(self) -> None:  # noqa: B027
        """React to a `Run.prepare` before the first training loader, which a parameter server's script also runs."""

    def note_loaded_weights(self) -> None:  # noqa: B027
        """React to a `Run.load` into a trained model during the training. By default, do nothing."""

    def no_sync(self) -> AbstractContextManager[object]:
        """Return the context for `Run.no_sync`. It does nothing in modes whose backward pass sends no gradients."""
        return nullcontext()

    def accumulating(self, samples: int | None) -> AbstractContextManager[object]:
        """Return the context for the micro-batches of one batch. `samples` is the batch's size, or None if unknown."""
        return nullcontext()

    def use_centre(self) -> AbstractContextManager[object]:
        """Return the context for `Run.centre`, in which the model has the weights to evaluate; by default a no-op."""
        return nullcontext()

    # The backward pass.

    @property
    def divides_batches(self) -> bool:
        """Whether several workers each compute a part of one batch."""
        return False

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
        """Implement `Run.backward`: find the loss's batch, compute the gradients, and record the loss.

        Args:
            samples: The weight of the loss, if the script gives one; by default the size of the loss's batch.
            batch: The batch that the loss belongs to, if the script names it.
            reduction: Whether the workers' losses are averaged ("mean") or added ("sum").
            keywords: The keywords for `loss.backward`.
            differentiate: Called in the place of `loss.backward`, if given.
            divisor: See `LossBatches`.
        """
        if self._progress.is_finished:
            refuse(ENDED, call="run.backward()")
        self._driver.repeat_swallowed_error()
        self._check_arguments(loss, samples, reduction, keywords)
        self._collectives.warnings.check_backward()
        is_plain = samples is None and differentiate is None and keywords.get("gradient") is None
        batches = self._find_batches(batch, samples, reduction, divisor, is_plain)

        is_in_closure = TorchCall.STEP in self._within
        is_evaluated_again = is_in_closure and self.state.has_pending_gradients
        micro_step = self._add_gradient(loss, batches, keywords, differentiate or loss.backward)
        if is_in_closure and self.handover.stage is Stage.TRAINING:
            self._driver.engine.note_evaluation()  # so that a long step with many evaluations is no stall
        if micro_step is None or self._progress.is_halted:
            self._drop_step()
            return

        has_weight = samples is not None or batch is not None or batches.is_summed
        # A loss of gathered outputs is the same on all workers, so their weights do not matter.
        if not (has_weight or batches.reads_terms or self.state.has_gathered_outputs):
            self._progress.warnings.check_loss(batches)
        self.state.has_gathered_outputs = False
        self.state.iterators.unjoined = None
        self._has_foreign_gradients = False
        self._record_loss(loss, batches, micro_step, is_evaluated_again)

    def _check_arguments(self, loss: Tensor, samples: float | None, reduction: str, keywords: dict[str, Any]) -> None:
        """Raise OptionsError if the script has called `Run.backward` with wrong arguments."""
        if samples is not None and not samples >= 0:
            raise OptionsError(f"run.backward(): samples must be 0 or more, not {samples}")
        if reduction not in ("mean", "sum"):
            raise OptionsError(f"run.backward(): reduction must be 'mean' or 'sum', not {reduction!r}")
        if reduction == "sum" and not self.is_lockstep:
            raise OptionsError(
                f"run.backward(): reduction='sum' adds the workers' losses, but in mode='{self._mode}' each worker has "
                "a loss of its own: drop reduction=, or choose allreduce"
            )
        if loss.numel() != 1 and reduction != "sum" and keywords.get("gradient") is None:
            raise OptionsError(
                f"run.backward(): the loss has the shape {tuple(loss.shape)}: give a scalar; if the axis comes from "
                "run.gather() of a scalar, write nnlo.gather(), which leaves scalars as they are"
            )

    def _find_batches(
        self, batch: Any, samples: float | None, reduction: str, divisor: float | None, is_plain: bool
    ) -> LossBatches:
        """Return the batches that a loss belongs to, and how the loss counts among the losses of all workers.

        A loss `is_plain` if the script gives neither a weight nor a backward pass or a gradient of its own for it.
        The other arguments are as for `backward`.
        """
        batches = self.state.iterators.select(batch, samples)._replace(is_summed=reduction == "sum")
        if self.state.shard_scores.is_waiting:
            self._check_scores(batches)
        if not self.divides_batches:
            return batches
        if is_plain and not batches.is_summed:
            return batches._replace(reads_terms=True, is_zipped=batch is None and len(batches.new) > 1)
        return batches._replace(divisor=divisor) if batches.weight else batches

    def _record_loss(self, loss: Tensor, batches: LossBatches, micro_step: MicroStep, is_evaluated_again: bool) -> None:
        """Add the loss to the record of its micro-step. If a closure evaluates it again, only the first one counts."""
        if micro_step.loss is None:
            micro_step.weight = batches.weight
            micro_step.loss = self._read_loss(loss.detach(), micro_step)
        elif batches.weight and not is_evaluated_again:
            micro_step.loss = micro_step.loss + self._read_loss(loss.detach(), micro_step)

    def _check_scores(self, batches: LossBatches) -> None:
        """Refuse to train on after an uncombined evaluation. In other modes, each worker has a model of its own."""
        if self.state.shard_scores.take(batches):
            if self.is_lockstep and not self._progress.is_halted:
                raise OptionsError(UNCOMBINED)
            self._progress.warnings.warn(UNCOMBINED)

    def _read_loss(self, loss: Tensor, micro_step: MicroStep) -> Any:
        """Return the last loss as the history is to record it, without the factor of a GradScaler."""
        loss = loss.mean() if loss.dim() else loss
        scale = self.state.objects.read_loss_scale(loss.device)
        return loss if scale is None else loss / scale

    @abstractmethod
    def _add_gradient(
        self, loss: Tensor, batches: LossBatches, keywords: dict[str, Any], differentiate: Differentiate
    ) -> MicroStep | None:
        """Run the backward pass by `differentiate`. Call `_enter_micro_step` too, and return the micro-step."""

    def _enter_micro_step(self, batches: LossBatches) -> MicroStep | None:
        """Return the record of the work on `batches`, which is new for a new batch; None if training has stopped."""
        micro_step = self.handover.micro_step
        if micro_step is None or (batches.new and TorchCall.STEP not in self._within):
            micro_step = self._progress.begin_micro_step(batches.samples, next(iter(batches.new), None))
        self._collectives.fetcher.train_on(batches)
        return micro_step

    def call_backward(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        """Call `function`, a backward pass, so that its gradients are not mistaken for a plain `loss.backward()`."""
        self._call(TorchCall.BACKWARD, function, *args, **kwargs)

    def _call(self, within: TorchCall, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._within.append(within)
        try:
            return function(*args, **kwargs)
        finally:
            self._within.pop()

    def _drop_step(self) -> None:
        """Discard the gradients of a batch that comes after training has stopped, so that the model stays unchanged."""
        progress = self._progress
        self.state.gradients = Gradients.CLEAN
        for parameter in self.state.objects.list_optimized():
            parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None  # as a GradScaler expects
        if self.handover.stage is Stage.DONE:
            progress.final_buffers = progress.final_buffers or self.state.objects.save_tensors(with_parameters=False)
            progress.final_buffers()
        self._collectives.warnings.check_dropped_step()

    # The step.

    def _step(self, optimizer: Optimizer, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        driver = self._driver
        if TorchCall.STEP in self._within or driver.is_running or self._progress.is_finished or not driver.is_open:
            return original(*args, **kwargs)
        if self._progress.is_halted or driver.has_lost_worker:
            mark_stepped(optimizer)
            self._end_step(optimizer)
            return None
        if self.handover.stage is Stage.SETUP:
            self._watch(self.trainable)  # those that were lazy
        self.state.objects.replacements.note_step(optimizer, self._progress.policy.moment)
        closure = args[0] if args else kwargs.get("closure")
        if self._has_foreign_gradients and closure is None:
            refuse(OWN_BACKWARD)
        self._has_foreign_gradients = False
        return self._take_step(optimizer, functools.partial(original, *args, **kwargs), closure)

    def _take_step(self, optimizer: Optimizer, step: functools.partial[Any], closure: Any) -> Any:
        """Perform `optimizer.step()` as this mode defines it; `step` is the original with the script's arguments."""
        with self._driver.trace.span("optimizer"):
            result = self._call(TorchCall.STEP, step)
        self._end_step(optimizer)
        return result

    def _end_step(self, optimizer: Optimizer | None) -> None:
        state = self.state
        progress = self._progress
        micro_step = self.handover.micro_step
        progress.watch.note_step(optimizer)
        if optimizer is not None and self.handover.is_training:
            self._driver.roles.optimizers.note_step(optimizer)
            self._collectives.warnings.announce_resume(optimizer)
        if not self._driver.has_lost_worker:
            state.iterators.note_step()
        state.has_stepped |= state.has_pending_gradients and not progress.policy.counts_steps
        state.gradients = Gradients.CLEAN
        if micro_step is None:
            progress.trained_sums = None
            state.count_step()
            return
        is_repeated = optimizer in micro_step.steps
        micro_step.steps.append(optimizer)
        iterators = state.iterators.of_last_loss
        if any(iterator.is_open and not iterator.is_threaded for iterator in iterators):
            if len(micro_step.steps) >= self.most_steps:
                progress.rendezvous.end_micro_step()
        elif is_repeated or not self._awaits_optimizer(micro_step):
            progress.rendezvous.end_micro_step()
            for iterator in iterators:
                iterator.queue.is_advanced = True
            if not iterators or iterators[0].is_threaded:
                state.count_step()
            progress.end_pass_if_over()
            if optimizer is not None:
                progress.policy.end_step()

    def _awaits_optimizer(self, micro_step: MicroStep) -> bool:
        """Return whether some trainable parameters still await the step of another optimizer for this batch."""
        objects = self.state.objects
        if len(objects.optimizers) < 2:
            return False
        stepped = set(list_parameters(*micro_step.steps))
        return any(parameter.requires_grad and parameter not in stepped for parameter in objects.list_optimized())

    def _refuse_unprepared(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        objects = self.state.objects
        if TorchCall.STEP in self._within or self._driver.is_running or self.handover.stage is Stage.DONE:
            return
        if optimizer not in objects and {*nn.ModuleList(objects.modules).parameters()} & {*list_parameters(optimizer)}:
            refuse(UNPREPARED_STEP, kind=type(optimizer).__name__)
