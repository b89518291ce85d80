"""Grid search and random search (Bergstra and Bengio 2012, JMLR 13), which do not learn from results."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import ClassVar

from nnlo.errors import OptionsError
from nnlo.optimize.searchers.base import (
    Candidate,
    Observation,
    RandomStream,
    Searcher,
    first_untried,
    point_key,
    trial_rng,
)
from nnlo.optimize.space import Space
from nnlo.optimize.trial import Parameters


class GridSearcher(Searcher):
    """Tries the points in order, the last dimension varying fastest, and no more than a given number of them.

    `points` is the number of values of a real dimension, evenly spaced from end to end, on a log scale if it has one.
    Integer dimensions have at most that many distinct values, categorical ones all their choices. The grid
    follows the first points, and leaves out those that are on it.
    """

    settings: ClassVar[Mapping[str, str]] = {"grid_points": "points"}

    def __init__(self, space: Space, seed: int, iterations: int, *, points: int = 5) -> None:
        super().__init__(space, seed, iterations)
        if points < 2:
            raise OptionsError(f"--grid-points must be at least 2, the two ends of a range, not {points}")
        self.axes = {name: space.by_name[name].grid(points) for name in space.conditions}
        self._grid_size = space.count(self.axes)

    @property
    def size(self) -> int:
        """The number of points of the whole grid, and of the first points beside it."""
        on_grid = {
            point_key(point)
            for point in self.first_points
            if all(value in self.axes[name] for name, value in point.items())
        }
        return self._grid_size + len(self.first_points) - len(on_grid)

    @property
    def trials(self) -> int:
        return min(self.iterations, self.size) if self.is_length_given else self.size

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        # The points are not kept in a list: a search with a time limit may have a grid that no memory holds.
        first = set(map(point_key, self.first_points))
        others = (point for point in self._extend({}, list(self.axes)) if point_key(point) not in first)
        return next(islice(chain(self.first_points, others), number % self.size, None))

    def _extend(self, point: Parameters, names: Sequence[str]) -> Iterator[Parameters]:
        """All points of the grid that have the values of `point`, which lacks the dimensions `names`."""
        if not names:
            yield self.space.drop_unused(point)
        elif not self.space.uses(names[0], point):
            yield from self._extend(point, names[1:])
        else:
            for value in self.axes[names[0]]:
                yield from self._extend({**point, names[0]: value}, names[1:])


class RandomSearcher(Searcher):
    """Draws uniformly, or log-uniformly if a dimension's `log` is set, among the untried points."""

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        return first_untried(self.space, trial_rng(self.seed, RandomStream.RANDOM, number), [*ended, *running])
