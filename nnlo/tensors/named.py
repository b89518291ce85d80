"""The parameters and buffers of a module by name, and their values as real numbers, bytes and checksums."""

from __future__ import annotations

import zlib

import torch
from torch import Tensor, nn


def named_tensors(module: nn.Module) -> dict[str, Tensor]:
    """All parameters, then all buffers; a tied one appears once."""
    return {**dict(module.named_parameters()), **dict(module.named_buffers())}


def find_owner(module: nn.Module, name: str) -> tuple[nn.Module, str]:
    """The submodule that holds a parameter or a buffer, and its name there."""
    path, _, leaf = name.rpartition(".")
    return module.get_submodule(path), leaf


def as_real(tensor: Tensor) -> Tensor:
    """The tensor itself; for a complex one, a view with a last axis for the real and imaginary parts."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def as_bytes(tensor: Tensor) -> Tensor:
    """The values as uint8 on the CPU, shape (n,); for a sparse tensor, its indices and values."""
    tensor = tensor.detach().cpu()
    if tensor.layout is not torch.strided:
        sparse = tensor.to_sparse().coalesce()
        return torch.cat([as_bytes(sparse.indices()), as_bytes(sparse.values())])
    values = as_real(tensor.int_repr() if tensor.is_quantized else tensor).contiguous()
    return values.as_strided((values.numel(),), (1,)).view(torch.uint8)


def compute_checksum(tensor: Tensor) -> int:
    """A CRC of the shape and the values."""
    return zlib.crc32(as_bytes(tensor).numpy().data, zlib.crc32(str(tuple(tensor.shape)).encode()))
