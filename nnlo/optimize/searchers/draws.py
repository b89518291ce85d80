"""Random draws for searchers: a stream for each trial, and points that no other trial has tried."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from enum import IntEnum

import numpy as np

from nnlo.optimize.searchers.base import Candidate, Observation, point_key
from nnlo.optimize.space import Space
from nnlo.optimize.trial import Parameters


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


def has_succeeded(trial: Observation) -> bool:
    """Whether the trial has a finite cost in every objective."""
    costs = trial.costs
    return costs is not None and all(map(math.isfinite, costs))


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
