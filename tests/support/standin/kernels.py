"""Registers the stand-in with torch. Every kernel sees its arguments as host tensors of the same memory."""

import os
import weakref
from contextlib import nullcontext
from functools import cache, partial
from numbers import Number
from types import ModuleType, SimpleNamespace

import torch
from torch import Tensor
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from tests.support.standin import asserts, devices, first_use, generators, streams
from tests.support.standin.devices import NAME
from tests.support.standin.streams import COUNT

DEVICE = f"{NAME}:0"
#: Each process has devices of its own, unless they have the same value in this environment variable.
SHARED = "STANDIN_UUID"
aten = torch.ops.aten
#: Kernels whose result the host needs, at least for its shape.
_BLOCKING = {"_local_scalar_dense", "equal", "allclose", "nonzero", "masked_select", "bincount", "_unique2"}
#: Kernels that torch would otherwise send to code for other devices.
_OVERRIDDEN = ("convolution", "convolution_backward", "native_batch_norm", "native_layer_norm", "native_group_norm")
#: Losses that it would otherwise compute into a scalar, with a warning that this is resized.
_LOSSES = ("mse_loss", "smooth_l1_loss")
#: Functions that torch composes of other kernels than for a CPU; they run as there, with their backward passes.
_COMPOSITE = ("lstm.input", "lstm.data", "gru.input", "gru.data", "scaled_dot_product_attention", "dropout")
#: What `torch.tensor` calls. Under a dispatch mode, it does not find them in the fallback.
_OF_NEW_TENSORS = (aten.empty_strided.default, aten.empty.memory_format, aten._copy_from.default)
_CPU_KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_PINNED = weakref.WeakValueDictionary()
#: For the address of each view that DLPack has exported, the storage that holds the view.
_EXPORTED = weakref.WeakValueDictionary()
_LIBRARIES = []


def _alias(tensor, device, onto=None):
    """The same memory, shape and strides as a tensor on `device`; `onto` is changed into that if it is given."""
    memory = tensor.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), torch.device(device), memory.nbytes())
    storage.owner = memory
    if onto is None:
        is_host = device == "cpu"
        if is_host and not tensor.numel():  # may be resized as an `out`
            return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        if is_host:
            onto = torch.empty(0, dtype=tensor.dtype, device="cpu")
        else:
            onto = devices.empty_on(storage, tensor.dtype)
    with torch.no_grad():
        aten.set_.source_Storage_storage_offset.redispatch(
            _CPU_KEYS, onto, storage, tensor.storage_offset(), tensor.shape, tensor.stride()
        )
    torch._C._set_conj(onto, tensor.is_conj())
    torch._C._set_neg(onto, tensor.is_neg())
    return onto


def on_host(tensor):
    """A tensor of the device as one of the host, without a copy and without being counted."""
    return tensor if tensor.is_cpu else _alias(tensor, "cpu")


def note_export(view):
    """Have the streams count a use of the storage that DLPack makes of `view` as a use of the view's own storage."""
    _EXPORTED.setdefault(view.data_ptr(), view.untyped_storage())


def _address(tensor):
    storage = tensor.untyped_storage()
    return _EXPORTED.get(storage.data_ptr(), storage).data_ptr()


def _map(function, value):
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, (list, tuple)):
        return type(value)(_map(function, item) for item in value)
    return torch.device("cpu") if isinstance(value, torch.device) else value


def _refuse_mix(op, first, second):
    raise RuntimeError(
        f"Expected all tensors to be on the same device, but found at least two devices, {first} and {second}! ({op})"
    )


def _find_device(op, args, kwargs):
    """The device that a kernel runs on: the one that it is told, or else that of its tensors."""
    if kwargs.get("device") is not None:
        return torch.device(NAME, devices.index_of(kwargs["device"]))
    tensors = []
    _map(tensors.append, [*args, *kwargs.values()])
    found = list(dict.fromkeys(tensor.device for tensor in tensors if not tensor.is_cpu))
    if len(found) > 1:
        _refuse_mix(op, *found[:2])
    return found[0] if found else torch.device(NAME, devices.current_device())


@cache
def _describe(op):
    """The name of a kernel, whether it only makes a view, and whether it draws random numbers."""
    name = op.overloadpacket.__name__
    is_random = torch.Tag.nondeterministic_seeded in op.tags
    return name, op.is_view or name in ("set_", "_reshape_alias"), is_random


