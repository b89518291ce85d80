"""Norms of a tensor, right for all finite values: a sum that overflows or underflows is redone on a scaled copy.

`part` has shape (n,). The norm is inf or nan if `part` holds one of these, and 0 if it is empty.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from nnlo.tensors.ops import blocks


def largest(part: Tensor) -> float:
    """max |x|."""
    if len(part) == 0:
        return 0.0
    low, high = torch.aminmax(part)
    return max(-low.item(), high.item())


def mean_abs(part: Tensor) -> float:
    """sum |x| / n."""
    total = sum(block.abs().sum().item() for (block,) in blocks(part))
    if total == math.inf and (most := largest(part)) < math.inf:
        return most * mean_abs(part / most)
    return total / max(1, len(part))


def norm(part: Tensor) -> float:
    """sqrt(sum x^2), at least max |x| and at most the largest number of the type."""
    info, squares = torch.finfo(part.dtype), torch.dot(part, part).item()
    if info.tiny / info.eps < squares < math.inf:
        return math.sqrt(squares)
    if not 0.0 < (most := largest(part)) < math.inf:
        return most
    scaled = part / most
    return min(most * math.sqrt(torch.dot(scaled, scaled).item()), info.max)
