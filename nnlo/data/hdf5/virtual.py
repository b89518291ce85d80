"""Reads a virtual dataset from its sources. HDF5 itself returns the fill value for a source that it fails to open."""

from __future__ import annotations

import math
from itertools import pairwise, product
from typing import Any

import h5py
import numpy as np
from h5py import h5s, h5t
from numpy.typing import NDArray

from nnlo.data.hdf5.booleans import has_pytables_booleans
from nnlo.data.hdf5.files import find_source_file, guard_shared_buffer
from nnlo.data.hdf5.regions import Grid, Indices, Runs, Shape, as_index
from nnlo.data.hdf5.sources import MappedSource, list_sources, open_source
from nnlo.data.hdf5.unwritten import has_own_fill

#: A selection with more runs than this is read in halves, since HDF5 takes quadratic time to build it.
_MOST_RUNS = 256
#: Contiguous rows of up to this many bytes are read whole, so many at a time: each part would cost a system call.
_SHORT_ROW_BYTES = 4096
_SHORT_ROWS_AT_ONCE = 2048


class VirtualDataset:
    """A virtual dataset whose sources are open only while they are read.

    Raises:
        OSError: If the dataset grows with its sources, and HDF5 has missed one when it worked out the shape.
    """

    def __init__(self, dataset: h5py.Dataset) -> None:
        self._dataset = dataset
        self._shape: Shape = dataset.shape
        self._sources = list_sources(dataset)
        self._fill = dataset.fillvalue if has_own_fill(dataset) else None
        bounds = [[(runs.starts[0], runs.stops[-1]) for runs in source.target.axes] for source in self._sources]
        self._bounds = np.array(bounds, np.int64).reshape(len(bounds), len(self._shape), 2)

    def take(self, rows: Indices, axis: int = 0) -> NDArray[Any]:
        """Like `np.take`. Raises DataError or OSError if a source of these rows cannot be read."""
        distinct, places = np.unique(rows, return_inverse=True)
        values = self._read([distinct if i == axis else np.arange(length) for i, length in enumerate(self._shape)])
        return values if np.array_equal(distinct, rows) else values.take(places, axis)

    def list_files(self, start: int, stop: int, axis: int) -> list[str]:
        """List the paths of the sources that may have some of the rows [start, stop) along `axis`."""
        starts, stops = self._bounds[:, axis].T
        names = {self._sources[number].file for number in np.flatnonzero((starts < stop) & (start < stops))}
        return [path for name in names if (path := find_source_file(self._dataset, name))]

    def _read(self, grid: Grid) -> NDArray[Any]:
        values = self._make_filled(grid)
        is_touched = np.ones(len(self._sources), np.bool_)
        for axis, indices in enumerate(grid):
            first, stop = indices.searchsorted(self._bounds[:, axis].T)
            is_touched &= first < stop
        for number in np.flatnonzero(is_touched):
            source = self._sources[number]
            places, positions = zip(*map(Runs.find, source.target.axes, grid), strict=True)
            if not all(map(len, places)):
                continue
            part = self._read_source(source, positions)
            if source.target.mask is not None:
                is_other = ~source.target.mask[np.ix_(*positions)]
                part[is_other] = values[as_index(places)][is_other]
            values[as_index(places)] = part
        return values

    def _make_filled(self, grid: Grid) -> NDArray[Any]:
        values = np.zeros(tuple(map(len, grid)), self._dataset.dtype)
        if self._fill is not None:
            values[...] = self._fill
        return values

    def _read_source(self, source: MappedSource, positions: Grid) -> NDArray[Any]:
        """The values at these positions of the source's target."""
        with open_source(self._dataset, source.file, source.name) as dataset:
            region = source.find_cells(self._dataset, dataset)
            matches = source.target.match(positions, region)
            distinct = [np.unique(along) for along in matches]
            values = self._read_padded(dataset, list(map(Runs.indices_at, region.axes, distinct)))
        shape = tuple(map(len, positions))
        if source.target.mask is not None or math.prod(map(len, distinct)) != math.prod(shape):
            values = values[tuple(map(np.searchsorted, distinct, matches))]
        return values.reshape(shape + self._dataset.dtype.shape)

    def _read_padded(self, dataset: h5py.Dataset, grid: Grid) -> NDArray[Any]:
        """Cells of a source, with the fill value where it has yet to grow."""
        inside = [indices[indices < length] for indices, length in zip(grid, dataset.shape, strict=True)]
        if list(map(len, inside)) != list(map(len, grid)):
            values = self._make_filled(grid)
            if all(map(len, inside)):
                values[tuple(slice(len(indices)) for indices in inside)] = self._read_padded(dataset, inside)
            return values
        if dataset.is_virtual:
            return VirtualDataset(dataset)._read(grid)
        with guard_shared_buffer(dataset):
            return _read_stored(dataset, grid, self._dataset.dtype)


def _read_stored(dataset: h5py.Dataset, grid: Grid, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Cells of a dataset that is not virtual. HDF5 converts them to `dtype`: fields and enums by their names."""
    has_short_rows = not dataset.chunks and math.prod(dataset.shape[1:]) * dtype.itemsize <= _SHORT_ROW_BYTES
    if has_short_rows and tuple(map(len, grid[1:])) != dataset.shape[1:]:
        whole_row = [np.arange(length) for length in dataset.shape[1:]]
        pieces = np.array_split(grid[0], -(-len(grid[0]) // _SHORT_ROWS_AT_ONCE))
        columns: tuple[Any, ...] = (slice(None), *np.ix_(*grid[1:]))
        return np.concatenate([_read_stored(dataset, [rows, *whole_row], dtype)[columns] for rows in pieces])
    hyperslabs = list(map(_list_hyperslabs, grid))
    if math.prod(map(len, hyperslabs)) > _MOST_RUNS:
        axis = int(np.argmax(list(map(len, hyperslabs))))
        halves = [[*grid[:axis], half, *grid[axis + 1 :]] for half in np.array_split(grid[axis], 2)]
        return np.concatenate([_read_stored(dataset, half, dtype) for half in halves], axis)
    space = dataset.id.get_space()
    if grid:
        space.select_none()
        for hyperslab in product(*hyperslabs):
            space.select_hyperslab(*zip(*hyperslab, strict=True), op=h5s.SELECT_OR)
    shape = tuple(map(len, grid))
    values = np.zeros(shape, dtype)
    if dtype == dataset.dtype and has_pytables_booleans(dataset):
        memory_type = dataset.id.get_type()
    else:
        memory_type = h5t.py_create(dtype, logical=not dtype.hasobject)
    dataset.id.read(h5s.create_simple(shape), space, values, memory_type)
    return values


def _list_hyperslabs(indices: Indices) -> list[tuple[int, int, int]]:
    """Ascending indices as runs of (start, count, stride)."""
    steps = np.diff(indices)
    stride = int(steps.min()) if len(steps) else 1
    edges = [0, *(np.flatnonzero(steps != stride) + 1).tolist(), len(indices)]
    return [(int(indices[first]), stop - first, stride) for first, stop in pairwise(edges)]
