"""Finds the Python values that the model, step and loss can reach, and restores them after a trial step."""

from __future__ import annotations

import inspect
import io
import random
from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Generator, Tensor, nn
from torch.nn.parameter import is_lazy

from nnlo.model.inspect.object_state import ObjectState
from nnlo.model.inspect.settings import assign_setting, list_settings
from nnlo.model.inspect.walker import CONTAINERS, MOST_ELEMENTS, SCALARS, Member, count_items, iterate_items, walk
from nnlo.tensors.named import named_tensors
from nnlo.text.formatting import format_size
from nnlo.training.job import Job

#: A larger array is not copied, and so rules out a trial.
_MOST_BYTES = 256 << 20
#: So do more arrays in one container, since each is compared after every pass.
_MOST_ARRAYS = 4096
#: Larger parameters of other models, such as a teacher, are not copied: a forward pass only reads them.
_WEIGHT_BYTES = 4 << 20


def list_reachable(job: Job, module: nn.Module) -> list[Member]:
    """Return the attributes of the model, the steps and the loss, and the variables that their code reads."""
    return list(walk(_list_roots(job, module), _list_constants))


def _list_roots(job: Job, module: nn.Module) -> dict[str, Any]:
    step = job.loss.step
    methods = {name: item for name, item in vars(type(module)).items() if inspect.isfunction(item)}
    return {
        "model": module,
        "step": getattr(step.training, "function", step.training),
        "validation_step": step.validation,
        "loss": job.loss.function,
        type(module).__name__: methods,
    }


def _list_constants(path: str, value: Any) -> dict[Any, Any]:
    """Return an object's settings by name, plus its NumPy arrays if it is a class or a Python module."""
    scope = vars(value) if isinstance(value, (type, ModuleType)) else {}
    return list_settings(path, value) | {name: item for name, item in scope.items() if type(item) is np.ndarray}


def has_generator(members: Sequence[Member]) -> bool:
    """Return whether the values that the user's code can reach include a random generator object."""
    kinds = (Generator, np.random.Generator, np.random.RandomState, random.Random)
    return any(isinstance(member.value, kinds) for member in _select_values(members))


def find_irreversible(members: Sequence[Member], module: nn.Module) -> str:
    """Describe the first of `members` whose changes by a trial step could not be undone; "" if there is none."""
    own = set(map(id, named_tensors(module).values()))
    for path, _owner, _key, value, _writer in _select_values(members):
        if isinstance(value, Iterator) and not isinstance(value, io.IOBase):
            return f"the iterator {path}"
        if isinstance(value, np.memmap) and value.flags.writeable:
            return f"the mapped file {path}"
        if id(value) not in own and not isinstance(value, nn.Parameter) and _count_bytes(value) > _MOST_BYTES:
            return f"{path}, an array of more than {format_size(_MOST_BYTES)}"
        arrays = [item for item in _list_unvisited_arrays(value) if not isinstance(item, nn.Parameter)]
        if len(arrays) > _MOST_ARRAYS or sum(map(_count_bytes, arrays)) > _MOST_BYTES:
            return f"{path}, which holds {len(arrays)} arrays"
    return ""


class SavedMembers:
    """The present state of `members`, without the module's parameters and buffers, and other large parameters.

    Of a long container, such as a vocabulary, it has the items, but looks only into those that are arrays.
    """

    def __init__(self, members: Sequence[Member], module: nn.Module) -> None:
        values = [member.value for member in _select_values(members) if type(member.value) not in SCALARS]
        values += [array for value in values for array in _list_unvisited_arrays(value)]
        weights = [value for value in values if isinstance(value, nn.Parameter) and _count_bytes(value) > _WEIGHT_BYTES]
        self._state = ObjectState(values, [*weights, *named_tensors(module).values()], MOST_ELEMENTS)
        owners = {id(member.owner): member.owner for member in members}.values()
        scopes = [owner for owner in owners if inspect.isroutine(owner) or isinstance(owner, (type, ModuleType))]
        self._variables = [(scope, _list_constants("", scope)) for scope in scopes]

    def restore(self) -> None:
        """Bring that state back. This may be called many times."""
        self._state.restore()
        for scope, saved in self._variables:
            present = list_settings("", scope)
            for key, value in saved.items():
                if present.get(key, value) is not value:
                    assign_setting(scope, key, None, value)


def _select_values(members: Sequence[Member]) -> list[Member]:
    return [member for member in members if not member.writer and not isinstance(member.value, ModuleType)]


def _list_unvisited_arrays(value: Any) -> list[Any]:
    """Return the writable arrays in a container that is too long for `walk` to enter."""
    if not isinstance(value, CONTAINERS) or count_items(value) <= MOST_ELEMENTS:
        return []
    items = (item for _, item in iterate_items(value)) if isinstance(value, dict) else iterate_items(value)
    return [item for item in items if type(item) not in SCALARS and _count_bytes(item)]


def _count_bytes(value: Any) -> int:
    """Return the size of a dense array that can be written to, and 0 for any other value."""
    if isinstance(value, Tensor):
        return 0 if is_lazy(value) or value.layout is not torch.strided else value.nbytes
    return value.nbytes if isinstance(value, np.ndarray) and value.flags.writeable else 0
