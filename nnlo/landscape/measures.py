"""The measures of a minimum: how sharply the loss rises around it, and the loss on lines and planes.

The Hessian's spectrum and trace, and Keskar's sharpness, describe the rise. The lines and planes lie around a point,
between two points, or along the trajectories of trainings.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.linalg import eigh_tridiagonal
from torch import Tensor

from nnlo.errors import DataError
from nnlo.landscape.objective import Objective, Point, filter_direction, mix_points
from nnlo.landscape.options import LandscapeOptions

#: Lanczos' method has exhausted its space when a new vector is this short, relative to the matrix.
_BREAKDOWN = 1e-10
#: The relative error bound at which the search for just the largest eigenvalue ends.
_TOLERANCE = 1e-6
_DENSITY_POINTS = 401
#: The standard deviation of the Gaussians of the density, as a share of the spectrum's range.
_DENSITY_WIDTH = 0.01
#: How far a plane reaches beyond the trajectories, as a share of their extent.
_MARGIN = 0.3
#: A principal component with less than this share of the variance is rounding noise.
_NO_VARIANCE = 1e-12


class RitzValues(NamedTuple):
    """Estimates of eigenvalues in falling order, their weights in the spectral density, and bounds of their errors."""

    values: NDArray[np.float64]
    weights: NDArray[np.float64]
    errors: NDArray[np.float64]


async def lanczos(
    multiply: Callable[[Tensor], Awaitable[Tensor]], start: Tensor, steps: int, tolerance: float = 0.0
) -> RitzValues:
    """Lanczos' method with full re-orthogonalisation. A repeated eigenvalue is found once.

    Args:
        multiply: The product of a symmetric matrix with a vector.
        start: The first vector, float64 of shape (n,).
        steps: The most products.
        tolerance: Stops once the largest eigenvalue is known to this relative error.
    """
    basis = torch.empty(min(steps, len(start)), len(start), dtype=torch.float64, device="cpu")
    diagonal: list[float] = []
    lengths: list[float] = []
    vector = start / start.norm()
    for step in range(len(basis)):
        basis[step] = vector
        product = await multiply(vector)
        diagonal.append(float(vector @ product))
        for _ in range(2):
            product = product - (basis[: step + 1] @ product) @ basis[: step + 1]
        values, vectors = eigh_tridiagonal(np.array(diagonal), np.array(lengths))
        lengths.append(float(product.norm()))
        ritz = RitzValues(values[::-1], vectors[0, ::-1] ** 2, lengths[-1] * abs(vectors[-1, ::-1]))
        if lengths[-1] <= _BREAKDOWN * abs(values).max() or ritz.errors[0] < tolerance * ritz.values[0]:
            break
        vector = product / lengths[-1]
    return ritz


async def measure_spectrum(
    objective: Objective, point: Point, options: LandscapeOptions, generator: torch.Generator
) -> dict[str, Any]:
    """The ends of the Hessian's spectrum, and its density."""
    multiply = partial(objective.hessian_product, point)
    runs = [
        await lanczos(multiply, _draw_normal(objective, generator), options.lanczos_steps)
        for _ in range(options.lanczos_starts)
    ]
    return {
        "eigenvalues": runs[0].values[: options.eigenvalues].tolist(),
        "eigenvalue_errors": runs[0].errors[: options.eigenvalues].tolist(),
        "smallest_eigenvalue": float(runs[0].values[-1]),
        "density": _smooth_density(runs),
    }


def _smooth_density(runs: Sequence[RitzValues]) -> dict[str, Any]:
    """The Ritz values with their weights, and the mixture of Gaussians around them, whose integral is 1."""
    nodes = np.concatenate([run.values for run in runs])
    weights = np.concatenate([run.weights for run in runs]) / len(runs)
    width = _DENSITY_WIDTH * (np.ptp(nodes) or abs(nodes[0]) or 1.0)
    grid = np.linspace(nodes.min() - 5 * width, nodes.max() + 5 * width, _DENSITY_POINTS)
    density = np.exp(-0.5 * ((grid[:, None] - nodes) / width) ** 2) @ weights / (width * math.sqrt(2 * math.pi))
    return {"nodes": nodes.tolist(), "weights": weights.tolist(), "x": grid.tolist(), "density": density.tolist()}


