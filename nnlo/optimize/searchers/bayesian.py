"""Bayesian search: a Gaussian process predicts the cost of untried points, and the most promising one is tried next.

The process and its acquisition function, expected improvement, are those of scikit-optimize. Running trials are treated
as if they had ended with the predicted cost (the kriging believer of Ginsbourger et al. 2010), so that other blocks try
different regions. With many blocks, scikit-optimize's default, the best cost so far, needs more trials.

For the process, a point lies in the middle of each dimension that it does not use.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from contextlib import AbstractContextManager
from statistics import median
from typing import Any

import numpy as np

from nnlo.errors import OptionsError
from nnlo.optimize.searchers.base import Candidate, Observation, Searcher
from nnlo.optimize.searchers.draws import RandomStream, first_untried, successful_trials, trial_rng
from nnlo.optimize.space import Categorical, Dimension, Integer, NumericRange, Space, UnitPoint, Value
from nnlo.optimize.trial import Parameters

#: The number of initial trials whose points fill the space evenly; at most half of all trials.
INITIAL_POINTS = 10

#: The most dimensions of scikit-optimize's Sobol sequence; a Gaussian process is of little use long before that.
MAX_DIMENSIONS = 40

#: How far costs may exceed the median, as a multiple of the distance between the median and the lowest cost.
FENCE = 3.0

#: The least noise variance, where all costs have variance 1; without it, points close together make the kernel matrix
#: singular.
MIN_NOISE = 1e-10

#: In a space with conditions, the expected improvement is computed at so many random points, and then near the best
#: of them, at each of these distances in the unit cube.
CANDIDATES = 2000
SPREADS = (0.1, 0.03, 0.01)


class BayesianSearcher(Searcher):
    """Fills the space evenly at first, then fits the process to all results before it chooses each point.

    A failed trial counts as if it had the highest cost so far; the costs of trials that diverged are clipped. While
    all have failed, the search continues to fill the space.
    """

    def __init__(self, space: Space, seed: int, iterations: int) -> None:
        super().__init__(space, seed, iterations)
        if len(space.names) > MAX_DIMENSIONS:
            raise OptionsError(
                f"--hyper-opt bayesian searches at most {MAX_DIMENSIONS} parameters, not {len(space.names)}"
            )
        self.initial_points = min(INITIAL_POINTS, max(1, iterations // 2))

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        rng = trial_rng(self.seed, RandomStream.BAYESIAN, number)
        if number < self.initial_points or not successful_trials(ended):
            points: Sequence[Parameters] = [self.space.from_unit(self.initial_point(number))]
        else:
            with _limit_blas_threads():
                points = self._maximize_improvement(rng, ended, running)
        return first_untried(self.space, rng, [*ended, *running], points)

    def initial_point(self, number: int) -> UnitPoint:
        """Point `number` of a Sobol sequence, randomly shifted modulo 1 (Cranley and Patterson 1976)."""
        from skopt.sampler import Sobol  # the import takes seconds

        seed = int(trial_rng(self.seed, RandomStream.DESIGN, 0).integers(2**32))
        count = 2 ** number.bit_length()
        points = Sobol().generate([(0.0, 1.0)] * len(self.space.names), count, random_state=seed)
        return np.array(points[number])

    def _maximize_improvement(
        self, rng: np.random.Generator, ended: Sequence[Observation], running: Sequence[Candidate]
    ) -> Sequence[Parameters]:
        """The point with the greatest expected improvement, and perhaps the next best ones."""
        from skopt import Optimizer

        dimensions = [_skopt_dimension(dimension) for dimension in self.space.dimensions]
        seed = int(rng.integers(2**32))
        observed = [_to_coordinates(self.space, trial.parameters) for trial in ended]
        pending = [_to_coordinates(self.space, trial.parameters) for trial in running]
        observed_costs = clipped_costs(ended)
        process, predicted_costs = _fit_process(dimensions, observed, observed_costs, pending, seed)
        if self.space.is_conditional:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # about noise and variances of 0; scikit-optimize ignores them too
                return self._rank_candidates(rng, process, observed + pending, observed_costs + predicted_costs)
        optimizer = Optimizer(dimensions, base_estimator=process, n_initial_points=0, acq_func="EI", random_state=seed)
        optimizer.tell(observed + pending, observed_costs + predicted_costs)
        with warnings.catch_warnings():
            warnings.filterwarnings(
                "ignore", "The objective has been evaluated at point"
            )  # `first_untried` replaces it
            point = optimizer.ask()
        pairs = zip(self.space.dimensions, point, strict=True)
        return [{dimension.name: _from_coordinate(dimension, coordinate) for dimension, coordinate in pairs}]

    def _rank_candidates(
        self, rng: np.random.Generator, process: Any, known: list[list[Any]], costs: list[float]
    ) -> list[Parameters]:
        """Points by falling expected improvement.

        scikit-optimize's own optimizer would find improvement where it varies a parameter that the point does not use.
        """
        from skopt.acquisition import gaussian_ei
        from skopt.utils import normalize_dimensions

        scaled = normalize_dimensions([_skopt_dimension(dimension) for dimension in self.space.dimensions])
        process.fit(scaled.transform(known), costs)
        units = rng.random((CANDIDATES, len(self.space.names)))
        found: list[tuple[float, UnitPoint, Parameters]] = []
        for spread in (*SPREADS, 0.0):
            points = [self.space.from_unit(unit) for unit in units]
            coordinates = scaled.transform([_to_coordinates(self.space, point) for point in points])
            found += zip(gaussian_ei(coordinates, process, min(costs)), units, points, strict=True)
            found.sort(key=lambda candidate: -candidate[0])
            units = rng.normal([unit for _, unit, _ in found[:10]] * 20, spread)
        return [point for _, _, point in found]


def _limit_blas_threads() -> AbstractContextManager[Any]:
    """Limits BLAS to one thread: that is faster for matrices this small, and leaves the other cores to the blocks."""
    from threadpoolctl import threadpool_limits

    limits: AbstractContextManager[Any] = threadpool_limits(1, "blas")
    return limits


def _fit_process(
    dimensions: list[Any], observed: list[list[Any]], values: list[float], pending: list[list[Any]], seed: int
) -> tuple[Any, list[float]]:
    """A process fitted to the observed costs, and the costs that it predicts at the pending points.

    The kernel of the returned process is fixed, so that predictions do not influence it and it is not fitted twice.
    """
    from skopt.learning import GaussianProcessRegressor
    from skopt.utils import cook_estimator, normalize_dimensions

    space = normalize_dimensions(dimensions)
    process = cook_estimator("GP", space=space, random_state=seed)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about length scales close to their bounds; scikit-optimize ignores them too
        process.fit(space.transform(observed), values)
    predicted = process.predict(space.transform(pending)).tolist() if pending else []
    noise = max(float(process.noise_ or 0.0), MIN_NOISE)
    return GaussianProcessRegressor(process.kernel_, alpha=noise, optimizer=None, normalize_y=True), predicted


def clipped_costs(ended: Sequence[Observation]) -> list[float]:
    """The costs that the process is fitted to; failed trials have the highest one.

    Outliers are clipped: next to the 1e10 of a trial that diverged, all others would look the same. Costs may exceed
    the median by at most FENCE times its distance from the lowest one, or a hundredth of its own size if that is more.
    """
    finite = {trial.number: cost for cost, trial in successful_trials(ended)}
    worst = max(finite.values())
    middle = median(finite.values())
    spread = max(middle - min(finite.values()), abs(middle) / 100)
    fence = middle + FENCE * spread if spread else worst
    return [min(finite.get(trial.number, worst), fence) for trial in ended]


def _skopt_dimension(dimension: Dimension) -> Any:
    """The scikit-optimize dimension; a choice is its index there, since mixed types would be converted to strings.

    So is the value of a range with a step.
    """
    from skopt.space import space as skopt

    if isinstance(dimension, Categorical):
        return skopt.Categorical(range(dimension.size))
    assert isinstance(dimension, NumericRange)
    if size := _count_indices(dimension):
        return skopt.Integer(0, size - 1)
    kind = skopt.Integer if isinstance(dimension, Integer) else skopt.Real
    return kind(dimension.low, dimension.high, prior="log-uniform" if dimension.log else "uniform")


def _count_indices(dimension: Dimension) -> int | None:
    """The number of values of a dimension whose coordinate is an index; None if it is the value itself."""
    if isinstance(dimension, NumericRange) and not dimension.step:
        return None
    return dimension.size


def _to_coordinates(space: Space, point: Parameters) -> list[Any]:
    """A point in scikit-optimize's dimensions."""
    coordinates = []
    for dimension in space.dimensions:
        value = point[dimension.name] if dimension.name in point else dimension.from_unit(0.5)
        if size := _count_indices(dimension):
            value = int(dimension.to_unit(value) * size)
        coordinates.append(value)
    return coordinates


def _from_coordinate(dimension: Dimension, coordinate: Any) -> Value:
    """The value of one of scikit-optimize's coordinates, as a plain Python object."""
    if size := _count_indices(dimension):
        return dimension.from_unit((int(coordinate) + 0.5) / size)
    return int(coordinate) if isinstance(dimension, Integer) else float(coordinate)
