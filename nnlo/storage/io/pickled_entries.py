"""Keeps the objects in a `state_dict` for which the model takes no plain values."""

from __future__ import annotations

import codecs
import io
import pickle
import warnings
from collections import Counter, OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from copy import copy, deepcopy
from typing import Any, cast

import torch
from torch import nn

from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.extra_state import Encoder
from nnlo.tensors.module_state import load_state_dict, read_state_dict
from nnlo.tensors.named import named_tensors, with_data
from nnlo.tensors.pt_files import PickledEntry, read_with_placeholders
from nnlo.tensors.structure import to_device


class _TypedEncoder(Encoder):
    """Encodes values for a comparison in which a named tuple, for example, differs from a plain tuple."""

    def encode(self, value: Any, parents: tuple[int, ...] = ()) -> Any:
        return [type(value).__name__, super().encode(value, parents)]


class _EmptyBytes:
    """Is pickled as b"" in the way of other bytes. pickle's own way is a call that `weights_only=True` refuses."""

    def __reduce__(self) -> tuple[Any, ...]:
        return codecs.encode, ("", "latin1")


def pickle_needed_entries(module: nn.Module, plain: Mapping[str, Any]) -> dict[str, PickledEntry]:
    """The module's entries that `load_state_dict` does not restore from their `plain` forms, unless no pickle would."""
    state = read_state_dict(module)
    loaded = _load_into_copy(module, plain)
    entries = {}
    for name in plain:
        if loaded.get(name) != _TypedEncoder().encode(state[name]):
            with suppress(pickle.PicklingError, AttributeError, TypeError):  # a lambda, or a local class
                content = pickle.dumps(to_device(state[name], "cpu"))
                if b"_nnlo_" not in content:  # no other program can import the classes of a model file by this name
                    entries[name] = PickledEntry(content, is_trusted=True)
    return entries


def unpickle_entries(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """The state for a .pt file: with the objects themselves, so that a user can allow their classes in `torch.load`.

    An entry stays pickled if `weights_only=True` refuses it whatever is allowed, since nnlo could not read the file.
    """
    result: Any = copy(state)
    for name, entry in state.items():
        if isinstance(entry, PickledEntry) and entry.is_trusted:
            with suppress(Exception), isolated_rng(0):
                value = pickle.loads(entry.content)
                file = io.BytesIO()
                torch.save(value, file)
                read_with_placeholders(file)
                result[name] = value
        else:
            result[name] = _replace_empty_bytes(entry)
    return cast(Mapping[str, Any], result)


def _replace_empty_bytes(value: Any) -> Any:
    """A plain value with an `_EmptyBytes` for each b"" in it."""
    if type(value) in (dict, OrderedDict, Counter):
        replaced = type(value)(dict(map(_replace_empty_bytes, value.items())))
        if type(value) is OrderedDict:
            vars(replaced).update(vars(value))  # a nested state_dict has its versions there
        return replaced
    if type(value) in (list, tuple, set):
        return type(value)(map(_replace_empty_bytes, value))
    return _EmptyBytes() if type(value) is bytes and not value else value


def _load_into_copy(module: nn.Module, entries: Mapping[str, Any]) -> Mapping[str, Any]:
    """The encoded entries that a copy without weights has after it has loaded `entries`; empty if that fails."""
    with suppress(Exception), warnings.catch_warnings(action="ignore"), isolated_rng(0):
        tensors = named_tensors(module).values()
        trial = deepcopy(module, {id(tensor): with_data(tensor, tensor.detach().to("meta")) for tensor in tensors})
        state = read_state_dict(trial)
        state.update(deepcopy(entries))
        load_state_dict(trial, state)
        loaded = read_state_dict(trial)
        return {name: _TypedEncoder().encode(loaded[name]) for name in entries if name in loaded}
    return {}
