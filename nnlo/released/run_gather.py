"""The two exceptions of `Run.gather`, for the programs of version 0.4.0 that call it where `nnlo.gather` belongs."""

from __future__ import annotations

from typing import Any

from torch import Tensor


def is_shared_scalar(leaf: Tensor, value: Any) -> bool:
    """Whether a tensor within the gathered `value` stays as it is, as a learnt temperature beside the outputs does."""
    return leaf is not value and not leaf.dim() and leaf.requires_grad


def is_whole_batch(tensors: list[Tensor]) -> bool:
    """Guess whether tensors that are equal on all workers are outputs and labels, and not counts that just agree."""
    return len(tensors) > 1 and any(tensor.is_floating_point() and bool(tensor.frac().any()) for tensor in tensors)
