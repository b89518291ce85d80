"""Optimizers by name: torch's own classes, with torch's definitions, on a flat parameter vector.

Direct calls of torch's fused steps: the same arithmetic on the same state, without torch's overhead around them.

On 1e4 elements, that overhead is 73 of the 86 us of a step of Adam. A kernel needs the state that an ordinary torch
step has created. These functions of torch are private, so a kernel is used only after it has given the same bits as
torch's own step on a small example (flat_optimizer.py).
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
from nnlo.optim.groups import WHERE, Group
from nnlo.options import flag_of, unboxed
from nnlo.registry import Registry
from nnlo.runtime.scoped import skip_compiler_import
from nnlo.tensors.fused import fused

#: `x` <- Opt(x, gradient), given torch's state of the parameter and torch's settings of its group.
Kernel: TypeAlias = "Callable[[Tensor, Tensor, dict[str, Any], dict[str, Any]], None]"


def sgd(x: Tensor, gradient: Tensor, state: dict[str, Any], group: dict[str, Any]) -> None:
    torch._fused_sgd_(
        [x], [gradient], [state["momentum_buffer"]] if group["momentum"] else [],
        weight_decay=group["weight_decay"], momentum=group["momentum"], lr=group["lr"], dampening=group["dampening"],
        nesterov=group["nesterov"], maximize=False, is_first_step=False,
    )  # fmt: skip


def adam(x: Tensor, gradient: Tensor, state: dict[str, Any], group: dict[str, Any], decoupled: bool = False) -> None:
    state["step"] += 1
    # Before torch 2.7, only the class tells whether the weight decay is decoupled.
    step = torch._fused_adamw_ if group.get("decoupled_weight_decay", decoupled) else torch._fused_adam_
    step(
        [x], [gradient], [state["exp_avg"]], [state["exp_avg_sq"]],
        [state["max_exp_avg_sq"]] if group["amsgrad"] else [], [state["step"]],
        amsgrad=group["amsgrad"], lr=group["lr"], beta1=group["betas"][0], beta2=group["betas"][1],
        weight_decay=group["weight_decay"], eps=group["eps"], maximize=False,
    )  # fmt: skip


KERNELS: Mapping[type[torch.optim.Optimizer], Kernel] = {
    torch.optim.SGD: sgd, torch.optim.Adam: adam, torch.optim.AdamW: partial(adam, decoupled=True),
}  # fmt: skip


#: Arguments that say how torch runs a step; users cannot set them.
INTERNAL = {"params", "foreach", "fused", "capturable", "differentiable", "maximize"}
ALIASES = {"learning_rate": "lr", "epsilon": "eps"}
#: Only these are fused: torch 2.13's fused SGD on the CPU leaves most elements of narrower vectors unchanged.
FUSED_TYPES = (torch.float32, torch.float64)
#: Settings that have a command-line flag of their own.
WITH_FLAG = {"lr", "momentum", "weight_decay"}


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
        return [name for name in self.arguments if name not in INTERNAL | {"self", *self.fixed}]

    @cached_property
    def has_fused(self) -> bool:
        """Whether this version of torch has a fused step for this class on the CPU."""
        known = self.torch_class in (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.Adagrad)
        return known and self._try_fused_steps(None) is not None

    @cached_property
    def kernel(self) -> Kernel | None:
        """The direct call of the fused step; None unless it does what the public `step()` of this torch does."""
        kernel = KERNELS.get(self.torch_class)
        found = self._try_fused_steps(kernel) if kernel else None
        return kernel if found is not None and found == self._try_fused_steps(None) else None

    @skip_compiler_import()
    def _try_fused_steps(self, kernel: Kernel | None) -> list[float] | None:
        """A small vector after three fused steps, by `kernel` or by torch's class; None if they fail."""
        vector = torch.linspace(-1, 2, 19, dtype=torch.float32, device="cpu")
        part = Part(torch.nn.Parameter(vector), 0, 0, len(vector), whole=True)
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
        """Check name and settings (`lr` or `learning_rate`, `momentum`, ...); raises OptionsError."""
        name = OPTIMIZERS.canonical(name.lower())
        spec = cls(name, {**OPTIMIZERS[name].defaults, **checked_settings(name, settings)}, fused, clip)
        spec.build(torch.zeros(1))
        return spec

    @skip_compiler_import()
    def build(self, vector: Tensor, groups: Sequence[Group] = ()) -> FlatOptimizer:
        """An optimizer for `vector`, shape (n,); `groups`, if there are any, cover all of it. Raises OptionsError."""
        kind = OPTIMIZERS[self.name]
        fused = self.fused and vector.dtype in FUSED_TYPES and kind.has_fused
        how: dict[str, Any] = {"fused": True} if fused else {"foreach": False}
        parts, described = laid_out(self.name, vector, groups)
        try:
            optimizer = kind.torch_class(described, **kind.fixed, **self.settings, **how)
        except (ValueError, TypeError, LookupError, OverflowError) as error:
            where = f" ({WHERE})" if groups else ""
            raise OptionsError(f"optimizer '{self.name}'{where}: {str(error).splitlines()[0]}") from None
        return FlatOptimizer(optimizer, parts, self.clip, kind.kernel if fused else None)


