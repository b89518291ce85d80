"""Finds parts of datasets that were never written, for which HDF5 returns zeros without an error."""

from __future__ import annotations

import math
from typing import Any, TypeAlias

import h5py
import numpy as np
from h5py import h5d, h5s

from nnlo.data.hdf5.files import find_sources, open_file
from nnlo.data.hdf5.regions import find_unlimited_axis
from nnlo.io_errors import find_io_error

Point: TypeAlias = tuple[int, ...]
#: The first and the last point of a region.
Box: TypeAlias = tuple[Point, Point]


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
    """
    if box is None and not dataset.size:
        return None
    low, high = box or ((0,) * dataset.ndim, tuple(size - 1 for size in dataset.shape))
    if any(last >= size for last, size in zip(high, dataset.shape, strict=False)):
        return low
    if dataset.is_virtual:
        return _find_gap(dataset, (low, high))
    if dataset.chunks:
        return _find_missing_chunk(dataset, (low, high))
    return low if dataset.id.get_space_status() == h5d.SPACE_STATUS_NOT_ALLOCATED and not dataset.external else None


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
    offsets: list[Point] = []
    if hasattr(dataset.id, "chunk_iter"):
        dataset.id.chunk_iter(lambda info: offsets.append(info.chunk_offset))
    else:  # before HDF5 1.12.3
        offsets = [dataset.id.get_chunk_info(number).chunk_offset for number in range(count)]
    missing = np.ones(grid, bool)
    missing[tuple((np.array(offsets, int).reshape(-1, len(grid)) // chunk).T)] = False
    first = np.array(box[0]) // chunk
    positions = np.argwhere(missing[tuple(map(slice, first, np.array(box[1]) // chunk + 1))])
    return tuple(((positions.min(axis=0) + first) * chunk).tolist()) if len(positions) else None


def _find_gap(dataset: h5py.Dataset, box: Box) -> Point | None:
    gaps = dataset.id.get_space()
    gaps.select_hyperslab(box[0], tuple(high - low + 1 for low, high in zip(*box, strict=True)))
    for source, path, name in find_sources(dataset):
        slabs = _hyperslabs(source.vspace, dataset.shape)
        for slab in slabs:
            gaps.select_hyperslab(*slab, op=h5s.SELECT_NOTB)
        if path is not None and slabs:
            with open_file(path) as handle:
                if find_unwritten(handle[name], _bounds(source.src_space)) is not None:
                    return tuple(slabs[0][0])
    return tuple(gaps.get_select_bounds()[0]) if gaps.get_select_npoints() else None


def _bounds(space: Any) -> Box | None:
    """The box around a selection; None if it takes whatever its dataset has."""
    if space.get_select_type() != h5s.SEL_HYPERSLABS or find_unlimited_axis(space) is not None:
        return None
    low, high = space.get_select_bounds()
    return low, high


def _hyperslabs(space: Any, shape: Point) -> list[tuple[Point, Point, Point, Point]]:
    """A selection in a dataset of this shape as (start, count, stride, block), without unlimited sizes."""
    ones = (1,) * len(shape)
    if space.get_select_type() != h5s.SEL_HYPERSLABS:
        return [((0,) * len(shape), ones, ones, shape)] if space.get_select_type() == h5s.SEL_ALL else []
    if not space.is_regular_hyperslab():
        blocks = space.get_select_hyper_blocklist()
        return [(tuple(low), ones, ones, tuple(high - low + 1)) for low, high in blocks]
    start, stride, count, block = space.get_regular_hyperslab()
    return [(start, tuple(map(min, count, shape)), stride, tuple(map(min, block, shape)))]
