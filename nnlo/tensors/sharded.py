"""The tensors of torch's FSDP2, of which each worker holds a shard. Nothing here communicates."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn


def is_sharded(value: object) -> bool:
    """Whether this is a DTensor. A program without any does not pay the second that importing them takes."""
    return isinstance(value, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def list_sharded_modules(model: nn.Module) -> list[Any]:
    """The submodules that `fully_shard` was called on, outer ones first."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [module for module in model.modules() if isinstance(module, kind)]


def has_flat_shards(model: nn.Module) -> bool:
    """Whether the model uses FSDP's first version."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    return any(isinstance(module, kind) for module in model.modules())


def has_shards(model: nn.Module) -> bool:
    return bool(list_sharded_modules(model)) or has_flat_shards(model) or any(map(is_sharded, model.parameters()))


def local_part(tensor: Any) -> Tensor:
    """This worker's memory of a tensor, unnoticed by autograd: a shard, or all of an ordinary tensor."""
    local: Tensor = tensor.detach().to_local() if is_sharded(tensor) else tensor
    return local.data


def is_data_parallel(tensor: Any) -> bool:
    """Whether a DTensor is cut into even chunks along the last axis of its mesh at most, and otherwise replicated."""
    from torch.distributed.tensor import Replicate, Shard

    *outer, last = tensor.placements
    return all(type(one) is Replicate for one in outer) and type(last) in (Shard, Replicate)


def find_axis(tensor: Any) -> int | None:
    """The axis along which a DTensor is cut; None if each worker has all of it."""
    last = tensor.placements[-1]
    return last.dim if last.is_shard() else None


def locate_shard(shape: Sequence[int], axis: int | None, mesh: Any) -> list[range]:
    """The indices that this worker holds along each axis, as `torch.chunk` cuts them."""
    box = [range(length) for length in shape]
    if axis is not None:
        chunk = -(-shape[axis] // mesh.shape[-1])
        start = chunk * mesh.get_coordinate()[-1]
        box[axis] = box[axis][start : start + chunk]
    return box


def locate(tensor: Any) -> list[range]:
    """The indices of `local_part` within the whole tensor, along each axis."""
    if is_sharded(tensor):
        return locate_shard(tensor.shape, find_axis(tensor), tensor.device_mesh)
    return [range(length) for length in tensor.shape]


def is_first_replica(tensor: Any) -> bool:
    """Whether this worker is the first of all that hold the same shard of a DTensor."""
    places = zip(tensor.placements, tensor.device_mesh.get_coordinate(), strict=True)
    return not any(index for placement, index in places if placement.is_replicate())


def make_sharded(shape: Sequence[int], dtype: torch.dtype, axis: int | None, like: Any) -> Tensor:
    """A DTensor without values, on the mesh and the device of another, which may be offloaded to the CPU."""
    from torch.distributed import tensor

    mesh = like.device_mesh
    last = tensor.Replicate() if axis is None else tensor.Shard(axis)
    placements = [*[tensor.Replicate()] * (mesh.ndim - 1), last]
    local = torch.empty(list(map(len, locate_shard(shape, axis, mesh))), dtype=dtype, device="cpu")
    whole = torch.empty(shape, device="meta")
    return tensor.DTensor.from_local(local, mesh, placements, shape=whole.shape, stride=whole.stride()).to(like.device)
