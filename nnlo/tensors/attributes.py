"""The plain attributes in which a model keeps what it has learnt, such as the running sums of a normaliser.

The set-up finds them (`manager/setup/variables/`). From then on they count as extra entries of the model's state
(`read_extra`), so they reach validation, checkpoints, the best weights and all ranks as `get_extra_state` does.
Files of weights have them in their metadata, where `load_state_dict` does not look.

An attribute is named by its path, such as "norm.total", or "norm.statistics.total" within an object of the user's.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from operator import methodcaller
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor, nn

from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.named import are_identical, find_root, uncompiled
from nnlo.tensors.structure import list_held_tensors, map_tensors
from nnlo.torch_compat import MODULE_INTERNALS, own_modules

#: Precedes the path of an attribute among the extra entries.
ATTRIBUTE_PREFIX = "nnlo.attribute."
_MISSING = object()


@dataclass
class _Followed:
    """The attributes of one model.

    Attributes:
        paths: Those that are state, each with whether it belongs in files of weights.
        first_values: Copies of the tensors that are taken for constant. They become state if their values change.
    """

    paths: dict[str, bool] = field(default_factory=dict)
    first_values: dict[str, Tensor] = field(default_factory=dict)


_FOLLOWED: WeakKeyDictionary[nn.Module, _Followed] = WeakKeyDictionary()


def follow_attributes(
    model: nn.Module, learnt: Iterable[str], passing: Iterable[str] = (), constants: Iterable[str] = ()
) -> None:
    """Have these attributes, and no others, count as state for as long as the model lives.

    Args:
        learnt: The paths of those that go with the weights.
        passing: The paths of those that only this training goes on from, such as a count of its steps.
        constants: The paths of tensors that go with the weights if they change after all, as after a warm-up.
    """
    in_files = {path: not is_of_loss(path) for path in sorted(learnt)}
    first_values = {path: _get_value(model, path).detach().to("cpu", copy=True) for path in constants}
    _FOLLOWED[model] = _Followed(dict.fromkeys(sorted(passing), False) | in_files, first_values)


def has_constant_attributes(model: nn.Module) -> bool:
    """Whether `read_attributes` may have further entries later on."""
    return bool(_FOLLOWED.get(model, _Followed()).first_values)


def find_attribute(model: nn.Module, path: str) -> tuple[dict[str, Any], str]:
    """The `vars` of the object with an attribute, and its name there. Raises KeyError if there is no such object."""
    holder: Any
    holder, (*way, name) = find_root(model, path)
    for key in way:
        children = own_modules(uncompiled(holder)) if isinstance(holder, nn.Module) else {}
        holder = children[key] if key in children else _list_attributes(holder)[key]
    return _list_attributes(holder), name


def _list_attributes(holder: Any) -> dict[str, Any]:
    if not hasattr(holder, "__dict__"):
        raise KeyError(type(holder).__name__)
    return vars(uncompiled(holder) if isinstance(holder, nn.Module) else holder)


def _get_value(model: nn.Module, path: str) -> Any:
    """The value of an attribute; `_MISSING` if the model lacks it, as it may until training creates it."""
    try:
        table, name = find_attribute(model, path)
        return table[name]
    except KeyError:
        return _MISSING


def _find_changed_constants(model: nn.Module) -> dict[str, Tensor]:
    """The first values of the constants that have changed. One with another shape is a cache that has grown."""
    changed = {}
    for path, first in _FOLLOWED.get(model, _Followed()).first_values.items():
        value = _get_value(model, path)
        if isinstance(value, Tensor) and value.shape == first.shape and not are_identical(value, first):
            changed[path] = first
    return changed


def read_attributes(model: nn.Module, for_file: bool = False) -> dict[str, Any]:
    """The present values of the followed attributes, as extra entries; `for_file`, those that go with the weights."""
    paths = _FOLLOWED.get(model, _Followed()).paths
    paths |= {path: not is_of_loss(path) for path in _find_changed_constants(model)}
    values = {path: _get_value(model, path) for path, is_in_files in paths.items() if is_in_files or not for_file}
    return {ATTRIBUTE_PREFIX + path: value for path, value in values.items() if value is not _MISSING}


def reset_constant_attributes(model: nn.Module) -> None:
    """Give the constants their first values. Call this before loading a state that may be older than their change."""
    changed = _find_changed_constants(model)
    write_attributes(model, {ATTRIBUTE_PREFIX + path: first.clone() for path, first in changed.items()})


def write_attributes(model: nn.Module, entries: Mapping[str, Any]) -> dict[str, Any]:
    """Give the model the attributes among these extra entries, and follow them; returns the other entries."""
    others = {}
    for key, value in entries.items():
        path = key.removeprefix(ATTRIBUTE_PREFIX)
        if path == key:
            others[key] = value
            continue
        with suppress(KeyError):  # such as one of a loss, when only the model is loaded
            table, name = find_attribute(model, path)
            if name not in MODULE_INTERNALS:
                if replaced := list_held_tensors(table.get(name)):  # which may be meant to stay on the CPU
                    value = map_tensors(value, methodcaller("to", replaced[0].device))
                table[name] = value
                _FOLLOWED.setdefault(model, _Followed()).paths.setdefault(path, not is_of_loss(path))
    return others
