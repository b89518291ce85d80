"""Steps with a Keras optimizer where one of torch's is expected, and applies a Keras model's constraints."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar
from weakref import WeakSet

import torch
from torch import Tensor, nn

from nnlo.adapter import WrappedOptimizer, is_keras
from nnlo.errors import OptionsError
from nnlo.keras.backend import import_keras, swap_values
from nnlo.keras.module import KerasModule
from nnlo.optim import FlatOptimizer, OptimizerSpec, ParameterGroup
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.scheduler_length import SchedulerLength
from nnlo.runtime.memory import HUGE, zeros


class CompiledOptimizer(WrappedOptimizer):
    """A user's Keras optimizer as a `get_optimizer`.

    Attributes:
        optimizer: The object; without a `LossScaleOptimizer`, since gradients arrive unscaled.
        stepped: The values of its variables after the last step in this process; empty before the first.
    """

    in_use: ClassVar[WeakSet[CompiledOptimizer]] = WeakSet()

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = getattr(optimizer, "inner_optimizer", optimizer)
        self.stepped: list[Tensor] = []

    @classmethod
    def shared(cls, optimizer: Any) -> CompiledOptimizer:
        """The one wrapper that all roles of this process use, so that callbacks see the first worker's state."""
        new = cls(optimizer)
        wrapper = next((other for other in cls.in_use if other.optimizer is new.optimizer), new)
        cls.in_use.add(wrapper)
        return wrapper

    def keep_stepped(self) -> None:
        """Give the object's variables the values of `stepped`, if there are any, without a copy."""
        for variable, value in zip(self.optimizer.variables, self.stepped, strict=False):
            variable._value.data = value.detach().to(variable._value.device)

    def switch_on(self, settings: Mapping[str, Any]) -> None:
        """Take those of these settings that the object has as 0 or None, since they decide which state it builds."""
        if self.optimizer.built:
            return
        for part in list_parts(self.optimizer):
            for name in settings.keys() & {"momentum", "weight_decay"}:
                if not getattr(part, name, True):
                    setattr(part, name, float(settings[name]))

    def find_schedule_length(self) -> SchedulerLength | None:
        """When the rate's schedule ends; None if it states no end. In other schedules, decay_steps is a period."""
        schedules = import_keras().optimizers.schedules
        rate = self._read_first_rate()
        if type(rate) is schedules.CosineDecay:
            start = 0 if rate.warmup_target is None else int(rate.warmup_steps)
        elif type(rate) is schedules.PolynomialDecay and not rate.cycle:
            start = 0
        else:
            return None
        return SchedulerLength(type(rate).__name__, "decay_steps", int(rate.decay_steps), start, self.count_steps())

    def find_rate_schedule(self) -> Callable[[int], float] | None:
        """The rate after a number of further steps; None if the rate is a number."""
        rate = self._read_first_rate()
        if not is_keras(rate, "LearningRateSchedule"):
            return (lambda steps: float(rate())) if callable(rate) else None
        taken = self.optimizer.variables[0].value.detach().clone()
        return lambda steps: float(rate(taken + steps))

    def describe_rate_schedule(self) -> str | None:
        """The class of the rate's schedule, with the numbers in its attributes; None if the rate is a number."""
        rate = self._read_first_rate()
        if not is_keras(rate, "LearningRateSchedule"):
            return "a function as the rate" if callable(rate) else None
        settings = [f"{name}={value}" for name, value in vars(rate).items() if _is_numeric(value)]
        return f"{type(rate).__name__}({', '.join(settings)})"

    def _read_first_rate(self) -> Any:
        """The rate or the schedule that logs show: as with torch's optimizers, that of the first group."""
        return read_settings(list_parts(self.optimizer)[0])["lr"]

    def __call__(self, module: nn.Module) -> KerasOptimizer:
        if not isinstance(module, KerasModule):
            raise OptionsError("a Keras optimizer needs a Keras model: give an optimizer from torch.optim")
        module.note_optimizer(self.optimizer)
        with module.bound() as model:
            if not self.optimizer.built:
                self.optimizer.build(model.trainable_variables)
                _release_zeros(self.optimizer)
        if any(part.use_ema for part in list_parts(self.optimizer)):
            raise OptionsError("the Keras optimizer has use_ema: drop it, and give ema= instead")
        return KerasOptimizer(module, self)


