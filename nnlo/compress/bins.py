"""Uniform bins: each element becomes the nearest of evenly spaced levels between -s and s.

With s = max |p| for each tensor and K = 2^(b-1) - 1 levels on either side of 0, for b bits:

    C(p) = s / K  floor(K p / s + 1/2)

One bit leaves no room for 0: its two levels are -s and s with s = ||p||_1 / n, as in `sign`, since error feedback does
not converge with larger ones.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.compress.base import Scope, State
from nnlo.compress.fitted import WIDTHS, FittedBins
from nnlo.compress.packing import pack
from nnlo.compress.scaled import ScaledLevels, as_divisor, max_abs, mean_abs, store_codes
from nnlo.options import Options, option
from nnlo.tensors.flat import Layout


@dataclass(frozen=True, kw_only=True)
class BinsOptions(Options):
    """Uniform bins."""

    bits: int = option(8, help="bits an element", at_least=1, at_most=16)


class Bins(ScaledLevels[BinsOptions]):
    """2^b - 1 levels, 0 among them; 2 for one bit."""

    Settings = BinsOptions
    scope = Scope.TENSOR

    def __init__(self, settings: BinsOptions, layout: Layout) -> None:
        super().__init__(settings, layout, settings.bits, half=max(1, 2**settings.bits - 2) / 2)
        self._scale = mean_abs if settings.bits == 1 else max_abs

    def for_means(self) -> ScaledLevels[Any]:
        return FittedBins(self.layout, self.bits) if self.bits in WIDTHS else self

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        scales, packed = self._split_message(memory)
        all_codes = self._room_for_codes(packed)
        for index, part in self._tensors(vector):
            scales[index] = scale = self._scale(part)
            for block, codes in self._blocks_with_codes(index, part, all_codes):
                nearest = block.div(as_divisor(scale)).mul_(self.half).add_(self.half + 0.5)
                store_codes(nearest.clamp_(0, 2 * self.half), codes)
        if all_codes is not packed:
            pack(all_codes, self.bits, packed)


class ScaledSign(ScaledLevels[Options]):
    """The sign of each element, scaled: one bit per element.

    Karimireddy et al. 2019 (arXiv 1901.09847), EF-signSGD, tensor by tensor: C(p) = ||p||_1 / n  sgn p, with sgn 0 = 1.
    """

    scope = Scope.TENSOR

    def __init__(self, settings: Options, layout: Layout) -> None:
        super().__init__(settings, layout, bits=1, half=0.5)

    def for_means(self) -> FittedBins:
        return FittedBins(self.layout, self.bits)

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        scales, packed = self._split_message(memory)
        for index, part in self._tensors(vector):
            scales[index] = mean_abs(part)
        signs = torch.from_numpy(np.greater_equal(vector.numpy(), 0)) if vector.is_cpu else vector >= 0
        pack(signs, self.bits, packed)
