"""The one class that saves and restores what a step can change: for probes, trials, repeated and skipped steps."""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from types import ModuleType
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from nnlo.adapter import is_keras
from nnlo.model.inspect.attributes import list_attributes, list_holders, list_plain_tensors
from nnlo.model.inspect.generators import get_state, is_generator, set_state
from nnlo.model.inspect.object_state import ObjectState
from nnlo.model.inspect.reachable import list_parts, select_values
from nnlo.model.inspect.saved_tensors import LARGE, SavedTensor, has_escaped, has_lazy_tensors
from nnlo.model.inspect.saved_values import MUTABLE, Copies, SavedBuffers, SavedVariable, restore_content
from nnlo.model.inspect.settings import find_place
from nnlo.model.inspect.variables import Trait, Variable, list_arrays
from nnlo.model.inspect.walker import MOST_ELEMENTS, SCALARS, Member, is_holder, is_writer, list_members, walk
from nnlo.model.inspect.write_guard import WriteGuard, plan_guard
from nnlo.runtime.accelerator import global_generators
from nnlo.runtime.rng import RngState
from nnlo.tensors import structure
from nnlo.tensors.named import named_owners, named_tensors
from nnlo.torch_compat import own_buffers

_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
_NUMBERS = (bool, int, float)


class Snapshot:
    """Holds objects as they were when they were added. `restore` brings them back, as often as it is called.

    The end of a `with` block restores too. A probe does not know what its pass will change, and adds the `attributes`
    and the `members`. A step of the training adds only the `variables` that probes have seen change; see `StepState`.
    """

    def __init__(self) -> None:
        self._undo: list[Callable[[], object]] = []
        self._saved: list[SavedVariable] = []
        self._copies: list[Copies] = []
        self._buffers: SavedBuffers | None = None
        self._batch: tuple[Any, ...] = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()

    def restore(self) -> None:
        """Bring back all that has been added."""
        self.restore_buffers()
        for undo in self._undo:
            undo()
        for saved in self._saved:
            saved.restore()
        for copies in self._copies:
            copies.restore()

    def restore_buffers(self) -> None:
        """Bring back only what `add_buffers` has added."""
        if self._buffers:
            self._buffers.restore()

    def restore_unless(self, flag: Tensor) -> None:
        """Restore if a flag on a device is false. The host waits for it only if more than tensors have changed."""
        parts: list[SavedVariable | Copies] = [*self._saved, *self._copies]
        choices = [part.prepare_choice() for part in parts]
        if not self._undo and None not in choices:
            if self._buffers:
                self._buffers.restore_unless(flag)
            for choose in filter(None, choices):
                choose(flag)
        elif not flag:
            self.restore()

    # What a step of the training saves.

    def add_buffers(self, buffers: SavedBuffers | None) -> Self:
        """Add the buffers that messages carry, as they were at their last `save`."""
        self._buffers = buffers
        return self

    def add_variables(self, variables: Iterable[Variable]) -> Self:
        """Add what these refer to, with the items of a container, and the values of tensors that are `WRITTEN`."""
        tensors: list[Tensor] = []
        for variable in variables:
            saved = SavedVariable(variable)
            self._saved.append(saved)
            if variable.has(Trait.GENERATOR) and is_generator(saved.value):
                self._undo.append(partial(set_state, saved.value, get_state(saved.value)))
            for array in list_arrays(saved.value) if variable.has(Trait.WRITTEN) else ():
                if isinstance(array, Tensor):
                    tensors.append(array)
                elif array.flags.writeable:
                    self._undo.append(partial(np.copyto, array, array.copy()))
        return self._add_tensors(tensor for tensor in tensors if 0 not in tensor.stride())  # `expand` allows no write

    def _add_tensors(self, tensors: Iterable[Tensor]) -> Self:
        groups: dict[tuple[Any, ...], list[Tensor]] = defaultdict(list)
        for tensor in tensors:
            groups[tensor.dtype, tensor.device, tensor.shape].append(tensor)
        self._copies += map(Copies, groups.values())
        return self

    def add_numbers(self, tables: Iterable[dict[Any, Any]]) -> Self:
        """Add the numbers in these dicts, and that there are no further ones."""
        self._undo += [partial(_restore_numbers, table, table.copy()) for table in tables]
        return self

    def add_generators(self, is_all: bool) -> Self:
        """Add torch's global generators; with `is_all`, also those of NumPy and Python, which take longer."""
        if is_all:
            self._undo.append(RngState().restore)
        else:
            self._undo += [partial(generator.set_state, generator.get_state()) for generator in global_generators()]
        return self

    def add_batch(self, sides: tuple[Any, ...], device: torch.device) -> Self:
        """Add the features and the labels of a step on `device`, which may change them in place."""
        self._batch = tuple(_clone_side(side, device) for side in sides)
        return self

    def read_batch(self, device: torch.device) -> tuple[Any, ...]:
        """Return the batch as it was, for a further step."""
        return tuple(_clone_side(side, device) for side in self._batch)

    # What a probe saves.

    def add_contents(self, containers: Iterable[Any]) -> Self:
        """Add which objects these containers hold."""
        self._undo.append(partial(_restore_contents, [(container, container.copy()) for container in containers]))
        return self

    def add_attributes(self, module: nn.Module, tensors: Iterable[Tensor] = (), is_deep: bool = False) -> Self:
        """Add the modes, the plain attributes and the `requires_grad` in all submodules, and further `tensors`.

        That includes the loss modules, and the user's objects that hold tensors. With `is_deep`, it includes all
        objects of the user's within these attributes.
        """
        holders = [holder for _, holder in list_holders(module)]
        helpers = [holder for holder in holders if not isinstance(holder, nn.Module)]
        owners = [one for one in holders if isinstance(one, nn.Module) and not has_lazy_tensors(one, recurse=False)]
        values = list(_iter_nested(owners)) if is_deep else _list_held_values([*owners, *helpers])
        self.add_contents([*map(vars, (*owners, *helpers)), *(value for value in values if type(value) in MUTABLE)])
        self._add_script_buffers(owners)
        self._undo.append(partial(_restore_classes, [(owner, type(owner)) for owner in owners]))
        self._undo.append(partial(_restore_trainable, [(one, one.requires_grad) for one in module.parameters()]))
        self._add_plain_tensors(values, tensors)
        return self

    def _add_script_buffers(self, owners: Iterable[nn.Module]) -> None:
        """Add which buffers TorchScript's modules have. They lie outside of Python, so no dict shows a replacement."""
        for table in map(own_buffers, owners):
            if not isinstance(table, dict):
                self._undo += [partial(table.__setitem__, name, buffer) for name, buffer in table.items()]

    def _add_plain_tensors(self, values: Iterable[Any], further: Iterable[Tensor]) -> None:
        """Add the contents of the tensors among `values` that need no gradient, and of the `further` tensors."""
        unregistered = [value for value in values if type(value) is Tensor and not value.requires_grad]
        saved = [SavedTensor(one) for one in (*unregistered, *further) if not (has_escaped(one) or one.is_nested)]
        self._undo += [partial(one.restore, is_thorough=False) for one in saved]

    def add_members(self, members: Sequence[Member], module: nn.Module, strangers: Sequence[Any] = ()) -> WriteGuard:
        """Add what the step's code reaches, without the module's parts, other networks' parameters and `strangers`.

        Of a long container, such as a vocabulary, that is the items, but not what lies within these. An iterator
        cannot be added. Returns the guard for the arrays that have no copy: large ones, mapped files, and the items of
        long containers. Each pass has to run within its `undoing`.
        """
        values = [member.value for member in select_values(members) if type(member.value) not in SCALARS]
        of_model = list(named_tensors(module).values())
        own = set(map(id, of_model))
        others = [value for value in values if isinstance(value, nn.Parameter) and id(value) not in own]
        guard, guarded, unguarded = plan_guard(select_values(members), of_model)
        constants = [*others, *of_model, *guarded, *strangers, *(owner for _, owner in named_owners(module))]
        # Keras builds its objects at their first call, which must last. Of a user's layer, the numbers are restored.
        constants += filter(_is_built_by_keras, values)
        numbers = [one for one in members if type(one.value) in (int, float) and is_keras(one.owner, "Layer")]
        self.add_variables(Variable(one.path, vars(one.owner), one.key) for one in numbers)
        self._undo.append(ObjectState([*values, *unguarded], constants, MOST_ELEMENTS).restore)
        self._undo.append(partial(_restore_trainable, [(one, one.requires_grad) for one in others]))
        # A trial's backward pass also reaches learnt tensors outside the model, which the script may step itself.
        for value in values:
            if isinstance(value, Tensor) and value.is_leaf and value.requires_grad and id(value) not in own:
                self._undo.append(partial(_restore_gradient, value, value.grad, structure.clone_batch(value.grad)))
        for scope in {id(member.owner): member.owner for member in members}.values():
            if inspect.isroutine(scope) or isinstance(scope, (type, ModuleType)):
                keys = list_parts("", getattr(scope, "__func__", scope))
                self.add_variables(Variable(key, *find_place(scope, key)) for key in keys)
        self.add_contents(vars(value) for value in values if inspect.isfunction(value))
        return guard


