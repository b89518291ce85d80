"""Builds the mixing weights of successive rounds, for a graph that `--graph` names or that a function returns."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from nnlo.errors import OptionsError
from nnlo.text.decoding import MAX_LIST_BYTES, TextError, read_text
from nnlo.topology.mixing import Mixing, metropolis, shift_mixing

#: What spreadsheets and pandas write above the edges: Excel's `sep=;`, or the names of the two columns.
_HEADER = re.compile(r"sep=|[^\W\d]\w* [^\W\d]\w*")
#: The number of a node, also as `numpy.savetxt` writes it: 1.0e+00.
_NUMBER = re.compile(r"\d+(\.\d*)?([eE]\+?\d+)?")
#: The graphs that depend only on the number of nodes, and are the same in every round.
_STATIC_GRAPHS: Mapping[str, Callable[[int], nx.Graph]] = {
    "none": nx.empty_graph,
    "cycle": nx.cycle_graph,
    "complete": nx.complete_graph,
    "wheel": lambda nodes: _wheel(nodes),
    "star": lambda nodes: nx.star_graph(nodes - 1),
    "grid": lambda nodes: _lattice("grid", nodes, min_side=2),
    "torus": lambda nodes: _lattice("torus", nodes, min_side=3),
    # Edges to the nodes 1, 2, 4, ... places further on a circle (Ying et al. 2021, arXiv 2110.13363).
    "exponential": lambda nodes: nx.circulant_graph(nodes, list(_powers_of_two(nodes))),
}
Edges = frozenset[tuple[int, int]]


def named_mixings(name: str, nodes: int, path: Path | None) -> tuple[Mixing, ...]:
    """The mixing weights of any graph but "random"; `path` is the list of edges for "file".

    Raises:
        OptionsError: if the graph is impossible for this number of nodes, or the file is invalid.
    """
    if nodes == 1:
        return (metropolis(nx.empty_graph(1)),)
    if name == "one-peer-exponential":
        # Each node receives from the one 1, 2, 4, ... places before it, in turn. With 2^m nodes, m rounds give the
        # exact mean (Assran et al. 2019).
        return tuple(shift_mixing(nodes, length) for length in _powers_of_two(nodes))
    return (metropolis(_STATIC_GRAPHS[name](nodes) if path is None else _read_graph(nodes, path)),)


def random_mixings(nodes: int, count: int, probability: float, attempts: int, seed: int) -> tuple[Mixing, ...]:
    """The mixing weights of `count` connected Erdos-Renyi graphs, which take turns.

    Raises OptionsError if a graph is still not connected after `attempts` further draws.
    """
    # Apart from the first, no attempt has the seed of an attempt for another `seed`.
    later = (int(np.random.SeedSequence([seed, attempt]).generate_state(1)[0]) for attempt in itertools.count(1))
    graphs = (nx.gnp_random_graph(nodes, probability, seed=own) for own in itertools.chain([seed], later))
    mixings = []
    for _ in range(count if nodes > 1 else 1):
        graph = next(filter(nx.is_connected, itertools.islice(graphs, 1 + attempts)), None)
        if graph is None:
            raise OptionsError(
                f"--graph random: none of {1 + attempts} graphs of {nodes} nodes was connected: "
                f"raise --graph-p (now {probability:g}) or --graph-attempts"
            )
        mixings.append(metropolis(graph))
    return tuple(mixings)


def _wheel(nodes: int) -> nx.Graph:
    """A hub, node 0, and a cycle of the others."""
    if nodes < 4:
        raise OptionsError(f"--graph wheel needs at least 4 nodes, not {nodes}: start more ranks, or choose cycle")
    return nx.wheel_graph(nodes)


def _lattice(name: str, nodes: int, min_side: int) -> nx.Graph:
    """A rectangular grid, as square as possible; a torus wraps around."""
    if not (sides := _rectangle_sides(nodes, min_side)):
        below = [size for size in range(nodes - 1, 0, -1) if _rectangle_sides(size, min_side)][:1]
        above = next(size for size in itertools.count(nodes + 1) if _rectangle_sides(size, min_side))
        raise OptionsError(
            f"--graph {name} needs a rectangle of {min_side} by {min_side} nodes or more, and {nodes} nodes do not "
            f"form one: start {' or '.join(map(str, [*below, above]))} workers"
        )
    graph = nx.grid_2d_graph(*sides, periodic=name == "torus")
    return nx.convert_node_labels_to_integers(graph, ordering="sorted")


def _rectangle_sides(nodes: int, min_side: int) -> tuple[int, int] | None:
    """The sides of the most nearly square rectangle of so many nodes, the shorter one first; None if there is none."""
    for side in range(int(nodes**0.5), min_side - 1, -1):
        if nodes % side == 0:
            return side, nodes // side
    return None


def _powers_of_two(nodes: int) -> Iterator[int]:
    return (1 << power for power in range((nodes - 1).bit_length()))


def _read_graph(nodes: int, path: Path) -> nx.Graph:
    """The graph of a file with one edge per line; the rest of a line after # is a comment."""
    flag = f"--graph-file {path}"
    graph = nx.empty_graph(nodes)
    try:
        lines = read_text(path, MAX_LIST_BYTES).splitlines()
    except TextError as error:
        raise OptionsError(f"{flag}: cannot be read: {error.describe('give a file with one edge a line')}") from None
    for number, line in enumerate(lines, 1):
        cells = re.findall(r"""[^\s,;"']+""", line.partition("#")[0])
        is_header = not graph.number_of_edges() and _HEADER.fullmatch(" ".join(cells))
        if cells and not is_header:
            graph.add_edge(*_parse_edge(cells, nodes, f"{flag}, line {number}"))
    if not nx.is_connected(graph):
        isolated = min(nx.connected_components(graph), key=len)
        raise OptionsError(
            f"{flag}: no edge leads from nodes {', '.join(map(str, sorted(isolated)))} to the others: add one"
        )
    return graph


def _parse_edge(ends: Sequence[str], nodes: int, where: str) -> tuple[int, int]:
    """The two nodes of an edge, which must differ. Raises OptionsError."""
    if len(ends) != 2 or not all(_NUMBER.fullmatch(end) and float(end).is_integer() for end in ends):
        raise OptionsError(f"{where}: must be two numbers of nodes, such as 0 1, not {' '.join(ends)!r}")
    first, second = (int(float(end)) for end in ends)
    if max(first, second) >= nodes:
        raise OptionsError(
            f"{where}: there is no node {max(first, second)}: {nodes} workers are nodes 0 to {nodes - 1}"
        )
    if first == second:
        raise OptionsError(f"{where}: an edge from node {first} to itself: drop the line")
    return first, second


def function_mixing(function: Callable[[int], Any], number: int, nodes: int, present: Sequence[int]) -> Mixing:
    """The Metropolis weights in round `number` among the `present` nodes, which are numbered anew from 0.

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
