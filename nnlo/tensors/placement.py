"""Puts modules and other objects on a device."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from nnlo.runtime.accelerator import has_float64, has_streams
from nnlo.tensors.named import list_places
from nnlo.tensors.sharded import has_shards, is_sharded
from nnlo.tensors.structure import list_children
from nnlo.torch_compat import MODULE_INTERNALS, accumulation_hooks, backward_hooks

T = TypeVar("T")

HOST = torch.device("cpu")
_HOST_VALUES = "_nnlo_host_values"


def supported_dtype(dtype: torch.dtype, device: torch.device) -> torch.dtype:
    """`dtype`, but float32 for float64 on a device that has none."""
    if dtype is torch.float64 and not has_float64(device):
        return torch.float32
    return dtype


def sum_dtype(device: torch.device) -> torch.dtype:
    """The type of sums of losses and metrics on a device."""
    return supported_dtype(torch.float64, device)


def remember_host_values(moved: Tensor, original: Tensor) -> Tensor:
    """Have `host_values` find the original of a tensor, until `forget_host_values`; returns `moved`."""
    setattr(moved, _HOST_VALUES, original)
    return moved


def forget_host_values(value: Any) -> None:
    """Call this before the user's code gets the tensors in `value`, since it may change them in place.

    A tensor's version would not tell: it misses a change through `.data`, and inference mode has none.
    """
    if isinstance(value, Tensor):
        vars(value).pop(_HOST_VALUES, None)
    else:
        for child in list_children(value) or ():
            forget_host_values(child)


def host_values(tensor: Tensor) -> Tensor | None:
    """The tensor itself on the CPU; what it was copied from, if only nnlo has had it since; else None."""
    return tensor if tensor.is_cpu else getattr(tensor, _HOST_VALUES, None)


def read_on_host(tensor: Tensor) -> Tensor:
    """`host_values`, or else a copy, for which the host waits."""
    values = host_values(tensor)
    return tensor.cpu() if values is None else values


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """A CPU tensor on `device`. The host does not wait for the kernels that are queued, if the device has streams."""
    return tensor if device.type == "cpu" else tensor.to(device, non_blocking=has_streams(device))


class _CopyingTo(TorchFunctionMode):
    """Has `copy.deepcopy` put tensors on a device; it clones parameters, and asks other tensors for a copy."""

    def __init__(self, device: torch.device, remembers: bool = False) -> None:
        super().__init__()
        self._remembers = remembers
        self._device = device
        self.has_moved = False

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        is_copy = func in (Tensor.__deepcopy__, Tensor.clone)
        if not is_copy or (args[0].is_cpu and self._device == HOST and args[0].is_leaf):
            return func(*args, **kwargs or {})
        tensor = args[0]
        self.has_moved |= tensor.device != self._device
        copied = tensor.detach().to(self._device, supported_dtype(tensor.dtype, self._device), copy=True)
        if self._remembers and tensor.is_cpu:
            remember_host_values(copied, tensor.detach().clone())  # the user still has the original
        return copied.requires_grad_(tensor.requires_grad and tensor.is_leaf)


def copy_to(value: T, device: torch.device, memo: dict[int, Any] | None = None) -> T:
    """A deep copy with all tensors on `device`, wherever they were. Kept activations lose their graph."""
    with _CopyingTo(device):
        return copy.deepcopy(value, memo)


class _Cloning(TorchFunctionMode):
    def __init__(self, keeps_storages: bool) -> None:
        super().__init__()
        self._keeps_storages = keeps_storages

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if func is not Tensor.__deepcopy__ or (self._keeps_storages and args[0].is_cpu and args[0].is_leaf):
            return func(*args, **kwargs or {})
        clone = args[0].detach().clone().requires_grad_(args[0].requires_grad)
        if not self._keeps_storages:
            vars(clone).update(vars(args[0]))
        return clone


def deep_copy(value: T, memo: dict[int, Any] | None = None) -> T:
    """As `copy.deepcopy`, which refuses a tensor with a graph, and would copy all of a view's storage on a device."""
    with _Cloning(keeps_storages=True):
        return copy.deepcopy(value, memo)


