"""Finds the Python values that the model, the step and the loss can reach."""

from __future__ import annotations

import inspect
import io
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
from torch import nn

from nnlo.model.inspect.generators import is_generator
from nnlo.model.inspect.settings import is_plain, list_named, list_settings
from nnlo.model.inspect.walker import (
    MOST_ELEMENTS,
    MOST_ITEMS,
    Member,
    count_items,
    is_users,
    list_members,
    walk,
)
from nnlo.torch_compat import own_buffers, own_parameters


def list_reachable(roots: Mapping[str, Any], module: nn.Module, strangers: Collection[nn.Module] = ()) -> list[Member]:
    """Return the attributes of the `roots`, and the variables that their code reads. `strangers` are not entered."""
    own = set(map(id, module.modules()))
    foreign = set(map(id, strangers))
    named = {name for root in roots.values() for name in list_named(root)}
    # Only the script's own methods are followed beyond `forward`: those of a library lead to all of it.
    homes = {"__main__", *(root.__module__ for root in roots.values() if list_named(root))}

    def expand(path: str, value: Any) -> dict[Any, Any]:
        if id(value) in foreign:
            return {}
        named.update(list_named(value))
        parts = list_parts(path, value) | _list_code(value, named, homes)
        if isinstance(value, nn.Module) and id(value) not in own:  # such as a teacher in a list of the model
            parts |= {**own_buffers(value), **own_parameters(value)}
        return parts

    return list(walk(roots, expand))


def list_parts(path: str, value: Any) -> dict[Any, Any]:
    """Return an object's settings by name. Of a long container, such as a vocabulary, plain items are left out."""
    if isinstance(value, (list, tuple, dict)) and count_items(value) > MOST_ELEMENTS:
        return {key: item for key, item in list_members(value, MOST_ITEMS).items() if not is_plain(item)}
    scope = vars(value) if isinstance(value, (type, ModuleType)) else {}
    return list_settings(path, value) | {name: item for name, item in scope.items() if type(item) is np.ndarray}


def _list_code(value: Any, named: Collection[str], homes: Collection[str]) -> dict[str, Any]:
    """Return a function's defaults, an object's class, or the `named` methods that a class has from these `homes`."""
    if isinstance(value, FunctionType):
        given = dict(enumerate(value.__defaults__ or ())) | (value.__kwdefaults__ or {})
        kept = {str(key): item for key, item in given.items() if isinstance(item, (list, dict, set, deque))}
        return {"default arguments": SimpleNamespace(**kept)} if kept and is_users(value.__module__) else {}
    if not isinstance(value, type):
        return {"class": type(value)} if is_users(type(value).__module__) else {}
    scopes = [vars(base) for base in reversed(value.__mro__) if base.__module__ in homes]
    methods = {
        name: getattr(item, "__func__", item) for scope in scopes for name, item in scope.items() if name in named
    }
    return {f"{name}()": item for name, item in methods.items() if inspect.isfunction(item) and name[:2] != "__"}


def select_values(members: Sequence[Member]) -> list[Member]:
    """Return the members whose values may be state: no writers, and no Python modules."""
    return [member for member in members if not member.writer and not isinstance(member.value, ModuleType)]


def list_generators(members: Sequence[Member]) -> list[Any]:
    """Return the random generator objects among the values that the user's code can reach."""
    return [member.value for member in select_values(members) if is_generator(member.value)]


def find_iterator(members: Sequence[Member]) -> str:
    """Return the path of the first iterator among `members`, files aside; "" if there is none."""
    iterators = (member for member in select_values(members) if isinstance(member.value, Iterator))
    return next((member.path for member in iterators if not isinstance(member.value, io.IOBase)), "")
