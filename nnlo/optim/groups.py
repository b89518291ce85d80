"""Parameter groups: parts of the flat vector with settings of their own, such as biases without weight decay."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from nnlo.errors import OptionsError
from nnlo.tensors.flat import Layout, TensorSlot
from nnlo.tensors.missing import MissingLog

GROUPS_SOURCE = "param_groups()"


@dataclass(frozen=True)
class ParameterGroup:
    """A parameter group: `settings` override the optimizer's for `runs`, ranges [start, stop) of the vector."""

    settings: Mapping[str, Any]
    runs: tuple[tuple[int, int], ...]

    def select(self, slots: Iterable[TensorSlot]) -> list[TensorSlot]:
        """The entries of `slots` that are in this group."""
        return [slot for slot in slots if any(start <= slot.offset < stop for start, stop in self.runs)]


@dataclass(eq=False)
class OptimizedModel:
    """What an optimizer has to know of a rank's model. The set-up fills in what trying the optimizer shows.

    Users' algorithms get this object as `InitContext.groups`, and so can index it and iterate over it like `groups`.

    Attributes:
        groups: the parameter groups, which may be none.
        keeps_missing: whether the marks of missing gradients reach the optimizer.
        missing: the gradients that this rank's backward passes on an accelerator have left out.
        get_optimizer: the function of that name of its builder.
        unused: the names of the parameters that got no gradient from the probe batch, where that is of use.
        needs_closure: whether the optimizer cannot step without a closure.
        gives_module: whether the optimizer comes from a user's function, which gets the model itself.
        steps_module: whether that optimizer has the model's own parameters, so that nothing may use them during a step.
        may_fuse: whether a user's optimizer may get fused steps; see `fusing.py`.
        optimizer_name: the class of the optimizer that was tried, in lower case; "" if none had to be tried.
        optimizer_rate: the learning rate of that optimizer's first group.
        optimizers: those of a manual step or a loop, which belong to the model that is trained and so exist only once.
    """

    groups: Sequence[ParameterGroup]
    module: nn.Module
    layout: Layout
    keeps_missing: bool = True
    get_optimizer: Callable[[nn.Module], Any] | None = None
    missing: MissingLog = field(default_factory=MissingLog)
    unused: Collection[str] = ()
    needs_closure: bool = False
    gives_module: bool = False
    steps_module: bool = False
    may_fuse: bool = False
    optimizers: Any = None
    optimizer_name: str = ""
    optimizer_rate: float = math.nan
    #: The optimizer that takes this rank's steps, if a script's object is to get its state.
    stepper: Any = None

    def __len__(self) -> int:
        return len(self.groups)

    def __getitem__(self, index: int) -> ParameterGroup:
        return self.groups[index]

    @property
    def covering_groups(self) -> Sequence[ParameterGroup]:
        """The groups or, if there are none, a group of all parameters."""
        return self.groups or [ParameterGroup({}, ((0, self.layout.numel),))]

    @property
    def flat_groups(self) -> Sequence[ParameterGroup]:
        """The groups of an optimizer that steps the flat vector as a whole."""
        return self.split_unused() if self.unused and not self.keeps_missing else self.covering_groups

    def split_unused(self) -> tuple[ParameterGroup, ...]:
        """The groups, with the unused parameters in further groups that have no weight decay."""
        result: list[ParameterGroup] = []
        for group in self.covering_groups:
            members = group.select(self.layout.parameters)
            decayed = [slot for slot in members if slot.name not in self.unused]
            exempt = [slot for slot in members if slot.name in self.unused]
            result.append(ParameterGroup(group.settings, _merge_ranges(decayed)))
            result.append(ParameterGroup({**group.settings, "weight_decay": 0.0}, _merge_ranges(exempt)))
        return tuple(group for group in result if group.runs)


def groups_of(
    module: nn.Module, layout: Layout, wanted: Iterable[Mapping[str, Any]] | None
) -> tuple[ParameterGroup, ...]:
    """Translate torch's parameter groups into ranges of the flat vector. Raises OptionsError if they are invalid.

    The result is a group of all other parameters, followed by the groups of `wanted`. Frozen parameters are skipped.
    """
    if wanted is None:
        return ()
    is_list = isinstance(wanted, Iterable) and not isinstance(wanted, Mapping)
    groups: list[Any] = list(wanted) if is_list else [None]
    if not all(isinstance(group, Mapping) and "params" in group for group in groups):
        raise OptionsError(
            f"{GROUPS_SOURCE} must return a list of dictionaries, each with 'params' and settings of its own"
        )
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    slots = {id(parameter): slot for parameter, slot in zip(trained, layout.parameters, strict=True)}
    known = {id(parameter) for parameter in module.parameters()}
    explicit: list[tuple[dict[str, Any], list[TensorSlot]]] = []
    taken: set[int] = set()
    for group in groups:
        members = [group["params"]] if isinstance(group["params"], nn.Parameter) else list(group["params"])
        for member in members:
            if id(member) not in known:
                raise OptionsError(
                    f"{GROUPS_SOURCE}: 'params' holds something that is not a parameter of the model it was given"
                )
            if id(member) in taken:
                raise OptionsError(
                    f"{GROUPS_SOURCE}: a parameter of shape {tuple(member.shape)} is in two groups: put it in only "
                    "one group"
                )
            taken.add(id(member))
        settings = {key: value for key, value in group.items() if key != "params"}
        explicit.append((settings, [slots[id(member)] for member in members if id(member) in slots]))
    rest: list[TensorSlot] = [slot for key, slot in slots.items() if key not in taken]
    return tuple(ParameterGroup(settings, _merge_ranges(own)) for settings, own in [({}, rest), *explicit] if own)


def _merge_ranges(slots: Sequence[TensorSlot]) -> tuple[tuple[int, int], ...]:
    """The ranges of the vector that the slots take, with adjacent ones merged."""
    runs: list[tuple[int, int]] = []
    for slot in sorted(slots, key=lambda slot: slot.offset):
        start = runs.pop()[0] if runs and runs[-1][1] == slot.offset else slot.offset
        runs.append((start, slot.offset + slot.size))
    return tuple(runs)
