"""The interface of searchers, which choose the next point of a search space from the results so far."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import ClassVar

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
    """A point that was tried, and its cost: less is better; None if the trial failed."""

    cost: float | None


class Searcher(ABC):
    """Chooses the points of a search.

    `ask` must depend only on the settings and on its arguments, so that a resumed search chooses the same points as an
    uninterrupted one. Any state that is kept between calls may only serve as a cache.

    Args:
        space: The search space.
        seed: The seed of all random draws.
        iterations: The value of `--num-iterations`.

    Attributes:
        settings: For each of the searcher's own options, the keyword of the constructor that takes it.
    """

    settings: ClassVar[Mapping[str, str]] = {}

    def __init__(self, space: Space, seed: int, iterations: int) -> None:
        self.space = space
        self.seed = seed
        self.iterations = iterations

    @property
    def trials(self) -> int:
        """How many trials the search makes."""
        return self.iterations

    @property
    def warning(self) -> str | None:
        """What the user should know before the search begins."""
        return None

    def journal(self, folder: Path, less_is_better: bool) -> Callable[[Trial], None] | None:
        """A function that records each ended trial in `folder` for another program; None if there is none."""
        return None

    @abstractmethod
    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        """Choose the point of a trial.

        Args:
            number: The trial.
            ended: The trials with a result, in the order in which they ended, followed by the paused ones.
            running: The trials without a result, in the order of their numbers.
        """


SEARCHERS: Registry[type[Searcher]] = Registry("searcher", "--hyper-opt")
