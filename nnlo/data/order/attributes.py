"""Follows what the passes of a user's `generate_data` leave on its object: shuffled lists and arrays, and counters.

Only these two kinds of changes are ever undone or repeated, and only where that cannot set them apart from the rest:

- Sequences of one length may be shuffled in unison, as features and labels are. If one of them has changed in a way
  that cannot be followed, all of them are left alone.
- A number may describe another attribute, such as the file that is loaded. Numbers are left alone if any attribute has
  changed in such a way.
"""

from __future__ import annotations

import copy
import operator
import random
import zlib
from collections import deque
from collections.abc import Hashable, Mapping
from contextlib import suppress
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from nnlo.data.base import Data

#: Maps the name of an attribute to its number, or to the order of its items. It is part of the checkpoints' format.
Changes: TypeAlias = dict[str, Any]

#: Larger arrays are not copied. `_SAMPLED_ROWS` of their rows tell whether they have changed.
_LARGEST_BYTES = 16 << 20
_SAMPLED_ROWS = 64
_FILE_NAMES = "file_names"
#: Their states are followed elsewhere.
_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)


def _list_attributes(data: Data) -> dict[str, Any]:
    """The user's attributes of `data`, and its file names."""
    ours = [cls for cls in type(data).__mro__ if cls.__module__.startswith("nnlo.data.")]
    prefixes = tuple(f"_{cls.__name__}__" for cls in ours)
    inherited = {*vars(Data(1)), *vars(Data)}
    attributes = {_FILE_NAMES: copy.copy(data).file_names}  # a `Data` notes that its `file_names` are read
    defaults = {}  # as `passes = 0` in the body of the class
    for cls in reversed(type(data).__mro__):
        if cls not in ours:
            defaults |= {name: value for name, value in vars(cls).items() if _is_number(value) or type(value) is list}
    defaults.pop("__slotnames__", None)  # which `copy.copy` leaves there
    for name, value in (defaults | vars(data)).items():
        if not (name in inherited or name.startswith(prefixes) or isinstance(value, _GENERATORS)):
            attributes[name] = value
    return attributes


def _view_items(value: Any) -> Any:
    """A list itself, or the memory of an array or tensor as an array; None for anything else."""
    if isinstance(value, Tensor):
        with suppress(RuntimeError, TypeError):  # it is on a device, say
            value = value.numpy()
    is_array = isinstance(value, np.ndarray) and value.ndim > 0 and not np.ma.isMaskedArray(value)
    return value if is_array or type(value) is list else None


def _is_large(items: Any) -> bool:
    return isinstance(items, np.ndarray) and items.nbytes > _LARGEST_BYTES


def _list_keys(items: Any) -> list[Hashable]:
    """A key for each item, by which it is found again after a shuffle."""
    if isinstance(items, list):
        return [item if isinstance(item, str | int | np.integer) else (id(item),) for item in items]
    return [items[row : row + 1].tobytes() for row in range(len(items))]


