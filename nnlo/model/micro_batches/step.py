"""The forward and backward pass of `fit` in micro-batches."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.backflow import stop_nan
from nnlo.model.global_batch.gathered_loss import list_loss_rows, replace_loss_rows
from nnlo.model.global_batch.same_random import restart_step
from nnlo.model.micro_batches.buffers import TensorPlace
from nnlo.model.micro_batches.merged import number_micro_batches
from nnlo.model.micro_batches.passes import MicroBatch, MicroBatchPass, is_checked
from nnlo.model.step import GradientStep
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.tensors.structure import map_tensors


@dataclass
class Accumulation:
    """How a worker of `fit` accumulates its gradient.

    Attributes:
        buffers: What a forward pass changes in the model.
        joins_outputs: Whether the loss gets the outputs and labels of all micro-batches.
        calls_gather: Whether the step, the model or the loss calls `nnlo.gather`.
        is_weighted: Whether batches count by their weights, such as tokens, and not by their samples.
        is_fixed: The option `fixed_micro_batches`.
        first_row: The place of the current batch's first sample in the global batch, with that option.
        around: Gives a context for the forward pass on a micro-batch of so many samples.
    """

    buffers: Sequence[TensorPlace]
    joins_outputs: bool
    calls_gather: bool
    is_weighted: bool
    is_fixed: bool
    first_row: int = 0
    around: Callable[[int], AbstractContextManager[object]] = nullcontext

    def make_step(self, gradients: FlatGradients, *arguments: Any) -> GradientStep:
        """The step that accumulates in `gradients`; the `arguments` are those of `GradientStep`."""
        return MicroBatchStep(gradients, self, *arguments)


def _compute_criterion(result: StepResult) -> StepResult:
    """Compute a deferred loss. It adds to the result's `state`, and so has to run before that is read."""
    if result.loss is not None or result.criterion is None:
        return result
    return result._replace(loss=result.criterion.function(*result.criterion.arguments))


