"""Optimizers by name: torch's own classes, with torch's definitions, on a flat parameter vector.

A kernel is a direct call of one of torch's fused steps: the same arithmetic on the same state, without the overhead of
`Optimizer.step`, which is most of the time of a step on a small model. It needs the state that an ordinary step has
created. These functions of torch are private, so a kernel is used only after it has given the same bits as torch's own
step on a small example.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from numbers import Real
from typing import Any, TypeAlias

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.optim.clip import NO_CLIP, Clip
from nnlo.optim.groups import GROUPS_SOURCE, ParameterGroup
from nnlo.options import flag_of, to_python_number
from nnlo.registry import Registry
from nnlo.runtime.scoped import skip_compiler_import
from nnlo.tensors.fused import run_fused

#: `x` <- Opt(x, gradient), given torch's state of the parameter and torch's settings of its group.
Kernel: TypeAlias = "Callable[[Tensor, Tensor, dict[str, Any], dict[str, Any]], None]"


def _sgd_kernel(x: Tensor, gradient: Tensor, state: dict[str, Any], group: dict[str, Any]) -> None:
    torch._fused_sgd_(
        [x],
        [gradient],
        [state["momentum_buffer"]] if group["momentum"] else [],
        weight_decay=group["weight_decay"],
        momentum=group["momentum"],
        lr=group["lr"],
        dampening=group["dampening"],
        nesterov=group["nesterov"],
        maximize=False,
        is_first_step=False,
    )


def _adam_kernel(
    x: Tensor, gradient: Tensor, state: dict[str, Any], group: dict[str, Any], decoupled: bool = False
) -> None:
    state["step"] += 1
    # Before torch 2.7, only the class tells whether the weight decay is decoupled.
    step = torch._fused_adamw_ if group.get("decoupled_weight_decay", decoupled) else torch._fused_adam_
    step(
        [x],
        [gradient],
        [state["exp_avg"]],
        [state["exp_avg_sq"]],
        [state["max_exp_avg_sq"]] if group["amsgrad"] else [],
        [state["step"]],
        amsgrad=group["amsgrad"],
        lr=group["lr"],
        beta1=group["betas"][0],
        beta2=group["betas"][1],
        weight_decay=group["weight_decay"],
        eps=group["eps"],
        maximize=False,
    )


KERNELS: Mapping[type[torch.optim.Optimizer], Kernel] = {
    torch.optim.SGD: _sgd_kernel,
    torch.optim.Adam: _adam_kernel,
    torch.optim.AdamW: partial(_adam_kernel, decoupled=True),
}


#: Arguments that say how torch runs a step; users cannot set them.
_INTERNAL_ARGUMENTS = {"params", "foreach", "fused", "capturable", "differentiable", "maximize"}
SETTING_ALIASES = {"learning_rate": "lr", "epsilon": "eps"}
#: Only these types are fused: torch 2.13's fused SGD on the CPU leaves most elements of narrower vectors unchanged.
FUSED_TYPES = (torch.float32, torch.float64)
#: Settings that have a command-line flag of their own.
SETTINGS_WITH_FLAG = {"lr", "momentum", "weight_decay"}


@dataclass(frozen=True)
class OptimizerKind:
    """An entry in the registry: torch's class, the settings that the name implies, and defaults."""

    torch_class: type[torch.optim.Optimizer]
    fixed: Mapping[str, Any] = field(default_factory=dict)
    defaults: Mapping[str, Any] = field(default_factory=dict)

    @cached_property
    def arguments(self) -> Mapping[str, Any]:
        """The arguments of torch's class, and its defaults for them."""
        known = inspect.signature(self.torch_class.__init__).parameters
        return {name: parameter.default for name, parameter in known.items()}

    def parameters(self) -> list[str]:
        """The keywords that a user may set."""
        return [name for name in self.arguments if name not in _INTERNAL_ARGUMENTS | {"self", *self.fixed}]

    @cached_property
    def has_fused(self) -> bool:
        """Whether this version of torch has a fused step for this class on the CPU."""
        known = self.torch_class in (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.Adagrad)
        return known and self._try_fused_steps(None) is not None

    @cached_property
    def kernel(self) -> Kernel | None:
        """The direct call of the fused step; None unless it does what the public `step()` of this torch does."""
        kernel = KERNELS.get(self.torch_class)
        result = self._try_fused_steps(kernel) if kernel else None
        return kernel if result is not None and result == self._try_fused_steps(None) else None

    @skip_compiler_import()
    def _try_fused_steps(self, kernel: Kernel | None) -> list[float] | None:
        """A small vector after three fused steps, by `kernel` or by torch's class; None if they fail."""
        vector = torch.linspace(-1, 2, 19, dtype=torch.float32, device="cpu")
        part = ParameterSlice(torch.nn.Parameter(vector), 0, 0, len(vector), is_whole=True)
        settings: dict[str, Any] = {**self.defaults, **self.fixed, "lr": 0.1, "weight_decay": 0.1, "fused": True}
        try:
            optimizer = FlatOptimizer(self.torch_class([part.parameter], **settings), [part], NO_CLIP, kernel)
            for _ in range(3):
                optimizer.step(vector, vector.square())
        except (AttributeError, LookupError, RuntimeError, TypeError):
            return None
        return vector.tolist()


