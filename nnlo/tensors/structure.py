"""Batches of any structure: tensors in nested tuples, lists, mappings, dataclasses and objects with `.to()`.

`make_outline` takes the tensors out of a state, so that they can travel or be stored without being pickled.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import sys
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from functools import cache
from typing import Any, TypeGuard

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence

#: The keys or attributes under which a batch has its labels, in the order of preference.
LABEL_NAMES = ("labels", "label", "targets", "target", "y")


class Inputs(list[Any]):
    """Arrays that are all inputs of the model. A plain list that is a whole batch ends with the labels."""


def get_entry(container: Any, name: str) -> Any:
    """The item of a mapping, or the attribute of another object; None if it has none."""
    return container.get(name) if isinstance(container, Mapping) else getattr(container, name, None)


def find_label_key(batch: Any) -> str | None:
    """The first of `LABEL_NAMES` that a mapping or another object has."""
    return next((name for name in LABEL_NAMES if get_entry(batch, name) is not None), None)


def map_leaves(batch: Any, is_leaf: Callable[[Any], bool], function: Callable[[Any], Any]) -> Any:
    """A batch of the same structure and classes, with `function` applied to each part for which `is_leaf` holds."""
    if is_leaf(batch):
        return function(batch)
    if isinstance(batch, (tuple, list)):
        return getattr(batch, "_make", type(batch))([map_leaves(item, is_leaf, function) for item in batch])
    if is_tensordict(batch):
        entries = _read_tensordict(batch)
        mapped = {key: map_leaves(value, is_leaf, function) for key, value in entries.items()}
        is_unchanged = all(mapped[key] is value for key, value in entries.items())
        return batch.copy() if is_unchanged else _rebuild_tensordict(batch, mapped)
    if isinstance(batch, MutableMapping):
        mapping = copy.copy(batch)
        for key, value in list(batch.items()):
            mapping[key] = map_leaves(value, is_leaf, function)
        return mapping
    if isinstance(batch, Mapping):
        return {key: map_leaves(value, is_leaf, function) for key, value in batch.items()}
    if names := _attribute_names(batch):
        clone = copy.copy(batch)
        for name in names:  # a dataclass may be frozen
            object.__setattr__(clone, name, map_leaves(getattr(clone, name), is_leaf, function))
        return clone
    return batch


def list_children(part: Any) -> list[Any] | None:
    """The entries of a container, in the order of `map_leaves`; None for anything else."""
    if isinstance(part, (tuple, list)):
        return list(part)
    if is_tensordict(part):
        return list(_read_tensordict(part).values())
    if isinstance(part, Mapping):
        return list(part.values())
    return [getattr(part, name) for name in _attribute_names(part)] or None


def is_tensordict(part: Any) -> bool:
    """Whether this is a TensorDict or a tensorclass. Its entries share the leading axes that `batch_size` states."""
    library = sys.modules.get("tensordict")
    return library is not None and not isinstance(part, type) and library.is_tensor_collection(type(part))


def _read_tensordict(part: Any) -> dict[str, Any]:
    """The entries of a TensorDict. Other data than tensors are a single value, or a list with an item for each row."""
    is_non_tensor = sys.modules["tensordict"].utils.is_non_tensor
    entries = {}
    for key, value in part.items():
        if is_non_tensor(value):
            value = value.tolist() if _is_stack(value) else value.data
        entries[key] = value
    return entries


def _is_stack(entry: Any) -> bool:
    """Whether an entry of a TensorDict has a Python object for each row."""
    return isinstance(entry, sys.modules["tensordict"].NonTensorStack)


def _rebuild_tensordict(original: Any, entries: dict[str, Any]) -> Any:
    """A TensorDict like `original`, with these entries and their batch size; a dict if they do not fit into one."""
    library = sys.modules["tensordict"]
    values = {}
    constants = {}
    for key, old in original.items():
        value = entries[key]
        if not library.utils.is_non_tensor(old):
            values[key] = value
        elif _is_stack(old) and isinstance(value, list):
            stack = library.NonTensorStack
            values[key] = stack.from_list(value) if old.ndim > 1 else stack(*value)
        else:
            constants[key] = value
    if not all(isinstance(value, Tensor) or is_tensordict(value) for value in values.values()):
        return entries
    sizes = {tuple(value.shape[: original.ndim]) for value in values.values()} or {tuple(original.shape)}
    if len(sizes) > 1:
        return entries
    devices = {value.device for value in values.values() if isinstance(value, Tensor)}
    rebuilt = library.TensorDict({}, sizes.pop(), device=original.device if devices == {original.device} else None)
    for key in entries:  # in their order, by which the entries of a batch are told apart
        if key in values:
            rebuilt.set(key, values[key])
        else:
            rebuilt.set_non_tensor(key, constants[key])
    if any(original.names) and rebuilt.ndim == original.ndim:
        rebuilt.names = original.names
    return rebuilt if isinstance(original, Mapping) else type(original).from_tensordict(rebuilt)


def _attribute_names(part: Any) -> list[str]:
    """The attributes that may hold tensors, if `part` is a dataclass or has `.to()`."""
    if isinstance(part, type):
        return []
    if dataclasses.is_dataclass(part):
        return [field.name for field in dataclasses.fields(part)]
    return list(getattr(part, "__dict__", ())) if hasattr(part, "to") else []


def map_tensors(batch: Any, function: Callable[[Tensor], Any]) -> Any:
    """A batch of the same structure and classes, with `function` applied to each tensor."""
    return map_leaves(batch, lambda part: isinstance(part, Tensor), function)


def list_non_tensors(batch: Any) -> list[Any]:
    """What a batch holds besides tensors and None, such as numbers, texts and NumPy's arrays."""

    def is_leaf(part: Any) -> bool:
        return isinstance(part, Tensor) or not (isinstance(part, tuple | list | Mapping) or _attribute_names(part))

    return [leaf for leaf in _list_leaves(batch, is_leaf) if not (leaf is None or isinstance(leaf, Tensor))]


