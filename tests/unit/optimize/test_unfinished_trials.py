"""No searcher is drawn to pruned or paused trials."""

import math

import numpy as np
import pytest

import nnlo
from nnlo.optimize import Search, Status, Trial
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.searchers import Observation, RandomSearcher
from nnlo.optimize.searchers.base import limit_unfinished
from tests.support.searching import SQUARE, cmaes, optuna

SPACE = {"x": (0.0, 1.0), "y": (0.0, 1.0)}


class RecordingSearcher(RandomSearcher):
    def ask(self, number, ended, running):
        self.costs = {trial.number: trial.costs for trial in ended}
        return super().ask(number, ended, running)


def costs_for_searcher(results, objective):
    """What a searcher learns of stored trials, each given as its status and its values."""
    searcher = RecordingSearcher(SQUARE, 0, 20)
    search = Search(searcher, pruner_of("asha", 9, 20), objective, lambda: 0)
    search.go_on([Trial(number, {}, status).with_values(values) for number, (status, values) in enumerate(results)])
    searcher.choose(*search.question())
    return [searcher.costs[number] for number in range(len(results))]


@pytest.mark.parametrize("status", [Status.PRUNED, Status.RESTING])
@pytest.mark.parametrize(("mode", "sign"), [("min", 1), ("max", -1)])
def test_an_unfinished_trial_is_worse_than_three_quarters_of_the_complete_ones(status, mode, sign):
    complete = [(Status.DONE, (sign * cost,)) for cost in (1, 2, 3, 4, 5)]
    others = [(status, (0,)), (status, (sign * 7,)), (status, ()), (Status.FAILED, ())]
    costs = costs_for_searcher([*others, *complete], FigureOfMerit("score", mode))
    assert costs == [(math.nextafter(4, 5),), (7,), None, None, (1,), (2,), (3,), (4,), (5,)]


def test_each_objective_has_its_own_limit():
    objective = FigureOfMerit("loss", "min", others=(FigureOfMerit("score", "max"),))
    results = [(Status.DONE, (1, 10)), (Status.DONE, (5, 50)), (Status.PRUNED, (9, 99)), (Status.PRUNED, (0, 0))]
    assert np.array(costs_for_searcher(results, objective)[2:]) == pytest.approx(np.array([(9, -20), (4, 0)]))


def test_reports_are_compared_as_they_are_until_a_trial_is_complete():
    ended = [Observation(number, {}, 0, cost, is_unfinished=True) for number, cost in enumerate([2.0, 1.0, None])]
    ended.append(Observation(3, {}, 0, None))
    assert limit_unfinished(ended) == ended


def make_objective(reports, sign=1, objectives=1, rejection=nnlo.TrialPruned):
    """A function that rejects half of the space, perhaps after a report that beats every result."""

    def objective(trial):
        x, y = trial.suggest_float("x", 0, 1), trial.suggest_float("y", 0, 1)
        if x + y > 1:
            if reports:
                trial.report(-sign * x if objectives == 1 else (-x, -y), 1)
            raise rejection
        cost = (x - 0.4) ** 2 + (y - 0.4) ** 2
        return sign * cost if objectives == 1 else (cost, (x - 0.2) ** 2 + (y - 0.6) ** 2)

    return objective


@optuna
@pytest.mark.parametrize("reports", [False, True])
@pytest.mark.parametrize(("direction", "sign"), [("minimize", 1), ("maximize", -1)])
def test_tpe_has_the_points_of_optunas_own_study(reports, direction, sign):
    package = pytest.importorskip("optuna")
    objective = make_objective(reports, sign, rejection=package.TrialPruned)
    study = package.create_study(sampler=package.samplers.TPESampler(seed=1), direction=direction)
    study.optimize(objective, n_trials=25)
    options = {"trials": 25, "hyper_opt": "optuna", "random_state": 1, "direction": direction, "verbose": False}
    rows = nnlo.search(objective, SPACE, **options).trials
    assert [{"x": row["x"], "y": row["y"]} for row in rows] == [trial.params for trial in study.trials]


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("reports", [False, True])
@pytest.mark.parametrize(
    ("options", "objectives"),
    [
        ({"hyper_opt": "bayesian", "trials": 24}, 1),
        ({"hyper_opt": "bayesian", "trials": 24}, 2),
        ({"hyper_opt": "genetic", "trials": 50}, 1),
        ({"hyper_opt": "genetic", "trials": 50}, 2),
        pytest.param({"hyper_opt": "optuna", "trials": 50}, 2, marks=optuna),
        pytest.param({"hyper_opt": "optuna", "optuna_sampler": "cmaes", "trials": 50}, 1, marks=[optuna, cmaes]),
    ],
)
def test_a_search_leaves_the_rejected_half_of_the_space(options, objectives, reports):
    direction = "minimize" if objectives == 1 else ["minimize"] * objectives
    objective = make_objective(reports, objectives=objectives)
    rows = nnlo.search(objective, SPACE, direction=direction, random_state=1, verbose=False, **options).trials
    late = [row["status"] for row in rows[len(rows) // 2 :]]
    assert late.count("pruned") <= len(late) / 3


@optuna
def test_a_sampler_that_ignores_pruned_trials_gets_poor_values_for_them():
    told = []

    class Sampler(pytest.importorskip("optuna").samplers.NSGAIISampler):
        def after_trial(self, study, trial, state, values):
            told.append(values)

    def objective(trial):
        if trial.number in (1, 2):
            return {1: 1.0, 2: 5.0}[trial.number]
        if trial.number == 3:
            trial.report(0.0)
        raise nnlo.TrialPruned

    nnlo.search(objective, SPACE, trials=6, optuna_sampler=Sampler(seed=0), verbose=False)
    assert told == [None, [1], [5], [math.nextafter(4, 9)], [math.nextafter(5, 9)]]
