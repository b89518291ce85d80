"""What callbacks change in the user's objects on rank 0: the model's attributes, the loss, the step and the dataset.

Rank 0 lists the values that it can reach from these objects before and after the hooks. Plain values that differ
(numbers, texts, and short lists of them) go to the workers by their paths, such as "model.dropout.p". Any
other difference ends the job, as does one in the dataset, whose batches are read ahead.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, partial
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.data import Dataset, Sampler

from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import TrainingError
from nnlo.model import Loss
from nnlo.model.keras.backend import is_keras
from nnlo.model.keras.module import KerasModule
from nnlo.model.manual.trial import TrialStep
from nnlo.options import to_python_number
from nnlo.roles.context import RankContext
from nnlo.tensors.hooks import is_users_hook, list_hook_tables
from nnlo.training.callbacks import Callback
from nnlo.training.job import Job

#: Longer containers and arrays are not compared element by element.
_MOST_ELEMENTS = 256
#: Objects of libraries that hold a user's settings. Others, such as loggers and files, are not looked into.
_HOLDERS = (Dataset, Sampler, Namespace, SimpleNamespace)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))
_DATA_ROOTS = ("dataset", "sampler", "collate_fn")
#: Begins the name of a hook in a path. Its position follows, since its id may differ between ranks.
_HOOK = "hook_"


class _Value(NamedTuple):
    """One attribute or item that can be reached from a user's object.

    Attributes:
        owner: The object that holds it.
        key: Its name or index in `owner`.
        value: The value itself.
        is_plain: Whether it is a number, a text, None, or a short list of these.
        state: Its JSON if it is plain; otherwise a summary that changes when it is modified in place.
    """

    owner: Any
    key: Any
    value: Any
    is_plain: bool
    state: Any

    def differs_from(self, other: _Value | None) -> bool:
        if other is None or self.state != other.state:
            return True
        are_dicts = isinstance(self.value, dict) and isinstance(other.value, dict)  # whose items are compared
        return not (self.is_plain or are_dicts or self.value is other.value)


def _list_loss_objects(loss: Loss) -> dict[str, Any]:
    """The user's objects behind a loss, by the names that begin their paths."""
    step = loss.step.training
    return {"loss": loss.function, "step": step.function if isinstance(step, TrialStep) else step}


def _list_data_objects(data: Any) -> dict[str, Any]:
    """The user's dataset and sampler behind the training data, by the names that begin their paths."""
    dataset = getattr(data, "dataset", data)
    sampler = getattr(getattr(data, "sampler", None), "source", None)
    collate_fn = getattr(data, "collate_fn", None)
    return {"dataset": getattr(dataset, "arrays", dataset), "sampler": sampler, "collate_fn": collate_fn}


def _find_shared(job: Job, context: RankContext) -> set[str]:
    """The names of the objects that all ranks share, because they run in one process."""
    group = context.exchange_group
    if not isinstance(group, VirtualTransport):
        return set()
    given = _list_loss_objects(job.given_loss)
    names = {name for name, value in _list_loss_objects(job.loss).items() if value is given[name]}
    if group.shares_process:
        return names | {"model"}
    return names


class AttributeFollower:
    """Sets in a worker's objects what callbacks have set in those of rank 0."""

    def __init__(self, job: Job, context: RankContext) -> None:
        self._roots = {"model": context.module, **_list_loss_objects(job.loss)}
        self._own = self._roots.keys() - _find_shared(job, context)
        self._adopted: Mapping[str, str] = {}
        self._roots_of_rank_zero: dict[str, Any] = {}  # if that runs in this process
        if isinstance(context.exchange_group, VirtualTransport):
            self._roots_of_rank_zero = {"model": job.built_modules.get(0), **_list_loss_objects(job.given_loss)}

    def adopt(self, changes: Mapping[str, str]) -> None:
        """Take over `AttributeWatcher.changes`. Raises TrainingError if this rank lacks one of the objects."""
        new = {path: text for path, text in changes.items() if self._adopted.get(path) != text}
        new = {path: text for path, text in new.items() if _root_of(path) in self._own}
        if new and self._roots_of_rank_zero:
            for path in _list_common_paths(self._roots, self._roots_of_rank_zero):
                new.pop(path, None)  # to set it again would undo what other ranks have done there since
        _set_attributes(self._roots, new)
        self._adopted = changes


def _list_common_paths(roots: Mapping[str, Any], other_roots: Mapping[str, Any]) -> Iterator[str]:
    """The paths at which both sets of roots reach the same variable or list, as two hooks with one closure do."""
    other_values = _list_values(other_roots)
    for path, own in _list_values(roots).items():
        other = other_values.get(path)
        if other and (own.owner is other.owner or (isinstance(own.value, list) and own.value is other.value)):
            yield path