def _release_zeros(optimizer: Any) -> None:
    """Move large variables that are zero to pages that take no memory until they are written.

    Steps use a state of their own, so the object's variables stay as they are until the training has ended.
    """
    for variable in optimizer.variables:
        value = variable._value
        if value.is_cpu and value.nbytes >= HUGE and not value.any():
            value.data = zeros(value.nbytes).view(value.dtype).view(value.shape)


class KerasOptimizer(torch.optim.Optimizer):
    """Calls a Keras optimizer on a module's variables, with a state of its own that starts as the object's.

    It has a group for each of `list_parts`, with that optimizer's `read_numbers`.
    """

    def __init__(self, module: KerasModule, compiled: CompiledOptimizer) -> None:
        self.compiled = compiled
        self._module = module
        self._names = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
        parts = list_parts(compiled.optimizer)
        groups = [{"params": self._list_parameters(part), **read_numbers(part)} for part in parts]
        super().__init__(groups, {})
        self.defaults = read_numbers(parts[0])  # afterwards, or the other groups would inherit them

    def _list_parameters(self, part: Any) -> list[Tensor]:
        names = self._names
        if part is not self.compiled.optimizer:
            own = {id(variable) for variable in part._trainable_variables}
            names = [name for name in names if id(self._module.variables_by_name[name]) in own]
        return [self._module.get_parameter(name) for name in names]

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Apply the gradients in `grad`; returns the loss of `closure`, if there is one."""
        loss = closure() if closure else None
        optimizer = self.compiled.optimizer
        first = self._module.get_parameter(self._names[0])
        state = self.state[first]
        with self._module.bound(), torch.no_grad():
            if not state:  # its keys are part of the format of checkpoints
                for position, variable in enumerate(optimizer.variables):
                    state[str(position)] = variable._value.to(first.device, copy=True)
            elif len(state) != len(optimizer.variables):
                _fit_rate_variable(optimizer, state)
            self.compiled.stepped = [state[str(position)] for position in range(len(state))]
            variables = [self._module.variables_by_name[name] for name in self._names]
            if not is_keras(optimizer, "MultiOptimizer"):  # which wants all variables; Keras warns of the unused ones
                variables = [variable for variable in variables if variable._value.grad is not None]
            gradients = [variable._value.grad for variable in variables]
            with swap_values(optimizer.variables, self.compiled.stepped):
                for part, group in zip(list_parts(optimizer), self.param_groups, strict=True):
                    write_settings(part, group)
                optimizer.apply([None if one is None else optimizer.scale_loss(one) for one in gradients], variables)
        return loss


def _fit_rate_variable(optimizer: Any, state: dict[str, Tensor]) -> None:
    """Adapt a restored state whose run had a schedule where the optimizer has a number, or the other way round.

    Only a number is among the variables, right after the count of steps. Raises OptionsError for other differences.
    """
    values = [state[str(position)] for position in range(len(state))]
    has_number = is_keras(optimizer._learning_rate, "Variable")
    if is_keras(optimizer, "MultiOptimizer") or len(optimizer.variables) - len(values) != (1 if has_number else -1):
        raise OptionsError("--restore: the saved optimizer had other variables: create the optimizer as before")
    if has_number:
        values.insert(1, optimizer._learning_rate._value.to(values[0].device, copy=True))
    else:
        del values[1]
    state.clear()
    state.update({str(position): value for position, value in enumerate(values)})


def _is_numeric(value: object) -> bool:
    return all(map(_is_numeric, value)) if isinstance(value, list | tuple) else isinstance(value, int | float)


def list_parts(optimizer: Any) -> list[Any]:
    """The optimizers that have the settings: the object itself, or those among which a `MultiOptimizer` divides.

    Once a `MultiOptimizer` is built, those of its optimizers that have got no variables are left out.
    """
    if not is_keras(optimizer, "MultiOptimizer"):
        return [optimizer]
    return [part for part in optimizer.optimizers if part.built or not optimizer.built]


def read_settings(optimizer: Any) -> dict[str, Any]:
    """The plain attributes of a Keras optimizer, and as "lr" its rate or its schedule."""
    plain = (bool, int, float, type(None))
    settings = {name: value for name, value in vars(optimizer).items() if type(value) in plain and name[0] != "_"}
    rate = optimizer._learning_rate
    return {"lr": float(rate.numpy()) if is_keras(rate, "Variable") else rate, **settings}


def read_numbers(optimizer: Any) -> dict[str, float]:
    """Those settings of a Keras optimizer that are floats; "lr" is among them unless the rate is a schedule."""
    return {name: value for name, value in read_settings(optimizer).items() if type(value) is float}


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
