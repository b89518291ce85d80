"""A survey: the scans that several robots take of one plan, and where they are in each round of a training.

A robot's path is a spline through waypoints, or a shortest path between waypoints that keeps clear of walls.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path

import networkx as nx
import numpy as np
import torch
from numpy.typing import NDArray
from scipy import ndimage
from scipy.interpolate import CubicSpline
from scipy.spatial.distance import cdist
from torch.utils.data import TensorDataset

from nnlo.data.base import Data
from nnlo.data.datasets.loader import count_epoch
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.index import SampleIndex
from nnlo.data.partition import Classes, DataSplit, SampleSubset
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import retry_io
from nnlo.lidar.floor_plan import SOLID, FloorPlan, Points
from nnlo.lidar.scans import Lidar, Scans
from nnlo.options import option
from nnlo.training.job import Job
from nnlo.training.plan.job_plan import JobPlan

ROUTES = ("spline", "astar", "random")
DEFAULT_ROBOTS = 4
#: Larger plans are searched on every second, third, ... pixel, so that the grid has at most this many cells a side.
_GRID_CELLS = 128

_Cell = tuple[int, int]


@dataclass(frozen=True, kw_only=True)
class LidarOptions(Lidar):
    """The plan, the robots and their lidar."""

    plan: Path | None = option(None, help="a picture of the floor plan, with white walls (default a generated plan)")
    width: int = option(160, help="pixels of a generated plan from left to right", at_least=16)
    height: int = option(120, help="pixels of a generated plan from top to bottom", at_least=16)
    rooms: int = option(6, help="rooms of a generated plan", at_least=1)
    border: int = option(0, help="width of a wall to paint around the plan, in pixels", at_least=0)
    seed: int = option(0, help="seed for the plan, the waypoints and the places of validation", at_least=0)
    robots: int | None = option(None, help="number of robots (default one per file of waypoints, or 4)", at_least=1)
    waypoints: Path | None = option(None, help="a folder with a .npy file for each robot (default generated waypoints)")
    stops: int = option(8, help="waypoints to choose for each robot", at_least=2)
    route: str | None = option(
        None, help="how to get from waypoint to waypoint (default spline for files, else astar)", choices=lambda: ROUTES
    )
    clearance: float = option(3.0, help="pixels that astar keeps from walls", at_least=0)
    scans: int = option(200, help="scans of each robot, on the routes astar and random", at_least=1)
    scans_per_waypoint: int = option(30, help="scans from one waypoint to the next, on a spline", at_least=1)
    window: int | None = option(None, help="learn online, from this many recent scans (default all)", at_least=1)
    validation_scans: int = option(100, help="scans at random places to validate on", at_least=1)

    def check(self) -> None:
        if self.plan is not None and not self.plan.is_file():
            raise OptionsError(f"plan: {self.plan} is not there: name a picture, or drop plan for a generated plan")
        if self.route == "spline" and self.waypoints is None:
            raise OptionsError("route: spline needs files of waypoints: name their folder, or use astar")
        if self.route == "random" and self.waypoints is not None:
            raise OptionsError("route: random reads no waypoints: drop one of them")
        if self.waypoints is not None and len(self.waypoint_files) < (self.robots or 1):
            found = f"{self.waypoints} has {len(self.waypoint_files)} .npy files"
            raise OptionsError(f"waypoints: {found}: name a folder with one file for each robot")

    @property
    def waypoint_files(self) -> list[Path]:
        """The file of each robot, in the order of their names."""
        return sorted(self.waypoints.glob("*.npy"))[: self.robots] if self.waypoints else []

    @property
    def robot_count(self) -> int:
        """`robots`, or its default."""
        return self.robots or len(self.waypoint_files) or DEFAULT_ROBOTS


class Survey:
    """Simulates all scans.

    Attributes:
        options: As given.
        plan: The floor plan.
        robots: The scans of each robot, in the order of its path.
        train: The samples of all robots, one after another.
        validation: The samples of scans at random places.

    Raises:
        OptionsError, DataError: If the plan or a path cannot be made.
    """

    def __init__(self, options: LidarOptions) -> None:
        self.options = options
        if options.plan is None:
            self.plan = FloorPlan.generate(options.width, options.height, options.rooms, options.seed, options.border)
        else:
            self.plan = FloorPlan.read(options.plan, options.border)
        places = self.plan.random_places(options.validation_scans, np.random.default_rng([options.seed, 1]))
        self.validation = TensorDataset(*options.scan(self.plan, places).tensors)
        self.robots = list(self._scan_routes(np.random.default_rng([options.seed, 2])))
        self.train = TensorDataset(*map(torch.cat, zip(*(scans.tensors for scans in self.robots), strict=True)))

    def _scan_routes(self, rng: np.random.Generator) -> Iterator[Scans]:
        options = self.options
        robots = options.robot_count
        if options.route == "random":
            yield from (options.scan(self.plan, self.plan.random_places(options.scans, rng)) for _ in range(robots))
            return
        files = options.waypoint_files
        tours = [_read_waypoints(file, self.plan) for file in files]
        navigator = Navigator(self.plan, options.clearance) if options.route == "astar" or not files else None
        if navigator and not files:
            tours = navigator.choose_tours(robots, options.stops, rng)
        for number, tour in enumerate(tours):
            name = files[number] if files else f"robot {number + 1}"
            try:
                if navigator:
                    places = _resample(navigator.path(tour), options.scans)
                else:
                    places = spline_path(tour, options.scans_per_waypoint * (len(tour) - 1))
                yield options.scan(self.plan, places)
            except DataError as error:
                fix = "" if navigator else ": move the waypoints, or have paths planned with route: astar"
                raise DataError(f"{name}: {error}{fix}") from None

    def window_starts(self, robot: int) -> NDArray[np.int64]:
        """The first sample of each of a robot's windows, among its own."""
        starts = self.robots[robot].starts
        return starts[:: self.options.window or len(starts)]

    def assign(self, job: Job) -> Job:
        """A job on `train` in which each worker is a robot, and goes through its own scans, window by window.

        A single worker learns from all scans at once instead. Raises OptionsError for other numbers of workers.
        """
        workers = job.topology.workers
        if workers == 1 < len(self.robots):
            return job
        if workers != len(self.robots):
            fix = f"give {len(self.robots)} workers, or 1 for a central learner"
            raise OptionsError(f"{workers} workers are not the {len(self.robots)} robots: {fix}")
        if self.options.window and job.data.is_full_batch:
            raise OptionsError(
                "batch: all takes all scans in each step, and window only recent scans: drop one of them"
            )
        assert isinstance(job.data, DatasetData)
        bounds = np.cumsum([0, *map(len, self.robots)]).tolist()
        job.data.block_starts = np.concatenate([bounds[robot] + self.window_starts(robot) for robot in range(workers)])
        return replace(job, data_split=_RobotSplit("robot", bounds=tuple(bounds)))