OPTIMIZERS: Registry[OptimizerKind] = Registry("optimizer")
OPTIMIZERS.register("sgd", OptimizerKind(torch.optim.SGD, defaults={"lr": 0.01}))
OPTIMIZERS.register("momentum", OptimizerKind(torch.optim.SGD, defaults={"lr": 0.01, "momentum": 0.9}))
OPTIMIZERS.register(
    "nesterov", OptimizerKind(torch.optim.SGD, fixed={"nesterov": True}, defaults={"lr": 0.01, "momentum": 0.9})
)
OPTIMIZERS.register("adam", OptimizerKind(torch.optim.Adam))
OPTIMIZERS.register("adamw", OptimizerKind(torch.optim.AdamW))
OPTIMIZERS.register("rmsprop", OptimizerKind(torch.optim.RMSprop))
OPTIMIZERS.register("adadelta", OptimizerKind(torch.optim.Adadelta))
OPTIMIZERS.register("adagrad", OptimizerKind(torch.optim.Adagrad))


@dataclass(frozen=True)
class OptimizerSpec:
    """The name and settings of an optimizer, checked; `build` creates one for a vector."""

    name: str
    settings: Mapping[str, Any]
    fused: bool = True
    clip: Clip = NO_CLIP

    @classmethod
    def of(cls, name: str, settings: Mapping[str, Any], fused: bool = True, clip: Clip = NO_CLIP) -> OptimizerSpec:
        """Check an optimizer's name and settings.

        Args:
            name: a name in OPTIMIZERS, in any case.
            settings: arguments of torch's class: `lr` or `learning_rate`, `momentum`, ...
            fused: whether to use torch's fused step where there is one.
            clip: the clipping before each step.

        Raises:
            OptionsError: for an unknown name, or an unknown or invalid setting.
        """
        name = OPTIMIZERS.canonical(name.lower())
        spec = cls(name, {**OPTIMIZERS[name].defaults, **_normalize_settings(name, settings)}, fused, clip)
        spec.build(torch.zeros(1))
        return spec

    @skip_compiler_import()
    def build(self, vector: Tensor, groups: Sequence[ParameterGroup] = ()) -> FlatOptimizer:
        """An optimizer for `vector`, shape (n,); `groups`, if there are any, cover all of it. Raises OptionsError."""
        kind = OPTIMIZERS[self.name]
        fused = self.fused and vector.dtype in FUSED_TYPES and kind.has_fused
        implementation: dict[str, Any] = {"fused": True} if fused else {"foreach": False}
        parts, param_groups = _make_param_groups(self.name, vector, groups)
        try:
            optimizer = kind.torch_class(param_groups, **kind.fixed, **self.settings, **implementation)
        except (ValueError, TypeError, LookupError, OverflowError) as error:
            where = f" ({GROUPS_SOURCE})" if groups else ""
            raise OptionsError(f"optimizer '{self.name}'{where}: {str(error).splitlines()[0]}") from None
        return FlatOptimizer(optimizer, parts, self.clip, kind.kernel if fused else None)


