"""The interface of searchers, which choose the next point of a search space from the results so far."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import ClassVar

import numpy as np

from nnlo.errors import OptionsError
from nnlo.optimize.space import Space
from nnlo.optimize.trial import Parameters, Trial
from nnlo.registry import Registry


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
    """A point that was tried, and its cost: less is better; None if the trial failed.

    With several objectives, `cost` is that of the first one, and `other_costs` has the rest.
    """

    cost: float | None
    other_costs: tuple[float, ...] = ()

    @property
    def costs(self) -> tuple[float, ...] | None:
        """The cost in each objective; None if the trial failed."""
        return None if self.cost is None else (self.cost, *self.other_costs)


class Searcher(ABC):
    """Chooses the points of a search.

    `ask` must depend only on the settings and on its arguments, so that a resumed search chooses the same points as an
    uninterrupted search. Any state that is kept between calls may only serve as a cache.

    Args:
        space: The search space.
        seed: The seed of all random draws.
        iterations: The value of `--num-iterations`.

    Attributes:
        settings: For each of the searcher's own options, the keyword of the constructor that takes it.
        asks_ahead: Whether, with several blocks, the next point is chosen while all train, so that none waits for it.
        first_points: The points of the first trials, as `try_first` has set them.
        modes: "min" or "max" for each objective; the search sets it before it calls `choose` or `journal`. Costs are
            to be minimised in either mode.
    """

    settings: ClassVar[Mapping[str, str]] = {}
    asks_ahead = True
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

    @property
    def warning(self) -> str | None:
        """What the user should know before the search begins."""
        return None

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
        """The point of a trial: one of the first points, else what `ask` returns for these arguments.

        In a finite space, a random untried point takes the place of a point that another trial has.
        """
        if number < len(self.first_points):
            return self.first_points[number]
        point = self.ask(number, ended, running)
        if self.space.size is None:
            return point
        tried = {trial.key for trial in (*ended, *running)}
        rng = np.random.default_rng([self.seed, number])
        while point_key(point) in tried and len(tried) < self.space.size:
            point = self.space.sample(rng)
        return point

    def journal(self, folder: Path, less_is_better: bool) -> Callable[[Trial], None] | None:
        """A function that records each ended trial in `folder` for another program; None if there is none.

        `less_is_better` is about the first objective.
        """
        return None

    @abstractmethod
    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        """Choose the point of a trial.

        Args:
            number: The trial.
            ended: The trials with a result, in the order in which they ended, followed by the paused trials.
            running: The trials without a result, in the order of their numbers.
        """


SEARCHERS: Registry[type[Searcher]] = Registry("searcher", "--hyper-opt")
