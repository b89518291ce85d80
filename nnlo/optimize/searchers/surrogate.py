"""The model of Bayesian search: Gaussian processes that predict costs at points of the unit cube.

The kernel is scikit-optimize's. The regressor is its parent class in scikit-learn, which predicts many times faster.
Both packages are imported late, since that takes seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from nnlo.optimize.pareto import pareto_front
from nnlo.optimize.space import Categorical, Space

Array: TypeAlias = NDArray[np.float64]

#: The median of the log-normal prior of each length scale. By their likelihood alone, few results often suggest that a
#: parameter has no effect, and the search then stops exploring it.
LENGTH_SCALE = 0.5

#: The noise variance from which the fit starts, where the costs have variance 1.
INITIAL_NOISE = 0.01

#: The weight of the sum beside the maximum in `scalarize`: the rho of Knowles 2006.
AUGMENTATION = 0.05

#: The share of choices that extend the front at one objective's end, and the weight of the other objectives then.
EXTREME_SHARE = 0.2
TIE_BREAKING_WEIGHT = 0.001

#: The least share of an objective's range that the front is taken to cover; it may be a single point.
MIN_EXTENT = 0.05

#: From how many draws of the objectives the mean and deviation of their scalarized cost are estimated.
DRAWS = 32


def fit_kernel(space: Space, units: Array, costs: Array) -> Any:
    """The most probable kernel: the sum of the signal's `k1` and the noise's `k2`."""
    from sklearn.gaussian_process import GaussianProcessRegressor
    from skopt import space as skopt
    from skopt.learning.gaussian_process.kernels import WhiteKernel
    from skopt.utils import cook_estimator

    features = _encode(space, units)
    axis = skopt.Categorical([0, 1]) if _has_only_choices(space) else skopt.Real(0, 1)
    kernel = cook_estimator("GP", space=[axis] * features.shape[1]).kernel + WhiteKernel(INITIAL_NOISE)
    process = GaussianProcessRegressor(kernel, optimizer=_maximize_posterior, normalize_y=True)
    return process.fit(features, costs).kernel_


def _maximize_posterior(
    negative_log_likelihood: Callable[[Array], tuple[float, Array]], initial: Array, bounds: Array
) -> tuple[Array, float]:
    """An optimizer for scikit-learn, over the logarithms of the amplitude, the length scales and the noise."""
    from scipy.optimize import minimize

    def deviation(theta: Array) -> Array:
        return np.pad(theta[1:-1] - np.log(LENGTH_SCALE), 1)

    def loss(theta: Array) -> tuple[float, Array]:
        value, gradient = negative_log_likelihood(theta)
        return value + np.square(deviation(theta)).sum() / 2, gradient + deviation(theta)

    result = minimize(loss, initial - deviation(initial), method="L-BFGS-B", jac=True, bounds=bounds)
    return result.x, result.fun


def _has_only_choices(space: Space) -> bool:
    """Whether the kernel is Hamming's, which only asks if coordinates are equal, instead of Matern's."""
    return all(isinstance(dimension, Categorical) for dimension in space.dimensions)


def _encode(space: Space, units: Array) -> Array:
    """The inputs of the kernel. Choices have no order, so for Matern's kernel three or more are one-hot vectors."""
    if _has_only_choices(space):
        return units
    columns = []
    for dimension, positions in zip(space.dimensions, units.T, strict=True):
        if isinstance(dimension, Categorical) and dimension.size > 2:
            columns.append(np.eye(dimension.size)[(positions * dimension.size).astype(int)])
        else:
            columns.append(positions)
    return np.column_stack(columns)


def draw_weights(costs: Array, rng: np.random.Generator) -> Array:
    """Weights with which `scalarize` is lowest where a random ray meets the front of `costs` (objectives, points).

    Uniform weights would aim mostly at the corners of a front of three objectives, and at the knee of one that covers
    little of the costs' range, [0, 1].
    """
    objectives = len(costs)
    extent = costs[:, pareto_front(costs.T)].max(axis=1)
    ray = np.sqrt(rng.dirichlet(np.ones(objectives))) * np.maximum(extent, MIN_EXTENT)
    if rng.random() < EXTREME_SHARE:
        return np.where(np.arange(objectives) == rng.integers(objectives), 1.0, TIE_BREAKING_WEIGHT)
    weights: Array = ray.min() / ray
    return weights


def scalarize(costs: Array, weights: Array) -> Array:
    """The augmented Chebyshev function of costs whose first axis is the objective."""
    weighted = (costs.T * weights).T
    scalar: Array = weighted.max(axis=0) + AUGMENTATION * weighted.sum(axis=0)
    return scalar


class Surrogate:
    """Predicts the scalarized cost from one process for each objective, so that no kernel depends on the weights.

    Args:
        kernels: The fitted kernel of each objective.
        units: The points with results.
        costs: Their costs (objectives, points).
        pending: The points of running trials, which count with the costs that the results predict there.
    """

    def __init__(
        self, space: Space, kernels: Sequence[Any], units: Array, costs: Array, pending: Array, weights: Array
    ) -> None:
        self._space = space
        self._weights = weights
        features = _encode(space, units)
        if len(pending):
            believed = [process.predict(_encode(space, pending)) for process in _condition(kernels, features, costs)]
            features = np.vstack([features, _encode(space, pending)])
            costs = np.hstack([costs, believed])
        self._processes = _condition(kernels, features, costs)
        self._lowest = scalarize(costs, weights).min()
        # Draws with a mean of exactly 0 and a deviation of exactly 1 make the prediction for one objective exact.
        draws = np.random.default_rng(0).standard_normal((len(weights), 1, DRAWS))
        self._draws = (draws - draws.mean(axis=2, keepdims=True)) / draws.std(axis=2, keepdims=True)

    def predict(self, units: Array, return_std: bool = True) -> tuple[Array, Array]:
        """The mean and standard deviation at each point, as scikit-optimize's acquisition functions ask for them."""
        features = _encode(self._space, units)
        means, deviations = np.stack([process.predict(features, return_std) for process in self._processes], axis=1)
        samples = scalarize(means[:, :, None] + deviations[:, :, None] * self._draws, self._weights)
        return samples.mean(axis=1), samples.std(axis=1)

    def expected_improvement(self, units: Array) -> Array:
        """By how much each point is expected to undercut the lowest cost, however little: there is no margin."""
        from skopt.acquisition import gaussian_ei

        improvement: Array = gaussian_ei(units, self, self._lowest, xi=0.0)
        return improvement


def _condition(kernels: Sequence[Any], features: Array, costs: Array) -> list[Any]:
    """For each objective, a process with a fixed kernel, whose predictions leave out the noise."""
    from sklearn.gaussian_process import GaussianProcessRegressor

    processes = []
    for kernel, row in zip(kernels, costs, strict=True):
        process = GaussianProcessRegressor(kernel.k1, alpha=kernel.k2.noise_level, optimizer=None, normalize_y=True)
        processes.append(process.fit(features, row))
    return processes
