"""Gradient tracking on a graph (Pu and Nedic 2018, arXiv 1805.11454): nodes follow the mean of all gradients.

    x_i <- sum_j W_ij (x_j - alpha y_j);  y_i <- sum_j W_ij y_j + g_i(x_i) - g_i(x_i before)

Initially y_i = g_i, so the mean of all y_i always equals that of all g_i, and nodes with different data converge to the
optimum of their summed loss. In a round here, a node computes its gradient, updates y_i with it, and sends both
x_i - alpha y_i and y_i. A node without a batch keeps its last gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from nnlo.algos.base import InitContext, State
from nnlo.algos.gossip import GossipAlgorithm, Value, mixed
from nnlo.options import option
from nnlo.topology.graphs import GraphOptions


@dataclass(frozen=True, kw_only=True)
class DsgtOptions(GraphOptions):
    """Gradient tracking (--mode dsgt)."""

    init_grads: bool = option(
        True,
        help="initialise the tracked gradient from the first batch; otherwise it starts at 0, and the first batch "
        "is ignored",
    )


class Dsgt(GossipAlgorithm):
    """The steps of the module's docstring; x - alpha y is an optimizer step with `y` as the gradient."""

    vectors = 2

    def __init__(self, options: DsgtOptions) -> None:
        super().__init__(options)
        self.init_grads = options.init_grads

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        return {
            "sent": update,
            "y": torch.zeros_like(x),
            "gradient": torch.zeros_like(x),
            "passes": not self.init_grads,
            "optimizer": place.build_optimizer(x),
        }

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        if state["passes"]:
            state["passes"] = False
            return
        state["y"].add_(gradient).sub_(state["gradient"])
        state["gradient"].copy_(gradient)

    def rejoin(self, x: Tensor, place: InitContext, state: State) -> None:
        """Restart from y_i = g_i, so that the mean of all y_i equals that of all gradients again."""
        state["y"].copy_(state["gradient"])

    def send(self, x: Tensor, state: State) -> Tensor:
        sent: Tensor = state["sent"]
        ahead, y = sent.view(2, -1)
        direction = self._direction(x, y.copy_(state["y"]), state)
        state["optimizer"].step(ahead.copy_(x), direction)
        return sent

    def _direction(self, x: Tensor, y: Tensor, state: State) -> Tensor:
        """What the optimizer takes for the gradient at x, shape (n,)."""
        return y

    def mix(self, x: Tensor, values: Sequence[Value], own: int, state: State) -> None:
        mixed(x, values, own, 0)
        mixed(state["y"], values, own, 1)