def _choose_overload(op, args):
    """A kernel in Python gets the `True` of `mask ^ True` as a number, which only a few kernels take for a tensor."""
    has_number = any(isinstance(args[place], Number) for place in _list_strict_tensors(op))
    return op.overloadpacket if has_number else op


@cache
def _list_strict_tensors(op):
    """The places of the arguments that have to be tensors."""
    if torch._C._should_allow_numbers_as_tensors(op.overloadpacket.__name__):
        return []
    positional = [argument for argument in op._schema.arguments if not argument.kwarg_only]
    return [place for place, argument in enumerate(positional) if isinstance(argument.type, torch.TensorType)]


def _split_by_tensor(args):
    """The arguments of a foreach kernel for each of its tensors, if these lie on several devices, as CUDA allows."""
    if len({tensor.device for tensor in args[0] if not tensor.is_cpu}) < 2:
        return []
    return [[[arg[index]] if isinstance(arg, list) else arg for arg in args] for index in range(len(args[0]))]


def _kernel(op, *args, **kwargs):
    first_use.note_kernel()
    name, is_view, is_random = _describe(op)
    if is_view:
        return op.redispatch(_CPU_KEYS, *args, **kwargs)
    asserts.refuse_if_spoiled()
    if name == "_copy_from":
        return _copy(*args)
    if name == "resize_":
        return _resize(*args)
    if name.startswith("_foreach_") and (parts := _split_by_tensor(args)):
        results = [_kernel(op, *part, **kwargs) for part in parts]
        return None if results[0] is None else [result for [result] in results]
    if name == "_foreach_copy_" and len({target.dtype for target in args[0]}) > 1:
        raise AssertionError("before pytorch#173531, CUDA writes all targets as if they had the type of the first")
    if kwargs.get("generator") is not None and generators.is_on_host(kwargs["generator"]):
        raise RuntimeError(f"Expected a '{NAME}' device type for generator but found 'cpu' ({op})")
    device = _find_device(op, args, kwargs)
    if not name.startswith("empty"):
        streams.current_stream().settle()
    originals = {}

    def to_host(tensor):
        if not tensor.is_cpu:
            twin = on_host(tensor)
            originals[id(twin)] = (tensor, twin)
            return twin
        if name in ("index", "index_put_", "_index_put_impl_") and tensor is not args[0]:  # torch moves them
            COUNT["to device"] += tensor.nbytes
        elif tensor.dim():
            _refuse_mix(op, device, "cpu")
        return tensor

    def to_device(twin):
        if id(twin) not in originals:
            streams.note_allocation(_address(twin))
            used.append(_address(twin))
            return _alias(twin, device)
        tensor = originals[id(twin)][0]
        return tensor if tensor.shape == twin.shape else _alias(twin, device, tensor)

    host_args = _map(to_host, args)
    host_kwargs = {key: _map(to_host, value) for key, value in kwargs.items()}
    used = [_address(tensor) for tensor, _ in originals.values()]
    if name in ("mm", "addmm", "bmm") and torch.backends.cuda.matmul.allow_tf32:
        host_args = (*host_args[:-2], *map(_cut_to_tf32, host_args[-2:]))
    with generators.drawing_on(device) if is_random else nullcontext(), asserts.asserting():
        result = _map(to_device, _choose_overload(op, args)(*host_args, **host_kwargs))
    if not name.startswith("empty"):
        streams.note_use(used)
    if name in _BLOCKING or (name == "index" and any(i is not None and i.dtype is torch.bool for i in args[1])):
        COUNT["to host"] += args[0].element_size()
        streams.block()
    return result


def _cut_to_tf32(factor):
    """A factor of a matrix product with the 10 bits of mantissa that TF32 reads."""
    return (factor.view(torch.int32) & -(1 << 13)).view(torch.float32) if factor.dtype is torch.float32 else factor


def _copy(source, target, non_blocking=False):
    if not target.numel():
        return target
    if not (source.is_cpu or target.is_cpu):
        streams.current_stream().settle()
    streams.note_use([_address(tensor) for tensor in (source, target) if not tensor.is_cpu])
    if source.is_cpu != target.is_cpu:
        COUNT["to device" if source.is_cpu else "to host"] += target.nbytes
        if non_blocking and (source if source.is_cpu else target).is_pinned():
            streams.current_stream().add(streams.Transfer(on_host(target).data, on_host(source).data, source.is_cpu))
            return target
        if target.is_cpu or not non_blocking:  # memory that is not pinned is read at once, and written late
            streams.block()
    on_host(target).copy_(on_host(source))
    return target