async def measure_scaled(
    objective: Objective, point: Point, options: LandscapeOptions, generator: torch.Generator
) -> dict[str, Any]:
    """The largest eigenvalue of diag(w) H diag(w), which stays the same if layers are rescaled and the loss is not."""
    weights = objective.vector_of(point)

    async def multiply(vector: Tensor) -> Tensor:
        return weights * await objective.hessian_product(point, weights * vector)

    ritz = await lanczos(multiply, _draw_normal(objective, generator), options.lanczos_steps, _TOLERANCE)
    return {"scaled_eigenvalue": float(ritz.values[0])}


async def measure_trace(
    objective: Objective, point: Point, options: LandscapeOptions, generator: torch.Generator
) -> dict[str, Any]:
    """Hutchinson's estimate of the Hessian's trace, the mean of v H v over random signs v, and its standard error."""
    estimates = []
    for _ in range(options.probes):
        signs = _draw_normal(objective, generator).sign()
        estimates.append(float(signs @ await objective.hessian_product(point, signs)))
    error = np.std(estimates, ddof=1) / math.sqrt(options.probes)
    return {"trace": float(np.mean(estimates)), "trace_error": float(error)}


async def measure_sharpness(
    objective: Objective, point: Point, options: LandscapeOptions, generator: torch.Generator
) -> dict[str, Any]:
    """100 (max L(w + y) - L(w)) / (1 + |L(w)|) for |y_i| <= epsilon (|w_i| + 1); Keskar et al., arXiv:1609.04836.

    The result is a lower bound. The ascent starts at random, since a minimum has no gradient to follow. It jumps to the
    corner of the box that the gradient points at, and halves its step whenever that gains nothing.
    """
    bounds = options.epsilon * (objective.vector_of(point).abs() + 1)
    centre, _ = await objective.gradient(point)
    position = 2 * torch.rand(objective.size, dtype=torch.float64, generator=generator, device="cpu") - 1
    highest, slope = await objective.gradient(objective.move(point, bounds * position))
    step = 2.0
    for _ in range(options.ascent_steps):
        candidate = (position + step * slope.sign()).clamp(-1, 1)
        value, gradient = await objective.gradient(objective.move(point, bounds * candidate))
        if value > highest:
            position = candidate
            highest = value
            slope = gradient
        else:
            step /= 2
    return {"sharpness": 100 * (max(highest, centre) - centre) / (1 + abs(centre))}


def _draw_normal(objective: Objective, generator: torch.Generator) -> Tensor:
    return torch.randn(objective.size, dtype=torch.float64, generator=generator, device="cpu")


class Trajectory(NamedTuple):
    """The snapshots of one training in their order, and the epoch of each."""

    name: str
    epochs: Sequence[float]
    points: Sequence[Point]


async def measure_slice(
    objective: Objective, point: Point, options: LandscapeOptions, generator: torch.Generator
) -> dict[str, Any]:
    """The loss along a filter-normalised random direction."""
    direction = filter_direction(objective.module, point, objective.names, generator)
    x = _around_zero(options.radius, options.points)
    losses = await objective.losses(len(x), lambda index: objective.move(point, x[index] * direction))
    return {"slice": {"x": x, "loss": losses}}


async def measure_surface(
    objective: Objective, point: Point, options: LandscapeOptions, generator: torch.Generator
) -> dict[str, Any]:
    """The loss on the plane of two filter-normalised random directions."""
    first, second = (filter_direction(objective.module, point, objective.names, generator) for _ in range(2))
    axis = _around_zero(options.radius, options.grid)
    return {"surface": await _scan(objective, axis, axis, lambda x, y: objective.move(point, x * first + y * second))}


