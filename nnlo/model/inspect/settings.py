"""The settings of the user's objects: their attributes, and the variables that their code reads.

Checkpoints store the paths of settings, so the keys that `list_settings` gives must stay.

A callback's change that cannot be sent to the workers stays on rank 0, without an error, in two cases:

- The change is in an object that looks like a logger: the object holds a file, a socket, a thread or a queue, or the
  change appends dicts to one of its lists.
- The change is to an attribute whose name begins with `_`, and the hook also runs the model, which may keep a cache
  there. To have the value sent, name the attribute without the `_`.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn

from nnlo.adapter import WrappedModel, is_keras, keras_adapter
from nnlo.model.inspect.walker import MOST_ELEMENTS, SCALARS, is_holder, is_users, list_members, refill
from nnlo.tensors.hooks import list_users_hooks
from nnlo.torch_compat import MODULE_INTERNALS, own_buffers, own_modules, own_parameters

#: Begins the name of a hook in a path. Its position follows, since its id may differ between ranks.
HOOK = "hook_"


def is_plain(value: Any, most_elements: float = MOST_ELEMENTS) -> bool:
    """Whether a value is a number, a text, None, or a list or tuple of at most `most_elements` plain values."""
    if isinstance(value, np.generic):
        value = value.item()
    if type(value) in (list, tuple) and len(value) <= most_elements:
        return set(map(type, value)).issubset(SCALARS) or all(is_plain(item, most_elements) for item in value)
    return type(value) in SCALARS


def list_settings(path: str, value: Any) -> dict[Any, Any]:
    """The members of the object at `path` that may be a user's settings, or lead to some."""
    if is_plain(value) or isinstance(value, (set, deque, Enum)):
        return {}
    if isinstance(value, partial):
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    if isinstance(value, MethodType):
        return {"self": value.__self__} | list_settings(path, value.__func__)
    if isinstance(value, FunctionType):
        return _list_function_variables(value) if is_users(value.__module__) else {}
    if isinstance(value, (type, ModuleType)):
        return _list_variables(value)
    if isinstance(value, WrappedModel) or is_keras(value, "Layer") or is_keras(value, "Variable"):
        return dict(keras_adapter().list_settings(value))
    members = list_members(value)
    if isinstance(value, (list, tuple, dict)) or not is_holder(value):
        return members
    if not is_users(type(value).__module__):
        members = {name: item for name, item in members.items() if not name.startswith("_")}
    if isinstance(value, nn.Module):
        members = {name: item for name, item in members.items() if name not in MODULE_INTERNALS}
        members |= own_modules(value)
        members |= {f"{HOOK}{position}": hook for position, hook in enumerate(list_users_hooks(value))}
        if not path.startswith("model"):  # the model's own are compared by their contents
            members |= {**own_buffers(value), **own_parameters(value)}
    if is_users(type(value).__module__):
        cls: type = type(value)
        members = _list_variables(cls) | members | _list_methods(cls)
    if hasattr(type(value), "set_epoch"):  # which nnlo calls on every rank
        members = {name: item for name, item in members.items() if name.lstrip("_") != "epoch"}
    return members


@lru_cache(maxsize=1024)
def _list_methods(cls: type) -> dict[str, Any]:
    """The method that runs when an object of the class is called, and the methods that it names in turn."""
    methods = {}
    pending = ["forward" if hasattr(cls, "forward") else "__call__"]
    while pending:
        name = pending.pop()
        method = inspect.getattr_static(cls, name, None)
        if name not in methods and isinstance(method, FunctionType) and is_users(method.__module__):
            methods[name] = method
            pending += _list_names(method.__code__)
    # A key that begins with "_" marks a cache, which the variables of a private method are not.
    return {name if name in ("forward", "__call__") else f"method_{name}": item for name, item in methods.items()}


def _list_function_variables(function: FunctionType) -> dict[str, Any]:
    """The attributes of a function, the global variables that it names, and the variables of its closure."""
    variables = {name: item for name, item in vars(function).items() if not name.startswith("_")}
    scope = function.__globals__
    variables |= {name: scope[name] for name in _list_names(function.__code__) if name in scope}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # a variable that is not assigned yet
            variables[name] = cell.cell_contents
    return variables


def list_named(value: Any) -> list[str]:
    """The global variables and the attributes that a function of the user's names; none for other values."""
    function = value.__func__ if isinstance(value, MethodType) else value
    return (
        _list_names(function.__code__) if isinstance(function, FunctionType) and is_users(function.__module__) else []
    )