def checked_settings(name: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Settings of the optimizer `name` by torch's names. Raises OptionsError for those that it does not have."""
    known = OPTIMIZERS[name].parameters()
    for alias, setting in ALIASES.items():
        if {alias, setting} <= settings.keys():
            raise OptionsError(f"optimizer '{name}': '{setting}' and '{alias}' are the same: give one of them")
    for key, value in settings.items():
        if isinstance(value, float) and not math.isfinite(value):
            raise OptionsError(f"optimizer '{name}': {key} must be a finite number, not {value}")
    renamed = {ALIASES.get(key, key): unboxed(value) for key, value in settings.items()}
    if unknown := sorted(set(renamed) - set(known)):
        flag = f" ({flag_of(unknown[0])})" if unknown[0] in WITH_FLAG else ""
        raise OptionsError(f"optimizer '{name}' has no setting '{unknown[0]}'{flag}: it has {', '.join(known)}")
    check_numbers(name, renamed)
    return renamed


def check_numbers(name: str, settings: Mapping[str, Any]) -> None:
    """Raises OptionsError for a value that is no number if torch's default is one."""
    defaults = OPTIMIZERS[name].arguments
    for key, value in settings.items():
        if is_number(defaults[key]) and not is_number(value):
            raise OptionsError(f"optimizer '{name}': {key} must be a number, not {value!r}")


def is_number(value: object) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)


@dataclass(frozen=True)
class Part:
    """The range [start, stop) of a flat vector that torch sees as one parameter, and the number of its group.

    `whole`: it is the whole vector.
    """

    parameter: torch.nn.Parameter
    group: int
    start: int
    stop: int
    whole: bool

    def of(self, vector: Tensor) -> Tensor:
        return vector if self.whole else vector[self.start : self.stop]


def laid_out(name: str, vector: Tensor, groups: Sequence[Group]) -> tuple[list[Part], list[dict[str, Any]]]:
    """The parts of the vector, and its parameter groups in torch's format."""
    parts: list[Part] = []
    described: list[dict[str, Any]] = []
    for place, group in enumerate(groups or [Group({}, ((0, len(vector)),))]):
        own = [
            Part(torch.nn.Parameter(vector[start:stop]), place, start, stop, stop - start == len(vector))
            for start, stop in group.runs
        ]
        described.append({"params": [part.parameter for part in own], **checked_settings(name, group.settings)})
        parts += own
    return parts, described


