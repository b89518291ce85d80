"""The sources of a virtual dataset, and which of their cells it takes.

A source may have changed its shape since the virtual dataset was created. If it is mapped as a whole, fewer values or
rows of another size raise an error; of more rows of the same size, the first are read. If it ends before a mapped slice
does, that is an error if its `maxshape` keeps it from growing that far. Otherwise the missing rows get the fill value,
with a warning, as do those of a short source with an unlimited selection.
"""

from __future__ import annotations

import errno
import math
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import compress, count
from typing import Any

import h5py
import numpy as np
from h5py import h5g, h5s

from nnlo.data.hdf5.files import VirtualMapping, find_member, find_source_file, is_pattern, iterate_mappings, open_file
from nnlo.data.hdf5.regions import Region, Runs, Shape, find_unlimited_axis
from nnlo.data.stamps import find_inode
from nnlo.errors import DataError
from nnlo.io_errors import stat_file


@dataclass(frozen=True)
class MappedSource:
    """The dataset `name` in `file`, which fills the region `target` of a virtual dataset.

    Attributes:
        cells: The cells that the target takes; None for the whole dataset.
        growing_axis: The source's axis along which the mapping is unlimited, if there is one.
    """

    file: str
    name: str
    target: Region
    cells: Region | None
    growing_axis: int | None

    def find_cells(self, virtual: h5py.Dataset, dataset: h5py.Dataset | None) -> Region:
        """Fit the mapping to the source's open `dataset`. Cells lie beyond its end only where it can still grow.

        Raises:
            DataError: If the dataset is missing, or has a shape that does not fit the mapping.
        """
        if dataset is None:
            fault = "is not there: restore it"
        elif cells := self._fit(dataset):
            return cells
        else:
            fault = (
                f"has the shape {dataset.shape} and does not fit its mapping to {self.target.shape}: restore it, or "
                "create the virtual dataset anew"
            )
        what = f"{virtual.file.filename}: '{virtual.name.lstrip('/')}'"
        raise DataError(f"{what} has samples in {self.file} ('{self.name}'), which {fault}")

    def _fit(self, dataset: h5py.Dataset) -> Region | None:
        if dataset.shape is None:
            return None
        if self.cells is None:
            return _fit_whole(dataset.shape, self.target)
        if len(self.cells.axes) != dataset.ndim or self.cells.size != self.target.size:
            return None
        for axis, (runs, limit) in enumerate(zip(self.cells.axes, dataset.maxshape, strict=True)):
            if axis != self.growing_axis and limit is not None and runs.stops[-1] > limit:
                return None
        return self.cells


def _fit_whole(shape: Shape, target: Region) -> Region | None:
    """The cells of a source that is mapped as a whole: all, or its first rows if it has gained rows since."""
    if math.prod(shape) == target.size:
        return Region([Runs(0, length) for length in shape])
    rows = next((length for length in target.shape if length > 1), 1)
    if shape and shape[0] > rows and rows * math.prod(shape[1:]) == target.size:
        return Region([Runs(0, length) for length in (rows, *shape[1:])])
    return None


@dataclass(frozen=True)
class StoredCells:
    """Cells of a dataset, however its file and the dataset itself are reached.

    Attributes:
        file: The result of `identify_file`.
        dataset: What tells the dataset from the others in that file.
        is_whole: Whether all cells are meant.
        cells: Otherwise, which cells; None if that is unknown, as for a part of a virtual dataset's virtual source.
    """

    file: Hashable
    dataset: Hashable
    is_whole: bool = True
    cells: Region | None = None


def share_cells(places: Sequence[StoredCells], others: Sequence[StoredCells]) -> bool:
    """Whether two lists of places in one dataset are known to have a cell in common."""
    if not (places and others):
        return False
    if any(place.is_whole for place in (*places, *others)):
        return True
    first, second = ([place.cells for place in side if place.cells is not None] for side in (places, others))
    if not (first and second):
        return False
    # Comparing all pairs would take minutes for thousands of slices, which one axis usually tells apart.
    suspects = np.logical_and.reduce([_meet_along(first, second, axis) for axis in range(len(first[0].axes))])
    return any(_intersect(region, other) for region in compress(first, suspects) for other in second)


def _meet_along(regions: Sequence[Region], others: Sequence[Region], axis: int) -> list[bool]:
    """For each region, whether it has an index along `axis` in common with any of the `others`."""
    starts = np.sort(np.concatenate([other.axes[axis].starts for other in others]))
    stops = np.sort(np.concatenate([other.axes[axis].stops for other in others]))
    runs = (region.axes[axis] for region in regions)
    return [bool(np.any(stops.searchsorted(one.starts, side="right") < starts.searchsorted(one.stops))) for one in runs]


def identify_file(path: str) -> Hashable:
    """A value that is equal for all names and links of a file; `path` itself if there is no such file."""
    return find_inode(stat_file(path)) or path


