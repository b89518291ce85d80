"""The paths of robots: splines through waypoints, or shortest paths between them that keep clear of walls."""

from __future__ import annotations

import math
from itertools import pairwise
from pathlib import Path

import networkx as nx
import numpy as np
from scipy import ndimage
from scipy.interpolate import CubicSpline

from nnlo.errors import DataError
from nnlo.io_errors import retry_io
from nnlo.lidar.floor_plan import SOLID, FloorPlan, Points

#: Larger plans are searched on every second, third, ... pixel, so that the grid has at most this many cells a side.
_GRID_CELLS = 128

_Cell = tuple[int, int]


def read_waypoints(path: Path, plan: FloorPlan) -> Points:
    """The waypoints in a .npy file of rows (x, y) from -1 to 1, scaled to the plan. Raises DataError."""
    fix = "save an array of two or more rows (x, y), each from -1 to 1, with numpy.save"
    try:
        array = np.asarray(retry_io(path, lambda: np.load(path)), dtype=np.float64)
    except (OSError, ValueError, EOFError, TypeError):
        raise DataError(f"{path}: is not an array of numbers: {fix}") from None
    if array.ndim != 2 or array.shape[1] != 2 or len(array) < 2 or not (np.abs(array) <= 1).all():
        raise DataError(f"{path}: holds no waypoints: {fix}")
    return np.asarray(array * plan.size / 2)


def spline_path(waypoints: Points, count: int) -> Points:
    """`count` places on the cubic spline through the waypoints, evenly spaced by their index."""
    return np.asarray(CubicSpline(np.arange(len(waypoints)), waypoints)(np.linspace(0, len(waypoints) - 1, count)))


def resample(path: Points, count: int) -> Points:
    """`count` places on a path of equally long steps, evenly spaced."""
    steps = np.linspace(0, len(path) - 1, count)
    return np.stack([np.interp(steps, np.arange(len(path)), path[:, axis]) for axis in range(2)], -1)


class Navigator:
    """Plans paths by A*, on a grid with four neighbours.

    Args:
        plan: The floor plan.
        clearance: The least distance of a path from the pixels of walls; at least the step of the grid.

    Raises:
        DataError: If no place is that far from the walls.
    """

    def __init__(self, plan: FloorPlan, clearance: float) -> None:
        self._plan = plan
        self._step = math.ceil(plan.size.max() / _GRID_CELLS)
        distances = ndimage.distance_transform_edt(plan.pixels < SOLID)[:: self._step, :: self._step]
        self._is_open = distances >= max(clearance, self._step)
        if not self._is_open.any():
            raise DataError(f"no place of the floor plan is {clearance:g} pixels from all walls: lower clearance")
        self._graph = nx.grid_2d_graph(*self._is_open.shape)
        self._graph.remove_nodes_from(map(tuple, np.argwhere(~self._is_open).tolist()))

    def path(self, waypoints: Points) -> Points:
        """A shortest path through the open cells nearest to the waypoints. Raises DataError if there is none."""
        open_cells = np.argwhere(self._is_open)
        wanted = self._plan.cells_of(waypoints) / self._step
        stops = [tuple(open_cells[np.linalg.norm(open_cells - cell, axis=1).argmin()].tolist()) for cell in wanted]
        cells = stops[:1]
        for number, (start, goal) in enumerate(pairwise(stops), 1):
            try:
                cells += nx.astar_path(self._graph, start, goal, _manhattan_distance)[1:]
            except nx.NetworkXNoPath:
                fix = "move one of them, or lower clearance"
                raise DataError(f"no path leads from waypoint {number} to the next: {fix}") from None
        return self._plan.points_of(np.array(cells) * self._step)

    def choose_tours(self, robots: int, stops: int, rng: np.random.Generator) -> list[Points]:
        """The waypoints of a closed tour for each robot, in a sector of its own of the largest connected area."""
        areas: list[set[_Cell]] = list(nx.connected_components(self._graph))
        largest = max(areas, key=len)
        area = self._plan.points_of(np.array(sorted(largest)) * self._step)
        chosen = [rng.choice(area)]
        distances = np.full(len(area), np.inf)
        while len(chosen) < robots * stops:  # each as far as possible from those before
            distances = np.minimum(distances, np.linalg.norm(area - chosen[-1], axis=1))
            chosen.append(area[distances.argmax()])
        tours = map(_sort_by_angle, np.split(_sort_by_angle(np.array(chosen)), robots))
        return [np.concatenate([tour, tour[:1]]) for tour in tours]


def _manhattan_distance(cell: _Cell, other: _Cell) -> int:
    return abs(cell[0] - other[0]) + abs(cell[1] - other[1])


def _sort_by_angle(points: Points) -> Points:
    x, y = (points - points.mean(0)).T
    return points[np.argsort(np.arctan2(y, x), kind="stable")]
