"""Fronts and crowding distances against their definitions."""

from __future__ import annotations

import math

import numpy as np
import pytest

from nnlo.optimize.pareto import front_ranks, pareto_front, pareto_order

pytestmark = pytest.mark.filterwarnings("error")


def dominates(one: np.ndarray, other: np.ndarray) -> bool:
    return all(one <= other) and any(one < other)


@pytest.mark.parametrize("objectives", [1, 2, 3, 4])
def test_each_front_is_what_only_earlier_fronts_dominate(objectives: int) -> None:
    costs = np.random.default_rng(0).choice([-math.inf, -1.0, -0.0, 0.0, 2.0, 3.0, math.inf], (60, objectives))
    fronts = []
    left = list(range(len(costs)))
    while left:
        fronts.append([index for index in left if not any(dominates(costs[other], costs[index]) for other in left)])
        left = [index for index in left if index not in fronts[-1]]
    ranks = {index: rank for rank, front in enumerate(fronts) for index in front}
    assert dict(enumerate(front_ranks(costs))) == ranks
    assert pareto_front(costs) == fronts[0]
    assert [ranks[index] for index in pareto_order(costs)] == sorted(ranks.values())


def test_a_front_begins_with_its_ends_and_ends_where_it_is_crowded() -> None:
    """The crowding distances of the first three are 0.2 + 0.6, 0.7 + 0.2 and 0.8 + 0.4."""
    costs = [(1, 50), (2, 40), (8, 30), (10, 0), (0, 100), (math.nan, -1), (9, 90)]
    assert pareto_order(costs) == [4, 3, 2, 1, 0, 6, 5]


def test_one_objective_is_sorted_stably() -> None:
    assert pareto_order([(2,), (1,), (math.nan,), (1,), (1,), (0,)]) == [5, 1, 3, 4, 0, 2]


def test_no_vectors() -> None:
    assert front_ranks([]) == pareto_front([]) == pareto_order([]) == []
