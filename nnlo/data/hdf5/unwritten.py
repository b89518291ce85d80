"""Finds parts of datasets that were never written, for which HDF5 returns zeros without an error."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TypeAlias

import h5py
import numpy as np
from h5py import h5d
from numpy.typing import NDArray

from nnlo.data.hdf5.regions import Indices, Region, Runs
from nnlo.data.hdf5.sources import MappedSource, group_sources, list_sources, open_source
from nnlo.io_errors import find_io_error

Point: TypeAlias = tuple[int, ...]
#: The first and the last point of a region.
Box: TypeAlias = tuple[Point, Point]
_Search: TypeAlias = Callable[[Box], Point | None]

#: Rows are looked at in blocks, up to the first empty one, since a small file may declare any number.
_BLOCK_ROWS = 1 << 22
_NO_INDICES = np.zeros(0, np.int64)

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


def has_empty_rows(dataset: h5py.Dataset, axis: int, first: int = 0) -> bool:
    """Whether some row along `axis`, from the `first` on, has nothing written and no fill value that stands for it.

    A row that was written in part is not empty: sparse data leave out their chunks of zeros.
    """
    length = dataset.shape[axis]
    blocks = (np.arange(start, min(start + _BLOCK_ROWS, length)) for start in range(first, length, _BLOCK_ROWS))
    return not has_own_fill(dataset) and any(_are_empty(dataset, axis, rows).any() for rows in blocks)


def _are_empty(dataset: h5py.Dataset, axis: int, rows: Indices) -> NDArray[np.bool_]:
    """The same for each of these ascending rows. Those beyond its end, which a source has yet to get, are empty."""
    if has_own_fill(dataset):
        return np.zeros(len(rows), np.bool_)
    if dataset.is_virtual:
        is_written = np.zeros(len(rows), np.bool_)
        for (file, name), mapped in group_sources(list_sources(dataset)).items():
            with open_source(dataset, file, name) as stored:
                is_written[_find_written(dataset, stored, mapped, axis, rows)] = True
    elif dataset.chunks:
        is_written = np.isin(rows // dataset.chunks[axis], _list_positions(dataset)[:, axis])
    else:
        is_written = np.full(len(rows), bool(dataset.id.get_storage_size() or dataset.external))
    return np.asarray(~is_written | (rows >= dataset.shape[axis]))


def _find_written(
    virtual: h5py.Dataset, stored: h5py.Dataset, mapped: Sequence[MappedSource], axis: int, rows: Indices
) -> Indices:
    """The places in `rows` for which the mappings of one source find something in it."""
    reshaped = []  # the places of mappings whose rows are not those of the source
    aligned, stored_rows = [_NO_INDICES], [_NO_INDICES]
    for source in mapped:
        cells = source.find_cells(virtual, stored)
        places, positions = source.target.axes[axis].find(rows)
        if cells.shape == source.target.shape:
            aligned.append(places)
            stored_rows.append(cells.axes[axis].indices_at(positions))
        else:
            reshaped.append(places)
    unique, inverse = np.unique(np.concatenate(stored_rows), return_inverse=True)
    written = np.concatenate(aligned)[~_are_empty(stored, axis, unique)[inverse]]
    if not reshaped:
        return written
    is_stored = stored.id.get_storage_size() or stored.external or stored.is_virtual or not stored.ndim
    return np.concatenate([written, *reshaped]) if is_stored or has_own_fill(stored) else written


def _list_positions(dataset: h5py.Dataset) -> Indices:
    """A row for each chunk that has been written, with its position in the grid of chunks; sorted by the first axis."""
    offsets: list[Point] = []
    if hasattr(dataset.id, "chunk_iter"):
        dataset.id.chunk_iter(lambda info: offsets.append(info.chunk_offset))
    else:  # before HDF5 1.12.3
        offsets = [dataset.id.get_chunk_info(number).chunk_offset for number in range(dataset.id.get_num_chunks())]
    positions: Indices = np.array(offsets, np.int64).reshape(-1, dataset.ndim) // dataset.chunks
    return positions[positions[:, 0].argsort()]


def find_unwritten(dataset: h5py.Dataset) -> Point | None:
    """Look for storage that was never allocated, and for gaps in a virtual dataset or its sources.

    This reads the index of all chunks, so it is done once for a job. HDF5 does not record which elements of a chunk or
    of a contiguous dataset were written, if any was.

    Returns:
        The lowest coordinates of what is missing, or of the part of a virtual dataset whose source is incomplete; None
        if nothing is missing.

    Raises:
        DataError: If a source of a virtual dataset is missing, or does not fit its mapping.
    """
    whole = (0,) * dataset.ndim, tuple(size - 1 for size in dataset.shape)
    return _make_search(dataset)(whole) if dataset.size else None


def _make_search(dataset: h5py.Dataset) -> _Search:
    """Return `find_unwritten` for any box of the dataset, which reads the index of the chunks only once."""
    if dataset.is_virtual:
        return partial(_find_gap, dataset)
    if not dataset.chunks:
        is_allocated = dataset.id.get_space_status() != h5d.SPACE_STATUS_NOT_ALLOCATED or dataset.external
        return lambda box: None if is_allocated else box[0]
    grid = -(-np.array(dataset.shape) // dataset.chunks)
    try:
        count = dataset.id.get_num_chunks()
    except (OSError, RuntimeError) as error:
        if find_io_error(error):
            raise
        return lambda _: None  # a damaged index is reported by the reads that it affects, which may be skipped
    if count == math.prod(grid.tolist()):
        return lambda _: None
    return partial(_find_missing_chunk, np.asfortranarray(_list_positions(dataset)), np.array(dataset.chunks), grid)


def _find_missing_chunk(written: Indices, chunk: Indices, grid: Indices, box: Box) -> Point | None:
    """This counts the `written` chunks, since a small file may declare more than the memory could list."""
    first, last = np.array(box[0]) // chunk, np.minimum(np.array(box[1]) // chunk, grid - 1)
    inside = written[slice(*written[:, 0].searchsorted([first[0], last[0] + 1]))]
    inside = inside[((first <= inside) & (inside <= last)).all(axis=1)] - first
    lengths = np.maximum(last - first + 1, 0).tolist()
    if len(inside) == math.prod(lengths):
        return None
    lowest = []
    for axis, length in enumerate(lengths):
        layers, counts = np.unique(inside[:, axis], return_counts=True)
        full = layers[counts == math.prod(lengths) // length]
        lowest.append(np.count_nonzero(full == np.arange(len(full))))
    return tuple(((first + lowest) * chunk).tolist())


def _find_gap(virtual: h5py.Dataset, box: Box) -> Point | None:
    sources = list_sources(virtual)
    points = list(_find_unmapped([source.target for source in sources], box))
    for (file, name), mapped in group_sources(sources).items():
        with open_source(virtual, file, name) as dataset:
            search = None if dataset is None or find_unwritten(dataset) is None else _make_search(dataset)
            for source in mapped:
                points += _find_lacking(source, source.find_cells(virtual, dataset), dataset, search)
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


def _find_lacking(
    source: MappedSource, cells: Region, dataset: h5py.Dataset, search: _Search | None
) -> Iterator[Point]:
    """Yield the points of a source's target from which `dataset` has not grown yet, or has unwritten `cells`."""
    low = tuple(int(runs.starts[0]) for runs in cells.axes)
    high = tuple(int(runs.stops[-1]) - 1 for runs in cells.axes)
    for axis, (runs, length) in enumerate(zip(cells.axes, dataset.shape, strict=True)):
        if high[axis] >= length:
            present = np.sum(np.minimum(runs.stops, length) - np.minimum(runs.starts, length))
            positions = [np.array([present if other == axis else 0]) for other in range(dataset.ndim)]
            matches = cells.match(positions, source.target)
            yield tuple(indices.item() for indices in map(Runs.indices_at, source.target.axes, matches))
    if search and search((low, high)) is not None:
        yield tuple(int(runs.starts[0]) for runs in source.target.axes)