def copy_samples(samples: T) -> T:
    """A deep copy in which a view gets only its own elements, since its storage may hold the whole dataset."""
    with _Cloning(keeps_storages=False):
        return copy.deepcopy(samples)


def placed_on(value: T, device: torch.device, shared: Sequence[object] = ()) -> T:
    """`copy_to`, without copies of the parts in `shared`; `value` itself if it has no tensor elsewhere, or no copy."""
    try:
        with _CopyingTo(device, remembers=True) as mode:
            copied = copy.deepcopy(value, {id(part): part for part in shared})
    except Exception:  # such as an object with an open file; a trial shows whether it works as it is
        return value
    return copied if mode.has_moved else value


def move_module(module: nn.Module, device: torch.device) -> nn.Module:
    """As `module.to(device)`, but tied tensors stay tied, and parameters keep their hooks and attributes."""
    before = [(*place, tensor) for place, tensor in list_places(module) if not (is_lazy(tensor) or is_sharded(tensor))]
    if all(tensor.device == device for _, tensor in list_places(module) if not is_sharded(tensor)):
        return module
    if has_shards(module):  # which may be offloaded to the CPU, and stay there
        for _, _, tensor in before:
            tensor.data = tensor.data.to(device)
        return module
    module.to(device)
    moved: dict[int, Tensor] = {}
    for owner, name, old in before:
        new = getattr(owner, name)
        if id(old) in moved and new is not moved[id(old)]:
            setattr(owner, name, moved[id(old)])
        elif moved.setdefault(id(old), new) is not old:
            # torch makes new parameters on devices whose tensors it cannot exchange with the CPU's.
            vars(new).update(vars(old))
            for hook in (backward_hooks(old) or {}).values():
                new.register_hook(hook)
            for hook in (accumulation_hooks(old) or {}).values():
                new.register_post_accumulate_grad_hook(hook)
    replace_attribute_tensors(module, lambda tensor: moved.get(id(tensor), tensor))
    announce_device(module, device)
    return module


def announce_device(module: nn.Module, device: torch.device) -> None:
    """After a move, call `to` of the submodules that override it. A LightningModule sets `self.device` only there."""
    for owner in module.modules():
        if type(owner).to is not nn.Module.to and all(tensor.device == device for _, tensor in list_places(owner)):
            owner.to(device)


def device_of(module: nn.Module) -> torch.device:
    """The device of a model's first parameter; the CPU if it has none."""
    return next((parameter.device for parameter in module.parameters()), HOST)


def on_host(module: nn.Module) -> nn.Module:
    """The model itself if it is on the CPU, else a copy there."""
    return module if device_of(module) == HOST else copy_to(module, HOST)


def list_attribute_tensors(module: nn.Module) -> list[Tensor]:
    """The tensors that submodules hold without having registered them."""
    found: list[Tensor] = []

    def collect(tensor: Tensor) -> Tensor:
        found.append(tensor)
        return tensor

    replace_attribute_tensors(module, collect)
    return found


def move_attributes(module: nn.Module, device: torch.device) -> None:
    """Move the tensors that submodules hold without having registered them."""
    replace_attribute_tensors(module, lambda tensor: tensor.to(device))


def replace_attribute_tensors(module: nn.Module, function: Callable[[Tensor], Tensor]) -> None:
    """Apply `function` to the tensors among the attributes of all submodules, and in their lists, tuples and dicts."""
    for owner in module.modules():
        names = vars(owner).keys() - MODULE_INTERNALS
        vars(owner).update({name: _replace_tensors(vars(owner)[name], function) for name in names})


def _replace_tensors(value: Any, function: Callable[[Tensor], Tensor]) -> Any:
    """The value of an attribute with `function` applied to its tensors; a list or dict is changed in place."""
    if isinstance(value, Tensor):
        return function(value)
    if type(value) in (list, dict):
        keys = range(len(value)) if isinstance(value, list) else list(value)
        for key in keys:
            if isinstance(value[key], Tensor):
                value[key] = function(value[key])
    elif type(value) is tuple and any(isinstance(item, Tensor) for item in value):
        return tuple(_replace_tensors(item, function) for item in value)
    return value