def _resize(tensor, shape, memory_format=None):
    if list(tensor.shape) == list(shape):
        return tensor
    resized = on_host(tensor).clone().resize_(shape)
    return _alias(resized, tensor.device, tensor)


class _Moved(torch.autograd.Function):
    """`_alias` with a gradient."""

    @staticmethod
    def forward(context, tensor, device):
        context.device = "cpu" if tensor.is_cpu else tensor.device
        return _alias(tensor, device)

    @staticmethod
    def backward(context, gradient):
        return _Moved.apply(gradient.clone(), context.device), None


def _composite(op, *args, **kwargs):
    device = _find_device(op, args, kwargs)

    def to_host(tensor):
        if tensor.is_cpu and tensor.is_floating_point():
            _refuse_mix(op, device, "cpu")
        return tensor if tensor.is_cpu else _Moved.apply(tensor, "cpu")

    with generators.drawing_on(device):
        result = op(*_map(to_host, args), **{key: _map(to_host, value) for key, value in kwargs.items()})
    return _map(lambda tensor: _Moved.apply(tensor.clone(), device), result)


def _pin(tensor, device=None):
    pinned = tensor.clone()
    _PINNED[_address(pinned)] = pinned.untyped_storage()
    return pinned


def _clone_storage(storage, original=torch.UntypedStorage.clone):
    """For `copy.deepcopy`: the device has no allocator that torch could ask."""
    if storage.device.type != NAME:
        return original(storage)
    return devices.empty_on(storage, torch.uint8).set_(storage).clone().untyped_storage()


def _resize_storage(storage, nbytes, original=torch.UntypedStorage.resize_):
    """For FSDP, which frees memory and takes it again. Here the memory stays, and its values become NaN."""
    if storage.device.type != NAME or nbytes:
        return original(storage, nbytes)
    on_host(devices.empty_on(storage, torch.uint8).set_(storage)).fill_(0xFF)
    return storage


def _get_properties(device=None):
    return SimpleNamespace(uuid=f"{os.environ.get(SHARED, os.getpid())}-{devices.index_of(device)}")


def register():
    # As with `torch.cuda`, the probes must not take what lies in it for variables of the user's step.
    module = ModuleType(f"torch.{NAME}")
    vars(module).update(
        is_available=first_use.is_available,
        set_device=devices.set_device,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        device_count=lambda: devices.DEVICE_COUNT,
        current_device=devices.current_device,
        get_device_properties=_get_properties,
        mem_get_info=lambda device=None: (1 << 30, 1 << 30),
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
        default_stream=lambda device=None: streams.DEFAULT,
        **generators.module_attributes(),
        **{name: getattr(streams, name) for name in ("Stream", "Event", "stream", "current_stream", "synchronize")},
    )
    _setup_privateuseone_for_python_backend(NAME, module)
    devices.register_devices()
    torch.Generator = generators.Generator
    every, own = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    _LIBRARIES.extend((every, own))  # what they register ends with them
    every.fallback(_kernel, "PrivateUse1")
    every.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in _OVERRIDDEN + _LOSSES:
        own.impl(name, partial(_kernel, getattr(aten, name).default), "PrivateUse1")
    for op in _OF_NEW_TENSORS:
        own.impl(op, partial(_kernel, op), "PrivateUse1")
    for name in _COMPOSITE:
        packet, _, overload = name.partition(".")
        own.impl(
            name, partial(_composite, getattr(getattr(aten, packet), overload or "default")), "AutogradPrivateUse1"
        )
    for key in ("Conjugate", "Negative"):  # torch would resolve them by another copy, without end
        own.impl("_copy_from", torch.library.fallthrough_kernel, key)
    own.impl("_pin_memory", _pin, "CPU")
    own.impl("is_pinned", lambda tensor, device=None: _address(tensor) in _PINNED, "CPU")
    torch.UntypedStorage.clone = _clone_storage
    torch.UntypedStorage.resize_ = _resize_storage
    Tensor.record_stream = lambda tensor, stream: None
