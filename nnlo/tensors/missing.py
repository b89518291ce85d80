"""Marks the parameters that got no gradient, within the flat gradient: all their elements are -0.0.

x + -0.0 is x for every x, +0.0 included, and a positive factor keeps the sign. A sum or a weighted mean of gradients
therefore has the mark exactly where all of them have it, and messages need no room for it. Code that knows nothing of
the mark sees zeros. A sum has to start from its first term or from the mark, never from +0.0.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from nnlo.tensors.flat import TensorSlot


def mark_missing(gradient: Tensor) -> Tensor:
    """Mark a gradient, or a view of a part of it, as missing; returns it."""
    return gradient.fill_(-0.0)


def mark_present(gradient: Tensor) -> None:
    """Make sure that a parameter's gradient is not taken for a missing one; its value stays the same."""
    gradient.as_strided((), ()).add_(0.0)


def is_missing(gradient: Tensor) -> bool:
    """Whether all of `gradient` is marked."""
    return bool(gradient.signbit().all()) and not gradient.any()


class MissingFinder:
    """Finds the marked ones among `slots`. Of a parameter with a gradient, it normally reads one element."""

    def __init__(self, slots: Sequence[TensorSlot]) -> None:
        self.slots = tuple(slot for slot in slots if slot.size)
        self._offsets = torch.tensor([slot.offset for slot in self.slots], dtype=torch.int64)

    def __call__(self, gradient: Tensor) -> list[TensorSlot]:
        """The slots that are marked in `gradient`, shape (n,)."""
        firsts = gradient.take(self._offsets).tolist()
        if all(firsts):
            return []
        return [
            slot
            for slot, first in zip(self.slots, firsts, strict=True)
            if not first and math.copysign(1.0, first) < 0 and is_missing(slot.view(gradient))
        ]
