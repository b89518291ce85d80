"""Compares cost vectors, in which less is better, by Pareto dominance (Deb et al. 2002, NSGA-II).

A vector dominates another if it is nowhere higher and somewhere lower. Front 0 has the vectors that no other dominates,
front 1 those that only front 0 dominates, and so on. A vector with a NaN counts as infinite in every objective.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

#: One row for each trial, and one column for each objective.
CostVectors: TypeAlias = Sequence[Sequence[float]] | NDArray[np.float64]


def front_ranks(costs: CostVectors) -> list[int]:
    """The number of each vector's front. Equal vectors share a front."""
    if not len(costs):
        return []
    distinct, places = np.unique(_to_matrix(costs), axis=0, return_inverse=True)
    ranks = _rank_pairs(distinct) if distinct.shape[1] <= 2 else _rank_vectors(distinct)
    return [ranks[place] for place in places.ravel().tolist()]


def pareto_front(costs: CostVectors) -> list[int]:
    """The indices of the vectors that no other dominates, in rising order."""
    return [index for index, rank in enumerate(front_ranks(costs)) if rank == 0]


def pareto_order(costs: CostVectors) -> list[int]:
    """All indices, the best first: by front, then by falling crowding distance, by the first cost, and by index.

    With one objective, that is a stable sort by cost.
    """
    if not len(costs):
        return []
    matrix = _to_matrix(costs)
    ranks = np.array(front_ranks(matrix))
    crowding = np.sum([_neighbour_distances(column, ranks) for column in matrix.T], axis=0)
    order: list[int] = np.lexsort((matrix[:, 0], -crowding, ranks)).tolist()
    return order


def _to_matrix(costs: CostVectors) -> NDArray[np.float64]:
    matrix = np.array(costs, dtype=np.float64)
    matrix[np.isnan(matrix).any(axis=1)] = np.inf
    return matrix


def _rank_pairs(vectors: NDArray[np.float64]) -> list[int]:
    """The fronts of distinct, lexicographically sorted vectors of one or two costs, in O(n log n) (Jensen 2003)."""
    lowest: list[float] = []  # by front: its lowest last cost so far
    ranks = []
    for cost in vectors[:, -1].tolist():
        rank = bisect_right(lowest, cost)
        lowest[rank : rank + 1] = [cost]
        ranks.append(rank)
    return ranks


def _rank_vectors(vectors: NDArray[np.float64]) -> list[int]:
    """The fronts of distinct, lexicographically sorted vectors, of which only earlier ones can dominate later ones."""
    columns = np.ascontiguousarray(vectors.T[1:])
    depths = np.zeros(len(vectors), dtype=np.int32)
    for index in range(len(vectors)):
        dominating = (columns[:, :index] <= columns[:, index, None]).all(axis=0)
        depths[index] = 1 + (depths[:index] * dominating).max(initial=0)
    ranks: list[int] = (depths - 1).tolist()
    return ranks


def _neighbour_distances(costs: NDArray[np.float64], ranks: NDArray[np.int64]) -> NDArray[np.float64]:
    """In one objective, the distance between each vector's two neighbours on its front, as a share of the front's span.

    It is infinite at the ends of a front, and 0 if the whole front has one cost.
    """
    order = np.lexsort((costs, ranks))
    values = np.nan_to_num(costs[order]) / 2  # so that all differences are finite
    first = np.searchsorted(ranks[order], ranks[order], side="left")
    last = np.searchsorted(ranks[order], ranks[order], side="right") - 1
    gaps = np.roll(values, -1) - np.roll(values, 1)
    gaps[first] = np.inf
    gaps[last] = np.inf
    spans = values[last] - values[first]
    distances = np.empty_like(values)
    distances[order] = np.divide(gaps, spans, out=np.zeros_like(gaps), where=spans > 0)
    return distances
