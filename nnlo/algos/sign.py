"""signSGD with majority vote, and SIGNUM, which adds momentum on each worker.

Bernstein, Zhao, Azizzadenesheli and Anandkumar, "signSGD with majority vote is communication efficient and fault
tolerant", ICLR 2019 (arXiv 1810.05291), algorithm 1. On worker i with the mean gradient g:

    v_i = (1 - beta) g + beta v_i;  l = sgn v_i;  vote on l with K = 1

The vote is the sign of the sum of signs. The paper's weight decay is left to the optimizer. A zero, in a gradient or
from a tied vote, stays zero, becomes +1, or becomes -1 or +1 at random: the first takes two bits per parameter, the
others one.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from nnlo.algos.base import State
from nnlo.algos.voting import ZEROS, VoteOptions, Voting
from nnlo.options import option
from nnlo.tensors.ops import iter_blocks


@dataclass(frozen=True, kw_only=True)
class SignOptions(VoteOptions):
    """signSGD with majority vote, SIGNUM (--mode sign)."""

    vote_momentum: float = option(
        0.0,
        help="momentum that workers apply to their gradients before taking the signs, as in SIGNUM",
        metavar="BETA",
        at_least=0.0,
        below=1.0,
    )
    zero: str | None = option(
        None,
        help="what zeros in gradients and in the result of a vote become: zero (default, 2 bits per parameter), "
        "plus or random (1 bit per parameter)",
        choices=lambda: ZEROS,
    )


class Sign(Voting):
    """The steps of the module's docstring."""

    def __init__(self, options: SignOptions) -> None:
        zero = options.zero or ("random" if options.rand_zero else "zero")
        super().__init__(options, most=1, zero=zero)
        self.momentum = options.vote_momentum

    def memory(self, x: Tensor) -> State:
        return {"velocity": torch.zeros_like(x)} if self.momentum else {}

    def vote(self, gradient: Tensor, levels: Tensor, state: State) -> None:
        if self.momentum:
            gradient = state["velocity"].mul_(self.momentum).add_(gradient, alpha=1 - self.momentum)
        for place, piece in iter_blocks(levels, gradient):
            place.copy_(piece.sign())