def _normalize_settings(name: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Settings of the optimizer `name` by torch's names. Raises OptionsError for those that it does not have."""
    known = OPTIMIZERS[name].parameters()
    for alias, setting in SETTING_ALIASES.items():
        if {alias, setting} <= settings.keys():
            raise OptionsError(f"optimizer '{name}': '{setting}' and '{alias}' are the same: give one of them")
    for key, value in settings.items():
        if isinstance(value, float) and not math.isfinite(value):
            raise OptionsError(f"optimizer '{name}': {key} must be a finite number, not {value}")
    renamed = {SETTING_ALIASES.get(key, key): to_python_number(value) for key, value in settings.items()}
    if unknown := sorted(set(renamed) - set(known)):
        flag = f" ({flag_of(unknown[0])})" if unknown[0] in SETTINGS_WITH_FLAG else ""
        raise OptionsError(f"optimizer '{name}' has no setting '{unknown[0]}'{flag}: it has {', '.join(known)}")
    _check_numbers(name, renamed)
    return renamed


def _check_numbers(name: str, settings: Mapping[str, Any]) -> None:
    """Raises OptionsError for a value that is no number if torch's default is one."""
    defaults = OPTIMIZERS[name].arguments
    for key, value in settings.items():
        if _is_number(defaults[key]) and not _is_number(value):
            raise OptionsError(f"optimizer '{name}': {key} must be a number, not {value!r}")


def _is_number(value: object) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)


@dataclass(frozen=True)
class ParameterSlice:
    """The range [start, stop) of a flat vector that torch sees as one parameter, and the number of its group.

    `is_whole` says that the range is the whole vector, which saves slicing it in each step.
    """

    parameter: torch.nn.Parameter
    group: int
    start: int
    stop: int
    is_whole: bool

    def view(self, vector: Tensor) -> Tensor:
        return vector if self.is_whole else vector[self.start : self.stop]


def _make_param_groups(
    name: str, vector: Tensor, groups: Sequence[ParameterGroup]
) -> tuple[list[ParameterSlice], list[dict[str, Any]]]:
    """The slices of the vector, and its parameter groups in torch's format."""
    parts: list[ParameterSlice] = []
    param_groups: list[dict[str, Any]] = []
    for index, group in enumerate(groups or [ParameterGroup({}, ((0, len(vector)),))]):
        group_slices = [
            ParameterSlice(torch.nn.Parameter(vector[start:stop]), index, start, stop, stop - start == len(vector))
            for start, stop in group.runs
        ]
        param_groups.append(
            {"params": [part.parameter for part in group_slices], **_normalize_settings(name, group.settings)}
        )
        parts += group_slices
    return parts, param_groups