def _summarize(value: Any) -> object:
    """A cheap value that differs if a large array has been shuffled, or a container has grown."""
    items = _view_items(value)
    if _is_large(items):
        rows = items[:: max(1, len(items) // _SAMPLED_ROWS)]
        return [zlib.crc32(rows[row : row + 1].tobytes()) for row in range(len(rows))]
    return len(value) if isinstance(value, dict | set | deque) else None


def _count_items(value: Any) -> int | None:
    if isinstance(value, list | tuple | deque):
        return len(value)
    shape = getattr(value, "shape", None) if hasattr(type(value), "shape") else None
    return shape[0] if isinstance(shape, tuple) and shape else None


def _is_number(value: Any) -> bool:
    return type(value) in (int, float)


class _Attribute:
    """The value of an attribute, with a copy of its items if it is a list or a small array."""

    def __init__(self, value: Any) -> None:
        self.value = value
        items = _view_items(value)
        self._items = None if items is None or _is_large(items) else items.copy()
        self._summary = _summarize(value)

    def is_unchanged(self, value: Any) -> bool:
        if self._items is None:
            if type(value) in (int, float, str) and type(value) is type(self.value):
                return value is self.value or bool(value == self.value)
            return value is self.value and _summarize(value) == self._summary
        if not self._has_same_form(value):
            return False
        if isinstance(value, list):
            return all(map(operator.is_, value, self._items))
        return bool(_view_items(value).tobytes() == self._items.tobytes())

    def _has_same_form(self, value: Any) -> bool:
        items = _view_items(value)
        if self._items is None or items is None or type(value) is not type(self.value):
            return False
        if isinstance(items, list):
            return len(items) == len(self._items)
        return bool(items.shape == self._items.shape and items.dtype == self._items.dtype)

    def _find_places(self, items: Any) -> np.ndarray[Any, Any]:
        """For each of `items`, the place of an equal item in the copy; -1 if there is none."""
        places = {key: place for place, key in enumerate(_list_keys(self._items))}
        return np.array([places.get(key, -1) for key in _list_keys(items)], np.int32)

    def describe_change(self, value: Any) -> Any:
        """The entry of `Changes` for a new value; None if that is neither a number nor the same items."""
        if _is_number(value) and _is_number(self.value):
            return value
        if not self._has_same_form(value):
            return None
        before = self._find_places(self._items)
        order = self._find_places(_view_items(value))
        if not np.array_equal(np.sort(order), np.sort(before)):
            return None
        return {"order": torch.from_numpy(order), "of": zlib.crc32(before.tobytes()), "in_place": value is self.value}

    def fits(self, change: Any) -> bool:
        """Whether a change, which may be from another run, was made to a value like this one."""
        if not isinstance(change, dict):
            return _is_number(self.value)
        return self._items is not None and change["of"] == zlib.crc32(self._find_places(self._items).tobytes())

    def make_value(self, change: Any) -> Any:
        """The value after a change that `fits`."""
        if not isinstance(change, dict):
            return change
        assert self._items is not None
        order = change["order"].tolist()
        items = [self._items[place] for place in order] if isinstance(self._items, list) else self._items[order]
        if not change["in_place"]:
            return self._wrap(items)
        _view_items(self.value)[:] = items
        return self.value

    def restore(self) -> Any:
        """The value, with its items in their first order."""
        if self._items is not None and not self.is_unchanged(self.value):
            _view_items(self.value)[:] = self._items
        return self.value

    def copy_value(self) -> Any:
        """As `restore`, but in memory of its own."""
        return self.value if self._items is None else self._wrap(self._items.copy())

    def _wrap(self, items: Any) -> Any:
        return torch.from_numpy(items) if isinstance(self.value, Tensor) else items


class AttributeSnapshot:
    """The attributes of a `Data` as they are now."""

    def __init__(self, data: Data) -> None:
        self._data = data
        self._attributes = {name: _Attribute(value) for name, value in _list_attributes(data).items()}

    def find_changes(self) -> Changes:
        """The changes since the snapshot that can be undone and repeated."""
        changes = {}
        other_lengths: set[int | None] = set()
        for name, value in _list_attributes(self._data).items():
            attribute = self._attributes.get(name)
            if attribute and attribute.is_unchanged(value):
                continue
            change = attribute.describe_change(value) if attribute else None
            if change is None:
                other_lengths.add(_count_items(value))
            else:
                changes[name] = change

        def stands_alone(change: Any) -> bool:
            return len(change["order"]) not in other_lengths if isinstance(change, dict) else not other_lengths

        return {name: change for name, change in changes.items() if stands_alone(change)}

    def restore(self) -> None:
        """Undo what `find_changes` finds."""
        for name in self.find_changes():
            setattr(self._data, name, self._attributes[name].restore())

    def repeat(self, changes: Mapping[str, Any]) -> None:
        """Go back to the snapshot, and make these changes: all of them, or none if the attributes were others."""
        if all(name in self._attributes and self._attributes[name].fits(change) for name, change in changes.items()):
            self.restore()
            for name, change in changes.items():
                setattr(self._data, name, self._attributes[name].make_value(change))

    def set_apart(self, twin: Data) -> None:
        """Give `twin`, a shallow copy of the object, its own copies of what `find_changes` finds.

        Its passes then shuffle nothing that the training reads.
        """
        shared = _list_attributes(twin)
        current = _list_attributes(self._data)
        for name in self.find_changes():
            attribute = self._attributes[name]
            if name in shared and (shared[name] is attribute.value or shared[name] is current[name]):
                setattr(twin, name, attribute.copy_value())
