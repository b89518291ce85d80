"""The interface of algorithms on a graph: each worker is a node that mixes its neighbours' values into its own."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from nnlo.algos.base import Algorithm, InitContext, Pattern, State
from nnlo.errors import OptionsError
from nnlo.tensors.ops import iter_blocks
from nnlo.topology.graphs import GraphOptions
from nnlo.topology.mixing import Mixing


class Value(NamedTuple):
    """What a node sent in a round, shape (vectors, n), as its receivers decode it, and its mixing weight W_ij."""

    weight: float
    vectors: Tensor


class GossipAlgorithm(Algorithm):
    """Each node has its own weights x; a round is `sync_every` batches or fewer, then an exchange with neighbours."""

    pattern = Pattern.GOSSIP
    synchronous = True
    #: How many vectors of shape (n,) a node sends in a round; `send` returns them in one piece, shape (vectors * n,).
    vectors = 1
    #: The algorithm needs a graph with symmetric weights, in which neighbours receive from each other.
    both_ways = False
    #: The algorithm needs the same graph in all rounds.
    one_graph = False
    #: A node keeps a weighted sum of what its neighbours hold: see `estimate` and `reweigh`.
    keeps_estimates = False
    #: `mix` is done with each of its values before it takes the next, so that all can be decoded into one vector.
    mixes_in_turn = False

    def __init__(self, graph: GraphOptions, batches: int = 1) -> None:
        self.graph = graph
        self.sync_every = batches
        self._mixings: dict[int, tuple[Mixing, ...]] = {}

    @property
    def is_tied_to_graph(self) -> bool:
        """Whether a saved state fits only the graphs that it was trained on."""
        return self.one_graph or self.keeps_estimates

    def check(self, workers: int, epochs: int) -> None:
        self.mixings(workers)

    def mixings(self, nodes: int) -> tuple[Mixing, ...]:
        """The mixing weights of successive rounds; after the last, they start again from the first.

        If a function gives the graph, only the weights of round 0 are returned.
        Raises OptionsError if the graph is impossible for this number of nodes, or does not suit the algorithm.
        """
        if nodes in self._mixings:
            return self._mixings[nodes]
        mixings = self.graph.mixings(nodes)
        flag = f"--graph {self.graph.graph_name}"
        if self.one_graph and (len(mixings) > 1 or self.graph.graph_function):
            raise OptionsError(
                f"{flag} changes from round to round, and this --mode needs a fixed graph: choose another graph"
            )
        if self.both_ways and not all(mixing.is_symmetric for mixing in mixings):
            raise OptionsError(f"{flag} is directed, and this --mode needs an undirected graph: choose another graph")
        self._mixings[nodes] = mixings
        return mixings

    def mixing(self, number: int, nodes: int, present: Sequence[int]) -> Mixing:
        """The mixing weights of round `number` among the `present` nodes, out of `nodes`. Raises OptionsError."""
        if self.graph.graph_function:
            return self.graph.function_mixing(number, nodes, present)
        mixings = self.mixings(len(present))
        return mixings[number % len(mixings)]

    @abstractmethod
    def mix(self, x: Tensor, values: Sequence[Value], own: int, state: State) -> None:
        """End a round: mix into x what this node (at index `own`) and its neighbours sent, in the order of nodes."""

    def estimate(self, state: State) -> Tensor:
        """With `keeps_estimates`: what the neighbours' sums hold of this node, shape (n,)."""
        raise NotImplementedError

    def reweigh(self, estimates: Sequence[Value], own: int, state: State) -> None:
        """With `keeps_estimates`: build the sum anew before `mix`, as the neighbours or their weights have changed."""
        raise NotImplementedError

    def rejoin(self, x: Tensor, place: InitContext, state: State) -> None:
        """Nodes were lost and the neighbours changed: reset what the state holds about them, but keep the weights."""

    def shown(self, x: Tensor, state: State) -> Tensor:
        """The weights that represent this node's model between two rounds."""
        return x


def mixed(out: Tensor, values: Sequence[Value], own: int, row: int = 0) -> Tensor:
    """Write v_i + sum_j W_ij (v_j - v_i) to `out`, shape (n,), where v are the vectors number `row` of the values.

    v_i is that of `values[own]`; `out` must be none of them. The result is sum_j W_ij v_j, but in this form equal
    vectors stay equal to the last bit, round after round.
    """
    others = [value for place, value in enumerate(values) if place != own]
    vectors = [values[own].vectors[row], *(value.vectors[row] for value in others)]
    for target, mine, *parts in iter_blocks(out, *vectors):
        target.copy_(mine)
        for part, value in zip(parts, others, strict=True):
            target.add_(part - mine, alpha=value.weight)
    return out
