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
from nnlo.compress.packing import pack
from nnlo.compress.scaled import ScaledLevels, as_divisor, max_abs, mean_abs, store_codes
from nnlo.options import Options, option
from nnlo.tensors.flat import Layout

#: c of `FittedBins` for each number of bits; about the best for normally distributed elements.
WIDTHS = {1: 1.0, 2: 1.0, 3: 0.6}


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


class FittedBins(ScaledLevels[Options]):
    """Bins of up to 3 bits for a mean of decoded updates, whose error no further mean reduces.

    So few levels must not be spread up to the largest element. With u = ||p||_2^2 / ||p||_1 for each tensor, and K
    levels on either side of 0:

        l = floor(p / (c u) + 1/2), limited to [-K, K];  for one bit, l = sgn p
        C(p) = ||p||_2^2 / <p, l>  l

    The error is then orthogonal to p, so no part of the step is put off, which momentum would not bear. Error feedback
    returns a tenth of the residual at a time: the whole would double the noise, and so shorten the steps of Adam.
    """

    scope = Scope.TENSOR
    feedback_rate = 0.1

    def __init__(self, layout: Layout, bits: int) -> None:
        super().__init__(Options(), layout, bits, half=max(1, 2**bits - 2) / 2)

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        scales, packed = self._split_message(memory)
        all_codes = self._room_for_codes(packed)
        for (index, part), (_, codes) in zip(self._tensors(vector), self._tensors(all_codes), strict=True):
            largest = max_abs(part)
            values = part / as_divisor(largest)  # whose squares do not overflow
            squares = torch.dot(values, values)
            width = WIDTHS[self.bits] * squares / as_divisor(values.abs().sum())
            nearest = values.div(as_divisor(width)).add_(self.half + 0.5).floor_().clamp_(0, 2 * self.half)
            store_codes(nearest, codes)
            gain = squares / as_divisor(torch.dot(values, nearest.sub_(self.half)))
            scales[index] = (gain * self.half * largest).clamp(max=torch.finfo(vector.dtype).max)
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
