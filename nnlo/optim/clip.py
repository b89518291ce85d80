"""Gradient clipping, on a flat vector."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from nnlo.errors import OptionsError


@dataclass(frozen=True)
class Clip:
    """Gradient clipping: first of each element's magnitude (`value`), then of the norm (`norm`); None for no limit.

    The norm is taken over the whole gradient, as in Pascanu et al. 2013, arXiv 1211.5063, algorithm 1.
    """

    norm: float | None = None
    value: float | None = None

    def __post_init__(self) -> None:
        for name, limit in (("norm", self.norm), ("value", self.value)):
            if limit is not None and not (isinstance(limit, (int, float)) and 0 < limit < math.inf):
                raise OptionsError(f"--clip-{name} must be a finite number above 0, not {limit!r}")

    def __call__(self, gradient: Tensor, norm: float | None = None) -> None:
        """Clip `gradient` in place; if it is a slice, `norm` is the whole gradient's norm, after clipping by value."""
        if self.value is not None:
            gradient.clamp_(-self.value, self.value)
        if self.norm is not None:
            size = torch.linalg.vector_norm(gradient) if norm is None else gradient.new_full((), norm)
            gradient.mul_((self.norm / (size + 1e-6)).clamp_(max=1.0))


NO_CLIP = Clip()
