"""CHOCO-SGD: compressed gossip (Koloskova, Stich and Jaggi 2019, arXiv 1902.00340, algorithm 2).

h_i is the copy of node i's weights that it shares with its neighbours, Q a codec:

    x_i <- Opt(x_i, g_i);  q_i = Q(x_i - h_i);  h_i <- h_i + q_i
    x_i <- x_i + gamma sum_j W_ij (h_j - h_i)

A node stores h_i (`known`) and s_i = sum_j W_ij h_j (`around`), to which it adds sum_j W_ij q_j in each round. Both
start as the initial weights, which all nodes have in common. What the codec drops from one difference is part of the
next, so nothing is lost. Without a codec and with gamma = 1 this is decentralised SGD in the order adapt-then-combine.
In a round in which a node's weights W_ij change, its neighbours also send it their h_j, uncompressed, for a new s_i.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from nnlo.algos.base import InitContext, State, SyncEveryOptions
from nnlo.algos.gossip import GossipAlgorithm, Value, mixed
from nnlo.compress.options import CompressOptions
from nnlo.options import option
from nnlo.tensors.ops import iter_blocks
from nnlo.topology.graphs import GraphOptions


@dataclass(frozen=True, kw_only=True)
class ChocoOptions(SyncEveryOptions, GraphOptions, CompressOptions):
    """Compressed gossip, CHOCO-SGD (--mode choco)."""

    choco_gamma: float = option(
        1.0,
        help="how far a worker moves towards its neighbours in each round: 1 without compression, and less the "
        "more is left out",
        metavar="GAMMA",
        above=0,
        at_most=1,
    )


class Choco(GossipAlgorithm):
    """The steps of the module's docstring."""

    both_ways = True
    keeps_estimates = True
    keeps_missing = True
    mixes_in_turn = True

    def __init__(self, options: ChocoOptions) -> None:
        super().__init__(options, options.sync_every)
        self.codec = options.codec
        self.gamma = options.choco_gamma

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        return {
            "sent": update,
            "known": torch.zeros_like(x),
            "around": torch.zeros_like(x),
            "optimizer": place.build_optimizer(x),
        }

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        state["known"].copy_(x)
        state["around"].copy_(x)

    def rejoin(self, x: Tensor, place: InitContext, state: State) -> None:
        """Neighbours no longer share copies of their weights: all copies start again at 0."""
        state["known"].zero_()
        state["around"].zero_()

    def estimate(self, state: State) -> Tensor:
        known: Tensor = state["known"]
        return known

    def reweigh(self, estimates: Sequence[Value], own: int, state: State) -> None:
        mixed(state["around"], estimates, own)

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        state["optimizer"].step(x, gradient)

    def send(self, x: Tensor, state: State) -> Tensor:
        return torch.sub(x, state["known"], out=state["sent"])

    def mix(self, x: Tensor, values: Sequence[Value], own: int, state: State) -> None:
        state["known"].add_(values[own].vectors[0])
        for value in values:
            state["around"].add_(value.vectors[0], alpha=value.weight)
        for mine, known, around in iter_blocks(x, state["known"], state["around"]):
            mine.add_(around - known, alpha=self.gamma)
