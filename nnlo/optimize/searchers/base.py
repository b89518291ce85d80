"""The interface of searchers, which choose the next point of a search space from the results so far.

Searchers share the random draws: a stream for each trial, and points that no other trial has tried.
"""

from __future__ import annotations

import itertools
import json
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from nnlo.errors import OptionsError
from nnlo.optimize.space import Categorical, Space
from nnlo.optimize.trial import Parameters, Trial
from nnlo.registry import Registry

#: An unfinished trial counts as worse than this share of the complete ones. The median would still attract a search,
#: since it comes close to the best cost as the search converges.
UNFINISHED_QUANTILE = 0.75
#: Two points with the same choices count as the same if no number differs by more than this share of its range.
SAME = 0.001


def point_key(point: Parameters) -> str:
    """A string that identifies a point; it tells True from 1, unlike ==."""
    return json.dumps(dict(point), sort_keys=True)


@dataclass(frozen=True)
class Candidate:
    """The point that was chosen for trial `number`, when the results of `after` other trials were known."""

    number: int
    parameters: Parameters
    after: int

    @cached_property
    def key(self) -> str:
        """The `point_key` of its parameters, which every later choice of a point compares with."""
        return point_key(self.parameters)


@dataclass(frozen=True)
class Observation(Candidate):
    """A point that was tried, and its cost: less is better; None if the trial failed, or was pruned without a value.

    With several objectives, `cost` is that of the first one, and `other_costs` has the rest.

    Attributes:
        is_unfinished: Whether the trial is pruned or paused, so that its cost is only that of a report.
        epochs: How many reports it has made.
    """

    cost: float | None
    other_costs: tuple[float, ...] = ()
    is_unfinished: bool = False
    epochs: int = 0

    @property
    def costs(self) -> tuple[float, ...] | None:
        """The cost in each objective; None if the trial has none."""
        return None if self.cost is None else (self.cost, *self.other_costs)


def has_succeeded(trial: Observation) -> bool:
    """Whether the trial has a finite cost in every objective."""
    costs = trial.costs
    return costs is not None and all(map(math.isfinite, costs))


def limit_unfinished(ended: Sequence[Observation]) -> list[Observation]:
    """The results, in which each unfinished trial is worse than most complete ones, in every objective.

    Reports may look better than final values: a function may report another metric than it returns, or a model may
    overfit later. While no trial is complete, there are only reports to compare, and they stay as they are.
    """
    complete = [trial.costs for trial in ended if not trial.is_unfinished and has_succeeded(trial)]
    if not complete:
        return list(ended)
    quantiles = np.quantile(np.array(complete), UNFINISHED_QUANTILE, axis=0)
    limits = np.nextafter(quantiles, np.inf).tolist()  # so that a complete trial wins a tie

    def limit(trial: Observation) -> Observation:
        if not trial.is_unfinished or trial.costs is None:
            return trial
        costs = tuple(map(max, trial.costs, limits))
        return trial if costs == trial.costs else replace(trial, cost=costs[0], other_costs=costs[1:])

    return [limit(trial) for trial in ended]


