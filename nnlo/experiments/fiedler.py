"""Random graphs of a given Fiedler value: the second smallest eigenvalue of the Laplacian."""

from __future__ import annotations

from bisect import bisect_left
from functools import lru_cache

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.spatial.distance import pdist, squareform

from nnlo.errors import OptionsError

TOLERANCE = 0.01
_DRAWS = 500


def fiedler_value(links: NDArray[np.bool_]) -> float:
    """The Fiedler value of the graph with this adjacency matrix; 0 if it is not connected."""
    return float(nx.laplacian_spectrum(nx.from_numpy_array(links), weight=None)[1])


@lru_cache(maxsize=64)
def disk_graph(nodes: int, fiedler: float, seed: int) -> NDArray[np.bool_]:
    """The adjacency matrix of random points in a square, linked within the radius that gives this Fiedler value.

    Raises:
        OptionsError: If no draw comes within TOLERANCE of it.
    """
    rng = np.random.default_rng([seed, nodes])
    draws = _DRAWS if nodes > 1 and fiedler <= nodes else 0
    for _ in range(draws):
        links = _link_nearest(pdist(rng.random((nodes, 2))), max(fiedler - TOLERANCE, 1e-6))
        if abs(fiedler_value(links) - fiedler) <= TOLERANCE:
            return links
    raise OptionsError(f"fiedler: no graph of {nodes} nodes with the value {fiedler:g} was found: change one of them")


def _link_nearest(distances: NDArray[np.float64], least: float) -> NDArray[np.bool_]:
    """The graph of the smallest radius whose Fiedler value is at least `least`; it never falls with further edges."""
    radii = np.sort(distances).tolist()
    found = bisect_left(
        radii, least, hi=len(radii) - 1, key=lambda radius: fiedler_value(squareform(distances <= radius))
    )
    return np.asarray(squareform(distances <= radii[found]))
