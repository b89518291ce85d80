"""Walks over the user's objects.

A class or function is the user's unless its package is one of `_LIBRARIES`. Where its file lies plays no part, so a
model behaves the same whether its package is installed or not.
"""

from __future__ import annotations

import dataclasses
import inspect
import logging
import sys
from argparse import Namespace
from collections import OrderedDict, UserDict, deque
from collections.abc import Callable, Iterator, Mapping
from io import IOBase
from queue import Queue
from socket import socket
from threading import Thread
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.distributions import Distribution
from torch.utils.data import Dataset, Sampler

#: Python itself, libraries that compute or hold data, and libraries that log, track, draw or test.
_LIBRARIES = sys.stdlib_module_names.union(
    ("nnlo", "torch", "torchmetrics", "keras", "numpy", "scipy", "pandas", "h5py", "mpi4py", "triton"),
    ("tqdm", "rich", "loguru", "structlog", "matplotlib", "IPython", "tensorboard", "tensorboardX", "tensorflow"),
    ("mlflow", "wandb", "neptune", "comet_ml", "clearml", "aim", "optuna"),
    ("pytest", "_pytest"),  # a step that names it would lead to every test of the session
)
#: Classes of libraries that hold a user's settings, as their dataclasses and callable objects do.
_HOLDERS = (Dataset, Sampler, Distribution, Namespace, SimpleNamespace, UserDict)
_OUTPUTS = (IOBase, socket, Thread, Queue)
SCALARS = (type(None), bool, int, float, str)
CONTAINERS = (list, tuple, dict, set, deque)
#: Longer containers and arrays are not compared element by element.
MOST_ELEMENTS = 256
#: The items of a longer container are not looked into or copied, since each would be compared after every pass.
MOST_ITEMS = 4096


class Member(NamedTuple):
    """An attribute or item that can be reached from a user's object.

    Attributes:
        path: The keys that lead to the value, such as "model.dropout.p".
        owner: The object that holds the value; None for a root.
        key: The value's name or index in `owner`.
        writer: The path of the writer that the value is, or is a part of; else empty. Roots and the owners of
            bound methods do not count as writers.
    """

    path: str
    owner: Any
    key: Any
    value: Any
    writer: str = ""


def walk(roots: Mapping[Any, Any], expand: Callable[[str, Any], Mapping[Any, Any]]) -> Iterator[Member]:
    """Yield all that can be reached from `roots`, depth first. An object with several paths is entered by the first.

    Paths begin with the keys of `roots`. `expand(path, object)` returns the members to visit, as `list_members` does.
    """
    entered = {}  # keeps the objects alive, so that no id is used twice
    pending = [Member(str(key), None, key, root) for key, root in roots.items()][::-1]
    while pending:
        path, owner, key, value, writer = pending.pop()
        if type(value) not in SCALARS:
            is_given = owner is None or inspect.ismethod(owner)
            if not (writer or is_given) and is_writer(value):
                writer = path
            if id(value) not in entered:
                entered[id(value)] = value
                members = expand(path, value).items()
                pending += [Member(f"{path}.{name}", value, name, item, writer) for name, item in members][::-1]
        yield Member(path, owner, key, value, writer)


def list_members(value: Any, most_elements: int = MOST_ELEMENTS) -> dict[Any, Any]:
    """The items of a container that has at most `most_elements`, or the attributes of a holder."""
    if not isinstance(value, CONTAINERS):
        return (getattr(value, "__dict__", {}) | list_slots(value)) if is_holder(value) else {}
    if count_items(value) > most_elements:
        return {}
    return dict(iterate_items(value) if isinstance(value, dict) else enumerate(iterate_items(value)))


def count_items(container: Any) -> int:
    """The length of one of `CONTAINERS`, whatever a subclass makes of `len`."""
    return int(_builtin_class(container).__len__(container))


def iterate_items(container: Any) -> Iterator[Any]:
    """The items of one of `CONTAINERS`, for a dict with their keys, whatever a subclass makes of `iter`."""
    cls = _builtin_class(container)
    if isinstance(container, dict):
        return iter(container.items() if cls is type(container) else cls.items(container))
    return iter(cls.__iter__(container))


def _builtin_class(container: Any) -> Any:
    """A proxy, which only passes for a container, keeps its own class."""
    return next((cls for cls in (OrderedDict, *CONTAINERS) if issubclass(type(container), cls)), type(container))


def list_slots(value: Any) -> dict[str, Any]:
    """The attributes that an object keeps in `__slots__`."""
    state = object.__getstate__(value) if hasattr(type(value), "__slots__") else None
    return state[1] if isinstance(state, tuple) else {}


def is_holder(value: Any) -> bool:
    """Whether the attributes of an object may be a user's settings or state."""
    if isinstance(value, nn.Module):
        return True
    module = str(type(value).__module__)
    if isinstance(value, (type, ModuleType, Tensor, logging.Filterer, *_OUTPUTS)) or module.startswith("nnlo."):
        return False
    is_callable_object = callable(value) and not inspect.isroutine(value)
    return is_users(module) or is_callable_object or isinstance(value, _HOLDERS) or dataclasses.is_dataclass(value)


def is_users(module: str | None) -> bool:
    """Whether the classes and functions of the Python module of this name are the user's."""
    return str(module).partition(".")[0] not in _LIBRARIES


def is_metric(value: Any) -> bool:
    """Whether a value is a `torchmetrics.Metric`. This does not import torchmetrics."""
    return isinstance(value, getattr(sys.modules.get("torchmetrics"), "Metric", ()))


def is_writer(value: Any) -> bool:
    """Whether an object holds a file, a socket, a thread or a queue, as loggers and progress bars do."""
    if callable(value) or isinstance(value, (*SCALARS, *CONTAINERS, *_HOLDERS)):
        return False
    return any(isinstance(item, _OUTPUTS) for item in list_members(value).values())


def refill(container: Any, content: Any) -> None:
    """Replace the content of a list, deque, set or dict in place."""
    container.clear()
    if isinstance(container, (list, deque)):
        container.extend(content)
    else:
        container.update(content)