class FlatOptimizer:
    """A torch optimizer that owns no weights: each step is given the vector that it updates in place.

    `scale` sets the learning rates to a multiple of the initial ones, for a schedule; `factor` is the current multiple.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        parts: Sequence[ParameterSlice],
        clip: Clip,
        kernel: Kernel | None = None,
    ) -> None:
        self.optimizer = optimizer
        self._slices = tuple(parts)
        self._clip = clip
        self._kernel = kernel
        self._has_state = False
        self._initial_rates = [group["lr"] for group in optimizer.param_groups]
        self.factor = 1.0
        # torch wraps step() for hooks, profiler and compiler: that loads the compiler and doubles a small step's time.
        self._unwrapped_step = inspect.unwrap(type(optimizer).step)

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        """`vector` <- Opt(vector, gradient), both of shape (n,); clipping overwrites `gradient`."""
        self._clip(gradient)
        if self._kernel and self._has_state:
            groups = self.optimizer.param_groups
            state = self.optimizer.state
            for part in self._slices:
                self._kernel(part.view(vector), part.view(gradient), state[part.parameter], groups[part.group])
        else:
            self._torch_step(vector, gradient)

    def descend(self, vector: Tensor, gradient: Tensor) -> bool:
        """The same step for a gradient of small integers, in one pass; False if that is not possible.

        It is for plain SGD: x <- x - lr g.
        """
        groups = self.optimizer.param_groups
        plain = self._kernel is _sgd_kernel and self._has_state and self._clip == NO_CLIP
        if not plain or any(group["momentum"] or group["weight_decay"] for group in groups):
            return False
        pieces = [(part.view(vector), part.view(gradient), groups[part.group]["lr"]) for part in self._slices]
        return all(run_fused("descend", piece, rate) for *piece, rate in pieces)

    def _torch_step(self, vector: Tensor, gradient: Tensor) -> None:
        """Take the step with torch's own code, which also creates the state."""
        for part in self._slices:
            part.parameter.data = part.view(vector)
            part.parameter.grad = part.view(gradient)
        with torch.no_grad():
            self._unwrapped_step(self.optimizer)
        for part in self._slices:
            part.parameter.grad = None
        self._has_state = True

    def begin(self) -> None:
        """Create the state now if there is none. This changes results only for SGD with dampening."""
        self._has_state = True
        if self.optimizer.state:
            return
        widest = max(part.stop - part.start for part in self._slices)
        zeros = torch.zeros(widest, dtype=self._slices[0].parameter.dtype)
        originals = [part.parameter.data for part in self._slices]
        for part in self._slices:
            part.parameter.data = part.parameter.grad = zeros[: part.stop - part.start]
        with torch.no_grad():
            self._unwrapped_step(self.optimizer)
        for part, data in zip(self._slices, originals, strict=True):
            part.parameter.data = data
            part.parameter.grad = None
            for value in self.optimizer.state[part.parameter].values():
                if isinstance(value, Tensor):
                    value.zero_()

    def reset(self) -> None:
        """Clear the optimizer's state; the learning rate stays."""
        self.optimizer.state.clear()
        if isinstance(self.optimizer, torch.optim.Adagrad):  # in torch 2.6, only its constructor creates the state
            groups = [dict(group) for group in self.optimizer.param_groups]
            self.optimizer.state.update(torch.optim.Adagrad(groups, **self.optimizer.defaults).state)
        self._has_state = False

    def scale(self, factor: float) -> None:
        """Set the learning rate of each group to `factor` times its initial one."""
        if factor != self.factor:
            self._set_rates(factor)

    def _set_rates(self, factor: float) -> None:
        self.factor = factor
        for group, rate in zip(self.optimizer.param_groups, self._initial_rates, strict=True):
            group["lr"] = rate * factor

    @property
    def lr(self) -> float:
        """The current learning rate; that of the first group if there are several."""
        return float(self.optimizer.param_groups[0]["lr"])

    @skip_compiler_import()
    def state_dict(self) -> dict[str, Any]:
        return {**self.optimizer.state_dict(), "factor": self.factor}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load those tensors of `state` that this optimizer has too; its settings stay as they are."""
        if state["state"]:
            self.begin()
        for index, part in enumerate(self._slices):
            current = self.optimizer.state.get(part.parameter, {})
            saved = state["state"].get(index, {})
            for name in current.keys() & saved.keys():
                if isinstance(current[name], Tensor) and isinstance(saved[name], Tensor):
                    current[name].copy_(saved[name])
        self._set_rates(state["factor"])
