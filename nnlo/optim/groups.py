"""Parameter groups: parts of the flat vector with settings of their own, such as biases without weight decay."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from nnlo.errors import OptionsError
from nnlo.tensors.flat import Layout, Slot

WHERE = "param_groups()"


@dataclass(frozen=True)
class Group:
    """`settings` override those of the optimizer for the ranges [start, stop) of the vector in `runs`."""

    settings: Mapping[str, Any]
    runs: tuple[tuple[int, int], ...]


def groups_of(module: nn.Module, layout: Layout, wanted: Iterable[Mapping[str, Any]] | None) -> tuple[Group, ...]:
    """The groups that `wanted` describes in the format of torch's optimizers, after one of all other parameters.

    wanted: dictionaries with "params", parameters of the module, and settings; parameters that are not trained are
    skipped. None: no groups. Raises OptionsError for an invalid description.
    """
    if wanted is None:
        return ()
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    slots = {id(parameter): slot for parameter, slot in zip(trained, layout.parameters, strict=True)}
    known = {id(parameter) for parameter in module.parameters()}
    chosen: list[tuple[dict[str, Any], list[Slot]]] = []
    taken: set[int] = set()
    for group in checked_groups(wanted):
        settings = {key: value for key, value in group.items() if key != "params"}
        members = parameters_of(group["params"], known, taken)
        chosen.append((settings, [slots[one] for one in members if one in slots]))
    rest: list[Slot] = [slot for one, slot in slots.items() if one not in taken]
    return tuple(Group(settings, runs_of(members)) for settings, members in [({}, rest), *chosen] if members)


def checked_groups(wanted: Any) -> list[Mapping[str, Any]]:
    groups: list[Any] = list(wanted) if isinstance(wanted, Iterable) and not isinstance(wanted, Mapping) else [None]
    if not all(isinstance(group, Mapping) and "params" in group for group in groups):
        raise OptionsError(f"{WHERE} must return a list of dictionaries, each with 'params' and settings of its own")
    return groups


def parameters_of(params: Any, known: set[int], taken: set[int]) -> list[int]:
    """The ids of a group's parameters, which are added to `taken`. Raises OptionsError if one is unknown or taken."""
    members = [params] if isinstance(params, nn.Parameter) else list(params)
    for member in members:
        if id(member) not in known:
            raise OptionsError(f"{WHERE}: 'params' holds something that is no parameter of the model it was given")
        if id(member) in taken:
            raise OptionsError(f"{WHERE}: a parameter of shape {tuple(member.shape)} is in two groups: put it in one")
        taken.add(id(member))
    return [id(member) for member in members]


def without_decay(groups: Sequence[Group], layout: Layout, names: Collection[str]) -> tuple[Group, ...]:
    """The groups, but with a weight decay of 0 for the parameters of these names."""
    found: list[Group] = []
    for group in groups or [Group({}, runs_of(layout.parameters))]:
        members = [slot for slot in layout.parameters if any(a <= slot.offset < b for a, b in group.runs)]
        kept, spared = ([slot for slot in members if (slot.name in names) is chosen] for chosen in (False, True))
        found += [Group(group.settings, runs_of(kept)), Group({**group.settings, "weight_decay": 0.0}, runs_of(spared))]
    return tuple(group for group in found if group.runs)


def runs_of(slots: Sequence[Slot]) -> tuple[tuple[int, int], ...]:
    """The ranges of the vector that the slots take, with adjacent ones merged."""
    runs: list[tuple[int, int]] = []
    for slot in sorted(slots, key=lambda slot: slot.offset):
        start = runs.pop()[0] if runs and runs[-1][1] == slot.offset else slot.offset
        runs.append((start, slot.offset + slot.size))
    return tuple(runs)
