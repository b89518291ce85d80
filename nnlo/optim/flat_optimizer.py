"""torch's elementwise optimizers, with torch's definitions, on a flat parameter vector.

A kernel is a direct call of one of torch's fused steps: the same arithmetic on the same state, without the overhead of
`Optimizer.step`, which is most of the time of a step on a small model. It needs the state that an ordinary step has
created. These functions of torch are private, so a kernel is used only after it has given the same bits as torch's own
step on a small example.

A parameter without a gradient is left alone. torch keeps one step count for a whole slice of the vector, so the steps
that each parameter has skipped are counted apart. Once a step has been skipped, slices are stepped in pieces.

`share_state` puts an optimizer's state into shared memory, so that several processes can take its steps.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import groupby
from typing import Any, TypeAlias

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.optim.clip import NO_CLIP, Clip
from nnlo.optim.groups import ParameterGroup
from nnlo.tensors.flat import TensorSlot, align_up
from nnlo.tensors.fused import run_fused
from nnlo.tensors.missing import MissingFinder, MissingLog, is_missing, mark_missing
from nnlo.torch_compat import fused_adam, fused_adamw, fused_sgd, skip_compiler_import

#: `x` <- Opt(x, gradient), given torch's state of the parameter and torch's settings of its group.
#: With the keyword `found_inf`, a float32 scalar on the device, the kernel changes nothing if the scalar is 1.
Kernel: TypeAlias = "Callable[..., None]"

#: Without a kernel, a step takes at most so many elements at a time, since torch makes temporaries of that size.
PIECE = 1 << 21


def _sgd_kernel(x: Tensor, gradient: Tensor, state: dict[str, Any], group: dict[str, Any], **skip: Any) -> None:
    fused_sgd(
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
        **skip,
    )


def _adam_kernel(
    x: Tensor, gradient: Tensor, state: dict[str, Any], group: dict[str, Any], decoupled: bool = False, **skip: Any
) -> None:
    state["step"] += 1
    # Before torch 2.7, only the class tells whether the weight decay is decoupled.
    step = fused_adamw if group.get("decoupled_weight_decay", decoupled) else fused_adam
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
        **skip,
    )
    if skip:
        state["step"] -= skip["found_inf"]


KERNELS: Mapping[type[torch.optim.Optimizer], Kernel] = {
    torch.optim.SGD: _sgd_kernel,
    torch.optim.Adam: _adam_kernel,
    torch.optim.AdamW: partial(_adam_kernel, decoupled=True),
}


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


class FlatOptimizer:
    """A torch optimizer that owns no weights: each step is given the vector that it updates in place.

    `scale` sets the learning rates to a multiple of their initial values, for a schedule; `factor` is the current
    multiple. Steps leave the parameters alone that lie in `frozen`, ranges [start, stop) of the vector.

    Args:
        optimizer: torch's optimizer, whose `param_groups` each step reads.
        parts: the slices of the vector that are its parameters.
        kernel: replaces torch's step.
        slots: the parameters whose gradients may be marked as missing.
        split_groups: the groups of a checkpoint in which unused parameters have groups of their own.
        log: what is known of missing gradients without reading them.
    """

    #: How often the loss was evaluated for the steps so far, if these take a closure.
    evaluations = 0
    #: Whether `outline_state` and `begin` can create the state; otherwise they do nothing.
    has_known_state = True
    _condition: Tensor | None = None

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        parts: Sequence[ParameterSlice],
        clip: Clip,
        kernel: Kernel | None = None,
        slots: Sequence[TensorSlot] = (),
        split_groups: Sequence[ParameterGroup] = (),
        log: MissingLog | None = None,
    ) -> None:
        self.optimizer = optimizer
        self._slices = tuple(parts)
        self._clip = clip
        self._kernel = kernel
        self._has_state = False
        self._finder = MissingFinder(slots, log)
        self._with_momentum: set[int] = set()  # the numbers of the slots whose momentum is known to have begun
        self._counts = {"skipped": torch.zeros(len(self._finder.slots), dtype=torch.int64, device="cpu")}
        self._members = [
            [(index, slot) for index, slot in enumerate(self._finder.slots) if part.start <= slot.offset < part.stop]
            for part in parts
        ]
        self._split_groups = split_groups
        rates = (group.get("lr") for group in optimizer.param_groups)
        self._initial_rates: list[Any] = [rate.item() if isinstance(rate, Tensor) else rate for rate in rates]
        self.factor = 1.0
        self.frozen: Sequence[Sequence[int]] = ()
        # torch wraps step() for hooks, profiler and compiler: that loads the compiler and doubles a small step's time.
        self._unwrapped_step = inspect.unwrap(type(optimizer).step)

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        """`vector` <- Opt(vector, gradient), both of shape (n,); clipping overwrites `gradient`."""
        missing = self._finder(gradient, self.frozen)
        self._clip(gradient)
        has_pieces = bool(missing) or any(self._counts["skipped"].tolist())
        skip = {}
        if self._condition is not None:
            if self.skips_on_device and not has_pieces:
                skip["found_inf"] = self._condition.logical_not().float()
            elif not self._condition:
                return
        if has_pieces or (self._kernel is None and len(vector) > PIECE and self._finder.slots):
            self._step_pieces(vector, gradient, {slot.offset for slot in missing})
        elif self._kernel and self._has_state:
            groups = self.optimizer.param_groups
            state = self.optimizer.state
            for part in self._slices:
                self._kernel(part.view(vector), part.view(gradient), state[part.parameter], groups[part.group], **skip)
        else:  # torch's own code, which also creates the state
            for part in self._slices:
                part.parameter.data = part.view(vector)
                part.parameter.grad = part.view(gradient)
            with torch.no_grad():
                self._unwrapped_step(self.optimizer)
            for part in self._slices:
                part.parameter.grad = None
            self._has_state = True

    @contextmanager
    def only_if(self, condition: Tensor) -> Iterator[None]:
        """Within this, a step changes nothing unless `condition`, a bool on the device, is true.

        A kernel leaves the decision to the device; any other step waits for the value.
        """
        self._condition = condition
        try:
            yield
        finally:
            self._condition = None

    @property
    def skips_on_device(self) -> bool:
        """Whether the next step within `only_if` leaves the decision to the device, unless gradients are missing."""
        return self._has_state and self.kernel_can_skip

    @cached_property
    def kernel_can_skip(self) -> bool:
        """Whether there is a kernel, and whether it heeds `found_inf` on this device."""
        if self._kernel is None:
            return False
        parameter = self._slices[0].parameter
        x = parameter.new_ones(1)
        found_inf = parameter.new_ones((), dtype=torch.float32)
        state = {name: x.clone() for name in ("momentum_buffer", "exp_avg", "exp_avg_sq", "max_exp_avg_sq")}
        group = {**self.optimizer.param_groups[0], "lr": 1.0}
        try:
            self._kernel(x, x.clone(), {**state, "step": found_inf.clone()}, group, found_inf=found_inf)
        except RuntimeError:
            return False
        return bool(x == 1)

    def descend(self, vector: Tensor, gradient: Tensor) -> bool:
        """Take a step with a gradient of small integers, in one pass; returns False if that is not possible.

        It is for plain SGD: x <- x - lr g.
        """
        groups = self.optimizer.param_groups
        plain = self._kernel is _sgd_kernel and self._has_state and self._clip == NO_CLIP
        if not plain or any(group["momentum"] or group["weight_decay"] for group in groups):
            return False
        pieces = [(part.view(vector), part.view(gradient), groups[part.group]["lr"]) for part in self._slices]
        return all(run_fused("descend", piece, rate) for *piece, rate in pieces)

    def _step_pieces(self, vector: Tensor, gradient: Tensor, missing: set[int]) -> None:
        """Step each parameter with its own step count, except for the parameters at the offsets in `missing`."""
        optimizer = self.optimizer
        if not self._has_state:
            self.begin()
            for state in optimizer.state.values():
                if "momentum_buffer" in state:
                    mark_missing(state["momentum_buffer"])
        own = (optimizer.param_groups, optimizer.state)
        groups = []
        states: Any = {}
        for part, members in zip(self._slices, self._members, strict=True):
            for start, stop, settings, state in self._find_pieces(part, members, missing):
                piece = vector[start:stop]
                piece.grad = gradient[start:stop]
                groups.append({**settings, "params": [piece]})
                states[piece] = state
            if "step" in optimizer.state.get(part.parameter, ()):
                optimizer.state[part.parameter]["step"] += 1
        self._counts["skipped"] += torch.tensor([slot.offset in missing for slot in self._finder.slots], device="cpu")
        optimizer.param_groups = groups
        optimizer.state = states
        try:
            with torch.no_grad():
                self._unwrapped_step(optimizer)
        finally:
            optimizer.param_groups, optimizer.state = own

    def _find_pieces(
        self, part: ParameterSlice, members: Sequence[tuple[int, TensorSlot]], missing: set[int]
    ) -> Iterator[tuple[int, int, dict[str, Any], dict[str, Any]]]:
        """Start, stop, settings and state of each run of a slice's parameters that can take the same step."""
        group = self.optimizer.param_groups[part.group]
        state = self.optimizer.state.get(part.parameter, {})
        skipped = self._counts["skipped"].tolist()

        def describe(member: tuple[int, TensorSlot]) -> tuple[bool, int, bool]:
            index, slot = member
            # SGD does not dampen a parameter's first gradient; until then, its momentum is marked as missing.
            momentum = state.get("momentum_buffer") if group.get("dampening") else None
            is_first = False
            if momentum is not None and slot.offset not in missing and index not in self._with_momentum:
                is_first = is_missing(momentum[slot.offset - part.start :][: slot.size])
                self._with_momentum.add(index)
            return slot.offset in missing, skipped[index] if "step" in state else 0, is_first

        for (is_absent, behind, is_first), run in groupby(members, describe):
            if is_absent:
                continue
            slots = [slot for _, slot in run]
            end = slots[-1].offset + slots[-1].size
            for start in range(slots[0].offset, end, PIECE):
                stop = min(start + PIECE, end)
                views = {
                    name: value - behind if name == "step" else value[start - part.start : stop - part.start]
                    for name, value in state.items()
                }
                yield start, stop, {**group, "dampening": 0.0} if is_first else group, views

    def state_tensors(self) -> Iterator[tuple[dict[str, Any], str, Tensor]]:
        """The tensors of the state, each with its dictionary and key, in an order that is the same in all processes."""
        for state in (*self.optimizer.state.values(), self._counts):
            for name in sorted(state):
                if isinstance(state[name], Tensor):
                    yield state, name, state[name]

    def copy_state(self, slot: TensorSlot) -> dict[str, Tensor]:
        """A copy of one parameter's part of the state, in its shape and with its own step count."""
        part = next((part for part in self._slices if part.start <= slot.offset < part.stop), None)
        if part is None:  # the parameter has no elements
            return {}
        skipped = int(self._counts["skipped"][self._finder.slots.index(slot)]) if slot in self._finder.slots else 0
        within = replace(slot, offset=slot.offset - part.start)
        return {
            name: value.cpu() - skipped if name == "step" else within.view(value).clone()
            for name, value in self.optimizer.state.get(part.parameter, {}).items()
            if value is not None
        }

    def outline_state(self) -> None:
        """If there is no state, create an outline of it, whose tensors take no memory. Replace them before a step."""
        self._has_state = True
        if self.optimizer.state or not self.has_known_state:
            return
        originals = [part.parameter.data for part in self._slices]
        for part in self._slices:
            part.parameter.data = part.parameter.grad = part.parameter.new_zeros(1)
        with torch.no_grad():
            self._unwrapped_step(self.optimizer)
        for part, data in zip(self._slices, originals, strict=True):
            part.parameter.grad = None
            part.parameter.data = data
            state = self.optimizer.state[part.parameter]
            for name, value in state.items():
                if isinstance(value, Tensor):
                    state[name] = value.zero_().expand(part.stop - part.start) if value.dim() else value.zero_()

    def begin(self) -> None:
        """Create the state now if there is none. This changes results only for SGD with dampening."""
        self.outline_state()
        for state, name, value in list(self.state_tensors()):
            if is_outline(value):
                state[name] = value.contiguous()

    def reset(self) -> None:
        """Clear the optimizer's state; the learning rate stays."""
        self.optimizer.state.clear()
        self._counts["skipped"].zero_()
        self._with_momentum.clear()
        if isinstance(self.optimizer, torch.optim.Adagrad):  # in torch 2.6, only its constructor creates the state
            groups = [dict(group) for group in self.optimizer.param_groups]
            self.optimizer.state.update(torch.optim.Adagrad(groups, **self.optimizer.defaults).state)
        self._has_state = False

    def scale(self, factor: float) -> None:
        """Set the learning rate of each group to `factor` times its initial value."""
        if factor != self.factor:
            self._set_rates(factor)

    def set_group_settings(self, settings: Sequence[Mapping[str, Any]]) -> None:
        """Change each group's settings; an "lr" replaces the initial learning rate, which `scale` multiplies."""
        for index, changes in enumerate(settings):
            self._update_group(index, changes)
            self._initial_rates[index] = changes.get("lr", self._initial_rates[index])
        self._set_rates(self.factor)

    def _set_rates(self, factor: float) -> None:
        self.factor = factor
        for index, rate in enumerate(self._initial_rates):
            if rate is not None:
                self._update_group(index, {"lr": rate * factor})
            elif factor != 1.0:
                raise OptionsError("the optimizer has no 'lr' to scale: drop --schedule, --warmup and --staleness")

    def _update_group(self, index: int, settings: Mapping[str, Any]) -> None:
        self.optimizer.param_groups[index].update(settings)

    @property
    def lr(self) -> float:
        """The current learning rate, of the first group if there are several."""
        rate = self.optimizer.param_groups[0].get("lr")
        return math.nan if rate is None else float(rate)

    @skip_compiler_import()
    def state_dict(self) -> dict[str, Any]:
        skipped = self._counts if self._counts["skipped"].any() else {}
        return {**self.optimizer.state_dict(), "factor": self.factor, **skipped}

    def adopt_state(self, state: dict[str, Any]) -> None:
        """Like `load_state_dict`, but tensors of `state` may become this optimizer's own, which saves their memory."""
        has_same_groups = len(state["param_groups"]) == len(self.optimizer.param_groups)
        if state["state"] and has_same_groups and not self.optimizer.state:
            self.outline_state()
            for index, part in enumerate(self._slices):
                current = self.optimizer.state[part.parameter]
                for name, saved in state["state"].get(index, {}).items():
                    own = current.get(name)
                    if isinstance(own, Tensor) and isinstance(saved, Tensor) and is_outline(own):
                        is_alike = (saved.shape, saved.dtype, saved.device) == (own.shape, own.dtype, own.device)
                        if is_alike and saved.untyped_storage().nbytes() == saved.nbytes:  # no view of a larger tensor
                            current[name] = saved
        self.load_state_dict(state)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load those tensors of `state` that this optimizer has too; its settings stay as they are."""
        self._finder.log.void()  # the next step may use a restored sum
        self._with_momentum.clear()
        if state["state"]:
            self.begin()
        runs = [(part.start, part.stop) for part in self._slices]
        if self._split_groups and len(state["param_groups"]) != len(self.optimizer.param_groups):
            runs = [run for group in self._split_groups for run in group.runs]
        for index, (start, stop) in enumerate(runs):
            part = next(part for part in self._slices if part.start <= start < part.stop)
            current = self.optimizer.state.get(part.parameter, {})
            saved = state["state"].get(index, {})
            for name in current.keys() & saved.keys():
                if isinstance(value := current[name], Tensor) and isinstance(saved[name], Tensor):
                    target = value[start - part.start : stop - part.start] if value.dim() else value
                    target.copy_(saved[name])
        self._counts["skipped"][:] = state.get("skipped", 0)
        self._set_rates(state["factor"])


def is_outline(value: Tensor) -> bool:
    """Whether a tensor of the state is one number that stands for many, as `outline_state` makes them."""
    return value.numel() > 1 and not any(value.stride())


def can_share_state(optimizer: FlatOptimizer) -> bool:
    """Whether the state can exist before the first step, as it must if several processes are to share it."""
    return optimizer.has_known_state and not any(group.get("dampening") for group in optimizer.optimizer.param_groups)


def state_bytes(optimizer: FlatOptimizer) -> int:
    """The memory that `share_state` needs, in bytes. The optimizer's state must exist, or its outline."""
    return sum(align_up(value.nbytes) for _, _, value in optimizer.state_tensors())


def share_state(optimizer: FlatOptimizer, memory: Tensor, keeps: bool) -> None:
    """Move the optimizer's state, or its outline, into shared `memory`, which is uint8 of `state_bytes` bytes.

    With `keeps`, this optimizer's values are copied there; otherwise it adopts the values in `memory`.
    """
    start = 0
    for state, name, value in optimizer.state_tensors():
        view = memory[start : start + value.nbytes].view(value.dtype).view(value.shape)
        state[name] = view.copy_(value) if keeps else view
        start += align_up(value.nbytes)
