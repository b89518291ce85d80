"""A search whose best value lies at the end of a range does not repeat that point, and tells the user."""

import numpy as np
import pytest

import nnlo
from nnlo.optimize.searchers import BayesianSearcher, GeneticSearcher
from nnlo.optimize.searchers.base import measure_distances
from nnlo.optimize.space import Categorical, Integer, Real, Space
from tests.support.searching import points, search

WIDTH = Categorical("width", (32, 64))


def count_repeats(space, tried, distance):
    """How many points have the width of an earlier one, and its x within this share of the range."""
    positions = [(point["width"], space.by_name["x"].to_unit(point["x"])) for point in tried]
    return sum(
        any(width == old_width and abs(x - old_x) <= distance for old_width, old_x in positions[:number])
        for number, (width, x) in enumerate(positions)
    )


def make_slope(space):
    """A noisy cost that falls towards the upper end of x."""
    rng = np.random.default_rng(0)
    return lambda point: 0.1 * (point["width"] == 32) - space.by_name["x"].to_unit(point["x"]) + rng.normal(0, 0.02)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("blocks", [1, 4])
@pytest.mark.parametrize("dimension", [Real("x", 1e-4, 1e-2, log=True), Real("x", -3, 5), Integer("x", 10, 100_000)])
def test_bayesian_does_not_crowd_at_the_end_of_a_range(dimension, blocks):
    space = Space([WIDTH, dimension])
    tried = points(search(BayesianSearcher(space, 0, 20), make_slope(space), 20, blocks))
    assert max(point["x"] for point in tried) == dimension.high
    assert count_repeats(space, tried, 0.001) == 0
    assert count_repeats(space, tried, 0.01) <= 2


def test_genetic_prefers_a_child_that_is_no_repeat():
    space = Space([WIDTH, Real("x", 1e-4, 1e-2, log=True)])
    tried = points(search(GeneticSearcher(space, 0, 5), make_slope(space), 50, 1))
    assert count_repeats(space, tried, 0.001) <= 2


@pytest.mark.slow
def test_bayesian_refines_a_minimum_within_the_range():
    space = Space([Real("x", 0, 1)])
    tried = points(search(BayesianSearcher(space, 0, 20), lambda point: (point["x"] - 0.63) ** 2, 20, 1))
    assert min(abs(point["x"] - 0.63) for point in tried) <= 0.001


def test_different_choices_are_never_near():
    space = Space([Categorical("name", tuple(range(2000))), Real("x", 1, 100, log=True)])
    units = np.array([space.to_unit({"name": name, "x": x}) for name, x in [(0, 1), (0, 10), (1, 1)]])
    assert measure_distances(space, units[:1], units)[0] == pytest.approx([0, 0.5, 1])


def find_remarks(capsys, function, space, **options):
    options = {"hyper_opt": "grid", "grid_points": 6, "trials": 6, **options}
    nnlo.search(lambda trial: function(*trial.params.values()), space, **options)
    return [line for line in capsys.readouterr().err.splitlines() if "end of its range" in line]


@pytest.mark.parametrize(
    ("bounds", "direction", "remark"),
    [
        ((1e-4, 1e-2, "log"), "maximize", "0.01, lies at the upper end of its range, 0.0001 to 0.01"),
        ((1e-4, 1.0, "log"), "maximize", "1, lies at the upper end of its range, 0.0001 to 1"),
        ((8, 64), "minimize", "8, lies at the lower end of its range, 8 to 64"),
    ],
)
def test_the_search_names_a_range_to_widen(capsys, bounds, direction, remark):
    remarks = find_remarks(capsys, float, {"x": bounds}, direction=direction)
    assert remarks == [f"the best x, {remark}: a new search with a wider range may find a better one"]


@pytest.mark.parametrize(
    ("function", "space", "options"),
    [
        pytest.param(lambda x: abs(x - 30), {"x": (8, 64)}, {}, id="inside"),
        pytest.param(float, {"x": (0.0, 0.5)}, {}, id="zero"),
        pytest.param(float, {"x": (1, 20)}, {}, id="count-of-one"),
        pytest.param(float, {"x": (0.5, 1.0)}, {"direction": "maximize"}, id="whole-fraction"),
        pytest.param(float, {"x": (2, 5)}, {}, id="few-values"),
        pytest.param(float, {"x": [2, 3, 4, 5, 6, 7]}, {}, id="choices"),
        pytest.param(float, {"seed": (2, 50)}, {}, id="seed"),
        pytest.param(lambda x: max(x, 30), {"x": (8, 64)}, {}, id="tie"),
        pytest.param(lambda x: (x, -x), {"x": (8, 64)}, {"direction": ["minimize"] * 2}, id="front"),
        pytest.param(float, {"x": (8, 64)}, {"verbose": False}, id="quiet"),
    ],
)
def test_there_is_no_remark_where_a_wider_range_is_no_advice(capsys, function, space, options):
    assert find_remarks(capsys, function, space, **options) == []
