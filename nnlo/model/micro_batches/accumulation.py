"""Weights the backward passes of a batch's micro-batches so that they add up to its gradient, in `fit` and in loops."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any, Protocol

import torch
from torch import Tensor

from nnlo.model.batch_step import StepResult, widen_16_bits
from nnlo.model.global_batch.backflow import stop_nan
from nnlo.model.micro_batches.passes import MicroBatch, MicroBatchPass
from nnlo.runtime.rng import RngState


class Learner(Protocol):
    """What `fit` and a custom loop each do in their own way: they record results, and hold the gradient."""

    def read_loss(self, result: StepResult) -> Tensor:
        """Return the loss of a result, without recording it."""

    def score(self, micro_batch: MicroBatch, result: StepResult) -> tuple[Tensor, float]:
        """Record a micro-batch's result. Return its loss, and what that is the mean over, such as samples or tokens."""

    def add_gradient(self, loss: Tensor, factor: Tensor | float) -> None:
        """Add `factor` times the gradient of `loss` to the batch's gradient."""

    def rescale(self, factor: Tensor | float) -> None:
        """Multiply the batch's gradient so far by `factor`. This is called at most once."""

    def begin_last(self) -> None:
        """Prepare for the batch's last forward and backward pass, after which the workers average the gradient."""


class Accumulation:
    """The gradient of one batch. Call `begin` on a pass that has started, and then `finish` with the loss's factor.

    Args:
        scale: The factor for the loss, as far as it is known already, such as the loss scale of float16.
        unit: The provisional sum of the weights, if it has to be the same on all workers.
        skips: Whether a micro-batch with the weight 0 may do without a backward pass.

    Attributes:
        weight: After `begin`, what the batch's loss is the mean over; None for the samples of a gathered loss.
    """

    def __init__(
        self, current: MicroBatchPass, learner: Learner, scale: float = 1.0, unit: float = 0.0, skips: bool = True
    ) -> None:
        self._pass = current
        self._learner = learner
        self._scale = scale
        self._unit = unit
        self._skips = skips
        self._losses: list[Tensor] = []
        self._weights: list[float] = []
        self._last: Tensor | None = None  # the loss whose backward pass is left for `finish`
        self.weight: float | None = None

    @property
    def loss(self) -> Tensor:
        """The mean of the micro-batches' losses so far, without a graph."""
        mean: Tensor = average(self._losses, self._weights)
        return mean

    def begin(self) -> Tensor:
        """Do all that needs no other worker's weight. Return a loss whose graph is that of the backward pass to come.

        A gathered loss is differentiated by its rows. Of a mean, all micro-batches but the last are differentiated:
        weights such as tokens are known only after that one's forward pass, so `unit` stands for their sum until then.
        """
        current = self._pass
        with RngState():
            if current.needs_row_gradients:
                loss, self.weight = current.differentiate_rows(self._learner.read_loss, self._scale)
                return loss.clone().requires_grad_()
            for micro_batch, result in current.results(self._learner.begin_last):
                loss, weight = self._score(micro_batch, result)
                if weight and not self._unit:
                    self._unit = weight * current.samples / micro_batch.samples
                if micro_batch is current.last:
                    self._last = loss
                elif weight or not self._skips:
                    self._differentiate(loss, weight and self._scale * weight / self._unit)
                del result, loss
        assert self._last is not None
        self.weight = sum(self._weights)
        return self.loss + torch.where(self._last.isfinite(), self._last - self._last.detach(), 0)

    def finish(self, factor: Tensor | float = 1.0, weight: float | None = None) -> None:
        """Complete the gradient of `factor` times the loss. `weight` replaces the attribute, as the divisor."""
        if isinstance(factor, Tensor) and factor.is_cpu:
            factor = float(factor)
        with RngState(), closing(self._pass):
            if self._pass.needs_row_gradients:
                self._add_gathered(0.0 if self.weight == 0 else factor)
                return
            assert self._last is not None
            weight = weight or sum(self._weights)
            last_weight = self._weights[-1]
            self._learner.rescale(factor * (self._unit / weight) if weight else 1.0)
            if last_weight or not self._skips:
                self._differentiate(self._last, last_weight and factor * (self._scale * last_weight / weight))
            self._last = None

    def _add_gathered(self, factor: Tensor | float) -> None:
        """Each micro-batch has the loss of the whole batch, and so counts with its share of the samples."""
        current = self._pass
        current.send_row_gradients(factor)
        begin_last = (lambda: None) if current.has_further_passes else self._learner.begin_last
        for micro_batch, result in current.results(begin_last):
            share = micro_batch.samples / current.samples
            if self.weight is not None:
                result = result._replace(weight=self.weight * share)
            loss, _ = self._score(micro_batch, result)
            self._weights[-1] = micro_batch.samples
            self._differentiate(loss, self._scale * factor * share)
            del result, loss
        for term in current.earlier_terms(self._learner.begin_last):
            self._differentiate(term, 1.0)

    def _score(self, micro_batch: MicroBatch, result: StepResult) -> tuple[Tensor, float]:
        with self._pass.differentiating():
            loss, weight = self._learner.score(micro_batch, result)
        self._losses.append(loss.detach())
        self._weights.append(weight)
        return loss, weight

    def _differentiate(self, loss: Tensor, factor: Tensor | float) -> None:
        if not (isinstance(factor, Tensor) or factor):  # a mean over nothing is NaN
            stop_nan(loss)
        with self._pass.differentiating():
            self._learner.add_gradient(loss, factor)


def average(values: Sequence[Any], weights: Sequence[float]) -> Any:
    """The weighted mean. A value without weight may be NaN; if all lack one, so is the mean."""
    total = sum(weights)
    if values[-1] is None or not total:
        return values[-1]
    # Sums of many 16-bit numbers would lose their small terms.
    terms = [widen_16_bits(value) * (weight / total) for value, weight in zip(values, weights, strict=True) if weight]
    return sum(terms[1:], terms[0])
