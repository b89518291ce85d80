"""NEXT, successive convex approximation on a graph (Di Lorenzo and Scutari 2016, arXiv 1602.00591).

M nodes minimise sum_i l_i(x) + lambda |x|_1. As in DSGT, y_i tracks the mean of all gradients g_i, so that M y_i - g_i
estimates the sum of the others' gradients:

    u_i = argmin l_i(x) + <M y_i - g_i, x> + tau / 2 |x - x_i|^2 + lambda |x|_1
    x_i <- sum_j W_ij (x_j + a (u_j - x_j));  a <- a (1 - mu a)

The minimisation takes proximal gradient steps of length 1 / (tau + curvature). The first one minimises with the tangent
in place of l_i: that is the linear surrogate and, without lambda, DSGT at the rate a M / tau. Further steps converge to
the minimum of the full surrogate. The learning rate is a.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import softshrink

from nnlo.algos.base import InitContext, State
from nnlo.algos.dsgt import Dsgt, DsgtOptions
from nnlo.algos.gossip import Value
from nnlo.options import option
from nnlo.topology.graphs import GraphOptions

#: The default tau grows with the number of nodes, so that the length of a step does not.
TAU_PER_NODE = 5.0


@dataclass(frozen=True, kw_only=True)
class NextOptions(GraphOptions):
    """Successive convex approximation, NEXT (--mode next)."""

    next_tau: float | None = option(
        None,
        help=f"weight of the proximal term of the surrogate (default {TAU_PER_NODE:g} times the number of workers)",
        metavar="TAU",
        above=0,
    )
    next_steps: int = option(
        1,
        help="steps on the surrogate between two exchanges, a batch each: 1 is the linear surrogate, and more steps "
        "approach the full surrogate",
        metavar="N",
        at_least=1,
    )
    next_curvature: float = option(
        0.0,
        help="an estimate of the loss's curvature: steps on the surrogate have the length 1 / (TAU + L)",
        metavar="L",
        at_least=0,
    )
    next_l1: float = option(
        0.0, help="weight of an L1 term that is added to the sum of all workers' losses", metavar="LAMBDA", at_least=0
    )
    next_mu: float = option(
        0.0, help="reduce the learning rate A to A * (1 - MU * A) after each round", metavar="MU", at_least=0, below=1
    )


class Next(Dsgt):
    """DSGT along (x_i - u_i) tau / M in place of y_i, at M / tau times the learning rate.

    While a node `is_solving`, x holds the iterate of u_i and `anchor` holds x_i. `fall` is the factor by which a has
    fallen.
    """

    def __init__(self, options: NextOptions) -> None:
        super().__init__(DsgtOptions())
        self.graph = self.options = options
        self.sync_every = options.next_steps
        self._is_dsgt = options.next_steps == 1 and not (options.next_l1 or options.next_curvature)

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        solver = {} if self._is_dsgt else {"anchor": torch.zeros_like(x), "is_solving": False}
        rates = {"nodes": place.workers, "factor": 1.0, "fall": 1.0, "rate": math.nan}
        return {**super().init(x, update, place), **solver, **rates}

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        self.scale(state["factor"], state)

    def rejoin(self, x: Tensor, place: InitContext, state: State) -> None:
        super().rejoin(x, place, state)
        state["nodes"] = place.workers
        self.scale(state["factor"], state)

    def _tau(self, state: State) -> float:
        return float(self.options.next_tau or TAU_PER_NODE * state["nodes"])

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        if not state.get("is_solving"):
            super().local(x, gradient, samples, state)
        if not self._is_dsgt:
            self._descend(x, gradient, state)

    def _descend(self, x: Tensor, gradient: Tensor, state: State) -> None:
        """Take one proximal gradient step on the surrogate; `gradient` is that of l_i at x."""
        if not state["is_solving"]:
            state["anchor"].copy_(x)
            state["is_solving"] = True
        tau = self._tau(state)
        length = 1.0 / (tau + self.options.next_curvature)
        slope = (gradient - state["gradient"]).add_(state["y"], alpha=state["nodes"])
        x.sub_(slope.add_(x - state["anchor"], alpha=tau), alpha=length)
        if self.options.next_l1:
            x.copy_(softshrink(x, length * self.options.next_l1))

    def _direction(self, x: Tensor, y: Tensor, state: State) -> Tensor:
        if self._is_dsgt:
            return y
        if not state["is_solving"]:  # the node had no batch, and keeps its last gradient
            self._descend(x, state["gradient"], state)
        direction: Tensor = (state["anchor"] - x).mul_(self._tau(state) / state["nodes"])
        x.copy_(state["anchor"])
        state["is_solving"] = False
        return direction

    def mix(self, x: Tensor, values: Sequence[Value], own: int, state: State) -> None:
        super().mix(x, values, own, state)
        if self.options.next_mu:
            state["rate"] = state["optimizer"].lr * self._tau(state) / state["nodes"]
            state["fall"] *= 1.0 - self.options.next_mu * state["rate"]
            self.scale(state["factor"], state)

    def report(self, state: State) -> dict[str, Any]:
        """The learning rate of the last step, if it is not that of the schedule alone."""
        return {"lr": state["rate"]} if self.options.next_mu else {}

    def scale(self, factor: float, state: State) -> None:
        state["factor"] = factor
        state["optimizer"].scale(factor * state["fall"] * state["nodes"] / self._tau(state))
