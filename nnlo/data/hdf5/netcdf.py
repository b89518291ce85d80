"""netCDF4's conventions in an HDF5 file: packed and missing values, and the names of variables and dimensions.

netCDF4 variables are unpacked: nnlo multiplies the stored numbers by `scale_factor`, adds `add_offset`, and turns
missing values into NaN. A stored number is missing if:

- it equals `_FillValue` or `missing_value` (without `_FillValue`, netCDF's default fill value counts for floats, and
  for packed integers wider than a byte); or
- it lies outside `valid_range` or, if the variable lacks that attribute, outside `valid_min` and `valid_max`. nnlo
  ignores a bound that the stored type cannot hold, such as 300 for bytes.

In labels that are not packed, the ignored label keeps its value.

You can name a netCDF4 variable that has the same name as a dimension. If you name a group, its dimensions without a
variable do not count among its members.

The names and coordinates of an array's dimensions are read as netCDF4, xarray and HDF5's scales provide them.
"""

from __future__ import annotations

import math
import posixpath
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import h5py
import numpy as np
from numpy.typing import NDArray

from nnlo.data.arrays.names import ArrayNames, name_dimensions
from nnlo.errors import DataError
from nnlo.io_errors import is_file, retry_io, suppress_unless_io_error

#: netCDF4 stores a variable under this prefix if a dimension has its name, unless it is that dimension's coordinate.
HIDDEN_PREFIX = "_nc4_non_coord_"
NETCDF3_FAULT = "a netCDF3 file, which is not HDF5: convert it with nccopy -k nc4"
_DIMENSION_MARK = "This is a netCDF dimension but not a netCDF variable"
#: The classic format, and those with offsets and with data of 64 bits.
_NETCDF3_SIGNATURES = (b"CDF\x01", b"CDF\x02", b"CDF\x05")


def is_netcdf3(file: str) -> bool:
    """Whether a file begins as netCDF3 does. A pipe is not touched, because it can be read only once."""

    def read_signature() -> bytes:
        with open(file, "rb", buffering=0) as handle:
            return handle.read(4)

    with suppress(OSError):
        return is_file(file) and retry_io(file, read_signature) in _NETCDF3_SIGNATURES
    return False


def is_dimension(node: h5py.HLObject | None) -> bool:
    """Whether a node is the empty dataset that stands for a dimension without a coordinate variable."""
    return isinstance(node, h5py.Dataset) and read_text(node, "NAME").startswith(_DIMENSION_MARK)


def hide_name(name: str) -> str:
    """The path at which a variable is stored if a dimension has taken its own path `name`."""
    folder, base = posixpath.split(name)
    return posixpath.join(folder, HIDDEN_PREFIX + base)


@dataclass(frozen=True)
class Packing:
    """How stored numbers become values: `stored * scale + offset`, and NaN for missing and invalid numbers.

    Attributes:
        scale: `scale_factor`; None if the dataset has neither that nor `add_offset`.
        offset: `add_offset`.
        missing: `_FillValue` and `missing_value`, as stored.
        unsigned: Whether signed integers stand for unsigned ones (`_Unsigned`).
        valid: The least and the greatest valid number, before scaling; None if all are valid.
        not_missing: A number that stays even if it is not valid.
    """

    scale: float | None
    offset: float
    missing: tuple[float, ...]
    unsigned: bool
    valid: tuple[float, float] | None
    not_missing: int | None

    def unpack(self, stored: NDArray[Any]) -> NDArray[Any]:
        """The values of stored numbers. Integers stay integers unless they are scaled or one of them is missing."""
        missing = np.isin(stored, self.missing)
        values = _as_unsigned(stored) if self.unsigned else stored
        if self.valid:
            invalid = (values < self.valid[0]) | (values > self.valid[1])
            missing |= invalid if self.not_missing is None else invalid & (values != self.not_missing)
        if self.scale is not None:
            values = values.astype(np.float64) * self.scale + self.offset
        return np.where(missing, np.nan, values) if missing.any() else values


