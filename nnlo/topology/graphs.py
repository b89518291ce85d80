"""The options of graphs: which nodes exchange with each other in each round."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.errors import OptionsError
from nnlo.options import Options, option
from nnlo.topology.mixing import Mixing

GRAPHS = (
    "complete",
    "cycle",
    "exponential",
    "file",
    "grid",
    "none",
    "one-peer-exponential",
    "random",
    "star",
    "torus",
    "wheel",
)
#: The default graph.
DEFAULT_GRAPH = "cycle"
DEFAULT_PROBABILITY = 0.3
DEFAULT_ATTEMPTS = 100
DEFAULT_SEED = 0
#: {option: the only graph on which it has an effect}
GRAPH_OF_OPTION = {
    **dict.fromkeys(("graph_p", "graph_attempts", "graph_seed", "graph_count"), "random"),
    "graph_file": "file",
}


@dataclass(frozen=True, kw_only=True)
class GraphOptions(Options):
    """Graphs (--mode choco, dinno, dsgd, dsgt, next, prox-pda)."""

    graph: str = option(
        DEFAULT_GRAPH,
        help="the graph that connects the workers; each exchanges with its neighbours",
        choices=lambda: GRAPHS,
        or_function=True,
    )
    graph_p: float | None = option(
        None,
        help=f"for random graphs: probability of each edge (default {DEFAULT_PROBABILITY:g})",
        metavar="P",
        above=0,
        at_most=1,
    )
    graph_attempts: int | None = option(
        None,
        help=f"for random graphs: how often to try again if the graph is not connected (default {DEFAULT_ATTEMPTS})",
        metavar="N",
        at_least=0,
    )
    graph_seed: int | None = option(
        None, help=f"for random graphs: seed (default {DEFAULT_SEED})", metavar="N", at_least=0
    )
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

    @property
    def graph_function(self) -> Callable[[int], Any] | None:
        """The function from the round to its graph, if a program has given one as `graph`."""
        graph: Any = self.graph
        return graph if callable(graph) else None

    @property
    def graph_name(self) -> str:
        return "function" if self.graph_function else self.graph

    def recorded(self) -> dict[str, Any]:
        return {**super().recorded(), "graph": self.graph_name}

    def __str__(self) -> str:
        """Its name, with the settings that make it another graph."""
        settings = {"p": self.graph_p, "seed": self.graph_seed, "count": self.graph_count}
        words = [f"{name}={value:g}" for name, value in settings.items() if value is not None]
        file = [self.graph_file.stem] if self.graph_file else []
        return " ".join([self.graph_name, *file, *words])

    def mixings(self, nodes: int) -> tuple[Mixing, ...]:
        """The mixing weights of successive rounds; after the last, they start again from the first.

        Of a function, only those of round 0. Raises OptionsError if the graph is impossible for this number of nodes.
        """
        if self.graph_function:
            first, again = (self.function_mixing(0, nodes, range(nodes)) for _ in range(2))
            if first != again:
                raise OptionsError("graph: the function gives different graphs for round 0: seed it with the round")
            return (first,)

        from nnlo.topology import generators  # imports networkx, which takes long

        if self.graph == "random":
            probability = DEFAULT_PROBABILITY if self.graph_p is None else self.graph_p
            attempts = DEFAULT_ATTEMPTS if self.graph_attempts is None else self.graph_attempts
            seed = DEFAULT_SEED if self.graph_seed is None else self.graph_seed
            return generators.random_mixings(nodes, self.graph_count or 1, probability, attempts, seed)
        return generators.named_mixings(self.graph, nodes, self.graph_file)

    def function_mixing(self, number: int, nodes: int, present: Sequence[int]) -> Mixing:
        """The weights that `graph_function` gives in a round among the `present` ones of all `nodes`."""
        from nnlo.topology.generators import function_mixing  # imports networkx too

        assert self.graph_function is not None
        return function_mixing(self.graph_function, number, nodes, present)