def describe_code(value: Any) -> str:
    """A text with the code of a function, its names, its constants and its defaults; empty for other values."""
    function = value.__func__ if isinstance(value, MethodType) else value
    if not isinstance(function, FunctionType):
        return ""
    code = function.__code__
    constants = [*code.co_consts, *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    return repr([code.co_code, _list_names(code), code.co_freevars, code.co_varnames, *filter(is_plain, constants)])


@lru_cache(maxsize=4096)
def _list_names(code: CodeType) -> list[str]:
    inner = [constant for constant in code.co_consts if isinstance(constant, CodeType)]  # such as comprehensions
    return [*code.co_names, *(name for part in inner for name in _list_names(part))]


def _list_variables(holder: type | ModuleType) -> dict[str, Any]:
    """The variables of a user's class, with the inherited ones, or of a user's Python module; not the code."""
    scopes: list[Mapping[str, Any]]
    if isinstance(holder, type):
        scopes = [vars(base) for base in reversed(holder.__mro__) if is_users(base.__module__)]
    else:
        scopes = [vars(holder)] if is_users(holder.__name__) else []
    variables = {name: item for scope in scopes for name, item in scope.items() if name[:2] != "__"}
    return {name: item for name, item in variables.items() if not callable(item) and _is_setting(item)}


def _is_setting(variable: Any) -> bool:
    return is_plain(variable) or isinstance(variable, (dict, Tensor)) or is_holder(variable)


def find_setting(roots: Mapping[str, Any], path: str) -> tuple[Any, Any, Any]:
    """The owner, key and present value of the setting at `path`; the value is None if the setting is new.

    Every path to an object leads there, not only the first. The owner is None if an object on the way is None.

    Raises:
        KeyError: If an object on the way is missing.
    """
    root, _, rest = path.partition(".")
    owner = roots[root]
    while owner is not None:
        members = {str(key): (key, item) for key, item in list_settings(path, owner).items()}
        name = max((name for name in members if rest.startswith(f"{name}.")), key=len, default=rest)
        if rest in members or "." not in rest or (name == rest and isinstance(owner, dict)):  # a key may have dots
            return owner, *members.get(rest, (rest, None))
        owner = members[name][1]
        rest = rest.removeprefix(f"{name}.")
    return None, rest, None


def assign_setting(owner: Any, key: Any, old: Any, value: Any) -> None:
    """Give a setting from `find_setting` a value that was read from JSON. A container keeps its type."""
    if isinstance(old, tuple) and isinstance(value, list):
        value = tuple(value)
    are_dicts = isinstance(old, dict) and isinstance(value, dict)
    if are_dicts or (isinstance(old, (list, set, deque)) and isinstance(value, list)):
        refill(old, value)
    else:
        table, key = find_place(owner, key)
        table[key] = value


def find_place(owner: Any, key: Any) -> tuple[Any, Any]:
    """A table, and a key in it, by which the setting `key` of `owner` can be read, assigned and deleted."""
    if isinstance(owner, MethodType):
        owner = owner.__func__
    if isinstance(owner, (dict, list)):
        return owner, key
    if isinstance(owner, FunctionType) and owner.__closure__ and key in owner.__code__.co_freevars:
        return AttributeTable(owner.__closure__[owner.__code__.co_freevars.index(key)]), "cell_contents"
    if isinstance(owner, FunctionType) and key not in vars(owner):
        return owner.__globals__, key
    if isinstance(owner, type) or inspect.ismemberdescriptor(getattr(type(owner), key, None)):
        return AttributeTable(owner), key
    return vars(owner), key


class AttributeTable:
    """The attributes of an object that does not keep them in a dict: a class, a cell, a tensor, or one with slots."""

    def __init__(self, owner: Any) -> None:
        self.owner = owner

    def __getitem__(self, name: str) -> Any:
        try:
            return getattr(self.owner, name)
        except (AttributeError, ValueError):  # the latter for an empty cell
            raise KeyError(name) from None

    def __setitem__(self, name: str, value: Any) -> None:
        assign = setattr if isinstance(self.owner, type) else object.__setattr__  # which a frozen dataclass allows
        assign(self.owner, name, value)

    def __delitem__(self, name: str) -> None:
        delattr(self.owner, name)
