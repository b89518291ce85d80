"""Finds the Python values that the model, step and loss can reach, and restores them after a trial step."""

from __future__ import annotations

import inspect
import io
import random
from collections import deque
from collections.abc import Iterator, Sequence
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Generator, Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import Dataset

from nnlo.adapter import is_keras
from nnlo.model.inspect.attributes import list_attributes, list_plain_tensors
from nnlo.model.inspect.object_state import ObjectState
from nnlo.model.inspect.settings import assign_setting, is_plain, list_settings
from nnlo.model.inspect.walker import (
    MOST_ELEMENTS,
    SCALARS,
    Member,
    count_items,
    is_users,
    iterate_items,
    list_members,
    walk,
)
from nnlo.model.inspect.write_guard import WriteGuard, can_lock
from nnlo.model.losses import Loss, torch_losses
from nnlo.roles.model_metrics import is_metric
from nnlo.tensors.loss_modules import LossModules, name_loss_module
from nnlo.tensors.named import named_tensors, saved_name
from nnlo.tensors.structure import clone_batch
from nnlo.torch_compat import own_buffers
from nnlo.training.plan.job_plan import JobPlan

#: The smallest arrays are copied, up to this size in all. The others get a `WriteGuard`.
_MOST_BYTES = 256 << 20
#: The items of a longer container are not looked into or copied, since each would be compared after every pass.
_MOST_ITEMS = 4096
#: Larger parameters of other models, such as a teacher, are not copied: a forward pass only reads them.
_WEIGHT_BYTES = 4 << 20


def list_reachable(job: JobPlan, module: nn.Module) -> list[Member]:
    """Return the attributes of the model, the steps and the loss, and the variables that their code reads."""
    step = job.loss.step
    roots = {
        "model": module,
        "step": getattr(step.training, "function", step.training),
        "validation_step": step.validation,
        "loss": job.loss.function,
        type(module).__name__: {name: item for name, item in vars(type(module)).items() if inspect.isfunction(item)},
    }
    return list(walk(roots, _list_parts))


def find_loss_modules(loss: Loss, models: Sequence[nn.Module]) -> LossModules:
    """Return the modules beside `models` that the loss and the training step can reach, and that hold tensors."""
    seen = {id(part) for model in models for part in model.modules()}
    of_models = frozenset(seen)

    def expand(path: str, value: Any) -> dict[Any, Any]:
        is_apart = id(value) in of_models or isinstance(value, Dataset) or _keeps_no_state(value)
        return {} if is_apart else _list_parts(path, value)

    def list_owners(path: str, owner: Any) -> dict[str, nn.Module]:
        if not isinstance(owner, nn.Module) or id(owner) in seen or _keeps_no_state(owner):
            return {}
        seen.add(id(owner))
        owners = {saved_name(path): owner}
        for name, child in owner.named_children():
            owners |= list_owners(f"{path}.{name}", child)
        return owners

    step = loss.step.training
    found = LossModules()
    for member in walk({"loss": loss.function, "step": getattr(step, "function", step)}, expand):
        name = name_loss_module(member.path)
        owners = list_owners(name, member.value)
        if any(map(_has_tensors, owners.values())):
            found.roots[name] = member.value
            found.owners.update(owners)
    return found


def _keeps_no_state(value: Any) -> bool:
    """Return whether `value` is a module that no rank need follow.

    The buffers of torch's losses are settings. A network in eval mode is a fixed one, such as a teacher, whose buffers
    belong to its parameters. Each rank has its own state of a metric.
    """
    if not isinstance(value, nn.Module):
        return False
    is_fixed = not value.training and next(value.parameters(), None) is not None
    return is_fixed or type(value) in torch_losses().values() or is_metric(value) or is_keras(value, "Layer")


def _has_tensors(owner: nn.Module) -> bool:
    return len(own_buffers(owner)) > 0 or any(map(list_plain_tensors, list_attributes(owner).values()))


def _list_parts(path: str, value: Any) -> dict[Any, Any]:
    if isinstance(value, (list, tuple, dict)) and count_items(value) > MOST_ELEMENTS:
        return {key: item for key, item in list_members(value, _MOST_ITEMS).items() if not is_plain(item)}
    return _list_constants(path, value)


def _list_constants(path: str, value: Any) -> dict[Any, Any]:
    """Return an object's settings by name, plus its NumPy arrays if it is a class or a Python module."""
    scope = vars(value) if isinstance(value, (type, ModuleType)) else {}
    return list_settings(path, value) | {name: item for name, item in scope.items() if type(item) is np.ndarray}


def list_generators(members: Sequence[Member]) -> list[Any]:
    """Return the random generator objects among the values that the user's code can reach."""
    kinds = (Generator, np.random.Generator, np.random.RandomState, random.Random)
    return [member.value for member in _select_values(members) if isinstance(member.value, kinds)]


def find_iterator(members: Sequence[Member]) -> str:
    """Return the path of the first iterator among `members`, files aside; "" if there is none."""
    iterators = (member for member in _select_values(members) if isinstance(member.value, Iterator))
    return next((member.path for member in iterators if not isinstance(member.value, io.IOBase)), "")


