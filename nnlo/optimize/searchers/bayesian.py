"""Bayesian search: a Gaussian process predicts the cost of untried points, and the most promising one is tried next.

The process and its acquisition function, expected improvement, are those of scikit-optimize. Running trials are treated
as if they had ended with the predicted cost (the kriging believer of Ginsbourger et al. 2010), so that other blocks try
different regions.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from contextlib import AbstractContextManager
from statistics import median
from typing import Any

import numpy as np

from nnlo.errors import OptionsError
from nnlo.optimize.searchers.base import Asked, Searcher, Told
from nnlo.optimize.searchers.draws import Purpose, generator, succeeded, unlike
from nnlo.optimize.space import Categorical, Dimension, Integer, Range, Space, Unit, Value
from nnlo.optimize.trial import Parameters

#: The number of initial trials whose points fill the space evenly; at most half of all trials.
DESIGNED = 10

#: The most dimensions of scikit-optimize's Sobol sequence; a Gaussian process is of little use long before that.
MOST = 40

#: How far costs may exceed the median, as a multiple of the distance between the median and the lowest cost.
FENCE = 3.0

#: The least noise variance, where all costs have variance 1; without it, points close together make the kernel matrix
#: singular.
LEAST_NOISE = 1e-10


class Bayesian(Searcher):
    """Fills the space evenly at first, then fits the process to all results before it chooses each point.

    A failed trial counts as if it had the highest cost so far; `costs` cuts those of trials that diverged. While all
    have failed, the search goes on filling the space.
    """

    def __init__(self, space: Space, seed: int, iterations: int) -> None:
        super().__init__(space, seed, iterations)
        if len(space.names) > MOST:
            raise OptionsError(f"--hyper-opt bayesian searches at most {MOST} parameters, not {len(space.names)}")
        self.designed = min(DESIGNED, max(1, iterations // 2))

    def ask(self, number: int, ended: Sequence[Told], running: Sequence[Asked]) -> Parameters:
        rng = generator(self.seed, Purpose.BAYESIAN, number)
        if number < self.designed or not succeeded(ended):
            point: Parameters = self.space.from_unit(self.design(number))
        else:
            with one_core():
                point = self._promising(rng, ended, running)
        return unlike(self.space, rng, [*ended, *running], [point])

    def design(self, number: int) -> Unit:
        """Point `number` of a Sobol sequence, randomly shifted modulo 1 (Cranley and Patterson 1976)."""
        from skopt.sampler import Sobol  # the import takes seconds

        seed = int(generator(self.seed, Purpose.DESIGN, 0).integers(2**32))
        enough = 2 ** number.bit_length()
        points = Sobol().generate([(0.0, 1.0)] * len(self.space.names), enough, random_state=seed)
        return np.array(points[number])

    def _promising(self, rng: np.random.Generator, ended: Sequence[Told], running: Sequence[Asked]) -> Parameters:
        """The point with the greatest expected improvement."""
        from skopt import Optimizer

        dimensions, seed = [dimension_for(one) for one in self.space.dimensions], int(rng.integers(2**32))
        known, pending = ([coordinates(self.space, one.parameters) for one in some] for some in (ended, running))
        process, expected = believed(dimensions, known, costs(ended), pending, seed)
        optimizer = Optimizer(
            dimensions, base_estimator=process, n_initial_points=0, acq_func="EI", random_state=seed
        )  # fmt: skip
        optimizer.tell(known + pending, costs(ended) + expected)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The objective has been evaluated at point")  # `unlike` replaces it
            found = optimizer.ask()
        return {one.name: value_of(one, value) for one, value in zip(self.space.dimensions, found, strict=True)}


def one_core() -> AbstractContextManager[Any]:
    """Limits BLAS to one thread: that is faster for matrices this small, and leaves the other cores to the blocks."""
    from threadpoolctl import threadpool_limits

    limits: AbstractContextManager[Any] = threadpool_limits(1, "blas")
    return limits


def believed(
    dimensions: list[Any], known: list[list[Any]], values: list[float], pending: list[list[Any]], seed: int
) -> tuple[Any, list[float]]:
    """A process fitted to the known costs, and the costs that it predicts at the pending points.

    The kernel of the returned process is fixed, so that predictions do not influence it and it is not fitted twice.
    """
    from skopt.learning import GaussianProcessRegressor
    from skopt.utils import cook_estimator, normalize_dimensions

    space = normalize_dimensions(dimensions)
    fitted = cook_estimator("GP", space=space, random_state=seed)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about length scales close to their bounds; scikit-optimize ignores them too
        fitted.fit(space.transform(known), values)
    expected = fitted.predict(space.transform(pending)).tolist() if pending else []
    noise = max(float(fitted.noise_ or 0.0), LEAST_NOISE)
    return GaussianProcessRegressor(fitted.kernel_, alpha=noise, optimizer=None, normalize_y=True), expected


def costs(ended: Sequence[Told]) -> list[float]:
    """The costs that the process is fitted to; failed trials have the highest one.

    Outliers are cut: next to the 1e10 of a trial that diverged, all others would look the same. Costs may exceed the
    median by at most FENCE times its distance from the lowest one, or a hundredth of its own size if that is more.
    """
    known = {one.number: cost for cost, one in succeeded(ended)}
    worst, middle = max(known.values()), median(known.values())
    spread = max(middle - min(known.values()), abs(middle) / 100)
    fence = middle + FENCE * spread if spread else worst
    return [min(known.get(one.number, worst), fence) for one in ended]


def dimension_for(dimension: Dimension) -> Any:
    """The scikit-optimize dimension; a choice is its index there, since mixed types would be converted to strings."""
    from skopt.space import space as skopt

    if isinstance(dimension, Categorical):
        return skopt.Categorical(range(dimension.size))
    assert isinstance(dimension, Range)
    kind = skopt.Integer if isinstance(dimension, Integer) else skopt.Real
    return kind(dimension.low, dimension.high, prior="log-uniform" if dimension.log else "uniform")


def coordinates(space: Space, point: Parameters) -> list[Any]:
    """A point in scikit-optimize's dimensions."""
    return [
        one.choices.index(point[one.name]) if isinstance(one, Categorical) else point[one.name]
        for one in space.dimensions
    ]


def value_of(dimension: Dimension, found: Any) -> Value:
    """The value of one of scikit-optimize's coordinates, as a plain Python object."""
    if isinstance(dimension, Categorical):
        return dimension.choices[int(found)]
    return int(found) if isinstance(dimension, Integer) else float(found)
