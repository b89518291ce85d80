"""Adapts the optimizers of a custom loop to nnlo's algorithms and parameter servers."""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from numbers import Real
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from nnlo.loop.objects import list_parameters
from nnlo.optim.clip import NO_CLIP
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.optim.wrappers import is_wrapper, list_states, named_optimizers, read_defaults
from nnlo.tensors.flat import is_all_finite
from nnlo.tensors.named import as_real, find_parameter
from nnlo.training.kind import Groups

#: The methods that nnlo may have replaced on a prepared optimizer.
_REPLACED_METHODS = ("step", "state_dict", "load_state_dict")


class LoopOptimizer(FlatOptimizer):
    """Presents the script's optimizers to an algorithm as a `FlatOptimizer`. The loop saves and schedules them."""

    has_known_state = False
    #: Applies a flat gradient to flat weights; None if the script steps by itself.
    take_step: Callable[[Tensor, Tensor], None] | None = None

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        placeholder = torch.optim.SGD([torch.zeros(1, device="cpu")], lr=1.0)  # all that callbacks get to see
        super().__init__(placeholder, (), NO_CLIP)
        self._optimizers = optimizers

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        if self.take_step is None or (self._condition is not None and not self._condition):
            return
        groups = self._optimizers[0].param_groups if self.factor != 1.0 else []
        rates = [group["lr"] for group in groups]
        for group in groups:
            group["lr"] = group["lr"] * self.factor
        self.take_step(vector, gradient)
        for group, rate in zip(groups, rates, strict=True):
            group["lr"] = rate

    def scale(self, factor: float) -> None:
        self.factor = factor

    def set_group_settings(self, settings: Sequence[Mapping[str, Any]]) -> None:
        """Do nothing, since the settings were read from these same optimizers."""

    @property
    def lr(self) -> float:
        return self.factor * read_rate(self._optimizers[0])

    def state_tensors(self) -> Iterator[tuple[dict[str, Any], str, Tensor]]:
        for table in self._list_tables():
            for state in table.values():
                entries = state.items() if isinstance(state, dict) else ()
                yield from ((state, name, value) for name, value in entries if isinstance(value, Tensor))

    def _list_tables(self) -> list[dict[Any, Any]]:
        return [table for optimizer in self._optimizers for table in list_states(optimizer)]

    def reset(self) -> None:
        """Clear the optimizers' state. If the script steps by itself, clear it only if it holds an inf or nan."""
        if self.take_step or not all(is_all_finite(as_real(value)) for _, _, value in self.state_tensors()):
            for table in self._list_tables():
                table.clear()

    def state_dict(self) -> dict[str, Any]:
        return {"factor": self.factor}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.factor = state["factor"]

    adopt_state = load_state_dict


class OptimizerLink:
    """Gives the roles access to the script's optimizers. Without any, a dummy SGD with lr=nan takes their place.

    Attributes:
        stand_in: The `LoopOptimizer` that algorithms use in their place.
        settings: Reads the hyperparameters of the first optimizer.
        initial_rate: The first optimizer's learning rate before any scheduler; NaN if it has none.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.first = optimizers[0] if optimizers else torch.optim.SGD([torch.zeros(1, device="cpu")])
        if not optimizers:
            self.first.defaults["lr"] = self.first.param_groups[0]["lr"] = math.nan  # which the constructor rejects
        self.stand_in = LoopOptimizer(optimizers or [self.first])
        self.settings = GroupSettings(self.first)
        self.initial_rate = float(self.first.param_groups[0].get("initial_lr") or read_rate(self.first))
        self._last_rate: Any = read_rate(self.first)

    def note_step(self, optimizer: Optimizer) -> None:
        """Record the learning rate of a step. An optimizer that has the first one's first parameter replaces it."""
        first = self.first.param_groups[0]["params"][:1]
        if any(parameter is own for parameter in list_parameters(optimizer) for own in first):
            self.first = optimizer
        if optimizer is self.first:
            self._last_rate = optimizer.param_groups[0].get("lr")

    @property
    def last_rate(self) -> float:
        """The learning rate of the first optimizer's last step."""
        return math.nan if self._last_rate is None else float(self._last_rate)


def read_rate(optimizer: Optimizer) -> float:
    """Return the learning rate of the first parameter group; NaN if it has none."""
    rate = optimizer.param_groups[0].get("lr")
    return float("nan" if rate is None else rate)


