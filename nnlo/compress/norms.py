"""Norms of a tensor, right for all finite values: a sum that overflows or underflows is redone on a scaled copy.

`part` has shape (n,). The norm is inf or nan if `part` holds one of these, and 0 if it is empty. On an accelerator
it stays there, as a tensor of shape ().
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from nnlo.tensors.ops import iter_blocks


def max_abs(vector: Tensor) -> float | Tensor:
    """max |x|."""
    if len(vector) == 0:
        return 0.0
    low, high = torch.aminmax(vector)
    if not vector.is_cpu:
        return torch.where(high > -low, high, -low)
    return max(-low.item(), high.item())


def mean_abs(vector: Tensor) -> float | Tensor:
    """sum |x| / n."""
    if len(vector) and not vector.is_cpu:
        sizes = vector.abs()
        mean = sizes.sum() / len(vector)
        largest = sizes.max()
        return torch.where(mean.isinf(), sizes.div_(largest).mean() * largest, mean)
    total = sum(block.abs().sum().item() for (block,) in iter_blocks(vector))
    if total == math.inf and (maximum := float(max_abs(vector))) < math.inf:
        return maximum * mean_abs(vector / maximum)
    return total / max(1, len(vector))


def l2_norm(vector: Tensor) -> float | Tensor:
    """sqrt(sum x^2), at least max |x| and at most the largest number of the type."""
    info = torch.finfo(vector.dtype)
    if len(vector) and not vector.is_cpu:
        largest = as_divisor(max_abs(vector))
        return torch.clamp(torch.linalg.vector_norm(vector / largest) * largest, max=info.max)
    squares = torch.dot(vector, vector).item()
    if info.tiny / info.eps < squares < math.inf:
        return math.sqrt(squares)
    if not 0.0 < (maximum := float(max_abs(vector))) < math.inf:
        return maximum
    scaled = vector / maximum
    return min(maximum * math.sqrt(torch.dot(scaled, scaled).item()), info.max)


def as_divisor(norm: float | Tensor) -> float | Tensor:
    """The norm, or 1 in place of 0."""
    return norm.masked_fill(norm == 0, 1.0) if isinstance(norm, Tensor) else norm or 1.0
