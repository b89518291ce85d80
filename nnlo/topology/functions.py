"""Graphs that a function of the round gives, as a networkx graph or an adjacency matrix."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import networkx as nx
import numpy as np

from nnlo.errors import OptionsError
from nnlo.topology.mixing import Mixing, metropolis

Edges = frozenset[tuple[int, int]]


def function_mixing(function: Callable[[int], Any], number: int, nodes: int, present: Sequence[int]) -> Mixing:
    """The Metropolis weights in round `number` among the `present` ones of `nodes`, numbered anew from 0.

    Raises:
        OptionsError: If the function gives no undirected graph of these nodes.
    """
    graph = function(number)
    where = f"graph: in round {number}, the function gives"
    edges = _graph_edges(graph, nodes, where) if isinstance(graph, nx.Graph) else _matrix_edges(graph, nodes, where)
    places = {node: place for place, node in enumerate(present)}
    kept = frozenset((places[i], places[j]) for i, j in edges if i != j and i in places and j in places)
    return _mixing_of(len(present), kept)


@lru_cache(maxsize=8)
def _mixing_of(nodes: int, edges: Edges) -> Mixing:
    graph = nx.empty_graph(nodes)
    graph.add_edges_from(edges)
    return metropolis(graph)


def _graph_edges(graph: nx.Graph, nodes: int, where: str) -> Edges:
    if graph.is_directed():
        raise OptionsError(f"{where} a directed graph: return an undirected graph")
    if unknown := [node for node in graph if node not in range(nodes)]:
        raise OptionsError(f"{where} a graph with node {unknown[0]!r}: {nodes} workers are nodes 0 to {nodes - 1}")
    return frozenset((int(i), int(j)) for i, j in graph.edges())


def _matrix_edges(given: Any, nodes: int, where: str) -> Edges:
    try:
        matrix = np.asarray(given.toarray() if hasattr(given, "toarray") else given).astype(np.float64)
    except (TypeError, ValueError):
        matrix = np.empty(())
    if matrix.shape != (nodes, nodes):
        found = f"shape {matrix.shape}" if matrix.ndim else type(given).__name__
        raise OptionsError(f"{where} {found}: return a networkx graph, or an adjacency matrix of {nodes} by {nodes}")
    linked = matrix != 0
    if np.isnan(matrix).any() or (linked != linked.T).any():
        raise OptionsError(
            f"{where} a matrix with nan or with an edge in one direction only: return a symmetric matrix"
        )
    return frozenset((i, j) for i, j in np.argwhere(np.triu(linked)).tolist())
