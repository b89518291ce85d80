"""Binned votes: each worker says in b bits how large a gradient is, relative to recent ones of the same element.

With K = 2**(b - 1), and for each element an upper bound U and a lower bound L that decay:

    U = max(g, d_max U);  L = min(g, d_min L)
    lin   l = ceil(K g / U) for g > 0;  l = -ceil(K g / L) for g < 0;  l = 0 for g = 0
    exp   as lin, with ln(|g| + 1.0001) / ln(|bound| + 1.0001) in place of g / bound

The workers then vote on l. The bounds start as the first gradient; starting them at 0 gives the same levels, since U
matters only where g > 0, and L only where g < 0. Zero is one level more than b bits hold, so levels take b + 1 bits, or
b if a coin turns zeros into -1 or +1. With b = 1 this is signSGD, except that a quotient too small for the type, such
as 1e-45 / 1e3 in float32, becomes level 0. exp is less logarithmic than its name suggests: for bounds between 1e-4 and
1 its bins are close to those of lin, and for smaller bounds all levels are near K.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from nnlo.algos.base import State
from nnlo.algos.voting import VoteOptions, Voting
from nnlo.errors import OptionsError
from nnlo.options import option
from nnlo.tensors.fused import run_fused
from nnlo.tensors.ops import iter_blocks

MOST_BITS = 16
#: With more bits there are too many levels to report each of them.
MOST_COUNTED_BITS = 8
#: Added to the arguments of exp's logarithms, which are then positive.
OFFSET = 1.0001
BINNINGS = ("lin", "exp")


@dataclass(frozen=True, kw_only=True)
class BinnedVoteOptions(VoteOptions):
    """Binned votes (--mode vote)."""

    num_bits: int = option(3, help=f"bits per level, up to {MOST_BITS}", metavar="B", at_least=1, at_most=MOST_BITS)
    binning: str = option(
        "lin",
        help="spacing of the levels over the range of a gradient: linear (lin) or logarithmic (exp)",
        choices=lambda: BINNINGS,
    )
    decay_min: float = option(
        0.3,
        help="factor by which the lower bound of the range shrinks in each step",
        metavar="FACTOR",
        above=0.0,
        at_most=1.0,
    )
    decay_max: float = option(
        0.3,
        help="factor by which the upper bound of the range shrinks in each step",
        metavar="FACTOR",
        above=0.0,
        at_most=1.0,
    )
    count_usages: bool = option(False, help="record and plot how often each level is the result of a vote")

    def check(self) -> None:
        super().check()
        if self.count_usages and self.num_bits > MOST_COUNTED_BITS:
            raise OptionsError(
                f"--count-usages is for --num-bits {MOST_COUNTED_BITS} or less: drop it, or lower --num-bits"
            )


class BinnedVote(Voting):
    """The steps of the module's docstring."""

    def __init__(self, options: BinnedVoteOptions) -> None:
        zero = "random" if options.rand_zero else "zero"
        super().__init__(options, most=2 ** (options.num_bits - 1), zero=zero, count=options.count_usages)
        self.options = options

    def memory(self, x: Tensor) -> State:
        return {"upper": torch.zeros_like(x), "lower": torch.zeros_like(x)}

    def vote(self, gradient: Tensor, levels: Tensor, state: State) -> None:
        options = self.options
        bounds = (state["upper"], state["lower"])
        numbers = options.decay_max, options.decay_min, self.levels.most
        if options.binning == "lin" and run_fused("bin", (levels, gradient, *bounds), *numbers):
            return
        for place, piece, upper, lower in iter_blocks(levels, gradient, *bounds):
            place.copy_(self.bin(piece, upper, lower))

    def bin(self, gradient: Tensor, upper: Tensor, lower: Tensor) -> Tensor:
        """Update the bounds, and return the levels of the gradient, which may be overwritten."""
        torch.maximum(upper.mul_(self.options.decay_max), gradient, out=upper)
        torch.minimum(lower.mul_(self.options.decay_min), gradient, out=lower)
        sign = gradient.sign()
        bound = torch.maximum(upper * sign, lower * sign)
        wide = torch.promote_types(gradient.dtype, torch.float32)  # 16 bits cannot tell OFFSET from 1
        size = gradient.abs_().to(wide)
        if self.options.binning == "lin":
            share = size.div_(bound.to(wide))  # nan for 0 / 0
        else:  # the rounding of the logarithms may give more than 1
            share = size.add_(OFFSET).log_().div_(bound.to(wide).add_(OFFSET).log_()).clamp_(max=1.0)
        return share.mul_(self.levels.most).ceil_().mul_(sign).nan_to_num_(0.0)
