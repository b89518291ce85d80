"""Optuna's samplers: agreement with Optuna itself, replay of a search, and the export for its dashboard."""

from __future__ import annotations

import importlib
import json
import math
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plan import SearchPlan, run_search
from nnlo.optimize.protocol import TrialOutcome
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.searchers import SEARCHERS, Candidate, Observation
from nnlo.optimize.searchers.optuna import OptunaJournal, OptunaSearcher, search_events
from nnlo.optimize.space_file import as_space
from nnlo.optimize.training.block import TrialTrainer
from nnlo.optimize.trial import Status, Trial
from nnlo.topology import Blocks
from nnlo.training.signals import SignalCatcher
from tests.support.searching import (
    MIXED,
    SQUARE,
    cmaes,
    observations_at,
    optuna,
    points,
    quadratic,
    search,
    two_distances,
)

SAMPLERS = ("tpe", pytest.param("cmaes", marks=cmaes), "nsga2")
SEED = 3


@pytest.fixture
def studies(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """All studies that are made, in order."""
    package, made = importlib.import_module("optuna"), []
    original = package.create_study

    def create_study(**settings: Any) -> Any:
        made.append(original(**settings))
        return made[-1]

    monkeypatch.setattr(package, "create_study", create_study)
    return made


def some(costs: list[float | None]) -> list[Observation]:
    return observations_at(costs, MIXED, np.random.default_rng(1).random((len(costs), 4)))


def by_optuna_itself(sampler: str, trials: int, blocks: int = 3) -> list[dict[str, Any]]:
    """The search of `tests.support.searching`, asked of Optuna."""
    package = importlib.import_module("optuna")
    kinds = {
        "tpe": lambda seed: package.samplers.TPESampler(seed=seed, constant_liar=True),
        "cmaes": lambda seed: package.samplers.CmaEsSampler(seed=seed, warn_independent_sampling=False),
        "nsga2": lambda seed: package.samplers.NSGAIISampler(seed=seed),
    }
    study = package.create_study(sampler=kinds[sampler](SEED))
    running: list[Any] = []
    for number in range(trials):
        if len(running) == blocks:
            over = running.pop((number * 7) % blocks)
            study.tell(over, quadratic(over.params))
        trial = study.ask()
        trial.suggest_float("x", -2, 2)
        trial.suggest_float("y", 0, 10)
        running.append(trial)
    return [trial.params for trial in study.trials]


@optuna
@pytest.mark.parametrize("sampler", SAMPLERS)
def test_the_points_are_those_of_optuna(sampler: str) -> None:
    """Up to the first that it would try again, as NSGA-II does after its 50 random ones."""
    wanted = by_optuna_itself(sampler, 70 if sampler == "nsga2" else 30)
    new = next((place for place, point in enumerate(wanted) if point in wanted[:place]), len(wanted))
    assert points(search(OptunaSearcher(SQUARE, SEED, new, sampler=sampler), quadratic, new)) == wanted[:new]
    assert new == {"nsga2": 66}.get(sampler, 30)


@optuna
@pytest.mark.parametrize("sampler", SAMPLERS)
def test_a_study_that_is_kept_and_one_made_anew_ask_for_the_same(sampler: str, studies: list[Any]) -> None:
    askings = search(OptunaSearcher(MIXED, SEED, 20, sampler=sampler), lambda point: point["lr"], 20)
    assert len(studies) == 1 and len(studies[0].trials) == 20
    for asking in askings[::4]:
        fresh = OptunaSearcher(MIXED, SEED, 20, sampler=sampler)
        assert fresh.ask(asking.number, asking.ended, asking.running) == asking.answer


@optuna
@pytest.mark.parametrize("sampler", SAMPLERS)
def test_a_study_goes_by_the_journal_where_it_would_have_asked_otherwise(sampler: str, studies: list[Any]) -> None:
    ended = some([3.0, None, -1.0, math.nan, 0.0])
    running = [Candidate(5, MIXED.sample(np.random.default_rng(9)), 2)]
    MIXED.check(OptunaSearcher(MIXED, SEED, 20, sampler=sampler).ask(6, ended, running))
    states = importlib.import_module("optuna").trial.TrialState
    known = [trial for trial in studies[-1].trials if trial.params in [one.parameters for one in [*ended, *running]]]
    assert [trial.params for trial in known] == [one.parameters for one in [*ended, *running]]
    assert [trial.value for trial in known] == [3.0, None, -1.0, None, 0.0, None]
    failed, done = states.FAIL, states.COMPLETE
    assert [trial.state for trial in known] == [done, failed, done, failed, done, states.RUNNING]


class Evaluator(TrialTrainer):
    """Trials of one epoch, whose result is `score`."""

    async def train(self, group, assignment, link):
        if link is None:
            return None, None
        await link.report_epoch(1, score(assignment.parameters))
        return TrialOutcome(Status.DONE), None


def score(point):
    numbers = [value for value in point.values() if not isinstance(value, (str, list))]
    return math.sin(sum(numbers)) + (point["optimizer"] == "sgd")


def suggest_every_kind(trial):
    trial.suggest_float("x", -2, 2)
    trial.suggest_float("lr", 1e-4, 0.1, log=True)
    trial.suggest_int("depth", 1, 4)
    trial.suggest_int("batch", 8, 512, log=True)
    trial.suggest_int("width", 16, 64, step=16)
    if trial.suggest_categorical("optimizer", ["adam", "sgd"]) == "sgd":
        trial.suggest_float("momentum", 0.1, 0.9, step=0.1)
    return score(trial.params)


EVERY_KIND = {
    "x": (-2.0, 2.0),
    "lr": (1e-4, 0.1, "log"),
    "depth": (1, 4),
    "batch": (8, 512, "log"),
    "width": (16, 64, 16),
    "optimizer": ["adam", "sgd"],
    "momentum": {"low": 0.1, "high": 0.9, "step": 0.1, "when": {"optimizer": "sgd"}},
}


def search_on_blocks(space, blocks, trials, direction="min", first=(), folder=None):
    searcher = OptunaSearcher(as_space(space), SEED, trials)
    searcher.try_first(first)
    objective = FigureOfMerit.of(f"score,{direction}")
    plan = SearchPlan(searcher, pruner_of("none", 1, trials), objective, folder=folder, restore=folder is not None)
    world = VirtualWorld(1 + 2 * blocks)
    ranks = Blocks.of(world.size, 2)
    found = world.run(lambda transport: run_search(transport, ranks, plan.create_search, Evaluator(), SignalCatcher()))
    return [found.trials[number].parameters for number in range(trials)]


@optuna
@pytest.mark.parametrize(
    ("space", "objective", "direction", "first"),
    [
        (EVERY_KIND, suggest_every_kind, "min", []),
        (EVERY_KIND, suggest_every_kind, "max", [{"optimizer": "sgd", "depth": 2}]),
    ],
)
def test_one_block_has_the_points_of_study_optimize_also_after_resuming(space, objective, direction, first, tmp_path):
    package = importlib.import_module("optuna")
    study = package.create_study(sampler=package.samplers.TPESampler(seed=SEED), direction=f"{direction}imize")
    for point in first:
        study.enqueue_trial(point)
    study.optimize(objective, n_trials=24)
    search_on_blocks(space, 1, 14, direction, first, tmp_path)
    assert search_on_blocks(space, 1, 24, direction, first, tmp_path) == [trial.params for trial in study.trials]


@optuna
@pytest.mark.parametrize("blocks", [1, 2])
def test_no_point_of_a_finite_space_is_tried_twice(blocks):
    tried = search_on_blocks({"optimizer": ["adam", "sgd"], "x": (0, 0.8, 0.1)}, blocks, 18)
    assert len({(point["optimizer"], round(point["x"], 9)) for point in tried}) == 18


@optuna
def test_the_distributions_of_optuna_are_entries_of_a_space():
    kinds = importlib.import_module("optuna").distributions
    given = {
        "lr": kinds.FloatDistribution(1e-4, 0.1, log=True),
        "batch": kinds.IntDistribution(8, 512, log=True),
        "width": kinds.IntDistribution(16, 64, step=16),
        "optimizer": kinds.CategoricalDistribution(["adam", "sgd"]),
    }
    assert as_space(given).dimensions == as_space({name: EVERY_KIND[name] for name in given}).dimensions


def test_events_are_in_order() -> None:
    """A trial asked for after two had ended comes between the second and the third to end."""
    ended = [Observation(1, {"x": 1}, 0, 0.5), Observation(0, {"x": 0}, 0, None), Observation(3, {"x": 3}, 2, 0.0)]
    running = [Candidate(2, {"x": 2}, 1), Candidate(4, {"x": 4}, 2), Candidate(5, {"x": 5}, 3)]
    found = [(type(event).__name__, event.number) for event in search_events(ended, running)]
    wanted = (
        "candidate 0, candidate 1, observation 1, candidate 2, observation 0, "
        "candidate 3, candidate 4, observation 3, candidate 5"
    )
    assert ", ".join(f"{kind.lower()} {number}" for kind, number in found) == wanted
    assert search_events([], []) == []


@pytest.mark.parametrize("package", ["optuna", pytest.param("cmaes", marks=optuna)])
def test_a_package_that_is_not_there(package: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(OptionsError) as refused:
        SEARCHERS["optuna"](MIXED, 0, 10, sampler="cmaes")
    assert str(refused.value) == f"--hyper-opt optuna needs {package}: pip install {package}"


def test_an_unknown_sampler() -> None:
    with pytest.raises(OptionsError, match="--optuna-sampler: unknown sampler 'cma': choose one of tpe, cmaes, nsga2"):
        OptunaSearcher(MIXED, 0, 10, sampler="cma")


@optuna
@pytest.mark.parametrize("less_is_better", [True, False])
def test_the_journal_holds_all_trials_that_ended(tmp_path: Path, less_is_better: bool) -> None:
    path = tmp_path / "optuna.jsonl"
    path.write_text("another search\n")
    rng = np.random.default_rng(2)
    trials = [
        Trial(0, MIXED.sample(rng), Status.DONE, figure=0.75, figures=(0.5, 0.75), block=2, seconds=1.5),
        Trial(2, MIXED.sample(rng), Status.FAILED, reason="ran out of memory"),
        Trial(1, MIXED.sample(rng), Status.PRUNED, figure=0.25, figures=(0.25,), reason="below the median"),
    ]
    journal = OptunaJournal(path, MIXED, "mnist", ["min" if less_is_better else "max"])
    for trial in trials:
        journal.write(trial)
    assert all(json.loads(line) for line in path.read_text().splitlines())

    package = importlib.import_module("optuna")
    backend = package.storages.journal.JournalFileBackend(str(path))
    study = package.load_study(study_name="mnist", storage=package.storages.JournalStorage(backend))
    assert study.direction.name == ("MINIMIZE" if less_is_better else "MAXIMIZE")
    found = study.trials
    assert [one.params for one in found] == [one.parameters for one in trials]
    assert [one.state.name for one in found] == ["COMPLETE", "FAIL", "PRUNED"]
    assert [one.intermediate_values for one in found] == [{1: 0.5, 2: 0.75}, {}, {1: 0.25}]
    assert [one.value for one in found] == [0.75, None, 0.25]
    assert [one.user_attrs["number"] for one in found] == [0, 2, 1]
    assert (found[0].user_attrs["seconds"], found[1].user_attrs["reason"]) == (1.5, "ran out of memory")


@optuna
@pytest.mark.parametrize(("sampler", "kind", "trials"), [("tpe", "TPESampler", 16), ("nsga2", "NSGAIISampler", 56)])
def test_two_objectives_give_the_points_of_optuna(sampler: str, kind: str, trials: int) -> None:
    def objective(trial: Any) -> tuple[float, float]:
        first, second = two_distances({"x": trial.suggest_float("x", -2, 2), "y": trial.suggest_float("y", 0, 10)})
        return first, -second

    package = importlib.import_module("optuna")
    searcher = OptunaSearcher(SQUARE, SEED, trials, sampler=sampler)
    searcher.modes = ("min", "max")
    study = package.create_study(
        sampler=getattr(package.samplers, kind)(seed=SEED), directions=["minimize", "maximize"]
    )
    study.optimize(objective, trials)
    assert points(search(searcher, two_distances, trials, blocks=1)) == [trial.params for trial in study.trials]


@optuna
@cmaes
def test_cmaes_refuses_two_objectives() -> None:
    objectives = replace(FigureOfMerit.of("val_loss"), others=(FigureOfMerit.of("val_acc"),))
    with pytest.raises(OptionsError, match="--optuna-sampler cmaes takes one objective, not 2: choose tpe or nsga2"):
        SearchPlan(OptunaSearcher(SQUARE, 0, 5, sampler="cmaes"), pruner_of("none", 1, 5), objectives)


@optuna
def test_the_journal_has_all_objectives(tmp_path: Path) -> None:
    searcher = OptunaSearcher(SQUARE, 0, 5)
    searcher.modes = ("max", "min")
    write = searcher.journal(tmp_path)
    for number, status in enumerate([Status.DONE, Status.PRUNED, Status.FAILED]):
        write(Trial(number, {"x": 0.0, "y": 1.0}, status, figure=0.5, figures=(0.5,), other_values=(number,)))
    package = importlib.import_module("optuna")
    backend = package.storages.journal.JournalFileBackend(str(tmp_path / "optuna_journal.log"))
    study = package.load_study(study_name="search", storage=package.storages.JournalStorage(backend))
    assert [direction.name for direction in study.directions] == ["MAXIMIZE", "MINIMIZE"]
    assert [trial.values for trial in study.trials] == [[0.5, 0], [0.5, 1], None]