class FlatOptimizer:
    """A torch optimizer that owns no weights: each step is given the vector that it updates in place.

    `scale` sets the learning rates to a multiple of the initial ones, for a schedule; `factor` is the current multiple.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, parts: Sequence[Part], clip: Clip, kernel: Kernel | None = None
    ) -> None:
        self.optimizer, self._parts, self._clip, self._kernel = optimizer, tuple(parts), clip, kernel
        self._begun = False
        self._rates = [group["lr"] for group in optimizer.param_groups]
        self.factor = 1.0
        # torch wraps step() for hooks, profiler and compiler: that loads the compiler and doubles a small step's time.
        self._step = inspect.unwrap(type(optimizer).step)

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        """`vector` <- Opt(vector, gradient), both of shape (n,); clipping overwrites `gradient`."""
        self._clip(gradient)
        if self._kernel and self._begun:
            groups, state = self.optimizer.param_groups, self.optimizer.state
            for part in self._parts:
                self._kernel(part.of(vector), part.of(gradient), state[part.parameter], groups[part.group])
        else:
            self._torch_step(vector, gradient)

    def descend(self, vector: Tensor, gradient: Tensor) -> bool:
        """The same step for a gradient of small integers, in one pass; False if that is not possible.

        It is for plain SGD: x <- x - lr g.
        """
        groups = self.optimizer.param_groups
        plain = self._kernel is sgd and self._begun and self._clip == NO_CLIP
        if not plain or any(group["momentum"] or group["weight_decay"] for group in groups):
            return False
        pieces = [(part.of(vector), part.of(gradient), groups[part.group]["lr"]) for part in self._parts]
        return all(fused("descend", piece, rate) for *piece, rate in pieces)

    def _torch_step(self, vector: Tensor, gradient: Tensor) -> None:
        """Take the step with torch's own code, which also creates the state."""
        for part in self._parts:
            part.parameter.data, part.parameter.grad = part.of(vector), part.of(gradient)
        with torch.no_grad():
            self._step(self.optimizer)
        for part in self._parts:
            part.parameter.grad = None
        self._begun = True

    def begin(self) -> None:
        """Create the state now, unless there is one, and not in the first step: the same but for SGD with dampening."""
        self._begun = True
        if self.optimizer.state:
            return
        widest = max(part.stop - part.start for part in self._parts)
        zeros = torch.zeros(widest, dtype=self._parts[0].parameter.dtype)
        held = [part.parameter.data for part in self._parts]
        for part in self._parts:
            part.parameter.data = part.parameter.grad = zeros[: part.stop - part.start]
        with torch.no_grad():
            self._step(self.optimizer)
        for part, data in zip(self._parts, held, strict=True):
            part.parameter.data, part.parameter.grad = data, None
            for value in self.optimizer.state[part.parameter].values():
                if isinstance(value, Tensor):
                    value.zero_()

    def reset(self) -> None:
        """Clear the optimizer's state; the learning rate stays."""
        self.optimizer.state.clear()
        if isinstance(self.optimizer, torch.optim.Adagrad):  # in torch 2.6, only its constructor creates the state
            groups = [dict(group) for group in self.optimizer.param_groups]
            self.optimizer.state.update(torch.optim.Adagrad(groups, **self.optimizer.defaults).state)
        self._begun = False

    def scale(self, factor: float) -> None:
        """Set the learning rate of each group to `factor` times its initial one."""
        if factor != self.factor:
            self._set_rates(factor)

    def _set_rates(self, factor: float) -> None:
        self.factor = factor
        for group, rate in zip(self.optimizer.param_groups, self._rates, strict=True):
            group["lr"] = rate * factor

    @property
    def lr(self) -> float:
        """The current learning rate; that of the first group if there are several."""
        return float(self.optimizer.param_groups[0]["lr"])

    @skip_compiler_import()
    def state_dict(self) -> dict[str, Any]:
        return {**self.optimizer.state_dict(), "factor": self.factor}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from that state as far as it fits this optimizer, whose settings stay as they are."""
        if state["state"]:
            self.begin()
        for place, part in enumerate(self._parts):
            own, saved = self.optimizer.state.get(part.parameter, {}), state["state"].get(place, {})
            for name in own.keys() & saved.keys():
                if isinstance(own[name], Tensor) and isinstance(saved[name], Tensor):
                    own[name].copy_(saved[name])
        self._set_rates(state["factor"])
