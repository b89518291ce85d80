"""Saves `Run.state`, and restores it in place, so that the script's references to its entries stay valid."""

from __future__ import annotations

import weakref
import zlib
from collections.abc import Iterator
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from nnlo.model import user_code
from nnlo.storage.serialize import SerializedTree, Tree
from nnlo.tensors.structure import is_array, map_leaves

#: The keys and indices that lead to an entry.
KeyPath: TypeAlias = tuple[Any, ...]


class ScriptValues:
    """Holds the dict `Run.state`, and merges a checkpoint into the initial values that a resumed script sets again.

    A key that the run has removed is removed again. An array that the run has replaced is replaced again instead of
    filled, since the first array may be in use elsewhere, as those of `model.state_dict()` are.

    Attributes:
        entries: See `Run.state`.
    """

    def __init__(self) -> None:
        self.entries: dict[str, Any] = {}
        self._keys: set[KeyPath] = set()
        self._arrays: dict[tuple[str, KeyPath], weakref.ref[Any]] = {}

    def note(self, place: str) -> None:
        """Record the current keys and arrays at `place`, a resume point, to detect later removals and replacements."""
        for path, value in _walk(self.entries):
            if isinstance(value, dict):
                self._keys.update((*path, key) for key in value if isinstance(key, str | int))
            elif is_array(value):
                self._arrays[place, path] = weakref.ref(value)

    def as_tree(self) -> Tree:
        """Return the entries without NumPy's types. Raise OptionsError if a checkpoint cannot hold them."""
        with user_code("run.state"):
            tree = map_leaves(self.entries, _is_numpy, _from_numpy)
            SerializedTree(tree)
        return tree

    def state_dict(self) -> Tree:
        """Return the entries for a checkpoint, with notes on removals. Raise OptionsError if one cannot be saved."""
        present = dict(_walk(self.entries))
        kept = {key for key, array in self._arrays.items() if array() is not None and array() is present.get(key[1])}
        notes = {
            "removed": sorted(self._keys - present.keys(), key=repr),
            "replaced": [key for key in self._arrays if key not in kept],
            "numpy": [path for path, value in present.items() if isinstance(value, np.ndarray)],
        }
        return {"values": self.as_tree(), "value_notes": notes}

    def load_state_dict(self, state: Tree) -> None:
        notes = state.get("value_notes", {"removed": [], "replaced": list(self._arrays), "numpy": []})
        removed = set(notes["removed"])
        numpy_paths = set(notes["numpy"])
        replaced = {(key[1], id(self._arrays[key]())) for key in notes["replaced"] if key in self._arrays}
        self._keys |= removed

        def restore(own: Any, saved: Tree, path: KeyPath, in_place: bool) -> Any:
            """Return `saved`, merged into `own` where possible. Containers in a list are rebuilt, as they may move."""
            if isinstance(saved, Tensor):
                device = own.device if isinstance(own, Tensor) else "cpu"
                array = saved.numpy().copy() if path in numpy_paths else saved.to(device, copy=True)
                return array if (path, id(own)) in replaced else _fill(own, array)
            if isinstance(saved, dict):
                own = own if isinstance(own, dict) else {}
                result = own if in_place else {}
                for key in [key for key in result if (*path, key) in removed]:
                    del result[key]
                for key, value in saved.items():
                    result[key] = restore(own.get(key), value, (*path, key), in_place)
                return result
            if not isinstance(saved, list | tuple):
                return saved
            own_items = _list_children(own)
            items = [restore(own_items.get(index), item, (*path, index), False) for index, item in enumerate(saved)]
            if in_place and isinstance(own, list) and isinstance(saved, list):
                own[:] = items
                return own
            return type(saved)(items)

        restore(self.entries, state.get("values", {}), (), True)


def digest_tree(tree: Tree) -> int:
    digest = 0
    for piece in SerializedTree(tree):
        digest = zlib.crc32(piece, digest)
    return digest


def _list_children(value: Any) -> dict[Any, Any]:
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


def _walk(value: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    yield path, value
    for key, child in _list_children(value).items():
        yield from _walk(child, (*path, key))


def _is_numpy(value: Any) -> bool:
    """Return whether `value` is a NumPy scalar or a plain array. A subclass would lose data as a tensor."""
    return isinstance(value, np.generic) or (type(value) is np.ndarray and is_array(value))


def _from_numpy(value: Any) -> Any:
    if isinstance(value, np.generic):
        return value.item()
    return torch.from_numpy(value.astype(value.dtype.newbyteorder("="), order="C"))


def _fill(own: Any, saved: Any) -> Any:
    """Copy `saved` into the array `own` and return `own`; return `saved` if `own` differs in form or is read-only."""
    if not (isinstance(own, type(saved)) and own.shape == saved.shape and own.dtype == saved.dtype):
        return saved
    is_writable = own.layout is torch.strided and all(own.stride()) if isinstance(own, Tensor) else own.flags.writeable
    if not is_writable:
        return saved
    with torch.inference_mode():
        own[...] = saved
    return own
