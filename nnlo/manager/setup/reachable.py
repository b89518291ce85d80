"""Finds the Python values that the model, step and loss can reach, and restores them after a trial step."""

from __future__ import annotations

import inspect
import io
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import numpy as np
from torch import Generator, nn

from nnlo.model.inspect.object_state import ObjectState
from nnlo.model.inspect.settings import assign_setting, list_settings
from nnlo.model.inspect.walker import CONTAINERS, MOST_ELEMENTS, Member, count_items, walk
from nnlo.tensors.named import named_tensors
from nnlo.tensors.structure import is_array
from nnlo.training.job import Job

#: Larger arrays count as data: only their first rows are compared, and they are not saved before a trial.
_MOST_NUMBERS = 1 << 20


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


def is_large(value: Any) -> bool:
    """Return whether an array or container is too large to be backed up before a trial step."""
    if is_array(value):
        return bool(np.prod(value.shape) > _MOST_NUMBERS)
    return isinstance(value, CONTAINERS) and count_items(value) > MOST_ELEMENTS


def has_iterator(members: Sequence[Member]) -> bool:
    """Return whether the user's code can reach an iterator, which a trial step might advance irreversibly."""
    return any(isinstance(value, Iterator) and not isinstance(value, io.IOBase) for value in _list_values(members))


def has_generator(members: Sequence[Member]) -> bool:
    """Return whether the values that the user's code can reach include a random generator object."""
    kinds = (Generator, np.random.Generator, np.random.RandomState, random.Random)
    return any(isinstance(value, kinds) for value in _list_values(members))


def _list_values(members: Sequence[Member]) -> list[Any]:
    return [member.value for member in members if not member.writer and not isinstance(member.value, ModuleType)]


@contextmanager
def preserve_members(members: Sequence[Member], module: nn.Module) -> Iterator[None]:
    """Restore the values in `members` on exit, except large ones and the module's parameters and buffers."""
    values = _list_values(members)
    state = ObjectState(values, constants=[*filter(is_large, values), *named_tensors(module).values()])
    try:
        yield
    finally:
        state.restore()
        for _path, owner, key, value, _writer in members:
            is_variable = inspect.isroutine(owner) or isinstance(owner, (type, ModuleType))
            if is_variable and list_settings("", owner).get(key, value) is not value:
                assign_setting(owner, key, None, value)