def list_places(dataset: h5py.Dataset, cells: Region | None = None, is_exact: bool = True) -> list[StoredCells]:
    """The place of a dataset's `cells` (by default all), and the places in its sources if it is virtual.

    Without `is_exact`, only an unknown part of `cells` is meant. Raises DataError if a source is missing.
    """
    is_whole = is_exact and (cells is None or cells.size >= dataset.size)
    number = h5g.get_objinfo(dataset.id).objno
    places = [StoredCells(identify_file(dataset.file.filename), number, is_whole, cells if is_exact else None)]
    sources = list_sources(dataset) if dataset.is_virtual else []
    sources = [source for source in sources if cells is None or _intersect(cells, source.target)]
    for (file, name), mapped in group_sources(sources).items():
        with open_source(dataset, file, name) as stored:
            for source in mapped:
                places += list_places(stored, source.find_cells(dataset, stored), is_whole)
    return places


def _intersect(first: Region, second: Region) -> bool:
    return all(map(Runs.overlaps, first.axes, second.axes))


def list_sources(virtual: h5py.Dataset) -> list[MappedSource]:
    """List the sources that fill cells of a virtual dataset; for a pattern, those before the first missing one.

    Raises:
        OSError: If the dataset grows with its sources, and HDF5 has missed one when it worked out the shape.
    """
    sources = (source for mapping in iterate_mappings(virtual) for source in _expand(virtual, mapping))
    return [source for source in sources if source.target.size]


def group_sources(sources: Sequence[MappedSource]) -> dict[tuple[str, str], list[MappedSource]]:
    """Group mappings by the file and the name of their dataset, so that each is opened once."""
    groups = defaultdict(list)
    for source in sources:
        groups[source.file, source.name].append(source)
    return groups


@contextmanager
def open_source(virtual: h5py.Dataset, file: str, name: str) -> Iterator[h5py.Dataset | None]:
    """Open the dataset of a source; gives None if it does not exist."""
    if file == ".":
        yield _find_dataset(virtual.file, name)
    elif path := find_source_file(virtual, file):
        with open_file(path) as handle:
            yield _find_dataset(handle, name)
    else:
        yield None


def _find_dataset(handle: h5py.File, name: str) -> h5py.Dataset | None:
    member = find_member(handle, name)
    return member if isinstance(member, h5py.Dataset) else None


def _expand(virtual: h5py.Dataset, mapping: VirtualMapping) -> Iterator[MappedSource]:
    """The source of a mapping; for a pattern, one for each block up to the first missing one."""
    target = Region.of(mapping.vspace, virtual.shape)
    axis = find_unlimited_axis(mapping.vspace)
    if axis is None or not is_pattern(mapping):
        file, name = _fill_names(mapping, 0)
        if axis is not None:
            with open_source(virtual, file, name) as dataset:
                if dataset is not None and Region.of(mapping.src_space, dataset.shape).size > target.size:
                    raise _make_missed_error(file)
        yield _make_source(file, name, mapping.src_space, target)
        return
    start, stride, _, block = (numbers[axis] for numbers in mapping.vspace.get_regular_hyperslab())
    for number in count():
        file, name = _fill_names(mapping, number)
        with open_source(virtual, file, name) as dataset:
            if dataset is None:
                return
        first = start + number * stride
        if first >= virtual.shape[axis]:
            raise _make_missed_error(file)
        yield _make_source(file, name, mapping.src_space, _replace_axis(target, axis, Runs(first, first + block)))


def _make_source(file: str, name: str, space: Any, target: Region) -> MappedSource:
    """A source with the selection `space`. An unlimited selection gets as many cells as the target takes."""
    if space.get_select_type() == h5s.SEL_ALL:
        return MappedSource(file, name, target, None, None)
    cells = Region.of(space, (0,) * space.get_simple_extent_ndims())
    axis = find_unlimited_axis(space)
    if axis is not None:
        length = target.size // max(1, math.prod(cells.shape[:axis] + cells.shape[axis + 1 :]))
        start, stride, blocks, block = (numbers[axis] for numbers in space.get_regular_hyperslab())
        stop = start + length // block * stride + length % block
        cells = _replace_axis(cells, axis, Runs.of_hyperslab(start, stride, blocks, block, stop))
    return MappedSource(file, name, target, cells, axis)


def _fill_names(mapping: VirtualMapping, block: int) -> tuple[str, str]:
    """The names of a source's file and dataset, in which %b stands for the number of a block, and %% for %."""

    def fill(name: str) -> str:
        return "%".join(part.replace("%b", str(block)) for part in name.split("%%"))

    return fill(mapping.file_name), fill(mapping.dset_name)


def _make_missed_error(file: str) -> OSError:
    return OSError(errno.EIO, f"HDF5 has failed to open {file}")


def _replace_axis(region: Region, axis: int, runs: Runs) -> Region:
    return Region([*region.axes[:axis], runs, *region.axes[axis + 1 :]])
