"""Undoes what load hooks did to a model. Optimizers and messages rely on its tensors' objects, memory and names."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from copy import copy
from dataclasses import is_dataclass
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrize import is_parametrized

from nnlo.tensors.named import are_identical, list_places
from nnlo.tensors.sharded import is_sharded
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
        self._memory = {tensor: tensor.data for tensor in self._places.values()}
        self._values = {tensor: _local_part(data).to("cpu", copy=True) for tensor, data in self._memory.items()}

    def has_changed(self) -> bool:
        """Whether a parameter, a persistent buffer or a dtype has changed, or the model has other submodules."""
        for (owner, leaf), old in self._places.items():
            new = getattr(owner, leaf, None)
            if leaf not in non_persistent_buffers(owner):
                if not isinstance(new, Tensor) or not _has_value(new, self._values[old]):
                    return True
            elif isinstance(new, Tensor) and new.dtype != self._values[old].dtype:
                return True
        # Not by hashes: that of a metric of torchmetrics changes with its state.
        return list(map(id, (*self._model.modules(), *self._model.parameters()))) != list(map(id, self._parts))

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
            if tensor.layout is torch.strided and not is_sharded(tensor):
                tensor.data = data
            if not _has_value(data, self._values[tensor]):  # a constant may be read-only memory
                with torch.inference_mode(data.is_inference()):
                    _local_part(data).copy_(self._values[tensor])


def _list_containers(module: nn.Module) -> list[Any]:
    """Where a module keeps its flags, and its tables of tensors, submodules and hooks."""
    values = [vars(module), *vars(module).values()]
    settings = [one for one in values if is_dataclass(type(one)) or type(one) is SimpleNamespace]
    values += [getattr(one, "__dict__", None) for one in settings]
    return [value for value in values if type(value) in (list, set, dict, OrderedDict)]


def _has_value(tensor: Tensor, saved: Tensor) -> bool:
    if tensor.is_quantized and saved.is_quantized:
        return torch.equal(tensor.cpu(), saved)
    return are_identical(_local_part(tensor.detach()), saved)


def _local_part(tensor: Any) -> Tensor:
    part: Tensor = tensor.to_local() if is_sharded(tensor) else tensor
    return part
