"""Runs a manual step on the weights of a flat vector."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import wraps
from typing import Any

from torch import Tensor, nn

from nnlo.model.losses import Loss
from nnlo.model.manual.averaging import averaging_by
from nnlo.model.manual.trial import TrialStep, with_loss
from nnlo.model.metrics import Metric
from nnlo.model.step.gradient_step import GradientStep
from nnlo.optim.optimizer_set import OptimizerSet
from nnlo.tensors.flat import FlatModel


class ManualStep:
    """Takes the place of a `BatchGradient`: a call changes the weights, and computes no flat gradient.

    As in a plain loop, gradients, `requires_grad` and the modes of submodules last from one batch to the next.

    The training step of `loss` is a `TrialStep`, and is given the `optimizers`.
    """

    def __init__(self, flat: FlatModel, optimizers: OptimizerSet, loss: Loss, metrics: Sequence[Metric]) -> None:
        trial = loss.step.training
        assert isinstance(trial, TrialStep)
        self._flat = flat
        self._module = flat.module

        @wraps(trial, assigned=(), updated=())  # what the set-up has found out about the step holds for this too
        def run(module: nn.Module, batch: Any) -> dict[str, Any]:
            with optimizers.follow_batch(), averaging_by(optimizers.average_now, optimizers.given):
                return with_loss(trial.function(module, batch, optimizers.given))

        step = replace(loss.step, training=run)
        self.step = GradientStep(self._module, loss.with_step(step), metrics, differentiate=lambda _: None)

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        """Run the step, and add to `sums`, float64 with an element for each of `sum_names`; returns its loss."""
        loss = self.step(x, y, sums, samples=samples)
        self._flat.store_parameters()
        return loss

    def state_dict(self) -> dict[str, Any]:
        """What the last batch has left for the next one. The keys are part of the file format."""
        parameters = list(self._module.parameters())
        return {
            "gradients": [None if parameter.grad is None else parameter.grad.to_dense() for parameter in parameters],
            "requires_grad": [parameter.requires_grad for parameter in parameters],
            "training": [part.training for part in self._module.modules()],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        saved = zip(self._module.parameters(), state["gradients"], state["requires_grad"], strict=True)
        for parameter, gradient, requires_grad in saved:
            parameter.requires_grad = requires_grad
            parameter.grad = None if gradient is None else gradient.to(parameter.device, copy=True)
        for part, training in zip(self._module.modules(), state["training"], strict=True):
            part.training = training

    def close(self) -> None:
        """Free the gradients."""
        self._module.zero_grad()
