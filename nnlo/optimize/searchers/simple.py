"""Grid search and random search (Bergstra and Bengio 2012, JMLR 13), which do not learn from results."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import ClassVar

from nnlo.errors import OptionsError
from nnlo.optimize.searchers.base import Candidate, Observation, Searcher
from nnlo.optimize.searchers.draws import RandomStream, first_untried, trial_rng
from nnlo.optimize.space import Space
from nnlo.optimize.trial import Parameters


class GridSearcher(Searcher):
    """Tries the points in order, the last dimension varying fastest, but no more than `iterations` of them.

    `points` is the number of values of a real dimension, evenly spaced from end to end, on a log scale if it has one.
    Integer dimensions have at most that many distinct values, categorical ones all their choices.
    """

    settings: ClassVar[Mapping[str, str]] = {"grid_points": "points"}

    def __init__(self, space: Space, seed: int, iterations: int, *, points: int = 5) -> None:
        super().__init__(space, seed, iterations)
        if points < 2:
            raise OptionsError(f"--grid-points must be at least 2, the two ends of a range, not {points}")
        self.axes = [dimension.grid(points) for dimension in space.dimensions]

    @property
    def size(self) -> int:
        """The number of points of the whole grid."""
        return math.prod(map(len, self.axes))

    @property
    def trials(self) -> int:
        return min(self.iterations, self.size)

    @property
    def warning(self) -> str | None:
        if self.iterations >= self.size:
            return None
        return f"only the first {self.iterations} points of a grid of {self.size}: --num-iterations {self.size} for all"

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        values = []
        for axis in reversed(self.axes):
            number, index = divmod(number, len(axis))
            values.append(axis[index])
        return dict(zip(self.space.names, reversed(values), strict=True))


class RandomSearcher(Searcher):
    """Draws uniformly, or log-uniformly if a dimension's `log` is set; points repeat only once all have been tried."""

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        return first_untried(self.space, trial_rng(self.seed, RandomStream.RANDOM, number), [*ended, *running])
