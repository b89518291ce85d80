"""Steady-state genetic search: whenever a block is idle, a child is bred from the trials that have ended by then.

It uses the heuristic crossover and non-uniform mutation of Michalewicz (Genetic Algorithms + Data Structures =
Evolution Programs, 1996) in the coordinates of the unit cube. With several objectives, trials are ranked as in
NSGA-II: by their front, and then by crowding distance.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from operator import itemgetter
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from nnlo.errors import OptionsError
from nnlo.optimize.pareto import pareto_order
from nnlo.optimize.searchers.base import (
    SAME,
    Candidate,
    Observation,
    RandomStream,
    Searcher,
    first_untried,
    has_succeeded,
    measure_distances,
    trial_rng,
)
from nnlo.optimize.space import Categorical, Space, UnitPoint
from nnlo.optimize.trial import Parameters

#: How fast mutations shrink over the generations: the exponent b of Michalewicz's Delta(t, y).
COOLING = 3

#: How many children are bred in search of an untried point before a random one is taken.
MAX_BREEDING_ATTEMPTS = 10

#: With how many of the latest trials a child is compared, so that breeding stays fast in a long search.
MAX_COMPARED = 500

#: A member of the population: its rank, where less is better, and its trial.
Member = tuple[float, Observation]


class GeneticSearcher(Searcher):
    """`iterations` generations of `population` trials each: trial n belongs to generation n // population.

    The first generation is random. A child's parents are among the trials that had ended when it was asked for.
    """

    settings: ClassVar[Mapping[str, str]] = {"ga_populations": "population"}

    def __init__(self, space: Space, seed: int, iterations: int, *, population: int = 10) -> None:
        super().__init__(space, seed, iterations)
        if population < 2:
            raise OptionsError(f"--ga-populations must be at least 2, since a child has two parents, not {population}")
        self.population = population
        self._is_categorical = np.array([isinstance(dimension, Categorical) for dimension in space.dimensions])
        self._sizes = np.array([one.size if isinstance(one, Categorical) else 1 for one in space.dimensions])

    @property
    def trials(self) -> int:
        return self._limit_to_space(self.iterations * self.population)

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        rng = trial_rng(self.seed, RandomStream.GENETIC, number)
        members = self.members(ended) if number >= self.population else []
        progress = number // self.population / self.iterations
        attempts = range(MAX_BREEDING_ATTEMPTS if len(members) >= 2 else 0)
        children = (self.space.from_unit(self.child(rng, members, progress)) for _ in attempts)
        trials = [*ended, *running]
        return first_untried(self.space, rng, trials, self._defer_repeats(children, trials))

    def _defer_repeats(self, children: Iterable[Parameters], trials: Sequence[Candidate]) -> Iterator[Parameters]:
        """The children in their order, but those that are nearly the point of a recent trial come last."""
        tried = np.array([self.space.to_unit(trial.parameters) for trial in trials[-MAX_COMPARED:]])
        repeats = []
        for child in children:
            if measure_distances(self.space, np.array([self.space.to_unit(child)]), tried).min() > SAME:
                yield child
            else:
                repeats.append(child)
        yield from repeats

    def members(self, ended: Sequence[Observation]) -> list[Member]:
        """The population: the best trials so far, then those that ended last; none that failed."""
        trials = list(filter(has_succeeded, ended))
        order = pareto_order(np.array([trial.costs for trial in trials]))
        ranks: dict[object, int] = {}  # by costs, so that equal trials tie
        for index in order:
            ranks.setdefault(trials[index].costs, len(ranks))
        scored = [(ranks[trial.costs], trial) for trial in trials]
        elite_size = min(max(1, self.population // 5) * len(self.modes), self.population - 1)
        elite = [scored[index] for index in order[:elite_size]]
        recent = (member for member in reversed(scored) if member not in elite)
        return [*elite, *islice(recent, self.population - len(elite))]

    def child(self, rng: np.random.Generator, members: Sequence[Member], progress: float) -> UnitPoint:
        """A child of two members; `progress` is the fraction of all generations that are complete."""
        parents = [parent.parameters for _, parent in select_parents(rng, members)]
        # A gene that one parent does not use is the other's; one that neither uses is random.
        shared = {**parents[1], **parents[0]}
        for dimension in self.space.dimensions:
            if dimension.name not in shared:
                shared[dimension.name] = dimension.from_unit(rng.random())
        better, worse = (self.space.to_unit({**shared, **parent}) for parent in parents)
        return self.mutate(rng, self.crossover(rng, better, worse), progress)

    def crossover(self, rng: np.random.Generator, better: UnitPoint, worse: UnitPoint) -> UnitPoint:
        """better + U(0, 1) (better - worse), clipped to the cube; each categorical gene is that of either parent."""
        genes = np.clip(better + rng.random() * (better - worse), 0.0, 1.0)
        either = np.where(rng.random(len(genes)) < 0.5, better, worse)
        return np.where(self._is_categorical, either, genes)

    def mutate(self, rng: np.random.Generator, genes: UnitPoint, progress: float) -> UnitPoint:
        """Move each gene towards 0 or 1, by a fraction 1 - r^((1 - progress)^3) of the distance, r from U(0, 1).

        A categorical gene changes to another choice with that probability instead.
        """
        share: NDArray[np.float64] = 1.0 - rng.random(len(genes)) ** ((1.0 - progress) ** COOLING)
        moved = genes + share * (rng.integers(2, size=len(genes)) - genes)
        steps = 1 + np.floor(rng.random(len(genes)) * (self._sizes - 1))
        other = np.where(rng.random(len(genes)) < share, (genes + steps / self._sizes) % 1.0, genes)
        return np.where(self._is_categorical, other, moved)


def select_parents(rng: np.random.Generator, members: Sequence[Member]) -> list[Member]:
    """Two different members, the better one first, each the winner of a tournament."""
    first = _tournament(rng, members)
    second = _tournament(rng, [member for member in members if member is not first])
    return sorted((first, second), key=itemgetter(0))


def _tournament(rng: np.random.Generator, members: Sequence[Member]) -> Member:
    """The better of two different members drawn at random, or the only one."""
    drawn = rng.choice(len(members), size=min(2, len(members)), replace=False)
    return min((members[int(index)] for index in drawn), key=itemgetter(0))