class AttributeWatcher:
    """Finds what hooks change in rank 0's objects.

    Attributes:
        changes: The plain values that hooks have set, as JSON, by path.
    """

    def __init__(self, job: Job, context: RankContext) -> None:
        self._roots = {"model": context.module, **_list_loss_objects(job.given_loss), **_list_data_objects(job.data)}
        self._shared = _find_shared(job, context)
        self._has_teams = job.topology.processes > 1
        self._for_validation = AttributeFollower(job, context)  # whose loss may be a copy on a device
        self._last: dict[str, _Value] | None = None
        self._volatile: set[str] = set()  # what changes without a hook, such as a cache or a counter of calls
        self.changes: dict[str, str] = {}

    def restore(self, changes: Mapping[str, str]) -> None:
        """Set the values that hooks had set before a checkpoint."""
        _set_attributes(self._roots, changes)
        self.changes |= changes
        self._for_validation.adopt(dict(self.changes))
        self._last = None

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Add what the body changes to `changes`. Raises TrainingError for what workers cannot follow."""
        before = _list_values(self._roots)
        if self._last is not None:
            self._volatile.update(path for path, value in before.items() if value.differs_from(self._last.get(path)))
        called: set[int] = set()
        with register_module_forward_pre_hook(lambda module, inputs: called.add(id(module))):
            yield
        self._last = _list_values(self._roots)
        for path, new in self._last.items():
            old = before.get(path)
            if not new.differs_from(old):
                continue
            root = _root_of(path)
            # A hook that runs the model or reads a sample may fill their caches, and advance their counters.
            is_cache = "._" in path or (not new.is_plain and (old is None or old.value is None))
            is_cache |= f".{_HOOK}" in path and not new.is_plain  # such as a list of activations
            is_side_effect = is_cache or not self._volatile.isdisjoint((path, path.rpartition(".")[0]))
            if is_side_effect and (called or root in _DATA_ROOTS):
                self._volatile.add(path)
            elif root == "collate_fn":
                raise _refusal(path, "batches are read ahead: let it go by nnlo.get_worker_info().epoch")
            elif root in _DATA_ROOTS:
                raise _refusal(path, "batches are read ahead: give it a method set_epoch(epoch), which nnlo calls")
            elif self._has_teams and root not in self._shared:
                raise _refusal(path, "that does not reach all ranks of a worker: drop --n-processes")
            elif new.is_plain:
                self.changes[path] = new.state
            elif root not in self._shared:
                raise _refusal(path, "only numbers, texts and short lists of them reach the workers: set one of those")
        self._for_validation.adopt(dict(self.changes))


def _root_of(path: str) -> str:
    return path.partition(".")[0]


def _refusal(path: str, reason: str) -> TrainingError:
    return TrainingError(f"a callback has changed '{path}': {reason}")


def _set_attributes(roots: Mapping[str, Any], changes: Mapping[str, str]) -> None:
    """Set the values that an `AttributeWatcher` has found, in the objects of `roots`. Raises TrainingError."""
    values = _list_values(roots) if changes else {}
    for path, text in changes.items():
        value = json.loads(text)
        parent, _, key = path.rpartition(".")
        old = values.get(path)
        if old and isinstance(old.value, list) and isinstance(value, list):
            old.value[:] = value
        elif old and isinstance(old.value, tuple) and isinstance(value, list):
            _assign(old.owner, old.key, tuple(value))
        elif old:
            _assign(old.owner, old.key, value)
        elif parent in values:
            _assign(values[parent].value, key, value)
        else:
            raise _refusal(path, "only rank 0 has that object: create it on every rank, before training")


def _assign(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, MethodType):
        owner = owner.__func__
    if isinstance(owner, type):
        setattr(owner, key, value)
    elif not isinstance(owner, FunctionType):
        namespace = owner if isinstance(owner, (dict, list)) else vars(owner)
        namespace[key] = value
    elif key in owner.__code__.co_freevars and owner.__closure__:
        owner.__closure__[owner.__code__.co_freevars.index(key)].cell_contents = value
    else:
        owner.__globals__[key] = value


def _list_values(roots: Mapping[str, Any]) -> dict[str, _Value]:
    """All values that can be reached from `roots`, by path; an object with several paths is entered by the first."""
    values = {}
    entered = set()

    def visit(path: str, owner: Any, key: Any, value: Any) -> None:
        if _is_plain(value):
            values[path] = _Value(owner, key, value, True, json.dumps(value, default=to_python_number))
            return
        if isinstance(owner, Callback):  # a step may read a factor there; all else is the callback's own
            return
        values[path] = _Value(owner, key, value, False, _summarize(value))
        if id(value) not in entered:
            entered.add(id(value))
            for name, member in _list_members(value, path.startswith("model")).items():
                visit(f"{path}.{name}", value, name, member)

    for name, root in roots.items():
        visit(name, None, name, root)
    return values


def _is_plain(value: Any) -> bool:
    if isinstance(value, np.generic):
        value = value.item()
    if type(value) in (list, tuple) and len(value) <= _MOST_ELEMENTS:
        return all(map(_is_plain, value))
    return value is None or type(value) in (bool, int, float, str)


def _summarize(value: Any) -> Any:
    """A cheap value that changes when a tensor or an array is modified in place; None for other objects."""
    if isinstance(value, Tensor) and not value.is_inference():
        return value._version
    if isinstance(value, np.ndarray):
        return value.flat[:: max(1, value.size // _MOST_ELEMENTS)].tobytes()
    return None


def _list_members(value: Any, is_in_model: bool) -> Mapping[Any, Any]:
    """The attributes or items of an object, as far as they may be a user's settings."""
    if isinstance(value, (list, tuple, dict)):
        if len(value) > _MOST_ELEMENTS:
            return {}
        return dict(value) if isinstance(value, dict) else dict(enumerate(value))
    if isinstance(value, partial):
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    if isinstance(value, (FunctionType, MethodType)):
        members = {"self": value.__self__} if isinstance(value, MethodType) else {}
        if _is_users(value.__module__):
            with suppress(ValueError, TypeError):  # a variable that is not assigned yet; a method written in C
                variables = inspect.getclosurevars(value)
                members |= {**variables.globals, **variables.nonlocals}
        return members
    if isinstance(value, KerasModule):  # by position, since the names of layers may differ between ranks
        model = value.shared_model
        layers = {f"layer_{position}": layer for position, layer in enumerate(model._flatten_layers())}
        return {**layers, "compiled_loss": model._compile_loss, "optimizer": getattr(model, "optimizer", None)}
    if is_keras(value, "Layer"):
        return _list_keras_settings(value)
    if is_keras(value, "Variable"):
        return {"value": value._value}
    if isinstance(value, (type, ModuleType)):
        return _list_variables(value)
    is_users = _is_users(type(value).__module__)
    is_library_holder = isinstance(value, _HOLDERS) or callable(value) or dataclasses.is_dataclass(value)
    if not (is_users or is_library_holder):
        return {}
    attributes = dict(getattr(value, "__dict__", {}))
    members = {name: item for name, item in attributes.items() if is_users or not name.startswith("_")}
    if isinstance(value, nn.Module):
        members = {name: item for name, item in members.items() if name not in _MODULE_INTERNALS}
        members |= value._modules
        members |= {f"{_HOOK}{position}": hook for position, hook in enumerate(_list_hooks(value))}
        if not is_in_model:  # the model's own are compared by their contents
            members |= {**value._buffers, **value._parameters}
    elif type(value).__module__.startswith("nnlo."):
        return {}
    if is_users:  # the variables of its class, and those of the module that its method reads
        defaults = {name: item for name, item in vars(type(value)).items() if name[:2] != "__" and _is_plain(item)}
        method = next((name for name in ("forward", "__call__") if hasattr(type(value), name)), None)
        members = defaults | members
        if method:
            members[method] = inspect.getattr_static(type(value), method)
    if hasattr(value, "set_epoch"):  # which nnlo calls on every rank
        members = {name: item for name, item in members.items() if name.lstrip("_") != "epoch"}
    return members