def _is_built_by_keras(value: Any) -> bool:
    return any(is_keras(value, kind) for kind in ("Layer", "Metric", "CompileLoss", "BaseOptimizer"))


def _clone_side(side: Any, device: torch.device) -> Any:
    """Of tensors on the host, a device gets a copy anyway."""
    if device.type != "cpu" and all(getattr(array, "is_cpu", True) for array in structure.list_arrays(side)):
        return side
    return side.clone() if type(side) is Tensor else structure.clone_batch(side)


def _restore_contents(saved: Sequence[tuple[Any, Any]]) -> None:
    for container, content in saved:
        if container or content:  # most are a module's empty tables of hooks
            restore_content(container, content)


def _restore_numbers(table: dict[Any, Any], saved: dict[Any, Any]) -> None:
    for key, value in list(table.items()):
        if type(value) in _NUMBERS and key in saved:
            table[key] = saved[key]
        elif type(value) in _NUMBERS:
            del table[key]


def _restore_classes(classes: Sequence[tuple[nn.Module, type]]) -> None:
    for owner, original in classes:
        if type(owner) is not original:  # a lazy layer with loaded weights changes its class at the first batch
            owner.__class__ = original


def _restore_trainable(flags: Sequence[tuple[Tensor, bool]]) -> None:
    for parameter, is_trainable in flags:
        if parameter.requires_grad != is_trainable:
            parameter.requires_grad = is_trainable


