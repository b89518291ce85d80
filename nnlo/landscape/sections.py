"""The loss on lines and planes: around a point, between two points, and along the trajectories of trainings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from nnlo.errors import DataError
from nnlo.landscape.objective import Objective, Point, filter_direction, mix_points
from nnlo.landscape.options import LandscapeOptions

#: How far a plane reaches beyond the trajectories, as a share of their extent.
_MARGIN = 0.3
#: A principal component with less than this share of the variance is rounding noise.
_NO_VARIANCE = 1e-12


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