@dataclass(frozen=True)
class _RobotSplit(DataSplit):
    """Gives each worker the samples between two `bounds`."""

    bounds: tuple[int, ...] = field(kw_only=True)

    def parts(
        self, data: Data, index: SampleIndex, workers: int, seed: int, classes: Classes | None = None
    ) -> list[SampleIndex]:
        return [SampleSubset.within(index, [[span]]) for span in pairwise(self.bounds)]


class Drive:
    """Where the robots are during a training: each stands at the last scan of the window that it learns from.

    Args:
        survey: The robots.
        job: The training, for the samples that a robot takes in a round.
    """

    def __init__(self, survey: Survey, job: JobPlan) -> None:
        assert isinstance(job.data, DatasetData)
        self._survey = survey
        self._batch = job.data.batch_size
        self._round_batches = job.algorithm.sync_every
        self._lap_batches = [count_epoch(job.data, len(scans))[0] for scans in survey.robots]

    def positions(self, round_number: int) -> Points:
        """The place of each robot when that round begins, shape (robots, 2)."""
        places = []
        for robot, scans in enumerate(self._survey.robots):
            sample = round_number * self._round_batches % self._lap_batches[robot] * self._batch
            windows = np.searchsorted(self._survey.window_starts(robot), sample, side="right")
            places.append(scans.places[: windows * (self._survey.options.window or len(scans.places))][-1])
        return np.array(places)

    def links(self, radio_range: float, round_number: int) -> NDArray[np.bool_]:
        """The adjacency matrix of the robots that are at most `radio_range` pixels apart in that round."""
        places = self.positions(round_number)
        return np.asarray((cdist(places, places) <= radio_range) & ~np.eye(len(places), dtype=bool))


def _read_waypoints(path: Path, plan: FloorPlan) -> Points:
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


def _resample(path: Points, count: int) -> Points:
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
