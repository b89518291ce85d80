"""The parameters and buffers of a module by name, and the forms that they take in messages and files."""

from __future__ import annotations

import zlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from functools import reduce
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from nnlo.tensors.loss_modules import get_loss_modules
from nnlo.tensors.sharded import is_sharded
from nnlo.torch_compat import COMPILED_MODULE, non_persistent_buffers, own_buffers, own_modules, own_parameters

#: In the metadata of a weights file: the checksums of the tensors that --save-trainable-only has left out, by name.
OMITTED_KEY = "nnlo.omitted"
_SPOT_ELEMENTS = 4096
#: All of torch's dtypes, by names such as "torch.float32".
DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


def named_tensors(module: nn.Module) -> dict[str, Tensor]:
    """All parameters, then all `named_buffers`; a tied one appears once, and a sharded one not at all."""
    whole = {name: parameter for name, parameter in module.named_parameters() if not is_sharded(parameter)}
    return {**whole, **named_buffers(module)}


def named_buffers(module: nn.Module) -> dict[str, Tensor]:
    """The model's buffers, then those of its loss modules; a tied one appears once."""
    return dict(module.named_buffers()) | named_loss_buffers(module)


def named_loss_buffers(module: nn.Module) -> dict[str, Tensor]:
    """The buffers of the model's loss modules, without any that the model has itself."""
    owners = get_loss_modules(module).owners
    seen = set(module.buffers()) if owners else set()
    buffers = {}
    for path, owner in owners.items():
        for name, buffer in owner.named_buffers(path, recurse=False):
            if buffer not in seen:
                seen.add(buffer)
                buffers[name] = buffer
    return buffers


def named_owners(module: nn.Module) -> list[tuple[str, nn.Module]]:
    """As `module.named_modules()`, followed by the model's loss modules and their submodules."""
    return [*module.named_modules(), *get_loss_modules(module).owners.items()]


def name_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """All parameters, by their names without the parts that torch.compile adds; a tied one appears once."""
    return {saved_name(name): parameter for name, parameter in module.named_parameters()}


def list_persistent_buffers(module: nn.Module) -> dict[str, Tensor | None]:
    """The buffers that are no caches, by their names without the parts that torch.compile adds; also empty ones."""
    return {
        saved_name(f"{path}.{leaf}".lstrip(".")): buffer
        for path, owner in named_owners(module)
        for leaf, buffer in own_buffers(owner).items()
        if leaf not in non_persistent_buffers(owner)
    }


def list_places(module: nn.Module) -> Iterator[tuple[tuple[nn.Module, str], Tensor]]:
    """Each parameter and buffer, with the submodule that holds it and its name there."""
    for owner in module.modules():
        for name, tensor in (*own_parameters(owner).items(), *own_buffers(owner).items()):
            if tensor is not None:
                yield (owner, name), tensor


def list_parts(module: nn.Module) -> list[object]:
    """The submodules, parameters and buffers: what a copy of an object that refers to the model must not copy."""
    return [*(owner for _, owner in named_owners(module)), *named_tensors(module).values()]


def copy_structure(module: nn.Module, convert: Callable[[Tensor], Tensor]) -> nn.Module:
    """A copy of the submodules that has `convert(tensor)` for each of their tensors; all other objects are shared.

    Unlike `copy.deepcopy`, it works for any model. It is for reading parameters and attributes, not for `forward`.
    """
    copies: dict[int, Any] = {id(tensor): convert(tensor) for tensor in named_tensors(module).values()}
    copied: nn.Module = _copy_part(module, copies)
    return copied


def _copy_part(value: Any, copies: dict[int, Any]) -> Any:
    """Copy submodules and plain containers. `copies` has what is copied already, by the id of its original."""
    if id(value) in copies:
        return copies[id(value)]
    if isinstance(value, torch.jit.ScriptModule):
        plain = copies[id(value)] = nn.Module()
        for members in (own_parameters, own_buffers, own_modules):  # TorchScript keeps them outside of Python
            members(plain).update(_copy_part(dict(members(value).items()), copies))
        return plain
    if isinstance(value, nn.Module):
        clone = copies[id(value)] = object.__new__(type(value))
        vars(clone).update(_copy_part(vars(value), copies))
        return clone
    if type(value) in (dict, OrderedDict):
        return type(value)((key, _copy_part(item, copies)) for key, item in value.items())
    if type(value) in (list, tuple):
        return type(value)(_copy_part(item, copies) for item in value)
    return value


