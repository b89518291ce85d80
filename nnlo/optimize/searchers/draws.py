"""Random draws for searchers: a stream for each trial, and points that no other trial has tried."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from nnlo.optimize.searchers.base import Candidate, point_key
from nnlo.optimize.space import Categorical, Space
from nnlo.optimize.trial import Parameters

#: Two points with the same choices count as the same if no number differs by more than this share of its range.
SAME = 0.001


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
    """The first of `proposals` that none of the `trials` has tried, else a random point that none has.

    If all points of the space have been tried, points may repeat.
    """
    points = itertools.chain(proposals, iter(lambda: space.sample(rng), None))
    tried_keys = {trial.key for trial in trials}
    if space.size is not None and len(tried_keys) >= space.size:
        tried_keys.clear()
    return next(point for point in points if point_key(point) not in tried_keys)