class MicroBatchStep(GradientStep):
    """A `GradientStep` that gives the model one micro-batch at a time. The other arguments are those of that class."""

    def __init__(self, gradients: FlatGradients, accumulation: Accumulation, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._differentiate = gradients.backward
        self.complete = _compute_criterion
        self._gradients = gradients
        self._accumulation = accumulation
        self._batches = 0
        self._losses: list[Tensor] = []
        self._pass: MicroBatchPass[StepResult] | None = None
        self._first: StepResult | None = None  # the result of its `start`, if that has a gathered loss
        self._total: float | None = None

    @property
    def batch_weight(self) -> float | None:
        return super().batch_weight if self._total is None else self._total

    def start(self, x: Any, y: Any, samples: int | None = None) -> StepResult:
        """Run the first pass; for a loss that gets all outputs, the result has those of this worker's whole batch."""
        assert self.loss.step.micro_batching is not None
        accumulation = self._accumulation
        parts = self.loss.step.micro_batching.cut(x, y, samples)
        self._total = None
        if len(parts) == 1 and parts[0][0] is x and not accumulation.is_fixed:
            return super().start(x, y)
        if not self.module.training:
            self.module.train()
        restart_step()
        self._batches += 1
        micro_batches = number_micro_batches([(part, part[2]) for part in parts], accumulation.first_row)
        checks = is_checked(self._batches)
        self._pass = MicroBatchPass(self._compute, micro_batches, accumulation.buffers, accumulation.is_fixed, checks)
        result = self._pass.start()
        self._first = result if self._pass.needs_row_gradients else None
        detached: StepResult = map_tensors(result, Tensor.detach)
        return detached

    def _compute(self, part: tuple[Any, Any, int]) -> StepResult:
        assert self._pass is not None
        x, y, samples = part
        with self._accumulation.around(samples):
            result = self._forward(x, y)
        if not self._accumulation.joins_outputs:  # the loss may gather, which it has to do within the pass
            is_open = (
                self._accumulation.calls_gather and result.loss is None and not isinstance(self.loss, WeightedLoss)
            )
            return result._replace(loss=self.loss.of(result._replace(penalty=None))) if is_open else result
        weight = torch.tensor([result.weight or 0.0], dtype=torch.float64, device="cpu")
        *rows, weights = self._pass.join_micro_batches([*list_loss_rows(result), weight])
        return replace_loss_rows(result, rows)._replace(weight=None if result.weight is None else float(weights.sum()))

    def __call__(
        self, x: Any, y: Any, sums: Tensor | None = None, scale: float = 1.0, samples: int | None = None
    ) -> Tensor:
        if self._pass is None and self._started is None:
            self.start(x, y, samples)
        current = self._pass
        if current is None:
            return super().__call__(x, y, sums, scale, samples)
        weigh = self.weigh or (lambda loss: loss)
        self._gradients.hold()
        with self._keeping_hooks():
            if self._first is None:
                loss = self._accumulate_mean(current, sums, scale, weigh)
            else:
                loss = self._accumulate_gathered(current, sums, scale, weigh)
            current.finish(self._gradients.backward)
        return loss

    @contextmanager
    def _keeping_hooks(self) -> Iterator[None]:
        """`weigh` is for the whole batch, and `GradientStep` must only hand over each micro-batch's loss."""
        weigh = self.weigh
        self.weigh = None
        self._differentiate = self._losses.append
        try:
            yield
        finally:
            self.weigh = weigh
            self._differentiate = self._gradients.backward
            self._pass = self._first = None

    def _score(self, micro_batch: MicroBatch, result: StepResult, sums: Tensor | None) -> Tensor:
        """Add a micro-batch to `sums`; returns its loss, which has not been differentiated."""
        self._started = result
        x, y, samples = micro_batch.batch
        super().__call__(x, y, sums, 1.0, samples)
        return self._losses.pop()

    def _accumulate_mean(
        self, current: MicroBatchPass[StepResult], sums: Tensor | None, scale: float, weigh: Callable[[Tensor], Tensor]
    ) -> Tensor:
        """Weights such as tokens are known only after the last forward pass: until then, `unit` estimates their sum."""
        total = unit = 0.0
        done = 0
        weighted: list[Tensor] = []
        is_weighted = self._accumulation.is_weighted
        earlier_sum = 0.0 if sums is None else sums[0].clone()
        for micro_batch, result in current.results():
            with current.differentiating():
                loss = self._score(micro_batch, result, sums)
                given = super().batch_weight if is_weighted else result.terms
                weight = micro_batch.samples if given is None else given
                total += weight
                unit = unit or weight * current.samples / micro_batch.samples
                done += micro_batch.samples
                if done == current.samples:
                    self._total = total if is_weighted and given is not None else None
                    unit = self._rescale(unit, total, weigh)
                if weight:
                    weighted.append(loss.detach() * weight)
                    self._gradients.backward(loss * (scale * weight / unit))
            value = loss.detach()
            del result, loss
        mean = sum(weighted[1:], weighted[0]) / total if weighted else value
        if sums is not None and given is not None and not is_weighted:  # the batch counts by its samples, not its terms
            sums[0] = mean.to(sums.dtype) * current.samples + earlier_sum
        return mean

    def _rescale(self, unit: float, total: float, weigh: Callable[[Tensor], Tensor]) -> float:
        """Before the last backward pass, correct the gradient so far; returns the true divisor."""
        factor = float(weigh(torch.ones((), dtype=torch.float64, device="cpu")))
        divisor = total / factor if factor else unit
        if total and divisor != unit:
            self._gradients.vector.mul_(unit / divisor)
        self._gradients.release()
        return divisor

    def _accumulate_gathered(
        self, current: MicroBatchPass[StepResult], sums: Tensor | None, scale: float, weigh: Callable[[Tensor], Tensor]
    ) -> Tensor:
        """Each micro-batch has the loss of the whole batch, and so counts with its share of that batch's weight."""
        assert self._first is not None
        total = self._total = self._first.weight
        with current.differentiating():
            completed = self.complete(self._first) if self.complete else self._first
            send = current.send_gradients(self.loss.of(completed) * scale)
        self._first = None
        del completed
        factor = 0.0 if total == 0 else 1.0
        factor *= float(weigh(torch.ones((), dtype=torch.float64, device="cpu")))
        send(factor)
        done = 0
        terms = []
        for micro_batch, result in current.results():
            share = micro_batch.samples / current.samples
            done += micro_batch.samples
            if done == current.samples and not current.has_further_passes:
                self._gradients.release()
            with current.differentiating():
                loss = self._score(micro_batch, result._replace(weight=None if total is None else total * share), sums)
                if not factor:
                    stop_nan(loss)
                self._gradients.backward(loss * (scale * factor * share))
            terms.append(loss.detach() * share)
            del result, loss
        return sum(terms[1:], terms[0])
