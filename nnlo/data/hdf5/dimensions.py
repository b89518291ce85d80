"""Reads the names and coordinates of an array's dimensions, as netCDF4, xarray and HDF5's scales provide them."""

from __future__ import annotations

import posixpath
from typing import Any

import h5py

from nnlo.data.arrays.names import ArrayNames, name_dimensions
from nnlo.data.hdf5.netcdf import is_dimension
from nnlo.io_errors import suppress_unless_io_error


def read_dimensions(array: Any, sample_axis: int = 0) -> ArrayNames:
    """The names of a dataset of h5py, a variable of netCDF4 or an array of xarray; empty for other arrays."""
    # A dataset that was copied from another file may refer to scales that are gone, and can still be read.
    with suppress_unless_io_error("reading the data"):
        dimensions, coordinates = _find_dimensions(array)
        if dimensions:
            dimensions.insert(0, dimensions.pop(sample_axis))
        return name_dimensions(dimensions, coordinates)
    return {}


def _find_dimensions(array: Any) -> tuple[list[str], dict[str, Any]]:
    """The name of each axis, and the arrays of the coordinates by these names, which are not read yet."""
    if isinstance(array, h5py.Dataset):
        return _find_scales(array)
    if hasattr(type(array), "get_dims"):  # netCDF4
        coordinates = {one.name: one.group().variables.get(one.name) for one in array.get_dims()}
        return list(array.dimensions), {name: values for name, values in coordinates.items() if values is not None}
    if hasattr(type(array), "coords"):  # xarray
        return list(map(str, array.dims)), {str(name): values for name, values in array.coords.items()}
    return [], {}


def _find_scales(dataset: h5py.Dataset) -> tuple[list[str], dict[str, Any]]:
    if dataset.ndim < 2 or "DIMENSION_LIST" not in dataset.attrs:
        return [], {}
    dimensions = []
    coordinates = {}
    for references in dataset.attrs["DIMENSION_LIST"]:
        scale = dataset.file[references[0]] if len(references) else None
        name = "" if scale is None else posixpath.basename(scale.name)
        dimensions.append(name)
        if scale is not None and not is_dimension(scale):
            coordinates[name] = scale
    return dimensions, coordinates
