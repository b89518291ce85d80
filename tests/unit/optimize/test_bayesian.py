"""Bayesian search: its initial points, the inputs of the Gaussian process, and duplicate points."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import skopt
from sklearn.gaussian_process import GaussianProcessRegressor
from threadpoolctl import threadpool_info, threadpool_limits

from nnlo.errors import OptionsError
from nnlo.optimize.searchers import Candidate, Observation
from nnlo.optimize.searchers.bayesian import BayesianSearcher, clipped_costs, rank_candidates, snap
from nnlo.optimize.searchers.surrogate import Surrogate, fit_kernel
from nnlo.optimize.space import Categorical, Integer, Real, Space
from nnlo.optimize.trial import Parameters
from tests.support.searching import (
    MIXED,
    SQUARE,
    Cost,
    observations_at,
    observe,
    points,
    quadratic,
    search,
    two_distances,
)

COSTS = [3.0, None, math.nan, -1.0, math.inf, 0.5]
MODULE = "nnlo.optimize.searchers.bayesian"
BRANCHED = Space(
    [
        Categorical("kind", ("a", "b", [1])),
        Integer("k", 1, 9, log=True, when={"kind": ["a", "b"]}),
        Real("x", 0, 1, when={"k": [1, 2]}),
        Real("y", 0, 1, step=0.1),
    ]
)
CHOICES = Space([Categorical(name, tuple("uvwx")) for name in "abc"])


def some(costs: list[float | None], space: Space) -> list[Observation]:
    return observations_at(costs, space, np.random.default_rng(0).random((len(costs), len(space.names))))


@pytest.fixture
def fits(monkeypatch: pytest.MonkeyPatch) -> list[GaussianProcessRegressor]:
    """All processes that are fitted, each with its `costs` and the numbers of BLAS `threads`."""
    processes = []
    fit = GaussianProcessRegressor.fit

    def record(process: Any, features: Any, costs: Any) -> Any:
        process.costs = costs
        process.threads = {one["num_threads"] for one in threadpool_info() if one["user_api"] == "blas"}
        processes.append(process)
        return fit(process, features, costs)

    monkeypatch.setattr(GaussianProcessRegressor, "fit", record)
    return processes


@pytest.fixture
def low_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, bound in {"MAX_FITTED": 8, "MAX_RESULTS": 12, "MAX_RUNNING": 2, "REFIT_BITS": 2}.items():
        monkeypatch.setattr(f"{MODULE}.{name}", bound)


def test_the_first_points_fill_the_space() -> None:
    """The first 8 points of a Sobol sequence have one in each eighth of every axis, wherever the eighths begin."""
    bayesian = BayesianSearcher(Space([Real(name, 0, 1) for name in "abcde"]), 7, 100)
    units = np.array([list(bayesian.ask(number, [], []).values()) for number in range(8)])
    for column in np.sort(units, axis=0).T:
        assert np.diff([*column, column[0] + 1]) == pytest.approx(1 / 8, abs=1e-8)
    assert np.linalg.matrix_rank(units - units[0]) == 5


@pytest.mark.parametrize(("iterations", "designed"), [(1, 1), (2, 1), (7, 3), (20, 10), (500, 10)])
def test_they_are_ten_or_half_of_a_short_search(iterations: int, designed: int) -> None:
    assert BayesianSearcher(SQUARE, 0, iterations).initial_points == designed


def test_the_process_comes_after_them_and_needs_a_trial_that_succeeded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{MODULE}.rank_candidates", lambda *_: [SQUARE.to_unit(wanted)])
    bayesian, wanted = BayesianSearcher(SQUARE, 0, 8), {"x": 0.125, "y": 0.25}
    assert bayesian.ask(3, some([1.0], SQUARE), []) == bayesian.ask(3, [], []) != wanted
    assert bayesian.ask(4, some([None, math.nan], SQUARE), []) == bayesian.ask(4, [], []) != wanted
    assert bayesian.ask(4, some([None, 1.0], SQUARE), []) == wanted


def test_the_inputs_of_the_process(fits: list[Any]) -> None:
    """Failed trials cost as much as the worst; a choice is a one-hot vector. The kernel is fitted once."""
    ended = some(COSTS, MIXED)
    running = [Candidate(number, MIXED.sample(np.random.default_rng(number)), 0) for number in (6, 7)]
    MIXED.check(BayesianSearcher(MIXED, 0, 12).ask(8, ended, running))
    assert [process.optimizer is None for process in fits] == [False, True, True]
    assert fits[-1].costs[:6].tolist() == [0.0, 0.375, 1.0, 1.0, 1.0, 1.0]
    by_cost = [ended[number] for number in (3, 5, 0, 1, 2, 4)]
    for features, trial in zip(fits[-1].X_train_, [*by_cost, *running], strict=True):
        lr, width, batch, optimizer = trial.parameters.values()
        numbers = [(math.log10(lr) + 5) / 4, (width - 1.5) / 39, math.log(batch / 7.5, 512.5 / 7.5)]
        assert features == pytest.approx([*numbers, *(float(optimizer == kind) for kind in ("sgd", None, True, 0.5))])


def test_the_kernel_balances_the_likelihood_and_the_prior_of_its_length_scales() -> None:
    rng = np.random.default_rng(0)
    units = rng.random((20, 2))
    costs = np.sin(5 * units[:, 0]) + rng.normal(0, 0.1, 20)
    kernel = fit_kernel(SQUARE, units, costs)
    process = GaussianProcessRegressor(kernel, optimizer=None, normalize_y=True).fit(units, costs)
    _, gradient = process.log_marginal_likelihood(kernel.theta, eval_gradient=True)
    assert gradient == pytest.approx([0, *np.log(kernel.k1.k2.length_scale / 0.5), 0], abs=1e-2)


def test_the_expected_improvement_is_that_of_scikit_optimize() -> None:
    rng = np.random.default_rng(0)
    units, candidates = rng.random((2, 20, 2))
    costs = np.sin(5 * units[:, 0]) + units[:, 1] + rng.normal(0, 0.1, 20)
    kernel = fit_kernel(SQUARE, units, costs)
    process = skopt.utils.cook_estimator(
        "GP", [skopt.space.Real(0, 1)] * 2, noise=kernel.k2.noise_level, optimizer=None
    )
    process.kernel.theta = kernel.k1.theta
    process.fit(units, costs)
    expected = skopt.acquisition.gaussian_ei(candidates, process, costs.min(), xi=0)
    surrogate = Surrogate(SQUARE, [kernel], units, costs[None], units[:0], np.ones(1))
    assert expected.max() > 1e-3
    assert surrogate.expected_improvement(candidates) == pytest.approx(1.05 * expected, abs=1e-6)


@pytest.mark.parametrize("space", [MIXED, BRANCHED, CHOICES])
def test_candidates_are_scored_where_their_points_lie(space: Space) -> None:
    units = np.random.default_rng(0).uniform(-0.1, 1.1, (100, len(space.names))).clip(0, 1)
    assert snap(space, units) == pytest.approx(np.array([space.to_unit(space.from_unit(unit)) for unit in units]))


def test_the_best_candidate_is_near_the_maximum() -> None:
    space = Space([Real(name, 0, 1) for name in "abcdef"])
    peak = np.linspace(0, 1, 6)
    rng = np.random.default_rng(0)
    ranked = rank_candidates(space, lambda units: -np.square(units - peak).sum(axis=1), np.zeros((1, 6)), rng)
    assert ranked[0] == pytest.approx(peak, abs=0.005)


@pytest.mark.usefixtures("low_bounds")
def test_the_kernel_is_fitted_rarely_and_the_points_are_bounded(fits: list[Any]) -> None:
    """The order of the results does not matter, which changes as trials pause. The best and the latest are kept."""
    ended = [observe(trial, quadratic) for trial in some([0.0] * 80, SQUARE)]
    bayesian = BayesianSearcher(SQUARE, 0, 100)
    for count in (64, 65, 70):
        bayesian.ask(80, ended[:count][::-1], ended[count:])
    assert [len(process.costs) for process in fits] == [8, 12, 14, 12, 14, 12, 14]
    for trial in [*sorted(ended[:70], key=lambda trial: trial.cost)[:4], *ended[66:70], *ended[-2:]]:
        assert SQUARE.to_unit(trial.parameters).tolist() in fits[-1].X_train_.tolist()


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.filterwarnings("error")
@pytest.mark.usefixtures("low_bounds")
@pytest.mark.parametrize(("space", "objectives"), [(SQUARE, 2), (BRANCHED, 1), (CHOICES, 1)])
def test_a_fresh_searcher_chooses_what_a_used_one_does(space: Space, objectives: int) -> None:
    """Every fifth trial fails. The first ten pause, continue, and end with other costs."""

    def cost(point: Parameters) -> tuple[float, ...]:
        return tuple(np.square(space.to_unit(point) - centre).sum() for centre in (0.3, 0.8)[:objectives])

    trials = [observe(trial, cost) if trial.number % 5 else trial for trial in some([None] * 30, space)]
    running = [Candidate(trial.number, trial.parameters, 0) for trial in trials]
    paused = [replace(trial, cost=float(trial.number)) if trial.cost else trial for trial in trials[:10]]
    states = [
        (trials[10:25] + paused, running[25:]),
        (trials[10:26] + paused, running[26:]),
        (trials[10:26] + trials[:10], running[26:]),
        (trials[10:27] + paused[4:], running[:4] + running[27:]),
    ]
    used = BayesianSearcher(space, 1, 50)
    used.choose(29, *states[0])
    for number, state in enumerate(states[1:], 30):
        point = used.choose(number, *state)
        space.check(point)
        assert point == BayesianSearcher(space, 1, 50).choose(number, *state)


def test_two_objectives_spread_the_points_along_the_front() -> None:
    ended = [observe(trial, two_distances) for trial in some([0.0] * 40, SQUARE)]
    bayesian = BayesianSearcher(SQUARE, 0, 100)
    x, y = np.array([[*bayesian.ask(number, ended, []).values()] for number in range(40, 56)]).T
    assert np.abs(y - 3).max() < 0.5 and np.abs(x).max() < 1.2
    assert set(np.digitize(x, [-0.4, 0.4])) == {0, 1, 2}


def test_a_running_trial_counts_as_what_is_expected_of_it(fits: list[Any]) -> None:
    """Of a smooth function that is known all around, that is about its value."""
    units = [[x, y] for x in np.linspace(0, 1, 5) for y in np.linspace(0, 1, 5)]
    ended = [Observation(n, SQUARE.from_unit(np.array(unit)), 0, cost=0.0) for n, unit in enumerate(units)]
    ended = [replace(one, cost=quadratic(one.parameters)) for one in ended]
    running = [
        Candidate(25 + n, SQUARE.from_unit(np.array(unit)), 0) for n, unit in enumerate(([0.6, 0.3], [0.1, 0.9]))
    ]
    BayesianSearcher(SQUARE, 0, 40).ask(30, ended, running)
    costs = [one.cost for one in ended]
    expected = min(costs) + np.ptp(costs) * fits[-1].costs[-2:]
    assert expected == pytest.approx([quadratic(one.parameters) for one in running], rel=0.05, abs=0.02)


def test_the_process_leaves_the_other_cores_to_the_blocks(fits: list[Any]) -> None:
    with threadpool_limits(2, "blas"):
        BayesianSearcher(SQUARE, 0, 4).ask(2, some([1.0, 2.0], SQUARE), [])
    assert [process.threads for process in fits] == [{1}, {1}]


def test_a_known_point_is_not_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    units = np.array([[0.25, 0.5], [0.75, 0.5]])
    monkeypatch.setattr(f"{MODULE}.rank_candidates", lambda *_: units)
    ended = observations_at([1.0, 2.0], SQUARE, units)
    found = BayesianSearcher(SQUARE, 0, 4).ask(2, ended, [])
    SQUARE.check(found)
    assert found not in [one.parameters for one in ended]


def test_a_running_trial_sends_the_next_one_elsewhere() -> None:
    bayesian = BayesianSearcher(SQUARE, 1, 12)
    ended = some([1.0, 5.0, 2.0, 4.0, 3.0, 2.5], SQUARE)
    first = bayesian.ask(7, ended, [])
    second = bayesian.ask(7, ended, [Candidate(6, first, 6)])
    assert np.abs(SQUARE.to_unit(first) - SQUARE.to_unit(second)).max() > 0.01


def test_an_exhausted_space_gives_no_warning(recwarn: pytest.WarningsRecorder) -> None:
    space = Space([Integer("k", 1, 3), Categorical("one", (None,))])
    search(BayesianSearcher(space, 0, 6), lambda point: float(point["k"]), 6)
    assert [str(one.message) for one in recwarn] == []


def diverging(point: Parameters) -> float:
    """`quadratic`, but as large as a loss may get in a fifth of the space."""
    return quadratic(point) if point["x"] < 1.2 else 1e10


@pytest.mark.sampled(1)
@pytest.mark.parametrize("cost", [quadratic, diverging])
@pytest.mark.slow
def test_it_closes_in_on_the_minimum(cost: Cost) -> None:
    tried = points(search(BayesianSearcher(SQUARE, 3, 24), cost, 24, blocks=1))
    assert min(map(cost, tried[10:])) < min(min(map(cost, tried[:10])) / 10, 1e-2)


@pytest.mark.parametrize(
    ("ended", "expected"),
    [
        ([4.0, 1e10, 1.0, None, 2.0, 3.0], [4.0, 9.0, 1.0, 9.0, 2.0, 3.0]),
        ([1.0, 1.0, 1.0, 1e10], [1.0, 1.0, 1.0, 1.03]),
        ([0.0, 0.0, 0.0, 5.0], [0.0, 0.0, 0.0, 5.0]),
    ],
)
def test_outliers_are_clipped(ended: list[float | None], expected: list[float]) -> None:
    """The median of the first is 3, which is 2 above the lowest; in the others, most are alike."""
    assert clipped_costs(some(ended, SQUARE))[0] == pytest.approx(expected)


def test_the_far_end_of_a_front_is_no_outlier() -> None:
    """Most models have size 1, but larger ones have lower losses. The smallest has diverged."""
    costs = [*[(9.0, 1.0)] * 6, (3.0, 10.0), (2.0, 20.0), (1.0, 30.0), (1e10, 0.0)]
    ended = [Observation(number, {}, 0, loss, (size,)) for number, (loss, size) in enumerate(costs)]
    assert list(zip(*clipped_costs(ended), strict=True)) == [*costs[:-1], (33.0, 0.0)]


def test_more_dimensions_than_a_process_can_learn() -> None:
    with pytest.raises(OptionsError, match="--hyper-opt bayesian searches at most 40 parameters, not 41"):
        BayesianSearcher(Space([Real(f"x{k}", 0, 1) for k in range(41)]), 0, 10)
    assert len(BayesianSearcher(Space([Real(f"x{k}", 0, 1) for k in range(40)]), 0, 10).ask(0, [], [])) == 40
