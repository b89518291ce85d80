"""Floor plans, from a picture or generated: the density of walls at any point."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray
from scipy import ndimage

from nnlo.errors import DataError, OptionsError, describe_error
from nnlo.io_errors import retry_io
from nnlo.reporting.plots.style import has_matplotlib

#: Points (x, y) in pixels from the centre of the plan, shape (..., 2); y grows with the row.
Points: TypeAlias = NDArray[np.float64]

#: A density from this on is a wall.
SOLID = 0.5
#: The thickness of generated walls, as a share of the plan's longer side; and the width of a door, in thicknesses.
_WALL_SHARE = 1 / 40
_DOOR_WALLS = 3


class _Room(NamedTuple):
    """The pixels [start, stop) of a room, each as (row, column)."""

    start: tuple[int, int]
    stop: tuple[int, int]

    @property
    def sides(self) -> tuple[int, int]:
        return self.stop[0] - self.start[0], self.stop[1] - self.start[1]


class FloorPlan:
    """The density of walls, as a bicubic spline through the pixels; the edges' values extend beyond the plan.

    Args:
        pixels: Shape (rows, columns), from 0 for free space to 1 for a wall.
        border: The width of a wall to paint around the plan, in pixels.
    """

    def __init__(self, pixels: NDArray[Any], border: int = 0) -> None:
        self.pixels = np.array(pixels, dtype=np.float64)
        if border:
            inside = np.zeros(self.pixels.shape, dtype=bool)
            inside[border:-border, border:-border] = True
            self.pixels[~inside] = 1.0
        #: The width and the height.
        self.size = np.array(self.pixels.shape[::-1], dtype=np.float64)
        self._spline = ndimage.spline_filter(self.pixels, mode="mirror")

    @classmethod
    def read(cls, path: Path, border: int = 0) -> FloorPlan:
        """The plan in a picture whose walls are white. Raises DataError, or OptionsError without matplotlib."""
        if not has_matplotlib():
            raise OptionsError(f"{path}: reading a floor plan needs matplotlib: pip install matplotlib")
        from matplotlib.image import imread

        try:
            picture = retry_io(path, lambda: imread(path))
        except (OSError, SyntaxError, ValueError) as error:
            raise DataError(
                f"{path}: is not a picture ({describe_error(error)}): give a PNG with white walls"
            ) from None
        grey = picture / (np.iinfo(picture.dtype).max if picture.dtype.kind in "iu" else 1)
        return cls(grey[..., :3].mean(-1) if grey.ndim == 3 else grey, border)

    @classmethod
    def generate(cls, width: int = 160, height: int = 120, rooms: int = 6, seed: int = 0, border: int = 0) -> FloorPlan:
        """A building of rectangular rooms, all connected by doors. Raises OptionsError if they do not fit."""
        rng = np.random.default_rng(seed)
        wall = max(2, round(_WALL_SHARE * max(width, height)))
        door = _DOOR_WALLS * wall
        outer = max(wall, border)
        found = [_Room((outer, outer), (height - outer, width - outer))]
        while len(found) < rooms and min(min(room.sides) for room in found) >= door:
            largest = max(found, key=lambda room: room.sides[0] * room.sides[1])
            found.remove(largest)
            found += _divide(largest, wall, rng)
        if min(min(room.sides) for room in found) < door:
            raise OptionsError(f"{rooms} rooms with doors do not fit into {width} by {height} pixels: lower rooms")
        pixels = np.ones((height, width))
        for room in [*found, *_place_doors(found, wall, door, rng)]:
            pixels[room.start[0] : room.stop[0], room.start[1] : room.stop[1]] = 0.0
        return cls(pixels)

    def density(self, points: Points) -> NDArray[np.float64]:
        """The density at these points, shape (...); next to walls, the spline leaves the range from 0 to 1."""
        cells = np.moveaxis(self.cells_of(points), -1, 0)
        return np.asarray(ndimage.map_coordinates(self._spline, cells, mode="mirror", prefilter=False))

    def cells_of(self, points: Points) -> NDArray[np.float64]:
        """The row and column of each point, with fractions; the pixels are spread evenly over the size."""
        return np.asarray((np.clip(points / self.size + 0.5, 0, 1) * (self.size - 1))[..., ::-1])

    def points_of(self, cells: NDArray[Any]) -> Points:
        """The point of each (row, column)."""
        return np.asarray((cells[..., ::-1] / (self.size - 1) - 0.5) * self.size)

    def mesh(self, step: int) -> Points:
        """The points of every `step`-th pixel, shape (rows, columns, 2)."""
        rows, columns = self.pixels.shape
        return self.points_of(np.moveaxis(np.mgrid[:rows:step, :columns:step], 0, -1))

    def random_places(self, count: int, rng: np.random.Generator) -> Points:
        """The points of random free pixels. Raises DataError if there is none."""
        free = np.argwhere(self.pixels < SOLID - 1e-6)
        if not len(free):
            raise DataError("the floor plan has no free pixel: walls must be white and floors black, within the border")
        return self.points_of(rng.choice(free, count))


def _divide(room: _Room, wall: int, rng: np.random.Generator) -> list[_Room]:
    """The two rooms that a wall across the longer side makes."""
    axis = int(np.argmax(room.sides))
    cut = room.start[axis] + round(rng.uniform(0.35, 0.65) * (room.sides[axis] - wall))
    return [
        _Room(room.start, _with(room.stop, axis, cut)),
        _Room(_with(room.start, axis, cut + wall), room.stop),
    ]


def _place_doors(rooms: list[_Room], wall: int, door: int, rng: np.random.Generator) -> Iterator[_Room]:
    """Yield a door for any two rooms that share enough of a wall, as the first two along each dividing wall do."""
    for first, second in permutations(rooms, 2):
        for axis, along in ((0, 1), (1, 0)):
            low = max(first.start[along], second.start[along])
            high = min(first.stop[along], second.stop[along]) - door
            if first.stop[axis] + wall == second.start[axis] and low <= high:
                place = int(rng.integers(low, high + 1))
                yield _Room(_with(first.stop, along, place), _with(second.start, along, place + door))


def _with(cell: tuple[int, int], axis: int, value: int) -> tuple[int, int]:
    return (cell[0], value) if axis else (value, cell[1])
