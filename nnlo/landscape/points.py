"""Points and directions in the space of a model's weights."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TypeAlias

import torch
from torch import Tensor, nn

from nnlo.tensors.named import as_real, find_owner, named_tensors

#: The parameters and buffers of a model by name, on the CPU; complex ones with a last axis for their two parts.
Point: TypeAlias = Mapping[str, Tensor]

#: How the names of BatchNorm's variances end, in torch and in Keras.
_VARIANCES = ("running_var", "moving_variance")
#: The name of a Keras kernel in a torch module, such as "0_kernel"; its filters are on the last axis.
_KERAS_KERNEL = re.compile(r"\d+_\w*kernel")
_TRANSPOSED = (nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)


def read_point(module: nn.Module, like: Point | None = None) -> Point:
    """A copy of the module's tensors. Those that equal the tensors of `like`, such as frozen ones, are shared."""
    point = {}
    for name, tensor in named_tensors(module).items():
        if tensor.layout is torch.strided:
            values = as_real(tensor.detach()).to("cpu", copy=True)
            point[name] = like[name] if like and name in like and torch.equal(like[name], values) else values
    return point


def write_point(module: nn.Module, point: Point) -> None:
    """Give the module these tensors. A variance that extrapolation has made negative becomes 0."""
    for name, tensor in named_tensors(module).items():
        if name in point:
            values = point[name].to(tensor.device, as_real(tensor).dtype, copy=True)
            values = values.clamp_(min=0) if name.endswith(_VARIANCES) else values
            tensor.data = torch.view_as_complex(values) if tensor.is_complex() else values


def mix_points(points: Sequence[Point], shares: Sequence[float]) -> Point:
    """The sum of the points times their shares, which add up to 1.

    Integers, and buffers that training has resized, are those of the largest share.
    """
    mixed = dict(points[max(range(len(points)), key=shares.__getitem__)])
    for name, nearest in mixed.items():
        tensors = [point.get(name, nearest) for point in points]
        is_mixable = nearest.is_floating_point() and all(tensor.shape == nearest.shape for tensor in tensors)
        if is_mixable and any(tensor is not nearest for tensor in tensors):
            mixed[name] = torch.zeros_like(nearest, dtype=torch.float64)
            for tensor, share in zip(tensors, shares, strict=True):
                mixed[name].add_(tensor, alpha=share)
    return mixed


def filter_direction(module: nn.Module, point: Point, names: Sequence[str], generator: torch.Generator) -> Tensor:
    """A random direction of the named parameters, shape (n,), in which each filter is as long as at `point`.

    Parameters of one dimension, such as biases and those of BatchNorm, get 0 (Li et al. 2018, arXiv:1712.09913).
    """
    parameters = dict(module.named_parameters())
    parts = []
    for name in names:
        weights = point[name].double()
        part = torch.zeros_like(weights)
        if parameters[name].dim() > 1:
            within = [axis for axis in range(weights.dim()) if axis != _filter_axis(module, name, weights.dim())]
            part.normal_(generator=generator)
            lengths = [torch.linalg.vector_norm(tensor, dim=within, keepdim=True) for tensor in (weights, part)]
            part *= lengths[0] / lengths[1]
        parts.append(part.flatten())
    return torch.cat(parts)


def _filter_axis(module: nn.Module, name: str, dimensions: int) -> int:
    """The axis of a parameter that counts its layer's outputs."""
    owner, leaf = find_owner(module, name)
    if _KERAS_KERNEL.fullmatch(leaf):
        return dimensions - 1
    return 1 if isinstance(owner, _TRANSPOSED) and owner.groups == 1 else 0