def with_data(tensor: Tensor, data: Tensor) -> Tensor:
    """`data` in the place of `tensor`: as a new parameter with the same attributes, if that is one."""
    if not (isinstance(tensor, nn.Parameter) or tensor.requires_grad):  # torch.jit.load gives plain tensors
        return data
    parameter = nn.Parameter(data, tensor.requires_grad)
    vars(parameter).update(vars(tensor))
    return parameter


def without_values(tensor: Tensor) -> Tensor:
    """Zeros of the same shape, type and device, in the memory of one element."""
    return torch.zeros((), dtype=tensor.dtype, device=tensor.device).expand(tensor.shape)


def parameter_dtype(module: nn.Module) -> torch.dtype:
    """The real type that most trainable weights have, or most weights if none is trainable; else torch's default."""
    parameters = [parameter for parameter in module.parameters() if parameter.dtype.to_real().is_floating_point]
    sizes: Counter[torch.dtype] = Counter()
    for parameter in [parameter for parameter in parameters if parameter.requires_grad] or parameters:
        sizes[parameter.dtype.to_real()] += 1 if is_lazy(parameter) else parameter.numel()
    return max(sizes, key=sizes.__getitem__, default=torch.get_default_dtype())


def find_root(module: nn.Module, name: str) -> tuple[nn.Module, list[str]]:
    """The model or the loss module in which a name begins, and the parts of the name from there on."""
    parts = saved_name(name).split(".")
    root = get_loss_modules(module).roots.get(parts[0])
    return (module, parts) if root is None else (root, parts[1:])


def find_owner(module: nn.Module, name: str) -> tuple[nn.Module, str]:
    """The submodule that holds a parameter or a buffer, and its name there; with or without torch.compile's parts."""
    root, (*path, leaf) = find_root(module, name)
    return uncompiled(reduce(getattr, path, root)), leaf


def is_persistent(module: nn.Module, name: str) -> bool:
    """Whether the tensor of this name is a parameter, or a buffer that is no cache."""
    owner, leaf = find_owner(module, name)
    return leaf not in non_persistent_buffers(owner)


def uncompiled(module: nn.Module) -> nn.Module:
    """The module within the result of torch.compile; any other module itself."""
    while COMPILED_MODULE in own_modules(module):
        module = own_modules(module)[COMPILED_MODULE]
    return module


def find_parameter(module: nn.Module, name: str) -> nn.Parameter:
    """As `module.get_parameter(name)`, which TorchScript does not have."""
    owner, leaf = find_owner(module, name)
    parameter: nn.Parameter = getattr(owner, leaf)
    return parameter


