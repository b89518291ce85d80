"""How sharply the loss rises around a point: the Hessian's spectrum and trace, and Keskar's sharpness."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.linalg import eigh_tridiagonal
from torch import Tensor

from nnlo.landscape.objective import Objective, Point
from nnlo.landscape.options import LandscapeOptions

#: Lanczos' method has exhausted its space when a new vector is this short, relative to the matrix.
_BREAKDOWN = 1e-10
#: The relative error bound at which the search for just the largest eigenvalue ends.
_TOLERANCE = 1e-6
_DENSITY_POINTS = 401
#: The standard deviation of the Gaussians of the density, as a share of the spectrum's range.
_DENSITY_WIDTH = 0.01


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
