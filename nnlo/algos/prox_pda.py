"""Prox-PDA, a proximal primal-dual algorithm on a graph (Hong, Hajinezhad and Zhao, ICML 2017).

N_i are the d_i neighbours of node i, l_i is the loss on its own data:

    x_i <- argmin l_i(x) + <x, p_i> + beta sum_{j in N_i} |x - (x_i + x_j) / 2|^2
    p_i <- p_i + beta sum_{j in N_i} (x_i - x_j)

That is DiNNO with a constant rho = beta. The minimisation takes steps at the learning rate divided by 2 beta d_i, the
curvature of the penalty. With SGD at rate 1, the first step minimises with the tangent in place of l_i, which is the
gradient form, Prox-GPDA. Further steps converge to the exact form if l_i has less curvature than the penalty.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from nnlo.algos.base import InitContext, State
from nnlo.algos.dinno import Dinno, DinnoOptions
from nnlo.algos.gossip import Value
from nnlo.options import option
from nnlo.topology.graphs import GraphOptions


@dataclass(frozen=True, kw_only=True)
class ProxPdaOptions(GraphOptions):
    """Proximal primal-dual algorithm, Prox-PDA (--mode prox-pda)."""

    prox_beta: float = option(
        2.5,
        help="weight of the penalty for differences between neighbours; a worker with D neighbours steps at the "
        "learning rate divided by 2 * BETA * D",
        metavar="BETA",
        above=0,
    )
    prox_steps: int = option(
        1,
        help="steps on the local problem between two exchanges, a batch each: 1 is the gradient form, and more steps "
        "approach the exact form",
        metavar="N",
        at_least=1,
    )


class ProxPda(Dinno):
    """DiNNO, with a learning rate that follows the number of neighbours; a node without any steps as if it had one."""

    def __init__(self, options: ProxPdaOptions) -> None:
        super().__init__(
            DinnoOptions(
                rho=options.prox_beta, rho_scale=1.0, primal_steps=options.prox_steps, persistent_optimizer=True
            )
        )
        self.graph = options

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        return {**super().init(x, update, place), "factor": 1.0}

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        self.scale(state["factor"], state)

    def mix(self, x: Tensor, values: Sequence[Value], own: int, state: State) -> None:
        super().mix(x, values, own, state)
        self.scale(state["factor"], state)

    def scale(self, factor: float, state: State) -> None:
        state["factor"] = factor
        state["optimizer"].scale(factor / (2.0 * self.options.rho * max(1, state["degree"])))