def read_packing(file: str, dataset: h5py.Dataset, not_missing: int | None = None) -> Packing | None:
    """The packing that a dataset's attributes declare; None if the stored numbers are the values. Raises DataError.

    `not_missing` is a number that does not become NaN, unless the values are scaled.
    """
    dtype = dataset.dtype.base
    if not len(dataset.attrs) or dtype.kind not in "iuf":
        return None
    scale = _read_numbers(file, dataset, "scale_factor", most=1)
    offset = _read_numbers(file, dataset, "add_offset", most=1)
    missing = _read_numbers(file, dataset, "_FillValue")
    is_netcdf = "_Netcdf4Coordinates" in dataset.attrs or "_NCProperties" in dataset.file.attrs
    if not missing and is_netcdf and (dtype.kind == "f" or scale or offset) and dtype.itemsize > 1:
        missing = [dataset.fillvalue.item()] if dataset.fillvalue else []  # netCDF's default has no attribute
    missing += _read_numbers(file, dataset, "missing_value")
    if dtype.kind == "f":
        with np.errstate(over="ignore"):  # the attribute may be wider than the numbers that it marks
            missing = [float(dtype.type(value)) for value in missing]
    missing = [value for value in missing if not np.isnan(value) and (value != not_missing or scale or offset)]
    unsigned = dtype.kind == "i" and read_text(dataset, "_Unsigned").lower() == "true"
    valid = _read_valid_range(dataset, unsigned)
    if not (scale or offset or missing or unsigned or valid):
        return None
    if not (scale or offset):
        return Packing(None, 0.0, tuple(missing), unsigned, valid, not_missing)
    return Packing(scale[0] if scale else 1.0, offset[0] if offset else 0.0, tuple(missing), unsigned, valid, None)


def _read_valid_range(dataset: h5py.Dataset, unsigned: bool) -> tuple[float, float] | None:
    """`valid_range`, or else `valid_min` and `valid_max`; None without any of them."""
    if both := _read_bounds(dataset, "valid_range", 2, unsigned):
        return both[0], both[1]
    low = _read_bounds(dataset, "valid_min", 1, unsigned)
    high = _read_bounds(dataset, "valid_max", 1, unsigned)
    if not (low or high):
        return None
    return low[0] if low else -math.inf, high[0] if high else math.inf


def _read_bounds(dataset: h5py.Dataset, attribute: str, count: int, unsigned: bool) -> list[float]:
    """So many bounds in the stored type. As in netCDF4, an attribute that this type cannot hold does not count."""
    if attribute not in dataset.attrs:
        return []
    given = np.ravel(dataset.attrs[attribute])
    if given.dtype.kind not in "iuf" or given.size != count:
        return []
    with np.errstate(over="ignore", invalid="ignore"):
        stored = given.astype(dataset.dtype.base)
    bounds = _as_unsigned(stored) if unsigned else stored
    fits = ~np.isnan(stored) if stored.dtype.kind == "f" else (given == stored) | (given == bounds)
    return list(bounds.tolist()) if fits.all() else []


def _as_unsigned(integers: NDArray[Any]) -> NDArray[Any]:
    return integers.view(integers.dtype.str.replace("i", "u"))


def read_text(node: h5py.HLObject, attribute: str) -> str:
    """An attribute as text, without unpickling it; empty if there is none."""
    value = node.attrs[attribute] if attribute in node.attrs else ""  # noqa: SIM401  # `get` hides I/O errors
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _read_numbers(file: str, dataset: h5py.Dataset, attribute: str, most: int | None = None) -> list[float]:
    if attribute not in dataset.attrs:
        return []
    values = np.ravel(dataset.attrs[attribute])
    if values.dtype.kind not in "iuf" or (most is not None and values.size > most):
        raise DataError(
            f"{file}: the {attribute} of '{dataset.name.lstrip('/')}' is {values.tolist()}, not a number: correct it, "
            "or unpack the values with a function in the model file's get_features() or get_labels()"
        )
    return list(values.tolist())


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
