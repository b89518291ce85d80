"""A Keras optimizer as one of torch's, and optimizers that apply a Keras model's constraints."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.model.keras.backend import import_keras, is_keras
from nnlo.model.keras.module import KerasModule
from nnlo.optim import FlatOptimizer, OptimizerSpec, ParameterGroup
from nnlo.optim.groups import ModelGroups


class KerasOptimizer(torch.optim.Optimizer):
    """Steps a model's parameters with a new Keras optimizer that has the settings of `template`.

    Its group has an "lr" unless the rate is one of Keras' schedules.

    Raises:
        OptionsError: For settings that would be lost.
    """

    def __init__(self, model: nn.Module, template: Any) -> None:
        if is_keras(template, "LossScaleOptimizer") or template.use_ema:
            raise OptionsError("the Keras optimizer scales the loss or has use_ema: give amp='fp16' or ema= instead")
        if getattr(template, "_exclude_from_weight_decay", 0) or getattr(
            template, "_exclude_from_weight_decay_pattern", 0
        ):
            raise OptionsError("the Keras optimizer excludes weights from decay: give torch's, with parameter groups")
        self._keras = import_keras()
        config = template.get_config()
        rate = config["learning_rate"]
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        super().__init__(parameters, {"lr": rate} if isinstance(rate, float) else {})
        with self._keras.device("cpu"):
            self._optimizer = type(template).from_config(config)
            self._variables = [self._keras.Variable(parameter.detach()) for parameter in parameters]
            self._optimizer.build(self._variables)

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Apply the gradients in `grad`."""
        group = self.param_groups[0]
        state = self.state[group["params"][0]]
        for position, variable in enumerate(self._optimizer.variables):  # loading a checkpoint replaces the tensors
            variable._value = state.setdefault(str(position), variable._value.detach())
        for variable, parameter in zip(self._variables, group["params"], strict=True):
            variable._value = parameter
        pairs = [(variable._value.grad, variable) for variable in self._variables if variable._value.grad is not None]
        with torch.no_grad(), self._keras.device("cpu"):
            if "lr" in group:
                self._optimizer.learning_rate = group["lr"]
            if pairs:
                self._optimizer.apply_gradients(pairs)


@dataclass(frozen=True)
class ConstrainedSpec(OptimizerSpec):
    """An optimizer that applies the constraints of a `KerasModule` after each step, as those of Keras do."""

    def build(self, vector: Tensor, groups: Sequence[ParameterGroup] = ()) -> FlatOptimizer:
        optimizer = super().build(vector, groups)
        if not isinstance(groups, ModelGroups) or not isinstance(module := groups.module, KerasModule):
            return optimizer
        slots = [slot for slot in groups.layout.parameters if slot.name in module.constraints]
        free_step = optimizer.step

        def step(vector: Tensor, *arguments: Any) -> None:
            free_step(vector, *arguments)
            for slot in slots:
                slot.view(vector).copy_(module.constrain(slot.name, slot.view(vector)))

        vars(optimizer).update(step=step, descend=lambda *_: False)
        return optimizer
