"""The user's model during a run: it is lent to nnlo, and several roles of one process may take turns with it."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from nnlo.runtime.accelerator import find_current_device, use_device
from nnlo.tensors.flat import Layout
from nnlo.tensors.loss_modules import Turn
from nnlo.tensors.named import find_owner, find_parameter, list_places
from nnlo.tensors.placement import HOST, announce_device, list_attribute_tensors, replace_attribute_tensors
from nnlo.tensors.sharded import has_shards, is_sharded
from nnlo.torch_compat import accumulation_hooks, conversion_method


class BorrowedModel:
    """Remembers how a model has arrived, so that `give_back` can undo all that a run does to it but the training.

    A run moves the model to its device, makes its parameters views of flat vectors, and gives them hooks and gradients.
    Until `give_back`, the gradients that the model had are put aside.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self._modes = [(owner, owner.training) for owner in module.modules()]
        self._homes = {place: _Home(tensor) for place, tensor in list_places(module) if not is_sharded(tensor)}
        self._device = next((tensor.device for _, tensor in list_places(module)), HOST)
        self._kept_elsewhere = [tensor for tensor in list_attribute_tensors(module) if tensor.device != self._device]
        for parameter in module.parameters():
            parameter.grad = None

    def give_back(self) -> None:
        """Leave the model its present values, in memory of its own, on the devices and in the modes that it had."""
        returned = {id(tensor): tensor for tensor in self._kept_elsewhere}
        tensors = [(place, tensor) for place, tensor in list_places(self.module) if not is_sharded(tensor)]
        has_moved = any(tensor.device != self._device for _, tensor in tensors)
        for (owner, name), tensor in tensors:
            if id(tensor) not in returned:
                home = self._homes.get((owner, name))
                returned[id(tensor)] = home.restore(tensor) if home else _move_new_tensor(tensor, self._device)
            if returned[id(tensor)] is not tensor:
                setattr(owner, name, returned[id(tensor)])

        def bring_home(tensor: Tensor) -> Tensor:
            return returned[id(tensor)] if id(tensor) in returned else tensor.to(self._device)

        returned |= {id(tensor): tensor for tensor in returned.values()}
        replace_attribute_tensors(self.module, bring_home)
        if has_moved and not has_shards(self.module):
            for owner in self.module.modules():  # a metric of torchmetrics extends `Module.to` to note its device
                if conversion_method(type(owner)) is not conversion_method(nn.Module):
                    conversion_method(owner)(bring_home)
            announce_device(self.module, self._device)
        for owner, training in self._modes:
            owner.training = training
            if isinstance(owner, nn.RNNBase):
                owner.flatten_parameters()


@contextmanager
def keep_current_gpu(module: nn.Module) -> Iterator[None]:
    """If the model is on a GPU, a context after which the same GPU is the current one, so that "cuda" means it again.

    That need not be the model's GPU: a loop on another GPU may score a baseline. A model on the CPU leaves the rank
    the GPU that it takes, since asking for the current GPU would start the driver.
    """
    gpu = next((tensor.device for _, tensor in list_places(module) if not (tensor.is_cpu or tensor.is_meta)), None)
    earlier = HOST if gpu is None else find_current_device(gpu.type)
    try:
        yield
    finally:
        use_device(earlier)


def _move_new_tensor(tensor: Tensor, device: torch.device) -> Tensor:
    """A tensor that the model has got during the run, on `device`; a parameter stays the same object."""
    if not isinstance(tensor, nn.Parameter):
        return tensor.to(device)
    if tensor.device != device:
        tensor.grad = None
        tensor.data = tensor.data.to(device)
    return tensor


