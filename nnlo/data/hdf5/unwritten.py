"""Finds parts of datasets that were never written, for which HDF5 returns zeros without an error."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TypeAlias

import h5py
import numpy as np
from h5py import h5d
from numpy.typing import NDArray

from nnlo.data.hdf5.regions import Indices, Region, Runs
from nnlo.data.hdf5.sources import MappedSource, list_sources, open_source
from nnlo.io_errors import find_io_error

Point: TypeAlias = tuple[int, ...]
#: The first and the last point of a region.
Box: TypeAlias = tuple[Point, Point]

UNWRITTEN_FIX = "write these rows or cut them off; if zeros are meant, create the dataset with fillvalue=0"


def describe_unwritten(dataset: h5py.Dataset, axis: int) -> str | None:
    """Say from which sample along `axis` a dataset was not written. Raises DataError.

    Returns None if the dataset is complete, or if it has a fill value of its own, which is then meant.
    """
    point = find_unwritten(dataset)
    if point is None or has_own_fill(dataset):
        return None
    what = f"'{dataset.name.lstrip('/')}' of shape {dataset.shape}"
    return f"{what} has rows that were never written, from row {point[axis]} or later"


def has_own_fill(dataset: h5py.Dataset) -> bool:
    """Whether the dataset was created with a fill value."""
    return bool(dataset.id.get_create_plist().fill_value_defined() == h5d.FILL_VALUE_USER_DEFINED)


def find_empty_rows(dataset: h5py.Dataset, axis: int) -> NDArray[np.bool_]:
    """For each row along `axis`, whether none of it was written and no fill value stands for it.

    A row that was written in part is not empty: sparse data leave out their chunks of zeros.
    """
    length = dataset.shape[axis]
    is_empty = np.full(length, not has_own_fill(dataset))
    if not is_empty.any():
        return is_empty
    if dataset.is_virtual:
        for source in list_sources(dataset):
            rows = _list_indices(source.target.axes[axis])
            is_inside = rows < length
            is_empty[rows[is_inside]] &= _find_empty_targets(dataset, source, axis)[is_inside]
    elif dataset.chunks:
        for start in {offset[axis] for offset in _list_chunks(dataset)}:
            is_empty[start : start + dataset.chunks[axis]] = False
    elif dataset.id.get_storage_size() or dataset.external:
        is_empty[:] = False
    return is_empty


def _find_empty_targets(virtual: h5py.Dataset, source: MappedSource, axis: int) -> NDArray[np.bool_]:
    """For each row that a source is mapped to, whether the source has nothing for it."""
    count = len(source.target.axes[axis])
    with open_source(virtual, source.file, source.name) as stored:
        cells = source.find_cells(virtual, stored)
        if cells.shape != source.target.shape:  # its rows are not those of the virtual dataset
            return np.full(count, bool(cells.axes) and find_empty_rows(stored, 0).all())
        is_empty = np.append(find_empty_rows(stored, axis), not has_own_fill(stored))  # for rows that it has yet to get
    return is_empty[np.minimum(_list_indices(cells.axes[axis]), len(is_empty) - 1)]


def _list_indices(runs: Runs) -> Indices:
    return runs.indices_at(np.arange(len(runs)))


def _list_chunks(dataset: h5py.Dataset) -> list[Point]:
    """The first point of each chunk that has been written."""
    if not hasattr(dataset.id, "chunk_iter"):  # before HDF5 1.12.3
        return [dataset.id.get_chunk_info(number).chunk_offset for number in range(dataset.id.get_num_chunks())]
    offsets: list[Point] = []
    dataset.id.chunk_iter(lambda info: offsets.append(info.chunk_offset))
    return offsets


def find_unwritten(dataset: h5py.Dataset, box: Box | None = None) -> Point | None:
    """Look for storage that was never allocated, and for gaps in a virtual dataset or its sources.

    This reads the index of all chunks, so it is done once for a job. HDF5 does not record which elements of a chunk or
    of a contiguous dataset were written, if any was.

    Args:
        dataset: The dataset to search.
        box: The region to search; None for all of it.

    Returns:
        The lowest coordinates of what is missing, or of the part of a virtual dataset whose source is incomplete; None
        if nothing is missing.

    Raises:
        DataError: If a source of a virtual dataset is missing, or does not fit its mapping.
    """
    if box is None and not dataset.size:
        return None
    box = box or ((0,) * dataset.ndim, tuple(size - 1 for size in dataset.shape))
    if dataset.is_virtual:
        return _find_gap(dataset, box)
    if dataset.chunks:
        return _find_missing_chunk(dataset, box)
    is_allocated = dataset.id.get_space_status() != h5d.SPACE_STATUS_NOT_ALLOCATED or dataset.external
    return None if is_allocated else box[0]


def _find_missing_chunk(dataset: h5py.Dataset, box: Box) -> Point | None:
    chunk = np.array(dataset.chunks)
    grid = (-(-np.array(dataset.shape) // chunk)).tolist()
    try:
        count = dataset.id.get_num_chunks()
    except (OSError, RuntimeError) as error:
        if find_io_error(error):
            raise
        return None  # a damaged index is reported by the reads that it affects, which may be skipped
    if count == math.prod(grid):
        return None
    missing = np.ones(grid, bool)
    missing[tuple((np.array(_list_chunks(dataset), int).reshape(-1, len(grid)) // chunk).T)] = False
    first = np.array(box[0]) // chunk
    positions = np.argwhere(missing[tuple(map(slice, first, np.array(box[1]) // chunk + 1))])
    return tuple(((positions.min(axis=0) + first) * chunk).tolist()) if len(positions) else None


def _find_gap(virtual: h5py.Dataset, box: Box) -> Point | None:
    sources = list_sources(virtual)
    by_dataset = defaultdict(list)
    for source in sources:
        by_dataset[source.file, source.name].append(source)
    points = list(_find_unmapped([source.target for source in sources], box))
    for (file, name), mapped in by_dataset.items():
        with open_source(virtual, file, name) as dataset:
            is_complete = dataset is not None and find_unwritten(dataset) is None
            for source in mapped:
                points += _find_lacking(source, source.find_cells(virtual, dataset), dataset, is_complete)
    return tuple(np.min(points, axis=0).tolist()) if points else None


def _find_unmapped(targets: Sequence[Region], box: Box) -> Iterator[Point]:
    """Yield the lowest coordinates in the box that no target covers, if there are any.

    The ends of the targets' runs cut the box into blocks, each of which is covered entirely or not at all.
    """
    corners = []
    for axis, (low, high) in enumerate(zip(*box, strict=True)):
        runs = [target.axes[axis] for target in targets]
        cuts = np.unique(np.concatenate([[low], *(each.starts for each in runs), *(each.stops for each in runs)]))
        corners.append(cuts[(low <= cuts) & (cuts <= high)])
    is_gap = np.ones(list(map(len, corners)), np.bool_)
    for target in targets:
        found = list(map(Runs.find, target.axes, corners))
        blocks = np.ix_(*(places for places, _ in found))
        is_gap[blocks] &= False if target.mask is None else ~target.mask[np.ix_(*(at for _, at in found))]
    if is_gap.any():
        yield tuple(int(cuts[first]) for cuts, first in zip(corners, np.argwhere(is_gap).min(axis=0), strict=True))


def _find_lacking(source: MappedSource, cells: Region, dataset: h5py.Dataset, is_complete: bool) -> Iterator[Point]:
    """Yield the points of a source's target from which `dataset` has not grown yet, or has unwritten `cells`."""
    low = tuple(int(runs.starts[0]) for runs in cells.axes)
    high = tuple(int(runs.stops[-1]) - 1 for runs in cells.axes)
    for axis, (runs, length) in enumerate(zip(cells.axes, dataset.shape, strict=True)):
        if high[axis] >= length:
            present = np.sum(np.minimum(runs.stops, length) - np.minimum(runs.starts, length))
            positions = [np.array([present if other == axis else 0]) for other in range(dataset.ndim)]
            matches = cells.match(positions, source.target)
            yield tuple(indices.item() for indices in map(Runs.indices_at, source.target.axes, matches))
    if not is_complete and find_unwritten(dataset, (low, high)) is not None:
        yield tuple(int(runs.starts[0]) for runs in source.target.axes)