def as_real(tensor: Tensor) -> Tensor:
    """The tensor itself; for a complex one, a view with a last axis for the real and imaginary parts."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def as_bytes(tensor: Tensor) -> Tensor:
    """The values as uint8 on the CPU, shape (n,); for a sparse tensor, its indices and values."""
    tensor = tensor.detach().cpu()
    if tensor.layout is not torch.strided:
        sparse = tensor.to_sparse().coalesce()
        return torch.cat([as_bytes(sparse.indices()), as_bytes(sparse.values())])
    return view_bytes(as_real(tensor.int_repr() if tensor.is_quantized else tensor))


def view_bytes(tensor: Tensor) -> Tensor:
    """A dense tensor as uint8 on its device, shape (nbytes,): its own memory if it is contiguous, else a copy."""
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def are_identical(first: Tensor, second: Tensor) -> bool:
    """Compare by bytes, so that NaN equals itself. Quantized tensors must have the same scale too."""
    if (first.shape, first.dtype) != (second.shape, second.dtype):
        return False
    if first.is_quantized:
        return torch.equal(first.cpu(), second.cpu())
    return have_same_bytes(first, second)


def have_same_bytes(first: Tensor, second: Tensor) -> bool:
    """Whether `as_bytes` gives the same for both. torch compares words several times as fast as single bytes."""
    both = as_bytes(first), as_bytes(second)
    if all(len(data) % 4 == data.storage_offset() % 4 == 0 for data in both):
        return torch.equal(both[0].view(torch.int32), both[1].view(torch.int32))
    return torch.equal(*both)


def split_elements(tensor: Tensor) -> Tensor:
    """A dense tensor as uint8 with a last axis for the bytes of each element, for a file that lacks its dtype."""
    return view_bytes(tensor.detach().resolve_conj()).view(*tensor.shape, tensor.itemsize)


def join_elements(data: Tensor, dtype: torch.dtype) -> Tensor:
    """The inverse of `split_elements`."""
    return view_bytes(data).view(dtype).view(data.shape[:-1])


def view_memory(data: Tensor) -> memoryview:
    """The memory of a uint8 tensor on the CPU. After `Tensor.numpy`, a model could never resize the tensor."""
    return np.from_dlpack(data).data


def is_plain_dense(tensor: Tensor) -> bool:
    """Whether the tensor's type, shape and bytes say all about it, unlike a sparse or quantized tensor's."""
    is_special = tensor.is_quantized or tensor.is_meta or tensor.layout is not torch.strided
    return type(tensor) in (Tensor, nn.Parameter) and not is_special


def compute_checksum(tensor: Tensor) -> int:
    """A CRC of the shape and the values."""
    return zlib.crc32(view_memory(as_bytes(tensor)), zlib.crc32(str(tuple(tensor.shape)).encode()))


def compute_spot_checksum(tensor: Tensor) -> int:
    """A checksum of evenly spread elements: to read all frozen weights at each sync point could take minutes."""
    return compute_checksum(tensor.detach().flatten()[:: 1 + tensor.numel() // _SPOT_ELEMENTS])


def saved_name(name: str) -> str:
    """The name of a tensor or a submodule without the parts that torch.compile adds."""
    return ".".join(part for part in name.split(".") if part != COMPILED_MODULE)


def memory_key(name: str, tensor: Tensor) -> tuple[object, ...]:
    """A key that is equal for tensors that view the same memory in the same way."""
    if is_lazy(tensor):
        return (id(tensor),)
    if tensor.layout is not torch.strided or tensor.numel() == 0:
        return (name,)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj()


def split_for_safetensors(name: str, tensor: Tensor) -> dict[str, Tensor]:
    """The tensor as dense real ones, which safetensors can store, by name."""
    if tensor.layout is not torch.strided:
        sparse = tensor.to_sparse().coalesce()
        return {f"{name}.indices": sparse.indices().contiguous(), f"{name}.values": sparse.values().contiguous()}
    return {f"{name}.real_imag": as_real(tensor)} if tensor.is_complex() else {name: tensor}


def encode_unknown_dtypes(tensors: Mapping[str, Tensor], is_known: Callable[[torch.dtype], bool]) -> dict[str, Tensor]:
    """The tensors by name. One whose dtype the writer does not know is "NAME:DTYPE", as `split_elements` gives it."""
    encoded = {}
    for name, tensor in tensors.items():
        if tensor.is_quantized or is_known(tensor.dtype):
            encoded[name] = tensor
        else:
            encoded[f"{name}:{tensor.dtype}"] = split_elements(tensor)
    return encoded


def parse_encoded_name(key: str) -> tuple[str, torch.dtype | None]:
    """The tensor's name in a key of `encode_unknown_dtypes`, and its dtype if it was encoded."""
    name, _, dtype = key.rpartition(":")
    return (name, DTYPES[dtype]) if name and dtype in DTYPES else (key, None)


def join_from_safetensors(state: MutableMapping[str, Tensor], name: str, like: Tensor) -> None:
    """Replace the parts that `split_for_safetensors` made of a tensor, if `state` has them, by the tensor."""
    if f"{name}.real_imag" in state:
        # A mapped file is aligned to 8 bytes, and torch crashes on complex128 that is not aligned to 16.
        state[name] = torch.view_as_complex(state.pop(f"{name}.real_imag").clone())
    elif f"{name}.indices" in state and f"{name}.values" in state:
        parts = (state.pop(f"{name}.indices"), state.pop(f"{name}.values"))
        sparse = torch.sparse_coo_tensor(*parts, like.shape, device="cpu", check_invariants=True)
        state[name] = sparse.to_sparse(layout=like.layout)


def list_recurrent_weights(module: nn.Module) -> set[Tensor]:
    """The parameters of the recurrent layers, which cuDNN keeps in one piece of memory for each layer."""
    return {weights for owner in module.modules() if isinstance(owner, nn.RNNBase) for weights in owner.parameters()}
