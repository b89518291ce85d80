"""Norms of a tensor, right for all finite values: a sum that overflows or underflows is redone on a scaled copy.

`part` has shape (n,). The norm is inf or nan if `part` holds one of these, and 0 if it is empty.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from nnlo.tensors.ops import iter_blocks


def max_abs(vector: Tensor) -> float:
    """max |x|."""
    if len(vector) == 0:
        return 0.0
    low, high = torch.aminmax(vector)
    return max(-low.item(), high.item())


def mean_abs(vector: Tensor) -> float:
    """sum |x| / n."""
    total = sum(block.abs().sum().item() for (block,) in iter_blocks(vector))
    if total == math.inf and (maximum := max_abs(vector)) < math.inf:
        return maximum * mean_abs(vector / maximum)
    return total / max(1, len(vector))


def l2_norm(vector: Tensor) -> float:
    """sqrt(sum x^2), at least max |x| and at most the largest number of the type."""
    info = torch.finfo(vector.dtype)
    squares = torch.dot(vector, vector).item()
    if info.tiny / info.eps < squares < math.inf:
        return math.sqrt(squares)
    if not 0.0 < (maximum := max_abs(vector)) < math.inf:
        return maximum
    scaled = vector / maximum
    return min(maximum * math.sqrt(torch.dot(scaled, scaled).item()), info.max)
