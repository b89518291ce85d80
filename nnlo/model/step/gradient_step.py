"""The forward and the backward pass of one training batch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.batch_step import BatchWeight, Criterion, StepResult, check_same_entries
from nnlo.model.global_batch.same_random import restart_step
from nnlo.model.losses import Loss, get_loss
from nnlo.model.metrics import Metric, batch_metrics
from nnlo.model.step.label_check import check_labels_on_host
from nnlo.model.step.sums import add_numbers, add_sums, find_batch_weight
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.observer import Observer


class GradientStep:
    """Forward and backward of one batch; the gradient of its mean loss is ADDED to each parameter's `.grad`.

    The caller has to zero the gradients.

    Args:
        loss: the loss, with the step that runs the model.
        amp: the 16-bit type for mixed precision; the loss is computed in full precision even then.
        differentiate: runs the backward pass of a loss.

    Attributes:
        complete: turns the result of a forward pass into the final result, as by joining other workers' rows.
        weigh: gets the loss of a batch, once `batch_weight` is known, and returns what is to be differentiated.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Loss,
        metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None,
        differentiate: Callable[[Tensor], None] = torch.autograd.backward,
    ) -> None:
        self.module = module
        self.loss = get_loss(loss)
        self.metrics = batch_metrics(metrics)
        self._amp = amp
        self._differentiate = differentiate
        self._device = next(module.parameters()).device.type
        self._weight: float | None = None
        self._weighted_sums: Tensor | None = None
        self._started: StepResult | None = None
        self.complete: Callable[[StepResult], StepResult] | None = None
        self.weigh: Callable[[Tensor], Tensor] | None = None
        self.is_in_forward = False

    @property
    def batch_weight(self) -> float | None:
        """From the start of a backward pass, the weight of its batch in means; None if the samples are the weight.

        This waits for the device if only the device knows the weight.
        """
        if self._weight is None and self._weighted_sums is not None:
            self._weight = float(self._weighted_sums[len(self._weighted_sums) // 2])
        return self._weight

    @property
    def divisor(self) -> float | None:
        """What the total of the batch's losses was divided by for the backward pass.

        The divisor is `batch_weight`. It is 1 if the batch has the weight 0, but its losses still have a total.
        """
        return self._divisor_for(self.batch_weight)

    def _divisor_for(self, weight: float | None) -> float | None:
        is_total = weight == 0 and self._weighted_sums is not None and self.loss.has_weightless_terms
        return 1.0 if is_total else weight

    def start(self, x: Any, y: Any, samples: int | None = None) -> StepResult:
        """Run the forward pass of a batch. If this is called ahead, the next `__call__` goes on from its result."""
        if not self.module.training:
            self.module.train()
        self._started = self._forward(x, y)
        return self._started

    def abandon(self) -> None:
        """Free the graph of the forward pass that `start` has run."""
        self._started = None

    def __call__(
        self, x: Any, y: Any, sums: Tensor | None = None, scale: float = 1.0, samples: int | None = None
    ) -> Tensor:
        """Add `scale` times the gradient, and add [loss * N, sum of each metric] to `sums`; returns the loss.

        The default step does not wait for the device. `sums` is float64 on the module's device, or None; a weighted
        loss and a user's step have further sums, see `sum_names`. `samples` is N, if the caller knows it.
        """
        self._weight = self._weighted_sums = None
        result = self._started or self.start(x, y)
        self._started = None
        if self.complete:
            result = self.complete(result)
        return self._score(result, x, y, sums, samples, scale).detach()

    def _score(
        self, result: StepResult, x: Any, y: Any, sums: Tensor | None, samples: int | None, scale: float | None
    ) -> Tensor:
        """Add a result to `sums`, and return its loss. If `scale` is None, the backward pass is left to the caller."""
        if sums is not None and result.state is not None:
            sums[-len(result.state) :].add_(result.state)
            sums = sums[: -len(result.state)]
        if self._device != "cpu":
            check_labels_on_host(result, self.loss, self.metrics)
        if sums is not None and result.loss is None and isinstance(self.loss, WeightedLoss):
            value, totals = self.loss.measure_result(result, self.metrics)
            self._weighted_sums = totals
            if self._device != "cpu":
                self._weight = self.loss.weigh_on_host(result.labels)
            if scale is not None:
                self._differentiate((self.weigh(value) if self.weigh else value) * scale)
            sums.add_(totals)
            return value
        if result.weight is None and self.loss.step.weight is BatchWeight.DIVISOR:  # this batch has another loss
            count = find_batch_weight(result, x, y, samples)
            result = result._replace(weight=count, counted=count)
        self._weight = result.weight
        value = self._backward(result, scale)
        if sums is not None:
            step = self.loss.step
            if step.training:
                check_same_entries(result, step.names, step.weight is BatchWeight.GIVEN)
            weight = find_batch_weight(result, x, y, samples)
            add_sums(sums, value, result, self.metrics, weight)
            counted = weight if result.counted is None else result.counted
            if step.names and weight and counted:
                add_numbers(sums[1 + len(self.metrics) :], result, step.names, step.summed_numbers, counted)
            if result.weight is not None:
                weights = sums[len(sums) // 2 :]  # of the loss, and then of the metrics and numbers
                if counted == weight or not weight:
                    weights.add_(weight)
                else:
                    weights[0].add_(weight)
                    weights[1:].add_(counted)
        return value

    def backward(self, x: Any, y: Any, scale: float = 1.0) -> tuple[Any, Tensor]:
        """Add `scale` times the gradient; returns the module's output and the loss. Only a first micro-batch runs."""
        if self.loss.step.micro_batching:
            x, y, _ = self.loss.step.micro_batching.cut(x, y, None)[0]
        result = self._forward(x, y)
        return result.output, self._backward(result, scale)

    def _backward(self, result: StepResult, scale: float | None) -> Tensor:
        value = self.loss.of(result)
        if Observer.current:
            Observer.current.see_loss(value, result.weight, is_of_fit=result.loss is None)
        if scale is not None:
            weighed = self.weigh(value) if self.weigh else value
            self._differentiate(weighed if scale == 1.0 else weighed * scale)
        return value

    def _forward(self, x: Any, y: Any) -> StepResult:
        step = self.loss.step
        restart_step()
        self.is_in_forward = True
        try:
            if self._amp is None:
                result = step(self.module, x, y)
            else:
                with torch.autocast(self._device, self._amp):
                    result = step(self.module, x, y).widen(needs_output=bool(self.metrics))
        finally:
            self.is_in_forward = False
        if not (step.adds_parts and step.defers_loss):
            return result
        own = self.loss.of(result._replace(penalty=None))
        return result._replace(loss=None, criterion=Criterion(torch.sum, (own.reshape(1),)))