def to_device(batch: Any, device: torch.device | str, non_blocking: bool = False) -> Any:
    """The batch on a device. Objects with `.to()` move themselves, whether they return the result or not.

    `non_blocking` goes to each `.to()` that has a parameter of this name.
    """

    def move(part: Any) -> Any:
        keywords = {"non_blocking": True} if non_blocking and _takes_non_blocking(type(part).to) else {}
        moved = part.to(device, **keywords)
        return part if moved is None else moved

    return map_movable(batch, move)


@cache
def _takes_non_blocking(method: Callable[..., Any]) -> bool:
    if method in (Tensor.to, PackedSequence.to):
        return True
    return inspect.isfunction(method) and "non_blocking" in inspect.signature(method).parameters


def map_movable(batch: Any, function: Callable[[Any], Any]) -> Any:
    """A batch of the same structure and classes, with `function` applied to each tensor and object with `.to()`."""
    return map_leaves(batch, lambda part: callable(getattr(type(part), "to", None)), function)


def is_array(part: Any) -> bool:
    """Whether this is a tensor or a numpy array of numbers."""
    return isinstance(part, Tensor) or (isinstance(part, np.ndarray) and part.dtype.kind in "biufc")


def list_arrays(batch: Any) -> list[Any]:
    """The tensors and numpy arrays of numbers in a batch, in order."""
    return _list_leaves(batch, is_array)


def list_held_tensors(value: Any) -> list[Tensor]:
    """The tensors in a value of any structure, in order."""
    return _list_leaves(value, lambda part: isinstance(part, Tensor))


def _list_leaves(batch: Any, is_leaf: Callable[[Any], bool]) -> list[Any]:
    if is_leaf(batch):
        return [batch]
    return [leaf for child in list_children(batch) or () for leaf in _list_leaves(child, is_leaf)]


def count_samples(batch: Any) -> int:
    """The number of samples in a batch, as far as its structure tells; 1 if it does not.

    That is its number of graphs or packed sequences, or the length of the labels of a pair, or that of its first array.
    """
    if isinstance(batch, PackedSequence):
        return int(batch.batch_sizes[0])
    if is_tensordict(batch) and batch.ndim:
        return len(batch)
    if isinstance(graphs := getattr(batch, "num_graphs", None), int):
        return graphs
    if isinstance(batch, (tuple, list)) and batch:
        if isinstance(batch[0], PackedSequence) or hasattr(batch[0], "num_graphs"):
            return count_samples(batch[0])
        if len(batch) == 2 and is_array(batch[1]) and batch[1].ndim:
            return len(batch[1])
    return next((len(array) for array in list_arrays(batch) if array.ndim), 1)


# Inputs that require a gradient, for steps that take derivatives by them.
#
# torch drops `requires_grad` from whatever is computed under `no_grad`. It also frees the graph behind a tensor in the
# first backward pass, whereas micro-batches and closures run several backward passes for one batch.


def clone_batch(batch: Any) -> Any:
    """A batch with copies of the tensors, which keep `requires_grad` also under `no_grad`."""
    with torch.enable_grad():
        return map_tensors(batch, Tensor.clone)


