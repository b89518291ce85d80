"""Stochastic rounding: each element becomes one of the two levels next to it, at random, without bias.

Alistarh et al. 2017 (arXiv 1610.02132), QSGD, with one norm per tensor and s levels on either side of 0:

    C(p) = ||p||_2 / s  (floor x + [u < x - floor x]),  x = s p / ||p||_2,  u uniform in [0, 1)

The expected |C(p) - p|^2 is omega |p|^2 with omega = sum f (1 - f) / s^2 and f = x - floor x, at most
min(n / s^2, sqrt(n) / s) (lemma 3.1). If omega is above 1, the residual of error feedback would grow without bound.
With feedback, C(p) / (1 + omega) is therefore sent, which leaves an expected omega / (1 + omega) |p|^2 (Beznosikov et
al. 2020, arXiv 2002.12410).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.compress.base import State
from nnlo.compress.bins import Bins, BinsOptions
from nnlo.compress.packing import pack
from nnlo.compress.scaled import ScaledLevels, as_divisor, l2_norm, store_codes
from nnlo.options import Options, option
from nnlo.tensors.flat import Layout
from nnlo.tensors.ops import draw_uniform, iter_blocks


@dataclass(frozen=True, kw_only=True)
class QsgdOptions(Options):
    """Stochastic levels."""

    levels: int = option(127, help="levels on either side of 0", at_least=1, at_most=32767)


class Qsgd(ScaledLevels[QsgdOptions]):
    """2 s + 1 levels; unbiased, so it needs no error feedback. Zeros stay 0.

    The random numbers of an encoding depend only on the sender's seed and on how many vectors it has encoded before.
    They differ between CPUs and accelerators.
    """

    needs_feedback = False
    Settings = QsgdOptions

    def __init__(self, settings: QsgdOptions, layout: Layout) -> None:
        super().__init__(settings, layout, (2 * settings.levels).bit_length(), half=settings.levels)

    def for_means(self) -> ScaledLevels[Any]:
        """Bins of the same size, since a second random rounding would bring back the noise that a mean has lost."""
        return Bins(BinsOptions(bits=self.bits), self.layout).for_means()

    def init(self, seed: int, feedback: bool = False) -> State:
        return {"seed": seed, "step": 0, "feedback": feedback}

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        scales, packed = self._split_message(memory)
        key = (state["seed"], state["step"])
        random = np.random.default_rng(key)
        draws = None if vector.is_cpu else dict(self._tensors(draw_uniform(key, vector)))
        all_codes = self._room_for_codes(packed)
        state["step"] += 1
        for index, part in self._tensors(vector):
            scales[index] = l2_norm(part)
            scale = as_divisor(scales[index].item() if draws is None else scales[index])
            for block, codes in self._blocks_with_codes(index, part, all_codes):
                self._round(block, scale, codes, _draw_on_host(random, block) if draws is None else draws[index])
            if state["feedback"]:
                scales[index] /= 1 + sum(self._variance(block, scale) for (block,) in iter_blocks(part)) / self.half**2
        if all_codes is not packed:
            pack(all_codes, self.bits, packed)

    def _round(self, block: Tensor, scale: float | Tensor, codes: Tensor, draws: Tensor) -> None:
        """Write the codes of one block, `half` for 0; |x| <= `half`, as a norm is at least the largest element."""
        x = block.div(scale).mul_(self.half)
        lower = torch.floor(x)
        one_more = x.sub_(lower).sub_(draws).ceil_()
        store_codes(lower.add_(one_more).add_(self.half), codes)

    def _variance(self, block: Tensor, scale: float | Tensor) -> float | Tensor:
        """sum f (1 - f): the variance of the rounding of x."""
        fraction = block.div(scale).mul_(self.half)
        fraction.sub_(torch.floor(fraction))
        variance = fraction.sum() - torch.dot(fraction, fraction)
        return variance.item() if variance.is_cpu else variance


def _draw_on_host(random: np.random.Generator, like: Tensor) -> Tensor:
    draws = torch.empty_like(like)
    random.random(dtype=draws.numpy().dtype, out=draws.numpy())
    return draws
