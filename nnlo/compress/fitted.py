"""Bins of up to 3 bits for a mean of decoded updates, whose error no further mean reduces.

So few levels must not be spread up to the largest element. With u = ||p||_2^2 / ||p||_1 for each tensor, and K levels
on either side of 0:

    l = floor(p / (c u) + 1/2), limited to [-K, K];  for one bit, l = sgn p
    C(p) = ||p||_2^2 / <p, l>  l

The error is then orthogonal to p, so no part of the step is put off, which momentum would not bear. Error feedback
returns a tenth of the residual at a time: the whole would double the noise, and so shorten the steps of Adam.
"""

from __future__ import annotations

import torch
from torch import Tensor

from nnlo.compress.base import Scope, State
from nnlo.compress.packing import pack
from nnlo.compress.scaled import ScaledLevels, as_divisor, max_abs, store_codes
from nnlo.options import Options
from nnlo.tensors.flat import Layout

#: c for each number of bits; about the best for normally distributed elements.
WIDTHS = {1: 1.0, 2: 1.0, 3: 0.6}


class FittedBins(ScaledLevels[Options]):
    """2^b - 1 levels, 0 among them; 2 for one bit."""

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
