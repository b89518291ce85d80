"""Saves and restores the state of an algorithm for checkpoints.

Serialises the state of one rank: tensors in safetensors format, everything else as JSON in the file's metadata.

A tree consists of dictionaries with string or integer keys, lists, tuples, strings, numbers, None and tensors. Reading
creates only these types, so a file can never execute code.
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


def algorithm_state_dict(algorithm: Algorithm, state: State, update: Tensor | None = None) -> State:
    """The state as plain values and tensors, without `fixed` entries and those that lie in the update's memory."""
    return {
        name: value.state_dict() if hasattr(value, "state_dict") else value
        for name, value in state.items()
        if name not in algorithm.fixed and not same_memory(value, update)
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
    """Split a saved state into a worker's own entries and those that are `alike` on all workers."""
    own = {name: value for name, value in saved.items() if name not in alike}
    return own, {name: value for name, value in saved.items() if name in alike}


def same_memory(value: Any, update: Tensor | None) -> bool:
    return isinstance(value, Tensor) and update is not None and value.data_ptr() == update.data_ptr()


Tree: TypeAlias = Any
#: The key of the JSON in the safetensors metadata.
KEY = "nnlo"
#: The keys of JSON objects that stand for types which JSON does not have.
TENSOR, TUPLE, NUMBERED = "tensor", "tuple", "numbered"


def serialize(tree: Tree) -> bytes:
    """The tree as a safetensors file. Raises TypeError if it contains any other type."""
    tensors: dict[str, Tensor] = {}
    text = json.dumps(described(tree, tensors))
    return bytes(safetensors.torch.save(tensors, metadata={KEY: text}))


def deserialize(data: bytes, what: str) -> Tree:
    """The tree from a safetensors file. Raises DataError, which names the file as `what`."""
    try:
        tensors = safetensors.torch.load(data)
        end = 8 + int.from_bytes(data[:8], "little")
        text = json.loads(data[8:end])["__metadata__"][KEY]
        return rebuilt(json.loads(text), tensors)
    except (SafetensorError, KeyError, TypeError, ValueError, IndexError, RecursionError) as error:
        raise DataError(f"{what}: not a part of a checkpoint, or a damaged one ({type(error).__name__})") from None


def described(value: Tree, tensors: dict[str, Tensor]) -> Any:
    """`value` as JSON can represent it; copies of its tensors are added to `tensors`."""
    if isinstance(value, Tensor):
        tensors[name := str(len(tensors))] = value.detach().to("cpu", copy=True).contiguous()
        return {TENSOR: name}
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, list):
        return [described(one, tensors) for one in value]
    if isinstance(value, tuple):
        return {TUPLE: [described(one, tensors) for one in value]}
    if isinstance(value, dict):
        return described_mapping(value, tensors)
    raise TypeError(f"{type(value).__name__} cannot be saved: use numbers, text, tensors, lists, tuples and dicts")


def described_mapping(value: dict[Any, Tree], tensors: dict[str, Tensor]) -> Any:
    """An object if all keys are strings that cannot be mistaken for one of the special keys, else a list of pairs."""
    plain = all(isinstance(key, str) for key in value) and not (value.keys() & {TENSOR, TUPLE, NUMBERED})
    if plain:
        return {key: described(one, tensors) for key, one in value.items()}
    if not all(isinstance(key, (str, int)) for key in value):
        raise TypeError("the keys of a checkpoint are text and whole numbers")
    return {NUMBERED: [[key, described(one, tensors)] for key, one in value.items()]}


def rebuilt(value: Any, tensors: dict[str, Tensor]) -> Tree:
    """The inverse of `described`."""
    if isinstance(value, list):
        return [rebuilt(one, tensors) for one in value]
    if not isinstance(value, dict):
        return value
    if TENSOR in value:
        return tensors[value[TENSOR]]
    if TUPLE in value:
        return tuple(rebuilt(one, tensors) for one in value[TUPLE])
    if NUMBERED in value:
        return {key: rebuilt(one, tensors) for key, one in value[NUMBERED]}
    return {key: rebuilt(one, tensors) for key, one in value.items()}
