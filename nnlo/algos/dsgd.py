"""Decentralised SGD on a graph (Lian et al. 2017, arXiv 1705.09056): steps on local data, averages with neighbours.

W are the mixing weights, g_i is a gradient on node i's own data, and Opt(x, g) an optimizer step, for SGD x - alpha g:

    adapt-then-combine   x_i <- sum_j W_ij Opt(x_j, g_j(x_j))
    combine-then-adapt   y_i = sum_j W_ij x_j;  x_i <- Opt(y_i, g_i(y_i))
    together             x_i <- sum_j W_ij x_j + Opt(x_i, g_i(x_i)) - x_i

The last is Lian's. The first two run the same operations in turn and differ only in the weights that a node has at the
end of a round. With `mu` the learning rate decays in each round, alpha <- alpha (1 - mu alpha), as in the experiments
of Yu et al. 2021 (arXiv 2109.08665). With tau batches per exchange, a node takes tau steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.base import InitContext, State, SyncEveryOptions
from nnlo.algos.gossip import GossipAlgorithm, Value, mixed
from nnlo.options import option
from nnlo.topology.graphs import GraphOptions

ADAPT = "adapt-then-combine"
COMBINE = "combine-then-adapt"
TOGETHER = "together"


@dataclass(frozen=True, kw_only=True)
class DsgdOptions(SyncEveryOptions, GraphOptions):
    """Decentralised SGD (--mode dsgd)."""

    dsgd_order: str = option(
        ADAPT,
        help="whether a worker takes its step before it averages with its neighbours (adapt-then-combine), after "
        "that (combine-then-adapt), or computes both from the same weights (together)",
        choices=lambda: (ADAPT, COMBINE, TOGETHER),
    )
    dsgd_mu: float = option(
        0.0, help="reduce the learning rate A to A * (1 - MU * A) after each round", metavar="MU", at_least=0
    )  # fmt: skip


class Dsgd(GossipAlgorithm):
    """The steps of the module's docstring. `sent` is the memory that is sent.

    A round computes first and mixes afterwards. With combine-then-adapt, a node's weights at the end of a round are
    therefore those that it sent.
    """

    keeps_missing = True

    def __init__(self, options: DsgdOptions) -> None:
        super().__init__(options, options.sync_every)
        self.order = options.dsgd_order
        self.mu = options.dsgd_mu

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        return {"sent": update, "optimizer": place.build_optimizer(x), "factor": 1.0, "fall": 1.0, "rate": math.nan}

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        state["sent"].copy_(x)

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        state["optimizer"].step(x, gradient)

    def send(self, x: Tensor, state: State) -> Tensor:
        sent: Tensor = state["sent"]
        return sent if self.order == TOGETHER else sent.copy_(x)

    def mix(self, x: Tensor, values: Sequence[Value], own: int, state: State) -> None:
        if self.order == TOGETHER:
            x.sub_(state["sent"])
            x.add_(mixed(torch.empty_like(x), values, own))
            state["sent"].copy_(x)
        else:
            mixed(x, values, own)
        if self.mu:
            state["rate"] = state["optimizer"].lr
            state["fall"] *= 1.0 - self.mu * state["rate"]
            self.scale(state["factor"], state)

    def report(self, state: State) -> dict[str, Any]:
        """The learning rate of the last step, if it is not that of the schedule alone."""
        return {"lr": state["rate"]} if self.mu else {}

    def shown(self, x: Tensor, state: State) -> Tensor:
        return state["sent"] if self.order == COMBINE else x

    def scale(self, factor: float, state: State) -> None:
        state["factor"] = factor
        state["optimizer"].scale(factor * state["fall"])