class Searcher(ABC):
    """Chooses the points of a search.

    `ask` must depend only on the settings and on its arguments, so that a resumed search chooses the same points as an
    uninterrupted search. Any state that is kept between calls may only serve as a cache.

    Attributes:
        iterations: The value of `--num-iterations`.
        settings: For each of the searcher's own options, the keyword of the constructor that takes it.
        asks_ahead: Whether, with several blocks, the next point is chosen while all train, so that none waits for it.
        is_length_given: Whether the user has chosen `iterations`. If not, a grid is tried whole.
        first_points: The points of the first trials, as `try_first` has set them.
        modes: "min" or "max" for each objective; the search sets it before it calls `choose` or `journal`. Costs are
            to be minimised in either mode.
    """

    settings: ClassVar[Mapping[str, str]] = {}
    asks_ahead = True
    is_length_given = True
    first_points: Sequence[Parameters] = ()
    modes: Sequence[str] = ("min",)

    def __init__(self, space: Space, seed: int, iterations: int) -> None:
        self.space = space
        self.seed = seed
        self.iterations = iterations

    @property
    def trials(self) -> int:
        """How many trials the search makes."""
        return self._limit_to_space(self.iterations)

    def _limit_to_space(self, trials: int) -> int:
        """At most one trial for each point of a finite space, besides the repetitions among the first points."""
        if self.space.size is None:
            return trials
        repetitions = len(self.first_points) - len(set(map(point_key, self.first_points)))
        return min(trials, self.space.size + repetitions)

    def check_objectives(self, count: int) -> None:  # noqa: B027 - most searchers take any number
        """Raises OptionsError if the searcher cannot work with so many objectives."""

    def try_first(self, points: Sequence[Parameters]) -> None:
        """Give these points to the first trials. Raises OptionsError if the search has fewer trials than points."""
        self.first_points = [self._complete(number, point) for number, point in enumerate(points)]
        if len(points) > self.trials:
            raise OptionsError(f"--points-to-evaluate has {len(points)} points: raise --num-iterations, or drop some")

    def _complete(self, number: int, point: Parameters) -> Parameters:
        """The point of trial `number`, with random values for the parameters that the user has left out."""
        rng = np.random.default_rng([self.seed, number])
        drawn = {dimension.name: dimension.from_unit(rng.random()) for dimension in self.space.dimensions}
        return self.space.drop_unused({**drawn, **point})

    def choose(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        """The point of a trial: one of the first points, else what `ask` returns.

        `ask` gets the results as `limit_unfinished` leaves them, so that no searcher is drawn to pruned trials.
        In a finite space, a random untried point takes the place of a point that another trial has.
        """
        if number < len(self.first_points):
            return self.first_points[number]
        point = self.ask(number, limit_unfinished(ended), running)
        if self.space.size is None:
            return point
        tried = {trial.key for trial in (*ended, *running)}
        rng = np.random.default_rng([self.seed, number])
        while point_key(point) in tried and len(tried) < self.space.size:
            point = self.space.sample(rng)
        return point

    def journal(self, folder: Path) -> Callable[[Trial], None] | None:
        """A function that records each ended trial in `folder` for another program; None if there is none."""
        return None

    @abstractmethod
    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        """Choose the point of a trial.

        Args:
            ended: The trials with a result, in the order in which they ended, followed by the paused trials.
            running: The trials without a result, in the order of their numbers.
        """


SEARCHERS: Registry[type[Searcher]] = Registry("searcher", "--hyper-opt")
DEFAULT_ITERATIONS = 10


def create_searcher(name: str, space: Space, seed: int, iterations: int | None, **settings: Any) -> Searcher:
    """The searcher of a name; `iterations` is None if the user has given no number. Raises OptionsError."""
    searcher = SEARCHERS[name](space, seed, DEFAULT_ITERATIONS if iterations is None else iterations, **settings)
    searcher.is_length_given = iterations is not None
    return searcher


class RandomStream(IntEnum):
    """Numbers of the random streams derived from one seed; those below 16 belong to `nnlo.training.seeds`."""

    RANDOM = 16
    GENETIC = 17
    BAYESIAN = 18
    DESIGN = 19
    OPTUNA = 20
    KERNEL = 21


def trial_rng(seed: int, purpose: RandomStream, number: int) -> np.random.Generator:
    """The random stream of trial `number`, independent of all earlier draws."""
    return np.random.default_rng(np.random.SeedSequence([seed, purpose, number]))


def measure_distances(space: Space, units: NDArray[np.float64], others: NDArray[np.float64]) -> NDArray[np.float64]:
    """For each pair of points of the unit cube, the largest difference in a dimension. Shape: (units, others).

    Different choices are at least 1 apart, however many there are.
    """
    distances = np.zeros((len(units), len(others)))
    for column, dimension in enumerate(space.dimensions):
        scale = dimension.size if isinstance(dimension, Categorical) else 1
        differences = np.subtract.outer(units[:, column] * scale, others[:, column] * scale)
        np.maximum(distances, np.abs(differences), out=distances)
    return distances


def first_untried(
    space: Space, rng: np.random.Generator, trials: Sequence[Candidate], proposals: Iterable[Parameters] = ()
) -> Parameters:
    """The first of `proposals` that none of the `trials` has tried, or else a random untried point.

    If all points of the space have been tried, points may repeat.
    """
    points = itertools.chain(proposals, iter(lambda: space.sample(rng), None))
    tried_keys = {trial.key for trial in trials}
    if space.size is not None and len(tried_keys) >= space.size:
        tried_keys.clear()
    return next(point for point in points if point_key(point) not in tried_keys)
