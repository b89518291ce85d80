"""Undoes what load hooks did to a model. Optimizers and messages rely on its tensors' objects, memory and names."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from copy import copy
from dataclasses import is_dataclass
from itertools import zip_longest
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrize import is_parametrized

from nnlo.tensors.named import are_identical, list_places
from nnlo.tensors.sharded import is_sharded, local_part
from nnlo.torch_compat import non_persistent_buffers


class ModelSnapshot:
    """A model's tensors, with copies on the CPU, and the classes and attributes of its submodules."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._classes = {module: type(module) for module in model.modules()}
        # A parametrized module has a class of its own, with a property for each such tensor.
        self._members = {type(module): dict(vars(type(module))) for module in filter(is_parametrized, self._classes)}
        self._containers = [(one, copy(one)) for module in self._classes for one in _list_containers(module)]
        self._parts = (*model.modules(), *model.parameters())
        self._places = {place: tensor for place, tensor in list_places(model) if not is_lazy(tensor)}
        self._memory = {tensor: local_part(tensor) for tensor in self._places.values()}
        self._values = {tensor: data.to("cpu", copy=True) for tensor, data in self._memory.items()}

    def has_changed(self) -> bool:
        """Whether a parameter, a persistent buffer or a dtype has changed, or the model has other submodules."""
        for (owner, leaf), old in self._places.items():
            new = getattr(owner, leaf, None)
            if leaf not in non_persistent_buffers(owner):
                if not isinstance(new, Tensor) or not are_identical(local_part(new), self._values[old]):
                    return True
            elif isinstance(new, Tensor) and new.dtype != self._values[old].dtype:
                return True
        # Not by hashes: that of a metric of torchmetrics changes with its state.
        parts = (*self._model.modules(), *self._model.parameters())
        return any(part is not saved for part, saved in zip_longest(parts, self._parts))

    def restore(self) -> None:
        """Undo all changes."""
        for module, saved_class in self._classes.items():
            if type(module) is not saved_class:
                module.__class__ = saved_class
        for saved_class, members in self._members.items():
            for name in members.keys() - vars(saved_class).keys():
                setattr(saved_class, name, members[name])
        for container, contents in self._containers:  # in place, since the handles of hooks refer to them
            container.clear()
            (container.extend if isinstance(container, list) else container.update)(contents)
        self.restore_tensors(self._values)

    def restore_tensors(self, caches: Iterable[Tensor]) -> None:
        """Put back the parameters, the persistent buffers and these `caches`, with their memory and values."""
        kept = set(caches)
        for (owner, leaf), tensor in self._places.items():
            if leaf in non_persistent_buffers(owner) and tensor not in kept:
                continue
            if getattr(owner, leaf, tensor) is not tensor:
                setattr(owner, leaf, tensor)
            data = self._memory[tensor]
            if not are_identical(data, self._values[tensor]):  # a constant may be read-only memory
                with torch.inference_mode(data.is_inference()):
                    data.copy_(self._values[tensor])
            if tensor.layout in (torch.strided, torch.sparse_coo) and not is_sharded(tensor):
                tensor.data = data  # last, since `copy_` gives a sparse tensor new memory


def _list_containers(module: nn.Module) -> list[Any]:
    """Where a module keeps its flags, and its tables of tensors, submodules and hooks."""
    values = [vars(module), *vars(module).values()]
    settings = [one for one in values if is_dataclass(type(one)) or type(one) is SimpleNamespace]
    values += [getattr(one, "__dict__", None) for one in settings]
    return [value for value in values if type(value) in (list, set, dict, OrderedDict)]