def _restore_gradient(tensor: Tensor, gradient: Tensor | None, values: Any) -> None:
    tensor.grad = gradient
    if gradient is not None:
        gradient.detach().copy_(values.detach())


def _list_held_values(holders: Sequence[Any]) -> list[Any]:
    """The values of the holders' attributes, and the small tensors that lie in containers among these values."""
    values = [value for holder in holders for value in list_members(holder).values()]
    held = [value for holder in holders for value in list_attributes(holder).values()]
    values += [one for value in held for one in list_plain_tensors(value) if one is not value and one.numel() < LARGE]
    return values


def _iter_nested(owners: Sequence[nn.Module]) -> Iterator[object]:
    """The values within the modules' attributes, an object as its `vars`. Datasets and loggers are not entered."""
    for owner in owners:
        attributes = list_members(owner)
        yield from attributes.values()
        plain = {name: value for name, value in attributes.items() if name not in _MODULE_ATTRIBUTES}
        for member in walk(plain, lambda _, value: list_members(value) if _belongs_to_model(value) else {}):
            value = member.value
            if is_holder(value) and _belongs_to_model(value):
                yield getattr(value, "__dict__", None)
            elif member.owner is not None and not (isinstance(value, Tensor) and value.numel() >= LARGE):
                yield value


def _belongs_to_model(value: object) -> bool:
    return not (isinstance(value, (nn.Module, Dataset)) or is_writer(value))
