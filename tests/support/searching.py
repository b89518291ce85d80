"""Shared by the tests of searchers: search spaces, and a simulated search whose trials end out of order."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from nnlo.optimize.searchers import SEARCHERS, Candidate, Observation, Searcher
from nnlo.optimize.space import Categorical, Integer, Real, Space
from nnlo.optimize.trial import Parameters

Cost = Callable[[Parameters], float | tuple[float, ...] | None]

MIXED = Space(
    [
        Real("lr", 1e-5, 1e-1, log=True),
        Integer("width", 2, 40),
        Integer("batch", 8, 512, log=True),
        Categorical("optimizer", ("sgd", None, True, 0.5)),
    ]
)
SQUARE = Space([Real("x", -2, 2), Real("y", 0, 10)])


def quadratic(point: Parameters) -> float:
    """At least 0, at (0.7, 3)."""
    return float((point["x"] - 0.7) ** 2 + ((point["y"] - 3) / 2.5) ** 2)


def two_distances(point: Parameters) -> tuple[float, float]:
    """Two objectives on SQUARE, whose front is the line from (-1, 3) to (1, 3)."""
    offset = ((point["y"] - 3) / 2.5) ** 2
    return (point["x"] + 1) ** 2 + offset, 1000 * ((point["x"] - 1) ** 2 + offset)


optuna = pytest.mark.skipif(importlib.util.find_spec("optuna") is None, reason="optuna is not installed")
cmaes = pytest.mark.skipif(importlib.util.find_spec("cmaes") is None, reason="cmaes is not installed")
SEARCHER_CASES = (
    pytest.param("random", {}, id="random"),
    pytest.param("grid", {"points": 4}, id="grid"),
    pytest.param("genetic", {"population": 4}, id="genetic"),
    pytest.param("bayesian", {}, id="bayesian"),
    pytest.param("optuna", {"sampler": "tpe"}, id="tpe", marks=optuna),
    pytest.param("optuna", {"sampler": "cmaes"}, id="cmaes", marks=[optuna, cmaes]),
    pytest.param("optuna", {"sampler": "nsga2"}, id="nsga2", marks=optuna),
)
"""The conformance table: every searcher by name, with its settings."""


def make_searcher(name: str, settings: dict[str, Any], space: Space, trials: int, seed: int = 3) -> Searcher:
    """A searcher of about that many trials."""
    iterations = -(-trials // settings["population"]) if "population" in settings else trials
    return SEARCHERS[name](space, seed, iterations, **settings)


@dataclass(frozen=True)
class AskCall:
    """One call of `Searcher.ask`: its arguments and its result."""

    number: int
    ended: tuple[Observation, ...]
    running: tuple[Candidate, ...]
    answer: Parameters


def observe(trial: Candidate, cost: Cost) -> Observation:
    """The result of a trial; `cost` returns a tuple for several objectives."""
    costs = cost(trial.parameters)
    first, *others = costs if isinstance(costs, tuple) else [costs]
    return Observation(trial.number, trial.parameters, trial.after, first, tuple(others))


def search(searcher: Searcher, cost: Cost, trials: int, blocks: int = 3) -> list[AskCall]:
    """Run the first trials of a search. When all blocks are busy, the trial of a varying block ends."""
    ended: list[Observation] = []
    running: list[Candidate] = []
    calls = []
    for number in range(trials):
        if len(running) == blocks:
            finished = running.pop((number * 7) % blocks)
            ended.append(observe(finished, cost))
        answer = searcher.choose(number, ended, running)
        calls.append(AskCall(number, tuple(ended), tuple(running), answer))
        running.append(Candidate(number, answer, len(ended)))
    return calls


def points(calls: list[AskCall]) -> list[Parameters]:
    return [call.answer for call in calls]


def observations_at(costs: list[float | None], space: Space, units: Any) -> list[Observation]:
    """Trials that have ended in the order of their numbers, at those points of the unit cube."""
    return [
        Observation(n, space.from_unit(unit), 0, cost) for n, (cost, unit) in enumerate(zip(costs, units, strict=True))
    ]
