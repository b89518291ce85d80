"""HDF5's selections as indices along each axis, and which cells of two selections correspond."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
from h5py import h5s
from numpy.typing import NDArray

Indices: TypeAlias = NDArray[np.int64]
#: Ascending indices for each axis. They stand for all their combinations, as with `np.ix_`.
Grid: TypeAlias = Sequence[Indices]
Shape: TypeAlias = tuple[int, ...]


class Runs:
    """The indices along one axis that lie in the intervals [start, stop), which ascend and do not overlap."""

    def __init__(self, starts: Any, stops: Any) -> None:
        self.starts = np.array(starts, np.int64, ndmin=1)
        self.stops = np.array(stops, np.int64, ndmin=1)
        self._ends = np.cumsum(self.stops - self.starts)

    @classmethod
    def of_hyperslab(cls, start: int, stride: int, count: int, block: int, length: int) -> Runs:
        """One axis of a regular hyperslab. An unlimited axis ends at `length`."""
        stop = max(start, length) if h5s.UNLIMITED in (count, block) else start + (count - 1) * stride + block
        if count == 1 or stride == block:
            return cls(start, stop)
        starts = np.arange(start, stop, stride)
        return cls(starts, np.minimum(starts + block, stop))

    def __len__(self) -> int:
        return int(self._ends[-1]) if len(self._ends) else 0

    def indices_at(self, positions: Indices) -> Indices:
        """The index at each of these positions, which count the selected indices from 0."""
        run = self._ends.searchsorted(positions, side="right")
        return np.asarray(self.stops[run] - self._ends[run] + positions)

    def overlaps(self, other: Runs) -> bool:
        """Whether both have an index in common."""
        return bool(np.any(self.stops.searchsorted(other.starts, side="right") < self.starts.searchsorted(other.stops)))

    def find(self, indices: Indices) -> tuple[Indices, Indices]:
        """Which of these ascending indices are selected, and their positions."""
        first, stop = indices.searchsorted((self.starts[0], self.stops[-1]))
        if len(self.starts) < stop - first:  # so that interleaved sources do not each go through all indices
            found = Runs(indices.searchsorted(self.starts), indices.searchsorted(self.stops))
            places = found.indices_at(np.arange(len(found)))
        else:
            places = np.arange(first, stop)
        run = self.stops.searchsorted(indices[places], side="right")
        is_selected = self.starts[run] <= indices[places]
        positions = indices[places] - self.stops[run] + self._ends[run]
        return places[is_selected], positions[is_selected]


@dataclass(frozen=True)
class Region:
    """The cells that a selection has in a dataset.

    Attributes:
        axes: The selected indices along each axis.
        mask: Which of their combinations are selected; None if all are.
    """

    axes: Sequence[Runs]
    mask: NDArray[np.bool_] | None = None

    @classmethod
    def of(cls, space: Any, shape: Shape) -> Region:
        """The selection of a dataspace in a dataset of this shape."""
        if space.get_select_type() != h5s.SEL_HYPERSLABS:
            is_all = space.get_select_type() == h5s.SEL_ALL
            return cls([Runs(0, length if is_all else 0) for length in shape])
        if space.is_regular_hyperslab():
            return cls(list(map(Runs.of_hyperslab, *space.get_regular_hyperslab(), shape)))
        blocks = space.get_select_hyper_blocklist().tolist()
        grids = [[np.arange(first, last + 1) for first, last in zip(*block, strict=True)] for block in blocks]
        hull = [np.unique(np.concatenate(indices)) for indices in zip(*grids, strict=True)]
        region = cls([Runs(indices, indices + 1) for indices in hull])
        if region.size == space.get_select_npoints():
            return region
        mask = np.zeros(region.shape, np.bool_)
        for grid in grids:
            mask[np.ix_(*map(np.searchsorted, hull, grid))] = True
        return cls(region.axes, mask)

    @property
    def shape(self) -> Shape:
        return tuple(map(len, self.axes))

    @property
    def size(self) -> int:
        return math.prod(self.shape) if self.mask is None else int(self.mask.sum())

    def match(self, positions: Grid, other: Region) -> list[Indices]:
        """The positions in `other` of the cells at these positions. HDF5 pairs the cells in row-major order.

        Returns:
            An array for each axis of `other`. They broadcast to the shape of the grid, and are not that large
            themselves unless a region has a mask.
        """
        mesh = np.ix_(*positions)
        if self.mask is not None or other.mask is not None:
            cells = np.ravel_multi_index(mesh, self.shape)
            if self.mask is not None:
                cells = np.maximum(self.mask.cumsum()[cells] - 1, 0)
            if other.mask is not None:
                cells = np.flatnonzero(other.mask)[cells]
            return list(np.unravel_index(cells, other.shape))
        matches = []
        for other_length, other_stride in _list_strides(other.shape):
            cells = np.zeros((1,) * len(mesh), np.int64)
            for along, (length, stride) in zip(mesh, _list_strides(self.shape), strict=True):
                is_outer = stride % (other_stride * other_length) == 0
                is_inner = other_stride % (stride * length) == 0
                if not (is_outer or is_inner):
                    cells = cells + along * stride
            matches.append(cells // other_stride % other_length)
        return matches


def _list_strides(shape: Shape) -> list[tuple[int, int]]:
    """The length and the stride of each axis."""
    return [(length, math.prod(shape[axis + 1 :])) for axis, length in enumerate(shape)]


def find_unlimited_axis(space: Any) -> int | None:
    """The axis along which a selection grows with its dataset; None if it has a fixed size."""
    if space.get_select_type() != h5s.SEL_HYPERSLABS or not space.is_regular_hyperslab():
        return None
    sizes = zip(*space.get_regular_hyperslab(), strict=True)
    return next((axis for axis, numbers in enumerate(sizes) if h5s.UNLIMITED in numbers), None)


def as_index(grid: Grid) -> tuple[Any, ...]:
    """Like `np.ix_` for a grid that is not empty, but with slices where it can, which numpy copies much faster."""
    slices = [slice(indices[0], indices[-1] + 1) for indices in grid]
    with_gaps = [axis for axis, indices in enumerate(grid) if indices[-1] - indices[0] >= len(indices)]
    if len(with_gaps) > 1:
        return np.ix_(*grid)
    return tuple(grid[axis] if axis in with_gaps else slices[axis] for axis in range(len(grid)))
