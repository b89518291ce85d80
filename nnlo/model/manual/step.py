"""Runs a manual step on the weights of a flat vector, in their own memory or on a GPU."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.losses import Loss
from nnlo.model.manual.trial import TrialStep, with_loss
from nnlo.model.metrics import Metric
from nnlo.model.replica import Replica
from nnlo.model.step import GradientStep
from nnlo.optim.optimizer_set import OptimizerSet
from nnlo.tensors.flat import FlatModel
from nnlo.tensors.named import as_real, named_tensors


class ManualStep:
    """Takes the place of a `BatchGradient`: a call changes the weights, and computes no flat gradient.

    As in a plain loop, gradients, `requires_grad` and the modes of submodules last from one batch to the next.

    Args:
        flat: the model with its weights.
        replica: its copy on a GPU, which `optimizers` are then made for.
        optimizers: what the step is given.
        loss: the loss, whose training step is a `TrialStep`.
        metrics: the metrics that are summed along with it.
    """

    def __init__(
        self, flat: FlatModel, replica: Replica | None, optimizers: OptimizerSet, loss: Loss, metrics: Sequence[Metric]
    ) -> None:
        trial = loss.step.training
        assert isinstance(trial, TrialStep)
        self._flat = flat
        self._replica = replica
        self._module = replica.module if replica else flat.module
        self._views = [
            (flat.module.get_parameter(slot.name), slot.view(flat.vector)) for slot in flat.layout.parameters
        ]

        def run(module: nn.Module, batch: Any) -> dict[str, Any]:
            return with_loss(trial.function(module, batch, optimizers.given))

        step = replace(loss.step, training=run)
        self._step = GradientStep(self._module, loss.with_step(step), metrics, differentiate=lambda _: None)

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        """Run the step, and add to `sums`, float64 with an element for each of `sum_names`; returns its loss."""
        if self._replica is None:
            loss = self._step(x, y, sums, samples=samples)
        else:
            self._copy_state(self._flat.module, self._module)
            loss = self._step(self._replica.moved(x), self._replica.moved(y), sums, samples=samples)
            self._copy_state(self._module, self._flat.module)
        for parameter, view in self._views:
            if parameter.data_ptr() != view.data_ptr():  # it has another type, or the step has assigned to `data`
                view.copy_(as_real(parameter.detach()))
                if parameter.dtype == view.dtype:
                    parameter.data = view
        return loss

    @torch.no_grad()
    def _copy_state(self, source: nn.Module, target: nn.Module) -> None:
        layout = self._flat.layout
        sources = named_tensors(source)
        targets = named_tensors(target)
        for slot in (*layout.parameters, *layout.buffers, *layout.counters):
            if targets[slot.name].shape == sources[slot.name].shape:
                targets[slot.name].copy_(sources[slot.name])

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