def _list_variables(holder: type | ModuleType) -> dict[str, Any]:
    """The variables of a user's class, with those that it inherits, or of a user's Python module; not the code."""
    scopes: list[Mapping[str, Any]]
    if isinstance(holder, type):
        scopes = [vars(base) for base in reversed(holder.__mro__) if _is_users(base.__module__)]
    else:
        scopes = [vars(holder)] if _is_users(holder.__name__) else []
    variables = {name: item for scope in scopes for name, item in scope.items() if name[:2] != "__"}
    return {name: item for name, item in variables.items() if _is_plain(item) or isinstance(item, (dict, Tensor))}


def _list_hooks(module: nn.Module) -> list[Any]:
    """The user's hooks on a module and on its own parameters."""
    return [hook for table in list_hook_tables(module, recurse=False) for hook in table.values() if is_users_hook(hook)]


def _list_keras_settings(layer: Any) -> dict[str, Any]:
    """The public attributes of a Keras layer, without its weights and what `evaluate` and `predict` set."""
    members = {"_trainable": layer._trainable}
    if _is_users(type(layer).__module__):
        members |= {name: item for name, item in vars(type(layer)).items() if name[0] != "_"}
    for name, item in vars(layer).items():
        is_internal = name.startswith(("_", "stop_")) or name.endswith("_function") or name in ("training", "history")
        if not is_internal and not is_keras(item, "Variable") and not is_keras(item, "Metric"):
            members[name] = item
    return members


@cache
def _is_users(module: str | None) -> bool:
    """Whether the module of that name is neither part of Python, nor of nnlo, nor an installed library."""
    package = (module or "").partition(".")[0]
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    return not (package in sys.stdlib_module_names or package == "nnlo" or "-packages" in file)