async def measure_path(objective: Objective, start: Point, end: Point, options: LandscapeOptions) -> dict[str, Any]:
    """The loss on the line through two points, from -0.5 to 1.5, with BatchNorm's statistics interpolated too.

    The barrier is the most by which the loss between them exceeds the straight line between their losses.
    """
    intervals = options.points - 1
    t = [step / intervals for step in range(-intervals // 2, 3 * intervals // 2 + 1)]
    losses = await objective.losses(len(t), lambda index: mix_points([start, end], [1 - t[index], t[index]]))
    between = np.array(losses[t.index(0) : t.index(1) + 1])
    barrier = np.max(between - np.linspace(between[0], between[-1], len(between)))
    distance = torch.dist(objective.vector_of(start), objective.vector_of(end))
    return {"t": t, "loss": losses, "barrier": float(barrier), "distance": float(distance)}


async def measure_plane(
    objective: Objective, trajectories: Sequence[Trajectory], options: LandscapeOptions
) -> dict[str, Any]:
    """The loss on the plane of the snapshots' first two principal components, their places on it, and their losses.

    A point of the plane is a mixture of the snapshots, so that BatchNorm's statistics follow the weights.

    Raises:
        DataError: If the snapshots are not finite, or lie on one line.
    """
    points = [point for trajectory in trajectories for point in trajectory.points]
    coordinates, explained = _principal_components(torch.stack([objective.vector_of(point) for point in points]))
    mean_shares = torch.full((len(points),), 1 / len(points), dtype=torch.float64, device="cpu")
    unit_shares = (coordinates / coordinates.square().sum(0)).T
    corners = [mix_points(points, shares.tolist()) for shares in (mean_shares, *(mean_shares + unit_shares))]
    x_axis, y_axis = (_covering(values, options.grid) for values in coordinates.T)
    plane = await _scan(objective, x_axis, y_axis, lambda x, y: mix_points(corners, [1 - x - y, x, y]))
    paths = []
    parts = torch.split(coordinates, [len(trajectory.points) for trajectory in trajectories])
    for (name, epochs, snapshots), part in zip(trajectories, parts, strict=True):
        losses = await objective.losses(len(snapshots), snapshots.__getitem__)
        x, y = part.T.tolist()
        paths.append({"name": name, "epoch": list(epochs), "x": x, "y": y, "loss": losses})
    return {**plane, "explained_variance": explained, "trajectories": paths}


def _principal_components(vectors: Tensor) -> tuple[Tensor, list[float]]:
    """The first two coordinates of each row of `vectors`, which is overwritten, and their shares of the variance."""
    if not vectors.isfinite().all():
        raise DataError("--snapshots: some have inf or nan, so that training diverged: remove those files")
    vectors -= vectors.mean(0)
    variances, mixtures = (result.flip(-1) for result in torch.linalg.eigh(vectors @ vectors.T))
    if len(vectors) < 3 or variances[1] <= _NO_VARIANCE * variances[0]:
        raise DataError(f"the {len(vectors)} snapshots span no plane: train longer, or raise --snapshots-per-epoch")
    coordinates = mixtures[:, :2] * variances[:2].sqrt()
    coordinates *= torch.where(coordinates[0] > 0, -1, 1)  # so that all ranks agree, and training runs to the right
    return coordinates, (variances[:2] / variances.sum()).tolist()


async def _scan(
    objective: Objective, x_axis: list[float], y_axis: list[float], point_at: Callable[[float, float], Point]
) -> dict[str, Any]:
    """The loss on a grid, with a row for each y."""
    places = [(x, y) for y, x in product(y_axis, x_axis)]
    losses = await objective.losses(len(places), lambda index: point_at(*places[index]))
    return {"x": x_axis, "y": y_axis, "loss": np.reshape(losses, (len(y_axis), len(x_axis))).tolist()}


def _around_zero(radius: float, count: int) -> list[float]:
    half = count // 2
    return [radius * step / half for step in range(-half, half + 1)]


def _covering(values: Tensor, count: int) -> list[float]:
    margin = _MARGIN * (values.max() - values.min())
    steps = torch.linspace(values.min() - margin, values.max() + margin, count, dtype=torch.float64, device="cpu")
    return steps.tolist()
