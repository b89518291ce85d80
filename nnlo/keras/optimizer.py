"""Steps with a Keras optimizer where one of torch's is expected, and applies a Keras model's constraints."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.adapter import WrappedOptimizer, is_keras
from nnlo.errors import OptionsError
from nnlo.keras.backend import import_keras, swap_values
from nnlo.keras.module import KerasModule
from nnlo.optim import FlatOptimizer, OptimizerSpec, ParameterGroup
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.scheduler_length import SchedulerLength


class CompiledOptimizer(WrappedOptimizer):
    """A user's Keras optimizer as a `get_optimizer`.

    Attributes:
        optimizer: The object; without a `LossScaleOptimizer`, since gradients arrive unscaled.
        stepped: The values of its variables after the last step in this process; empty before the first.
    """

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = getattr(optimizer, "inner_optimizer", optimizer)
        self.stepped: list[Tensor] = []

    def switch_on(self, settings: Mapping[str, Any]) -> None:
        """Take those of these settings that the object has as 0 or None, since they decide which state it builds."""
        if self.optimizer.built:
            return
        for name in settings.keys() & {"momentum", "weight_decay"}:
            if not getattr(self.optimizer, name, True):
                setattr(self.optimizer, name, float(settings[name]))

    def find_schedule_length(self) -> SchedulerLength | None:
        """When the rate's schedule ends; None if it states no end. In other schedules, decay_steps is a period."""
        schedules = import_keras().optimizers.schedules
        rate = read_settings(self.optimizer)["lr"]
        if type(rate) is schedules.CosineDecay:
            start = 0 if rate.warmup_target is None else int(rate.warmup_steps)
        elif type(rate) is schedules.PolynomialDecay and not rate.cycle:
            start = 0
        else:
            return None
        taken = int(self.optimizer.variables[0].numpy())  # unlike `iterations`, with those that only accumulate
        return SchedulerLength(type(rate).__name__, "decay_steps", int(rate.decay_steps), start, taken)

    def find_rate_schedule(self) -> Callable[[int], float] | None:
        """The rate after a number of further steps; None if the rate is a number."""
        rate = read_settings(self.optimizer)["lr"]
        if not is_keras(rate, "LearningRateSchedule"):
            return (lambda steps: float(rate())) if callable(rate) else None
        taken = self.optimizer.variables[0].value.detach().clone()
        return lambda steps: float(rate(taken + steps))

    def __call__(self, module: nn.Module) -> KerasOptimizer:
        if not isinstance(module, KerasModule):
            raise OptionsError("a Keras optimizer needs a Keras model: give an optimizer from torch.optim")
        if self.optimizer.use_ema:
            raise OptionsError("the Keras optimizer has use_ema: drop it, and give ema= instead")
        with module.bound() as model:
            if not self.optimizer.built:
                self.optimizer.build(model.trainable_variables)
        return KerasOptimizer(module, self)


class KerasOptimizer(torch.optim.Optimizer):
    """Calls a Keras optimizer on a module's variables, with a state of its own that starts as the object's.

    Its group has the object's settings that are numbers, with "lr" unless the rate is a schedule.
    """

    def __init__(self, module: KerasModule, compiled: CompiledOptimizer) -> None:
        self.compiled = compiled
        self._module = module
        self._names = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
        numbers = {name: value for name, value in read_settings(compiled.optimizer).items() if type(value) is float}
        super().__init__([module.get_parameter(name) for name in self._names], numbers)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Apply the gradients in `grad`; returns the loss of `closure`, if there is one."""
        loss = closure() if closure else None
        optimizer = self.compiled.optimizer
        group = self.param_groups[0]
        state = self.state[group["params"][0]]
        with self._module.bound(), torch.no_grad():
            if not state:  # its keys are part of the format of checkpoints
                for position, variable in enumerate(optimizer.variables):
                    state[str(position)] = variable._value.to(group["params"][0].device, copy=True)
            self.compiled.stepped = [state[str(position)] for position in range(len(state))]
            variables = [self._module.variables_by_name[name] for name in self._names]
            variables = [variable for variable in variables if variable._value.grad is not None]
            with swap_values(optimizer.variables, self.compiled.stepped):
                write_settings(optimizer, group)
                optimizer.apply([optimizer.scale_loss(variable._value.grad) for variable in variables], variables)
        return loss


def read_settings(optimizer: Any) -> dict[str, Any]:
    """The plain attributes of a Keras optimizer, and as "lr" its rate or its schedule."""
    plain = (bool, int, float, type(None))
    settings = {name: value for name, value in vars(optimizer).items() if type(value) in plain and name[0] != "_"}
    rate = optimizer._learning_rate
    return {"lr": float(rate.numpy()) if is_keras(rate, "Variable") else rate, **settings}


def write_settings(optimizer: Any, group: dict[str, Any]) -> None:
    """Give a Keras optimizer those numbers of a torch parameter group that it has."""
    for name, value in group.items():
        if name == "lr" or type(value) is type(vars(optimizer).get(name)) is float:
            setattr(optimizer, "learning_rate" if name == "lr" else name, value)


@dataclass(frozen=True)
class ConstrainedSpec(OptimizerSpec):
    """An optimizer that applies the constraints of a `KerasModule` after each step, as those of Keras do."""

    applies_constraints = True

    def build(self, vector: Tensor, groups: OptimizedModel | Sequence[ParameterGroup] = ()) -> FlatOptimizer:
        optimizer = super().build(vector, groups)
        if not isinstance(groups, OptimizedModel):
            return optimizer
        module = groups.module
        if not isinstance(module, KerasModule) or isinstance(optimizer.optimizer, KerasOptimizer):
            return optimizer
        slots = [slot for slot in groups.layout.parameters if slot.name in module.constraints]
        free_step = optimizer.step

        def step(vector: Tensor, *arguments: Any) -> None:
            free_step(vector, *arguments)
            for slot in slots:
                slot.view(vector).copy_(module.constrain(slot.name, slot.view(vector)))

        vars(optimizer).update(step=step, descend=lambda *_: False)
        return optimizer