def _with_initial_rate(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a parameter group whose "lr" is the rate from before any scheduler changed it."""
    return {**group, "lr": group["initial_lr"]} if group.get("initial_lr") else dict(group)


def make_cloner(optimizer: Optimizer, module: nn.Module) -> Callable[[nn.Module], Optimizer]:
    """Return a function that clones `optimizer`, with its state and hooks, for a server's copy of `module`."""
    names = {parameter: name for name, parameter in module.named_parameters()}
    parts = named_optimizers(optimizer).values()
    first_groups = {part: [_with_initial_rate(group) for group in part.param_groups] for part in parts}

    def clone(other: nn.Module) -> Optimizer:
        twins: dict[int, Any] = {id(parameter): find_parameter(other, name) for parameter, name in names.items()}
        twins |= {id(part): object.__new__(type(part)) for part in parts}
        for part, groups in first_groups.items():
            for group, first in zip(part.param_groups, groups, strict=False):
                twins[id(group)] = _copy_with_twins(first, twins)
        for part in parts:
            attributes = {name: value for name, value in vars(part).items() if name not in _REPLACED_METHODS}
            if "state" in attributes:
                twins[id(part.state)] = copy.deepcopy(part.state, twins)
            for name in attributes.keys() if is_wrapper(part) else attributes.keys() & {"param_groups", "state"}:
                attributes[name] = _copy_with_twins(attributes[name], twins)
            vars(twins[id(part)]).update(attributes)
        twin: Optimizer = twins[id(optimizer)]
        return twin

    clone.__name__ = f"{type(optimizer).__name__} of the loop"
    return clone


def _copy_with_twins(value: Any, twins: dict[int, Any]) -> Any:
    """Return a copy of nested tensors and containers, with objects swapped by id as `twins` maps them.

    Objects of any other type are shared with the original.
    """
    if id(value) in twins:
        return twins[id(value)]
    if isinstance(value, Tensor):
        twins[id(value)] = value.detach().clone()
        return twins[id(value)]
    if isinstance(value, MethodType) and id(value.__self__) in twins:
        return MethodType(value.__func__, twins[id(value.__self__)])
    if type(value) in (list, tuple):
        return type(value)(_copy_with_twins(item, twins) for item in value)
    if type(value) in (dict, defaultdict):
        items = {_copy_with_twins(key, twins): _copy_with_twins(item, twins) for key, item in value.items()}
        return defaultdict(value.default_factory, items) if isinstance(value, defaultdict) else items
    return value


class GroupSettings:
    """Packs the hyperparameters in `param_groups` into a list of floats, which is sent along with each update.

    `size` is the length of that list, and `largest_rate` the largest learning rate of a group before any scheduler.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        known = {"betas", *read_defaults(optimizer)}  # a server may have no scheduler's keys
        self._keys = [
            [(key, len(value) if isinstance(value, tuple | list) else None) for key, value in _numbers(group, known)]
            for group in optimizer.param_groups
        ]
        self.largest_rate = max(float(_with_initial_rate(group).get("lr") or 0) for group in optimizer.param_groups)
        self._row: list[float] | None = None
        self._groups: Groups = ()
        self.size = len(self.read())

    def read(self) -> list[float]:
        """Return the current hyperparameters of all parameter groups as one flat list."""
        row: list[float] = []
        for group, keys in zip(self._optimizer.param_groups, self._keys, strict=False):
            for key, length in keys:
                if length is None:
                    row.append(float(group[key]))
                else:
                    row += map(float, group[key])
        return row

    def decode(self, sums: Sequence[float]) -> Groups:
        """Unpack each group's hyperparameters from the end of `sums`. Unchanged values return the same object."""
        row = list(sums[len(sums) - self.size :])
        if row != self._row:
            self._row = row
            values = iter(row)
            self._groups = tuple(
                {key: tuple(next(values) for _ in range(length)) if length else next(values) for key, length in keys}
                for keys in self._keys
            )
        return self._groups


def _numbers(group: Mapping[str, Any], known: set[str]) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each numeric setting of a parameter group that a scheduler may change."""
    for key, value in group.items():
        parts = value if isinstance(value, tuple | list) else [value]
        if key in ("lr", "momentum", "weight_decay"):
            is_number = isinstance(value, Real | Tensor)
        else:
            is_number = key in known and bool(parts) and all(isinstance(part, float) for part in parts)
        if is_number:
            yield key, value
