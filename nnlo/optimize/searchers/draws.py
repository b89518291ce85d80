"""Random draws for searchers: a stream for each trial, and points that no other trial has tried."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from enum import IntEnum

import numpy as np

from nnlo.optimize.searchers.base import Asked, Told, point_key
from nnlo.optimize.space import Space
from nnlo.optimize.trial import Parameters


class Purpose(IntEnum):
    """Numbers of the random streams derived from one seed; those below 16 belong to `nnlo.training.seeds`."""

    RANDOM = 16
    GENETIC = 17
    BAYESIAN = 18
    DESIGN = 19
    OPTUNA = 20
    SAMPLER = 21


def generator(seed: int, purpose: Purpose, number: int) -> np.random.Generator:
    """The random stream of trial `number`, independent of all earlier draws."""
    return np.random.default_rng(np.random.SeedSequence([seed, purpose, number]))


def succeeded(ended: Iterable[Told]) -> list[tuple[float, Told]]:
    """(cost, trial) of the trials with a finite cost, in their order."""
    return [(one.cost, one) for one in ended if one.cost is not None and math.isfinite(one.cost)]


def unlike(
    space: Space, rng: np.random.Generator, known: Sequence[Asked], proposals: Iterable[Parameters] = ()
) -> Parameters:
    """The first of `proposals` that no known trial has tried, else a random point that none has.

    If all points of the space have been tried, points may repeat.
    """
    points = itertools.chain(proposals, iter(lambda: space.sample(rng), None))
    taken = {one.key for one in known}
    if space.size is not None and len(taken) >= space.size:
        taken.clear()
    return next(point for point in points if point_key(point) not in taken)
