"""The sign of each element, scaled: one bit per element.

Karimireddy et al. 2019 (arXiv 1901.09847), EF-signSGD, tensor by tensor:

    C(p) = ||p||_1 / n  sgn p,  with sgn 0 = 1
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from nnlo.compress.base import Scope, State
from nnlo.compress.fitted import FittedBins
from nnlo.compress.packing import pack
from nnlo.compress.scaled import ScaledLevels, mean_abs
from nnlo.options import Options
from nnlo.tensors.flat import Layout


class ScaledSign(ScaledLevels[Options]):
    """The two levels -scale and scale."""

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
