"""The options of graphs: which nodes exchange with each other in each round.

The graphs by name, as mixing weights: each function takes the number of nodes and the options.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import networkx as nx
import numpy as np

from nnlo.errors import OptionsError
from nnlo.options import Options, flag_of, option
from nnlo.registry import Registry
from nnlo.text.decoding import MAX_LIST_BYTES, TextError, read_text
from nnlo.topology.mixing import Mixing, hop, metropolis

#: The default graph.
GRAPH = "cycle"
PROBABILITY, ATTEMPTS, SEED = 0.3, 100, 0
#: {option: the only graph on which it has an effect}
OF_GRAPH = {
    **dict.fromkeys(("graph_p", "graph_attempts", "graph_seed", "graph_count"), "random"),
    "graph_file": "file",
}


@dataclass(frozen=True, kw_only=True)
class GraphOptions(Options):
    """Graphs (--mode choco, dinno, dsgd, dsgt)."""

    graph: str = option(
        GRAPH, help="the graph that connects the workers; each exchanges with its neighbours", choices=lambda: GRAPHS
    )
    graph_p: float | None = option(
        None,
        help=f"for random graphs: probability of each edge (default {PROBABILITY:g})",
        metavar="P",
        above=0,
        at_most=1,
    )
    graph_attempts: int | None = option(
        None,
        help=f"for random graphs: how often to try again if the graph is not connected (default {ATTEMPTS})",
        metavar="N",
        at_least=0,
    )
    graph_seed: int | None = option(None, help=f"for random graphs: seed (default {SEED})", metavar="N", at_least=0)
    graph_file: Path | None = option(
        None,
        help="for --graph file: a text file with one edge per line, as two node numbers starting at 0",
        metavar="EDGES.txt",
    )

    graph_count: int | None = option(
        None,
        help="for random graphs: number of graphs that take turns, one per round (default 1)",
        metavar="N",
        at_least=1,
    )
    pairwise: bool = option(
        False, help="at each validation, also record the distances between the weights of all pairs of workers"
    )

    def check(self) -> None:
        super().check()
        for name, graph in OF_GRAPH.items():
            if getattr(self, name) is not None and self.graph != graph:
                raise OptionsError(f"{flag_of(name)} has no effect with --graph {self.graph}: drop one of them")
        if self.graph == "file" and self.graph_file is None:
            raise OptionsError("--graph file needs --graph-file EDGES.txt: a line for each edge, such as 0 1")

    def __str__(self) -> str:
        """Its name, with the settings that make it another graph."""
        said = {"p": self.graph_p, "seed": self.graph_seed, "count": self.graph_count}
        words = [f"{name}={value:g}" for name, value in said.items() if value is not None]
        return " ".join([self.graph, *([self.graph_file.stem] if self.graph_file else []), *words])

    def mixings(self, nodes: int) -> tuple[Mixing, ...]:
        """The mixing weights of successive rounds; after the last, they start again from the first.

        Raises OptionsError if the graph is impossible for this number of nodes.
        """
        return tuple(GRAPHS[self.graph](nodes, self))


Make = Callable[[int, GraphOptions], Sequence[Mixing]]
GRAPHS: Registry[Make] = Registry("graph")


def made(name: str, nodes: int, options: GraphOptions) -> Sequence[Mixing]:
    """The mixing weights of the function `name` in `shapes`, which imports networkx: that takes long."""
    from nnlo.topology import graphs as shapes

    make: Make = getattr(shapes, name)
    return make(nodes, options)


SHAPES = (
    "none", "cycle", "complete", "wheel", "star", "grid", "torus", "exponential", "one-peer-exponential", "random",
    "file",
)  # fmt: skip
for shape in SHAPES:
    GRAPHS.register(shape, partial(made, shape.replace("-", "_")))


#: What spreadsheets and pandas write above the edges: Excel's `sep=;`, or the names of the two columns.
_HEADER = re.compile(r"sep=|[^\W\d]\w* [^\W\d]\w*")
#: The number of a node, also as `numpy.savetxt` writes it: 1.0e+00.
_NUMBER = re.compile(r"\d+(\.\d*)?([eE]\+?\d+)?")


def fixed(make: Callable[[int, GraphOptions], nx.Graph]) -> Make:
    """The same graph in all rounds, with Metropolis weights; a single node has no edges."""

    def mixings(nodes: int, options: GraphOptions) -> Sequence[Mixing]:
        return [metropolis(make(nodes, options) if nodes > 1 else nx.empty_graph(nodes))]

    return mixings


@fixed
def wheel(nodes: int, options: GraphOptions) -> nx.Graph:
    """A hub, node 0, and a cycle of the others."""
    if nodes < 4:
        raise OptionsError(f"--graph wheel needs at least 4 nodes, not {nodes}: start more ranks, or choose cycle")
    return nx.wheel_graph(nodes)


def lattice(name: str, least: int) -> Callable[[int, GraphOptions], nx.Graph]:
    """A rectangular grid, as square as possible, with at least `least` nodes along each side; a torus wraps around."""

    def make(nodes: int, options: GraphOptions) -> nx.Graph:
        if not (sides := rectangle(nodes, least)):
            fitting = [size for size in range(nodes - 1, 0, -1) if rectangle(size, least)][:1]
            fitting += [
                next(size for size in range(max(nodes + 1, least**2), 4 * nodes + 40) if rectangle(size, least))
            ]
            raise OptionsError(
                f"--graph {name} needs a rectangle of {least} by {least} nodes or more, and {nodes} nodes make none: "
                f"take {' or '.join(map(str, fitting))} workers"
            )
        graph = nx.grid_2d_graph(*sides, periodic=least > 2)
        return nx.convert_node_labels_to_integers(graph, ordering="sorted")

    return make


def rectangle(nodes: int, least: int) -> tuple[int, int] | None:
    """The sides of the most nearly square rectangle of so many nodes, the shorter one first; None if there is none."""
    for side in range(int(nodes**0.5), least - 1, -1):
        if nodes % side == 0:
            return side, nodes // side
    return None


@fixed
def exponential(nodes: int, options: GraphOptions) -> nx.Graph:
    """Nodes on a circle with edges to those 1, 2, 4, ... places further on (Ying et al. 2021, arXiv 2110.13363)."""
    return nx.circulant_graph(nodes, list(hops(nodes)))


def one_peer_exponential(nodes: int, options: GraphOptions) -> list[Mixing]:
    """Each node receives from the one 1, 2, 4, ... places before it, in turn.

    With 2^m nodes, m rounds give the exact mean (Assran et al. 2019).
    """
    return [hop(nodes, length) for length in hops(nodes)] or [hop(nodes, 0)]


def hops(nodes: int) -> Iterator[int]:
    """The powers of 2 below `nodes`."""
    return (1 << power for power in range((nodes - 1).bit_length()))


def random(nodes: int, options: GraphOptions) -> list[Mixing]:
    """The random graphs that take turns, one per round."""
    seeds = seeds_from(SEED if options.graph_seed is None else options.graph_seed)
    count = 1 if nodes == 1 else options.graph_count or 1
    return [metropolis(connected(nodes, options, seeds)) for _ in range(count)]


def seeds_from(seed: int) -> Iterator[int]:
    """The seeds of successive attempts; apart from the first, none is that of another `seed`."""
    yield seed
    for attempt in itertools.count(1):
        yield int(np.random.SeedSequence([seed, attempt]).generate_state(1)[0])


def connected(nodes: int, options: GraphOptions, seeds: Iterator[int]) -> nx.Graph:
    """An Erdos-Renyi graph, drawn again until it is connected. Raises OptionsError after too many attempts."""
    probability = PROBABILITY if options.graph_p is None else options.graph_p
    attempts = ATTEMPTS if options.graph_attempts is None else options.graph_attempts
    for seed in itertools.islice(seeds, 1 + attempts):
        graph = nx.gnp_random_graph(nodes, probability, seed=seed)
        if nx.is_connected(graph):
            return graph
    raise OptionsError(
        f"--graph random: none of {1 + attempts} graphs of {nodes} nodes was connected: "
        f"raise --graph-p (now {probability:g}) or --graph-attempts"
    )


@fixed
def file(nodes: int, options: GraphOptions) -> nx.Graph:
    """The graph of a file with one edge per line; the rest of a line after # is a comment."""
    assert options.graph_file is not None
    flag = f"--graph-file {options.graph_file}"
    graph = nx.empty_graph(nodes)
    try:
        lines = read_text(options.graph_file, MAX_LIST_BYTES).splitlines()
    except TextError as error:
        raise OptionsError(f"{flag}: cannot be read: {error.describe('give a file with one edge a line')}") from None
    for number, line in enumerate(lines, 1):
        cells = re.findall(r"""[^\s,;"']+""", line.partition("#")[0])
        is_header = not graph.number_of_edges() and _HEADER.fullmatch(" ".join(cells))
        if cells and not is_header:
            graph.add_edge(*edge(cells, nodes, f"{flag}, line {number}"))
    if not nx.is_connected(graph):
        apart = min(nx.connected_components(graph), key=len)
        raise OptionsError(
            f"{flag}: no edge leads from nodes {', '.join(map(str, sorted(apart)))} to the others: add one"
        )
    return graph


def edge(ends: Sequence[str], nodes: int, where: str) -> tuple[int, int]:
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


none = fixed(lambda nodes, options: nx.empty_graph(nodes))
cycle = fixed(lambda nodes, options: nx.cycle_graph(nodes))
complete = fixed(lambda nodes, options: nx.complete_graph(nodes))
star = fixed(lambda nodes, options: nx.star_graph(nodes - 1))
grid, torus = fixed(lattice("grid", 2)), fixed(lattice("torus", 3))