class _Home:
    """Where a tensor was, and what it had. It does not keep the tensor's memory alive."""

    def __init__(self, tensor: Tensor) -> None:
        self.device = tensor.device
        self._tensor = tensor
        self._requires_grad = tensor.requires_grad
        self._gradient = tensor.grad if tensor.is_leaf else None
        self._hooks = set(accumulation_hooks(tensor) or ())
        self._outline: Tensor | None = None
        if not is_lazy(tensor) and tensor.layout is torch.strided and not tensor.is_quantized:
            self._outline = torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="meta")
            self._storage = weakref.ref(tensor.untyped_storage())
            self._offset = tensor.storage_offset()

    def restore(self, current: Tensor) -> Tensor:
        """The tensor to put in the place of `current`, with its values; for a parameter, the original object."""
        if is_lazy(current):
            return current
        tensor = self._tensor
        if current is not tensor and not isinstance(tensor, nn.Parameter):
            return self._take_values(current.detach())
        tensor.grad = None
        tensor.data = self._take_values(current.detach())
        if tensor.is_leaf:
            tensor.requires_grad = self._requires_grad
            tensor.grad = self._gradient
        hooks = accumulation_hooks(tensor) or {}
        for key in hooks.keys() - self._hooks:
            del hooks[key]
        return tensor

    def _take_values(self, values: Tensor) -> Tensor:
        """The values in memory that is theirs alone. Weights return to their old memory, if anything still uses it."""
        outline = self._outline
        if outline is None or (values.shape, values.dtype) != (outline.shape, outline.dtype):
            return values.to(self.device, copy=True)
        storage = self._storage()
        if storage is values.untyped_storage():
            return values
        # For a meta tensor, `empty_like` would import sympy. The template's memory is never touched.
        template = torch.empty_strided(outline.shape, outline.stride(), dtype=outline.dtype, device="cpu")
        memory = torch.empty_like(template, device=self.device)
        if storage is not None and self._requires_grad and memory.stride() == outline.stride():
            memory.set_(storage, self._offset, outline.shape, outline.stride())
        return memory.copy_(values)


class ModelTurn(Turn):
    """Lets a second role use a model, with weights, buffers, gradients and modes of its own.

    It starts with those that the model has. What messages do not carry, such as frozen weights, is held once for both.
    The other role must not run during a turn. If the layout `keeps_addresses`, the roles swap values, and not memory.
    """

    def __init__(self, module: nn.Module, layout: Layout) -> None:
        self._modules = list(module.modules())
        self._modes = [owner.training for owner in self._modules]
        self._parameters = [find_parameter(module, slot.name) for slot in layout.parameters]
        self._parameter_states = [(True, None, dict(accumulation_hooks(one) or {})) for one in self._parameters]
        names = {slot.name for slot in (*layout.buffers, *layout.counters)} - {slot.name for slot in layout.parameters}
        self._buffers = [find_owner(module, name) for name in names]
        self._swap_data = _swap_values if layout.keeps_addresses else _swap_memory
        hold = Tensor.clone if layout.keeps_addresses else Tensor.detach
        self._parameter_data = [hold(parameter.data) for parameter in self._parameters]
        self._buffer_data = [hold(getattr(owner, name).data) for owner, name in self._buffers]

    def swap(self) -> None:
        self._parameter_data = list(map(self._swap_data, self._parameters, self._parameter_data))
        self._parameter_states = list(map(_swap_parameter, self._parameters, self._parameter_states))
        for index, (owner, name) in enumerate(self._buffers):
            buffer = getattr(owner, name)
            data = self._buffer_data[index]
            if buffer is not None and buffer.shape == data.shape:  # a cache that has grown is common to both
                self._buffer_data[index] = self._swap_data(buffer, data)
        modes = [owner.training for owner in self._modules]
        if modes != self._modes:
            for owner, training in zip(self._modules, self._modes, strict=True):
                owner.training = training
            self._modes = modes


def _swap_memory(tensor: Tensor, data: Tensor) -> Tensor:
    """Give a tensor the memory of `data`; returns the memory that it had."""
    before = tensor.data
    tensor.data = data
    return before


def _swap_values(tensor: Tensor, data: Tensor) -> Tensor:
    """Give a tensor the values of `data`; returns the values that it had."""
    before = tensor.data.clone()
    if 0 in tensor.stride():  # what expand() returns cannot be written to
        tensor.data = tensor.data.contiguous()
    tensor.data.copy_(data)
    return before


def _swap_parameter(parameter: Tensor, state: tuple[Any, ...]) -> tuple[Any, ...]:
    """Give a parameter its `requires_grad`, gradient and hooks from `state`; returns those that it had."""
    hooks = accumulation_hooks(parameter)
    before = (parameter.requires_grad, parameter.grad, dict(hooks or {}))
    parameter.requires_grad, parameter.grad, own_hooks = state
    if hooks is not None:
        hooks.clear()
        hooks.update(own_hooks)
    return before
