"""Mixing weights: how much a node takes over from each of its neighbours.

Row i of the matrix W gives the new value of node i in a round: W_ii times its own plus W_ij times that of each node j
from which it receives. The rows and the columns of W sum to 1, so mixing preserves the mean over all nodes.
"""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import networkx as nx


@dataclass(frozen=True)
class Mixing:
    """The weights of one round: row i holds (j, W_ij) for node i and all that it receives from, ordered by node."""

    rows: tuple[tuple[tuple[int, float], ...], ...]

    @property
    def nodes(self) -> int:
        return len(self.rows)

    def in_neighbours(self, node: int) -> list[int]:
        """The nodes whose values `node` receives."""
        return [other for other, _ in self.rows[node] if other != node]

    def out_neighbours(self, node: int) -> list[int]:
        """The nodes that receive the values of `node`."""
        return list(self._receivers[node])

    @cached_property
    def _receivers(self) -> list[list[int]]:
        receivers: list[list[int]] = [[] for _ in self.rows]
        for node in range(self.nodes):
            for source in self.in_neighbours(node):
                receivers[source].append(node)
        return receivers

    @cached_property
    def matrix(self) -> NDArray[np.float64]:
        """W, shape (nodes, nodes)."""
        matrix = np.zeros((self.nodes, self.nodes))
        for node, row in enumerate(self.rows):
            for other, weight in row:
                matrix[node, other] = weight
        return matrix

    @property
    def is_symmetric(self) -> bool:
        """Whether W is symmetric: nodes receive from each other, with the same weight."""
        return bool((self.matrix == self.matrix.T).all())

    @property
    def spectral_gap(self) -> float:
        """The spectral gap 1 - |lambda_2(W)|: the least fraction of the nodes' differences that a round removes.

        1 for a single node.
        """
        sizes = np.sort(np.abs(np.linalg.eigvals(self.matrix)))
        return 1.0 - float(sizes[-2]) if len(sizes) > 1 else 1.0


def metropolis(graph: nx.Graph) -> Mixing:
    """Metropolis weights: W_ij = 1 / (1 + max(deg_i, deg_j)) for edges, the rest on the diagonal (Xiao and Boyd 2004).

    They are computed as fractions, so that all weights of a complete graph are exactly equal.
    """
    rows = []
    for node in range(len(graph)):
        weights = {other: Fraction(1, 1 + max(graph.degree[node], graph.degree[other])) for other in graph[node]}
        weights[node] = 1 - sum(weights.values(), Fraction(0))
        rows.append(tuple((other, float(weight)) for other, weight in sorted(weights.items())))
    return Mixing(tuple(rows))


def shift_mixing(nodes: int, length: int) -> Mixing:
    """Each node takes the mean of itself and the node `length` places before it on a circle."""
    if length % nodes == 0:
        return Mixing(tuple(((node, 1.0),) for node in range(nodes)))
    pairs = (sorted((node, (node - length) % nodes)) for node in range(nodes))
    return Mixing(tuple(tuple((source, 0.5) for source in pair) for pair in pairs))
