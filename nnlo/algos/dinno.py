"""DiNNO, consensus ADMM on a graph (Yu, Vincent and Schwager 2021, arXiv 2109.08665, algorithm 1).

N_i are the neighbours of node i, l_i is the loss on its own data:

    rho <- scale rho;  p_i <- p_i + rho sum_{j in N_i} (x_i - x_j)
    x_i <- approximately argmin l_i(x) + <x, p_i> + rho sum_{j in N_i} |x - (x_i + x_j) / 2|^2

The minimisation takes tau optimizer steps, each along g + p_i + 2 rho sum_j (x - (x_i + x_j) / 2), where g is the
gradient of one batch. All nodes start from the same weights, so the algorithm's first exchange would change nothing and
is left out. The optimizer's state is reset in each round unless it is persistent; its learning rate follows the
schedule either way.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from nnlo.algos.base import InitContext, State
from nnlo.algos.gossip import GossipAlgorithm, Value
from nnlo.options import option
from nnlo.tensors.ops import iter_blocks
from nnlo.topology.graphs import GraphOptions


@dataclass(frozen=True, kw_only=True)
class DinnoOptions(GraphOptions):
    """Consensus ADMM, DiNNO (--mode dinno)."""

    rho: float = option(0.5, help="weight of the penalty for differences between neighbours", metavar="RHO", above=0)
    rho_scale: float = option(1.0003, help="factor by which RHO grows in each round", metavar="FACTOR", above=0)
    primal_steps: int = option(2, help="optimizer steps between two exchanges", metavar="N", at_least=1)
    persistent_optimizer: bool = option(False, help="keep the optimizer's state from one round to the next")


class Dinno(GossipAlgorithm):
    """The steps of the module's docstring.

    State: `p` is the dual variable, `anchor` is x_i at the last exchange, `degree` the number of neighbours in it, and
    `pull` the sum of (x_j - x_i) / 2 over them, so that sum_j (x - (x_i + x_j) / 2) is degree (x - anchor) - pull.
    `growth` is the factor by which rho has grown.
    """

    both_ways = True

    def __init__(self, options: DinnoOptions) -> None:
        super().__init__(options, options.primal_steps)
        self.options = options

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        return {
            "sent": update,
            "p": torch.zeros_like(x),
            "anchor": torch.zeros_like(x),
            "pull": torch.zeros_like(x),
            "degree": place.neighbours,
            "growth": self.options.rho_scale,
            "optimizer": place.build_optimizer(x),
        }

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        state["anchor"].copy_(x)
        state["pull"].zero_()

    def rejoin(self, x: Tensor, place: InitContext, state: State) -> None:
        """Reset p, which has to sum to 0 over all nodes."""
        state["p"].zero_()
        state["degree"] = place.neighbours
        self.start(x, x, state)

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        twice = 2.0 * self.options.rho * state["growth"]
        for g, p, now, anchor, pull in iter_blocks(gradient, state["p"], x, state["anchor"], state["pull"]):
            g.add_(p).add_(now - anchor, alpha=twice * state["degree"]).sub_(pull, alpha=twice)
        state["optimizer"].step(x, gradient)

    def send(self, x: Tensor, state: State) -> Tensor:
        sent: Tensor = state["sent"]
        return sent.copy_(x)

    def mix(self, x: Tensor, values: Sequence[Value], own: int, state: State) -> None:
        others = [value.vectors[0] for place, value in enumerate(values) if place != own]
        state["degree"] = len(others)
        state["growth"] *= self.options.rho_scale
        twice = 2.0 * self.options.rho * state["growth"]
        for p, anchor, pull, now, *theirs in iter_blocks(state["p"], state["anchor"], state["pull"], x, *others):
            anchor.copy_(now)
            pull.zero_()
            for other in theirs:
                pull.add_(other - now, alpha=0.5)
            p.sub_(pull, alpha=twice)
        if not self.options.persistent_optimizer:
            state["optimizer"].reset()