def copy_trial_batch(batch: Any) -> Any:
    """As `clone_batch`, but a backward pass through the copies gives learnt inputs no gradient."""

    def detach(tensor: Tensor) -> Tensor:
        return tensor.detach().requires_grad_() if is_differentiable_input(tensor) else tensor

    return clone_batch(map_tensors(batch, detach))


def isolate_batch(batch: Any) -> Any:
    """The batch with `isolate` applied to its tensors; the batch itself if no tensor requires a gradient."""
    if any(tensor.requires_grad for tensor in list_held_tensors(batch)):
        return map_tensors(batch, isolate)
    return batch


def isolate(tensor: Tensor) -> Tensor:
    """The input with a `.grad` of its own, which backward passes also send to `tensor`, without freeing its graph.

    So a step reads the gradient of this batch alone, and learnt inputs learn. A tensor that depends on parameters is
    returned as it is.
    """
    if not is_differentiable_input(tensor):
        return tensor
    passed: Tensor | None = None

    def pass_on(leaf: Any) -> None:
        # Only the change is passed on, since the step may have reset the gradient after a backward pass of its own.
        nonlocal passed
        change = leaf.grad.detach() if passed is None else leaf.grad.detach() - passed
        passed = leaf.grad.detach().clone()
        # Data need not allow a backward pass: the script may have freed their graph, or normalised them in place.
        with suppress(RuntimeError):
            torch.autograd.backward(tensor, change, retain_graph=True)

    leaf = tensor.detach().requires_grad_()
    leaf.register_post_accumulate_grad_hook(pass_on)  # type: ignore[no-untyped-call]
    with torch.enable_grad():
        return leaf if tensor.is_leaf else leaf.clone()  # a step could not write to a leaf


def is_differentiable_input(tensor: Tensor) -> bool:
    """Whether a tensor requires a gradient, although it neither is a parameter nor depends on one."""
    if not tensor.requires_grad or isinstance(tensor, nn.Parameter):
        return False
    seen = set()
    nodes = [tensor.grad_fn]
    while nodes:
        node = nodes.pop()
        if node is None or node in seen:
            continue
        if isinstance(getattr(node, "variable", None), nn.Parameter):
            return False
        seen.add(node)
        nodes.extend(earlier for earlier, _ in node.next_functions)
    return True


def select_rows(tensor: Tensor, rows: Tensor) -> Tensor:
    """As `index_select` along axis 0. Like a batch that torch has collated, the result allows many backward passes."""
    if not tensor.requires_grad or tensor.layout is not torch.strided:
        return tensor.index_select(0, rows)
    selected: Tensor = _SelectRows.apply(tensor, rows)  # type: ignore[no-untyped-call]
    return selected


class _SelectRows(torch.autograd.Function):
    """Keeps the rows as an attribute, since a backward pass frees saved tensors."""

    @staticmethod
    def forward(context: Any, tensor: Tensor, rows: Tensor) -> Tensor:
        context.rows = rows
        context.shape = tensor.shape
        return tensor.index_select(0, rows)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient.new_zeros(context.shape).index_add(0, context.rows, gradient), None


def is_dense(value: object) -> TypeGuard[Tensor]:
    """Whether `value` is a tensor that its type, shape and bytes describe fully."""
    if type(value) is not Tensor or value.layout is not torch.strided:
        return False
    return not (value.is_quantized or value.is_nested or value.is_meta or value.is_conj() or value.is_neg())


def make_outline(state: Any) -> tuple[Any, list[Tensor]]:
    """The state with meta tensors in place of its dense tensors, and those tensors. A tied tensor is listed once."""
    placeholders: dict[Tensor, Tensor] = {}

    def take_out(tensor: Tensor) -> Tensor:
        if not (is_dense(tensor) and tensor.numel()):
            return tensor
        return placeholders.setdefault(tensor, torch.empty_like(tensor, device="meta"))

    outline = map_tensors(state, take_out)
    return outline, [tensor.detach() for tensor in placeholders]


def fill_outline(outline: Any, make_tensor: Callable[[Tensor], Tensor]) -> Any:
    """The inverse of `make_outline`. `make_tensor` is called once for each meta tensor, in the order of the list."""
    tensors: dict[Tensor, Tensor] = {}

    def put_in(placeholder: Tensor) -> Tensor:
        if placeholder.is_meta and placeholder not in tensors:
            tensors[placeholder] = make_tensor(placeholder)
        return tensors.get(placeholder, placeholder)

    return map_tensors(outline, put_in)
