"""Puts the user's objects back as they were before a trial, so that no trial depends on an earlier one.

They are not copied, since a callback may refer to the very loss or layer that the trial trains with.
"""

from __future__ import annotations

import inspect
import random
import sys
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import Dataset, Sampler

from nnlo.errors import is_user_file


class ObjectState:
    """The present state of some objects, which `restore` brings back in place.

    It has their attributes and, recursively, the containers, arrays, random generators, modules, samplers and objects
    of the user's classes in those. Datasets and other objects of libraries, such as files and loggers, are left alone.

    Args:
        objects: The objects; for a bound method, its owner.
        constants: Objects that are not looked into, such as the data.
    """

    def __init__(self, objects: Iterable[Any] = (), constants: Iterable[Any] = ()) -> None:
        self._undo: list[Callable[[], object]] = []
        self._seen = set(map(id, constants))
        for item in objects:
            owner = item.__self__ if inspect.ismethod(item) else item
            self._save(owner)
            if hasattr(owner, "__dict__") and not (inspect.isroutine(owner) or inspect.isclass(owner)):
                self._save(vars(owner))

    def restore(self) -> None:
        """Bring the state back, and free its memory."""
        while self._undo:
            self._undo.pop()()

    def _save(self, value: Any) -> None:
        if id(value) in self._seen:
            return
        self._seen.add(id(value))
        parts: Iterable[Any] = ()
        if isinstance(value, Tensor):
            self._save_tensor(value)
        elif isinstance(value, torch.Generator):
            self._undo.append(partial(value.set_state, value.get_state()))
        elif isinstance(value, np.random.Generator):
            self._undo.append(partial(setattr, value.bit_generator, "state", value.bit_generator.state))
        elif isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
            self._undo.append(partial(value.setstate, value.getstate()))
        elif isinstance(value, np.random.RandomState):
            self._undo.append(partial(value.set_state, value.get_state()))
        elif type(value) is np.ndarray and value.flags.writeable:
            self._undo.append(partial(np.copyto, value, value.copy()))
        elif isinstance(value, dict):
            self._undo.append(partial(_refill, value, value.update, dict(value)))
            parts = value.values()
        elif isinstance(value, set):
            self._undo.append(partial(_refill, value, value.update, set(value)))
        elif isinstance(value, list | deque):
            self._undo.append(partial(_refill, value, value.extend, list(value)))
            parts = value
        elif isinstance(value, tuple):
            parts = value
        elif isinstance(value, nn.Module | Sampler | SimpleNamespace) or _is_of_user_class(value):
            parts = [vars(value)]
        for part in parts:
            self._save(part)

    def _save_tensor(self, tensor: Tensor) -> None:
        if is_lazy(tensor) or tensor.layout is not torch.strided or tensor.is_meta:
            return
        if isinstance(tensor, nn.Parameter):
            self._undo.append(partial(tensor.requires_grad_, tensor.requires_grad))
        if tensor.requires_grad or not isinstance(tensor, nn.Parameter):  # frozen weights do not change
            self._undo.append(partial(_restore_tensor, tensor, tensor.detach().to("cpu", copy=True)))


def _is_of_user_class(value: object) -> bool:
    if not hasattr(value, "__dict__") or isinstance(value, Dataset | type):
        return False
    module = type(value).__module__
    return module == "__main__" or is_user_file(getattr(sys.modules.get(module), "__file__", None) or "")


def _refill(container: Any, fill: Callable[[Any], object], content: object) -> None:
    container.clear()
    fill(content)


def _restore_tensor(tensor: Tensor, values: Tensor) -> None:
    if tensor.shape != values.shape:
        tensor.data = values.to(tensor.device)
    elif tensor.is_contiguous() or not torch.equal(tensor.cpu(), values):  # what `expand` returns cannot be written
        tensor.detach().copy_(values)
