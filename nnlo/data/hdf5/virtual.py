"""Reads a virtual dataset from its sources. HDF5 itself returns the fill value for a source that it fails to open."""

from __future__ import annotations

import errno
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count, pairwise, product
from typing import Any

import h5py
import numpy as np
from h5py import h5s, h5t
from numpy.typing import NDArray

from nnlo.data.hdf5.files import find_member, find_source_file, guard_shared_buffer, is_pattern, open_file
from nnlo.data.hdf5.regions import Grid, Indices, Region, Runs, Shape, as_index, find_unlimited_axis
from nnlo.errors import DataError

#: A selection with more runs than this is read in halves, since HDF5 takes quadratic time to build it.
_MOST_RUNS = 256
#: Contiguous rows of up to this many bytes are read whole, so many at a time: each part would cost a system call.
_SHORT_ROW_BYTES = 4096
_SHORT_ROWS_AT_ONCE = 2048


@dataclass(frozen=True)
class _Source:
    """The selection `space` of the dataset `name` in `file`, which fills the region `target` of a virtual dataset."""

    file: str
    name: str
    space: Any
    target: Region


class VirtualDataset:
    """A virtual dataset whose sources are open only while they are read.

    Raises:
        OSError: If the dataset grows with its sources, and HDF5 has missed one when it worked out the shape.
    """

    def __init__(self, dataset: h5py.Dataset) -> None:
        self._dataset = dataset
        self._shape: Shape = dataset.shape
        sources = [source for mapping in dataset.virtual_sources() for source in self._list_sources(mapping)]
        self._sources = [source for source in sources if source.target.size]
        bounds = [[(runs.starts[0], runs.stops[-1]) for runs in source.target.axes] for source in self._sources]
        self._bounds = np.array(bounds, np.int64).reshape(len(bounds), len(self._shape), 2)

    def take(self, rows: Indices, axis: int = 0) -> NDArray[Any]:
        """Like `np.take`. Raises DataError or OSError if a source of these rows cannot be read."""
        distinct, places = np.unique(rows, return_inverse=True)
        values = self._read([distinct if i == axis else np.arange(length) for i, length in enumerate(self._shape)])
        return values if np.array_equal(distinct, rows) else values.take(places, axis)

    def _list_sources(self, mapping: Any) -> Iterator[_Source]:
        """The source of one of `virtual_sources()`; for a pattern, one for each block up to the first missing one."""
        target = Region.of(mapping.vspace, self._shape)
        axis = find_unlimited_axis(mapping.vspace)
        if axis is None or not is_pattern(mapping):
            source = _Source(*_fill_names(mapping, 0), mapping.src_space, target)
            if axis is not None:
                with self._open(source.file, source.name) as dataset:
                    if dataset is not None and Region.of(source.space, dataset.shape).size > target.size:
                        raise _make_missed_error(source.file)
            yield source
            return
        start, stride, _, block = (numbers[axis] for numbers in mapping.vspace.get_regular_hyperslab())
        for number in count():
            file, name = _fill_names(mapping, number)
            with self._open(file, name) as dataset:
                if dataset is None:
                    return
            first = start + number * stride
            if first >= self._shape[axis]:
                raise _make_missed_error(file)
            yield _Source(file, name, mapping.src_space, _replace_axis(target, axis, Runs(first, first + block)))

    @contextmanager
    def _open(self, file: str, name: str) -> Iterator[h5py.Dataset | None]:
        """The dataset of a source; None if it does not exist."""
        if file == ".":
            yield find_member(self._dataset.file, name)
        elif path := find_source_file(self._dataset, file):
            with open_file(path) as handle:
                yield find_member(handle, name)
        else:
            yield None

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
        if self._dataset.id.get_create_plist().fill_value_defined() == h5py.h5d.FILL_VALUE_USER_DEFINED:
            values[...] = self._dataset.fillvalue
        return values

    def _read_source(self, source: _Source, positions: Grid) -> NDArray[Any]:
        """The values at these positions of the source's target."""
        with self._open(source.file, source.name) as dataset:
            region = None if dataset is None else _find_region(source, dataset.shape)
            if region is None or region.size != source.target.size:
                what = f"{self._dataset.file.filename}: '{self._dataset.name.lstrip('/')}'"
                fault = "is not there" if region is None else "has another shape"
                raise DataError(f"{what} has samples in {source.file} ('{source.name}'), which {fault}: restore it")
            matches = source.target.match(positions, region)
            distinct = [np.unique(along) for along in matches]
            values = self._read_padded(dataset, list(map(Runs.indices_at, region.axes, distinct)))
        shape = tuple(map(len, positions))
        if source.target.mask is not None or math.prod(map(len, distinct)) != math.prod(shape):
            values = values[tuple(map(np.searchsorted, distinct, matches))]
        return values.reshape(shape + self._dataset.dtype.shape)

    def _read_padded(self, dataset: h5py.Dataset, grid: Grid) -> NDArray[Any]:
        """Cells of a source, with the fill value beyond its end."""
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


def _fill_names(mapping: Any, block: int) -> tuple[str, str]:
    """The names of a source's file and dataset, in which %b stands for the number of a block, and %% for %."""

    def fill(name: str) -> str:
        return "%".join(part.replace("%b", str(block)) for part in name.split("%%"))

    return fill(mapping.file_name), fill(mapping.dset_name)


def _make_missed_error(file: str) -> OSError:
    return OSError(errno.EIO, f"HDF5 has failed to open {file}")


def _replace_axis(region: Region, axis: int, runs: Runs) -> Region:
    return Region([*region.axes[:axis], runs, *region.axes[axis + 1 :]])


def _find_region(source: _Source, shape: Shape) -> Region:
    """The cells that a source of this shape gives. If they depend on its length, as many as its target takes."""
    region = Region.of(source.space, shape)
    is_whole = source.space.get_select_type() == h5s.SEL_ALL
    axis = 0 if is_whole else find_unlimited_axis(source.space)
    if axis is None or region.size == source.target.size:
        return region
    length = source.target.size // max(1, math.prod(region.shape[:axis] + region.shape[axis + 1 :]))
    if is_whole:
        return _replace_axis(region, axis, Runs(0, length))
    start, stride, blocks, block = (numbers[axis] for numbers in source.space.get_regular_hyperslab())
    stop = start + length // block * stride + length % block
    return _replace_axis(region, axis, Runs.of_hyperslab(start, stride, blocks, block, stop))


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
    dataset.id.read(h5s.create_simple(shape), space, values, h5t.py_create(dtype, logical=not dtype.hasobject))
    return values


def _list_hyperslabs(indices: Indices) -> list[tuple[int, int, int]]:
    """Ascending indices as runs of (start, count, stride)."""
    steps = np.diff(indices)
    stride = int(steps.min()) if len(steps) else 1
    edges = [0, *(np.flatnonzero(steps != stride) + 1).tolist(), len(indices)]
    return [(int(indices[first]), stop - first, stride) for first, stop in pairwise(edges)]
