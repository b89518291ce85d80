"""Leads the stand-in into branches that torch, Keras and nnlo keep for CUDA, and that a new type of device would miss.

`module.to()` keeps each parameter's object, with its hooks and attributes. DLPack gives a view a storage of its own.
Keras builds its models on the current device.
"""

import os

import torch
from torch import Tensor
from torch.utils.dlpack import DLDeviceType

from nnlo.tensors import flat
from tests.support.standin.kernels import NAME, note_export

_DATA = torch._C.TensorBase.data
_has_compatible_type = torch._has_compatible_shallow_copy_type


def _crosses(tensor, other):
    return {tensor.device.type, other.device.type} == {"cpu", NAME}


def _can_set_data(input, from_):
    """What `module.to()` asks before it assigns to a parameter's `data`, instead of making a new parameter.

    torch's compiler insists on these names of the arguments.
    """
    return _crosses(input, from_) or _has_compatible_type(input, from_)


def _set_data(tensor, values):
    """torch refuses `tensor.data = values` between the host and this device, so the object gets another tensor.

    A gradient moves at once, since torch lets nobody assign one of another device.
    """
    if not (isinstance(values, Tensor) and _crosses(tensor, values) and tensor.is_leaf):
        _DATA.__set__(tensor, values)
        return
    gradient = tensor.grad
    torch._C._swap_tensor_impl(tensor, values.detach().requires_grad_(tensor.requires_grad))
    _attach_hooks(tensor)
    if gradient is not None:
        gradient.data = gradient.to(values.device, values.dtype)
        tensor.grad = gradient


def _attach_hooks(parameter):
    """The hooks are listed in the Python object. Assigning them again makes its new tensor call them."""
    for kind in ("_backward_hooks", "_post_accumulate_grad_hooks"):
        if (hooks := getattr(parameter, kind)) is not None:
            setattr(parameter, kind, hooks)


def _dlpack_device(tensor, original=Tensor.__dlpack_device__):
    """torch can export the device's tensors, but this method does not know its name."""
    if tensor.device.type != NAME:
        return original(tensor)
    note_export(tensor)
    return DLDeviceType.kDLExtDev, tensor.device.index


def take_cuda_branches():
    torch._has_compatible_shallow_copy_type = _can_set_data
    Tensor.data = property(_DATA.__get__, _set_data)
    Tensor.__dlpack_device__ = _dlpack_device
    flat._DLPACK_DEVICES += (NAME,)
    os.environ.setdefault("KERAS_TORCH_DEVICE", NAME)
