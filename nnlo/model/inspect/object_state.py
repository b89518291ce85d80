"""Puts the user's objects back as they were before a trial, so that no trial depends on an earlier one.

They are not copied, since a callback may refer to the very loss or layer that the trial trains with.
"""

from __future__ import annotations

import inspect
import operator
import sys
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import Dataset

from nnlo.model.inspect.generators import get_state, is_generator, set_state
from nnlo.model.inspect.saved_tensors import has_escaped
from nnlo.model.inspect.walker import is_holder, is_writer, iterate_items, list_members, list_slots, refill, walk
from nnlo.tensors.named import have_same_bytes


class ObjectState:
    """The present state of some objects, which `restore` brings back in place.

    It has their attributes and, recursively, the containers, arrays, random generators, modules, samplers and objects
    of the user's classes in those. Datasets, writers and other objects of libraries are left alone.

    Args:
        objects: The objects; for a bound method, its owner.
        constants: Objects that are not looked into, such as the data.
        most_elements: Of a longer container, it has the items, but not their own state.
    """

    def __init__(
        self, objects: Iterable[Any] = (), constants: Iterable[Any] = (), most_elements: int = sys.maxsize
    ) -> None:
        self._most_elements = most_elements
        self._undo: list[Callable[[], object]] = []
        self._constants = set(map(id, constants))
        owners = [item.__self__ if inspect.ismethod(item) else item for item in objects]
        instances = [owner for owner in owners if not (inspect.isroutine(owner) or inspect.isclass(owner))]
        self._given = set(map(id, instances))
        values = {id(member.value): member.value for member in walk(dict(enumerate(instances)), self._list_parts)}
        for value in filter(self._is_state, values.values()):
            self._save(value)

    def restore(self) -> None:
        """Bring the state back. This may be called many times."""
        for undo in reversed(self._undo):
            undo()

    def _is_state(self, value: Any) -> bool:
        if id(value) in self._constants:
            return False
        return id(value) in self._given or not (isinstance(value, Dataset) or is_writer(value))

    def _list_parts(self, path: str, value: Any) -> dict[Any, Any]:
        if not self._is_state(value):
            return {}
        parts = list_members(value, self._most_elements)
        if hasattr(value, "__dict__") and (is_holder(value) or id(value) in self._given):
            parts["__dict__"] = vars(value)
        return parts

    def _save(self, value: Any) -> None:
        if isinstance(value, Tensor):
            is_dense = not is_lazy(value) and value.layout is torch.strided and not (value.is_meta or value.is_nested)
            if not is_dense or has_escaped(value):
                return
            if isinstance(value, nn.Parameter):
                self._undo.append(partial(value.requires_grad_, value.requires_grad))
            if value.requires_grad or not isinstance(value, nn.Parameter):  # frozen weights do not change
                self._undo.append(partial(_restore_tensor, value, value.detach().to("cpu", copy=True)))
        elif is_generator(value):
            self._undo.append(partial(set_state, value, get_state(value)))
        elif type(value) is np.ndarray and value.flags.writeable:
            self._undo.append(partial(np.copyto, value, value.copy()))
        elif isinstance(value, dict):
            self._undo.append(partial(_restore_dict, value, dict(iterate_items(value))))
        elif isinstance(value, list | deque | set):
            self._undo.append(partial(_restore_items, value, list(iterate_items(value))))
        elif is_holder(value):
            self._undo += [partial(object.__setattr__, value, *slot) for slot in list_slots(value).items()]


def _restore_items(container: Any, items: list[Any]) -> None:
    """Leave an unchanged container alone: Keras' list of layers forgets them when cleared, and refuses them after."""
    present = list(iterate_items(container))
    if len(present) != len(items) or any(map(operator.is_not, present, items)):
        refill(container, items)


def _restore_dict(mapping: dict[Any, Any], items: dict[Any, Any]) -> None:
    present = dict(iterate_items(mapping))
    if list(present) != list(items) or any(present[key] is not item for key, item in items.items()):  # it may be frozen
        refill(mapping, items)


def _restore_tensor(tensor: Tensor, values: Tensor) -> None:
    if tensor.shape != values.shape:
        tensor.data = values.to(tensor.device, copy=True)
    elif not have_same_bytes(tensor, values):  # a mapped file or a result of `expand` may be read-only
        tensor.detach().copy_(values)