class SavedMembers:
    """The present state of `members`, without the module's parameters and buffers, and other large parameters.

    Of a long container, such as a vocabulary, it has the items, but not what lies within these. An iterator is not
    saved; see `find_iterator`.

    Attributes:
        guard: Each pass has to run within its `undoing`. It is for the arrays that have no copy: large ones, mapped
            files, and the items of long containers.
    """

    def __init__(self, members: Sequence[Member], module: nn.Module) -> None:
        values = [member.value for member in _select_values(members) if type(member.value) not in SCALARS]
        weights = [value for value in values if isinstance(value, nn.Parameter) and _count_bytes(value) > _WEIGHT_BYTES]
        of_model = list(named_tensors(module).values())
        self.guard, guarded, unguarded = _plan_guard(_select_values(members), of_model)
        constants = [*weights, *of_model, *guarded]
        self._state = ObjectState([*values, *unguarded], constants, MOST_ELEMENTS)
        owners = {id(member.owner): member.owner for member in members}.values()
        scopes = [owner for owner in owners if inspect.isroutine(owner) or isinstance(owner, (type, ModuleType))]
        self._variables = [(scope, _list_constants("", scope)) for scope in scopes]
        # A trial's backward pass also reaches learnt tensors outside the model, which the script may step itself.
        own = set(map(id, module.parameters()))
        learnt = [value for value in values if isinstance(value, Tensor) and value.is_leaf and value.requires_grad]
        self._gradients = [
            (tensor, tensor.grad, clone_batch(tensor.grad)) for tensor in learnt if id(tensor) not in own
        ]

    def restore(self) -> None:
        """Bring that state back. This may be called many times."""
        self._state.restore()
        for tensor, gradient, values in self._gradients:
            tensor.grad = gradient
            if gradient is not None:
                gradient.detach().copy_(values.detach())
        for scope, saved in self._variables:
            present = list_settings("", scope)
            for key, value in saved.items():
                if present.get(key, value) is not value:
                    assign_setting(scope, key, None, value)


def _select_values(members: Sequence[Member]) -> list[Member]:
    return [member for member in members if not member.writer and not isinstance(member.value, ModuleType)]


def _plan_guard(members: Sequence[Member], of_model: Sequence[Tensor]) -> tuple[WriteGuard, list[Any], list[Any]]:
    """Return the guard for the arrays that should not be copied, those that it guards, and those that it cannot."""
    large = _list_large([member.value for member in members], of_model)
    places = [(member.owner, member.key, member.value) for member in members if id(member.value) in large]
    for container in {id(member.value): member.value for member in members}.values():
        places += [(container, key, item) for key, item in _list_unseen_arrays(container)]
    uncopied = {id(value): value for _, _, value in places}
    tensors = [value for value in uncopied.values() if type(value) in (Tensor, nn.Parameter)]
    arrays = [value for value in uncopied.values() if isinstance(value, np.ndarray) and can_lock(value)]
    guarded = set(map(id, [*tensors, *arrays]))
    places = [place for place in places if id(place[2]) not in guarded]
    unguarded = {id(value): value for owner, _, value in places if isinstance(value, Tensor) or _is_fixed(owner)}
    places = [place for place in places if id(place[2]) not in unguarded]
    large_guarded = [value for key, value in large.items() if key not in unguarded]
    return WriteGuard(tensors, arrays, places, of_model), large_guarded, list(unguarded.values())


def _list_large(values: Sequence[Any], of_model: Sequence[Tensor]) -> dict[int, Any]:
    """Return by their ids the mapped files, which other ranks may read, and the arrays beyond `_MOST_BYTES`."""
    skipped = set(map(id, of_model))
    arrays = {id(value): value for value in values if _count_bytes(value) and not isinstance(value, nn.Parameter)}
    large = {key: value for key, value in arrays.items() if isinstance(value, np.memmap)}
    total = 0
    for value in sorted(arrays.values(), key=_count_bytes):
        if id(value) not in skipped and id(value) not in large:
            total += _count_bytes(value)
            if total > _MOST_BYTES:
                large[id(value)] = value
    return large


def _list_unseen_arrays(value: Any) -> list[tuple[Any, Any]]:
    """Return the writable arrays, with their keys, in a container that is too long to be looked into."""
    most = MOST_ELEMENTS if isinstance(value, deque) else _MOST_ITEMS
    if not isinstance(value, (list, tuple, dict, deque)) or count_items(value) <= most:
        return []
    items = iterate_items(value) if isinstance(value, dict) else enumerate(iterate_items(value))
    return [(key, item) for key, item in items if type(item) not in SCALARS and _count_bytes(item)]


def _is_fixed(owner: Any) -> bool:
    """Return whether `assign_setting` may be unable to replace a member of `owner`."""
    is_scope = isinstance(owner, (dict, list, type, FunctionType, MethodType, ModuleType))
    return not is_scope and (isinstance(owner, (tuple, deque)) or not is_users(type(owner).__module__))


def _count_bytes(value: Any) -> int:
    """Return the size of a dense array that can be written to, and 0 for any other value."""
    if isinstance(value, Tensor):
        return 0 if is_lazy(value) or value.layout is not torch.strided else value.nbytes
    return value.nbytes if isinstance(value, np.ndarray) and value.flags.writeable else 0
