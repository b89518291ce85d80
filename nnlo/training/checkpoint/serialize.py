"""The state of one rank as bytes: tensors in safetensors format, everything else as JSON in the file's metadata.

A tree consists of dictionaries with string or integer keys, lists, tuples, strings, numbers, None and tensors. Reading
creates only these types, so a file can never execute code. The state of an algorithm is converted to a tree first.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Any, TypeAlias

import safetensors.torch
from safetensors import SafetensorError
from torch import Tensor

from nnlo.algos import Algorithm
from nnlo.algos.base import State
from nnlo.errors import DataError

Tree: TypeAlias = Any
#: The key of the JSON in the safetensors metadata.
METADATA_KEY = "nnlo"
#: The keys of JSON objects that stand for types which JSON does not have.
_TENSOR = "tensor"
_TUPLE = "tuple"
_NUMBERED = "numbered"


def algorithm_state_dict(algorithm: Algorithm, state: State, update: Tensor | None = None) -> State:
    """The state as plain values and tensors, without `fixed` entries and those that lie in the update's memory."""
    return {
        name: value.state_dict() if hasattr(value, "state_dict") else value
        for name, value in state.items()
        if name not in algorithm.fixed and not _is_same_memory(value, update)
    }


def load_algorithm_state(state: State, saved: State) -> None:
    """Restore a saved state; tensors are overwritten in place, since others may use their memory."""
    for name, value in saved.items():
        if hasattr(state.get(name), "load_state_dict"):
            state[name].load_state_dict(value)
        elif isinstance(value, Tensor) and isinstance(state.get(name), Tensor):
            state[name].copy_(value)
        else:
            state[name] = value


def split_replicated(saved: State, alike: Collection[str]) -> tuple[State, State]:
    """Split a saved state into a worker's own entries and those, named by `alike`, that are the same on all."""
    own = {name: value for name, value in saved.items() if name not in alike}
    return own, {name: value for name, value in saved.items() if name in alike}


def _is_same_memory(value: Any, update: Tensor | None) -> bool:
    return isinstance(value, Tensor) and update is not None and value.data_ptr() == update.data_ptr()


def serialize(tree: Tree) -> bytes:
    """The tree as a safetensors file. Raises TypeError if it contains any other type."""
    tensors: dict[str, Tensor] = {}
    text = json.dumps(_encode(tree, tensors))
    return bytes(safetensors.torch.save(tensors, metadata={METADATA_KEY: text}))


def deserialize(data: bytes, source: str) -> Tree:
    """The tree from a safetensors file. Raises DataError, which names the file as `source`."""
    try:
        tensors = safetensors.torch.load(data)
        end = 8 + int.from_bytes(data[:8], "little")
        text = json.loads(data[8:end])["__metadata__"][METADATA_KEY]
        return _decode(json.loads(text), tensors)
    except (SafetensorError, KeyError, TypeError, ValueError, IndexError, RecursionError) as error:
        raise DataError(f"{source}: not a part of a checkpoint, or a damaged one ({type(error).__name__})") from None


def _encode(value: Tree, tensors: dict[str, Tensor]) -> Any:
    """`value` as JSON can represent it; copies of its tensors are added to `tensors`."""
    if isinstance(value, Tensor):
        tensors[name := str(len(tensors))] = value.detach().to("cpu", copy=True).contiguous()
        return {_TENSOR: name}
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, list):
        return [_encode(item, tensors) for item in value]
    if isinstance(value, tuple):
        return {_TUPLE: [_encode(item, tensors) for item in value]}
    if isinstance(value, dict):
        return _encode_mapping(value, tensors)
    raise TypeError(f"{type(value).__name__} cannot be saved: use numbers, text, tensors, lists, tuples and dicts")


def _encode_mapping(value: dict[Any, Tree], tensors: dict[str, Tensor]) -> Any:
    """An object if all keys are strings that cannot be mistaken for one of the special keys, else a list of pairs."""
    has_plain_keys = all(isinstance(key, str) for key in value) and not (value.keys() & {_TENSOR, _TUPLE, _NUMBERED})
    if has_plain_keys:
        return {key: _encode(item, tensors) for key, item in value.items()}
    if not all(isinstance(key, (str, int)) for key in value):
        raise TypeError("the keys of a checkpoint are text and whole numbers")
    return {_NUMBERED: [[key, _encode(item, tensors)] for key, item in value.items()]}


def _decode(value: Any, tensors: dict[str, Tensor]) -> Tree:
    """The inverse of `_encode`."""
    if isinstance(value, list):
        return [_decode(item, tensors) for item in value]
    if not isinstance(value, dict):
        return value
    if _TENSOR in value:
        return tensors[value[_TENSOR]]
    if _TUPLE in value:
        return tuple(_decode(item, tensors) for item in value[_TUPLE])
    if _NUMBERED in value:
        return {key: _decode(item, tensors) for key, item in value[_NUMBERED]}
    return {key: _decode(item, tensors) for key, item in value.items()}
