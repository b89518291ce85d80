"""Steady-state genetic search: whenever a block is idle, a child is bred from the trials that have ended by then.

It uses the heuristic crossover and non-uniform mutation of Michalewicz (Genetic Algorithms + Data Structures =
Evolution Programs, 1996) in the coordinates of the unit cube.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from nnlo.errors import OptionsError
from nnlo.optimize.searchers.base import Asked, Searcher, Told
from nnlo.optimize.searchers.draws import Purpose, generator, succeeded, unlike
from nnlo.optimize.space import Categorical, Space, Unit
from nnlo.optimize.trial import Parameters

#: How fast mutations shrink over the generations: the exponent b of Michalewicz's Delta(t, y).
COOLING = 3

#: How many children are bred in search of an untried point before a random one is taken.
BROODS = 10


class Genetic(Searcher):
    """`iterations` generations of `population` trials each: trial n belongs to generation n // population.

    The first generation is random. A child's parents are among the trials that had ended when it was asked for.
    """

    settings: ClassVar[Mapping[str, str]] = {"ga_populations": "population"}

    def __init__(self, space: Space, seed: int, iterations: int, *, population: int = 10) -> None:
        super().__init__(space, seed, iterations)
        if population < 2:
            raise OptionsError(f"--ga-populations must be at least 2, for a child has two parents, not {population}")
        self.population = population
        self._choices = np.array([isinstance(one, Categorical) for one in space.dimensions])
        self._sizes = np.array([one.size if isinstance(one, Categorical) else 1 for one in space.dimensions])

    @property
    def trials(self) -> int:
        return self.iterations * self.population

    def ask(self, number: int, ended: Sequence[Told], running: Sequence[Asked]) -> Parameters:
        rng = generator(self.seed, Purpose.GENETIC, number)
        members = self.members(ended) if number >= self.population else []
        done = number // self.population / self.iterations
        broods = range(BROODS if len(members) >= 2 else 0)
        children = (self.space.from_unit(self.child(rng, members, done)) for _ in broods)
        return unlike(self.space, rng, [*ended, *running], children)

    def members(self, ended: Sequence[Told]) -> list[tuple[float, Told]]:
        """(cost, trial) of the population: the best trials so far, then those that ended last; none that failed."""
        known = succeeded(ended)
        elite = heapq.nsmallest(max(1, self.population // 5), known, key=cost_of)
        recent = (one for one in reversed(known) if one not in elite)
        return [*elite, *islice(recent, self.population - len(elite))]

    def child(self, rng: np.random.Generator, members: Sequence[tuple[float, Told]], done: float) -> Unit:
        """A child of two members; `done` is the fraction of all generations that are complete."""
        better, worse = (self.space.to_unit(parent.parameters) for _, parent in parents(rng, members))
        return self.mutated(rng, self.crossed(rng, better, worse), done)

    def crossed(self, rng: np.random.Generator, better: Unit, worse: Unit) -> Unit:
        """better + U(0, 1) (better - worse), clipped to the cube; each categorical gene is that of either parent."""
        genes = np.clip(better + rng.random() * (better - worse), 0.0, 1.0)
        either = np.where(rng.random(len(genes)) < 0.5, better, worse)
        return np.where(self._choices, either, genes)

    def mutated(self, rng: np.random.Generator, genes: Unit, done: float) -> Unit:
        """Move each gene towards 0 or 1, by a fraction 1 - r^((1 - done)^3) of the distance with r from U(0, 1).

        A categorical gene changes to another choice with that probability instead.
        """
        share: NDArray[np.float64] = 1.0 - rng.random(len(genes)) ** ((1.0 - done) ** COOLING)
        moved = genes + share * (rng.integers(2, size=len(genes)) - genes)
        steps = 1 + np.floor(rng.random(len(genes)) * (self._sizes - 1))
        other = np.where(rng.random(len(genes)) < share, (genes + steps / self._sizes) % 1.0, genes)
        return np.where(self._choices, other, moved)


def parents(rng: np.random.Generator, members: Sequence[tuple[float, Told]]) -> list[tuple[float, Told]]:
    """Two different members, the better one first, each the winner of a tournament."""
    first = winner(rng, members)
    second = winner(rng, [one for one in members if one is not first])
    return sorted((first, second), key=cost_of)


def winner(rng: np.random.Generator, members: Sequence[tuple[float, Told]]) -> tuple[float, Told]:
    """The better of two different members drawn at random, or the only one."""
    drawn = rng.choice(len(members), size=min(2, len(members)), replace=False)
    return min((members[int(place)] for place in drawn), key=cost_of)


def cost_of(member: tuple[float, Told]) -> float:
    return member[0]
