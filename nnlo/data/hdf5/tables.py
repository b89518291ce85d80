"""Tables in HDF5 files: compound datasets, groups of datasets, and pandas stores, which are never unpickled.

A categorical column, as AnnData stores it, holds integer codes that index a dataset of categories.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import h5py
import numpy as np

from nnlo.data.hdf5.arrays import StoredArray
from nnlo.data.hdf5.booleans import read_flag
from nnlo.data.hdf5.files import (
    check_filters,
    find_member,
    find_sources,
    guard_shared_buffer,
    list_names,
    open_file,
    open_member,
)
from nnlo.data.hdf5.netcdf import read_text
from nnlo.data.schema import describe_conflict
from nnlo.errors import DataError


def open_table(file: str, node: h5py.HLObject, samples_last: bool) -> Mapping[str, StoredArray]:
    """The columns of a table by name; empty if `node` is no table.

    Raises DataError for a pandas store whose columns cannot be named without unpickling.
    """
    if is_data_frame(node):
        return _open_data_frame(file, node)
    if isinstance(node, h5py.Group):
        return _GroupColumns(file, node, samples_last)
    fields = node.dtype.names if isinstance(node, h5py.Dataset) and node.shape else None
    return {field: StoredArray.of(node, samples_last, field) for field in fields or ()}


def is_data_frame(node: h5py.HLObject) -> bool:
    """Whether pandas has stored a DataFrame in this group."""
    return isinstance(node, h5py.Group) and "frame" in read_text(node, "pandas_type")


def is_series(node: h5py.HLObject) -> bool:
    """Whether pandas has stored a Series in this group."""
    return isinstance(node, h5py.Group) and read_text(node, "pandas_type") in ("series", "series_table")


def open_series(file: str, group: h5py.Group) -> StoredArray:
    """The values of a pandas Series. Raises DataError if they are pickled, or not in the default format."""
    _check_format(file, group, "series")
    values = group["values"]
    if values.dtype.hasobject:
        raise DataError(f"{_describe_store(file, group)} that does not hold numbers: convert it with pandas")
    shape = (0,) if _is_placeholder(values) else values.shape
    return StoredArray(values, 0, shape, values.dtype)


def block_columns(dataset: h5py.Dataset) -> list[str]:
    """The names of the columns in a dataset that is a block of a pandas store; empty for any other dataset."""
    name = dataset.name.removesuffix("_values")
    if name == dataset.name or f"{name}_items" not in dataset.file or not is_data_frame(dataset.parent):
        return []
    encoding = read_text(dataset.parent, "encoding")
    encoding = "utf-8" if encoding in ("", "N.") else encoding  # "N." is a pickled None
    check_filters(dataset.file.filename, dataset.file[f"{name}_items"])
    with guard_shared_buffer(dataset):
        items = dataset.file[f"{name}_items"][()].tolist()
    return [item.decode(encoding, "replace") if isinstance(item, bytes) else str(item) for item in items]


@dataclass(eq=False)
class _GroupColumns(Mapping[str, StoredArray]):
    """The members of a group; only those that are picked are opened."""

    file: str
    group: h5py.Group
    samples_last: bool

    def __getitem__(self, name: str) -> StoredArray:
        member = open_member(self.file, self.group, name) if name in self.group else None
        if not isinstance(member, h5py.Dataset) or not member.shape:
            raise KeyError(name)
        return StoredArray.of(member, self.samples_last)

    def __iter__(self) -> Iterator[str]:
        return (name for name in list_names(self.group) if getattr(find_member(self.group, name), "shape", None))

    def __len__(self) -> int:
        return sum(1 for _ in self)


def _open_data_frame(file: str, group: h5py.Group) -> dict[str, StoredArray]:
    """pandas keeps the columns of each type in a matrix `block<i>_values`, and their names in `block<i>_items`."""
    _check_format(file, group, "frame")
    where = _describe_store(file, group)
    columns = {}
    for block in range(int(group.attrs["nblocks"])):
        values = group[f"block{block}_values"]
        items = find_member(group, f"block{block}_items")
        if items is None or items.dtype.hasobject:
            raise DataError(f"{where} with column names of several levels or types: save it with plain names")
        is_empty = _is_placeholder(values)
        is_numeric = values.ndim == 2 and (is_empty or "value_type" not in values.attrs)  # not texts or times
        axis = 0 if not is_numeric or read_flag(values, "transposed") else 1
        shape = (0 if is_empty else values.shape[axis],)
        dtype = values.dtype if is_numeric else np.dtype(object)
        for place, name in enumerate(block_columns(values)):
            columns[name] = StoredArray(values, axis, shape, dtype, place)
    return columns


def _describe_store(file: str, group: h5py.Group) -> str:
    return f"{file}: '{group.name.lstrip('/')}' is a pandas store"


def _check_format(file: str, group: h5py.Group, fixed_type: str) -> None:
    """Raises DataError for the format 'table', in which the names and the types of the columns are pickled."""
    if read_text(group, "pandas_type") == fixed_type:
        return
    fix = "save it with to_hdf(..., format='fixed'), the default"
    if "meta" in group:  # the categories, which pandas refuses to save in the default format
        fix = f"replace each categorical column by its .cat.codes, and {fix}"
    raise DataError(f"{_describe_store(file, group)} in the format 'table': {fix}")


def _is_placeholder(values: h5py.Dataset) -> bool:
    """Whether a dataset of one element stands for an empty array, which PyTables cannot store."""
    return "shape" in values.attrs


def read_categories(file: str, dataset: h5py.Dataset) -> dict[str, int]:
    """The code of each category; empty unless the dataset holds codes.

    Raises:
        DataError: If the dataset is virtual, and its sources number the categories differently.
    """
    if dataset.dtype.kind not in "iu":
        return {}
    codes = {name: code for code, name in enumerate(_read_names(file, dataset))}
    for path, name in dict.fromkeys((path, name) for _, path, name in find_sources(dataset) if path):
        with open_file(path) as handle:
            of_source = read_categories(path, handle[name])
        if conflict := describe_conflict(of_source, codes):
            raise DataError(
                f"{file}: the list of categories of '{name}' in its source {path} has {conflict} in the rest of "
                f"'{dataset.name.lstrip('/')}'"
            )
        codes |= of_source
    return codes


def _read_names(file: str, dataset: h5py.Dataset) -> list[str]:
    categories = None
    if posixpath.basename(dataset.name) == "codes":
        categories = find_member(dataset.parent, "categories")
    elif "categories" in dataset.attrs and isinstance(dataset.attrs["categories"], h5py.Reference):  # AnnData 0.7
        categories = dataset.file[dataset.attrs["categories"]]
    if isinstance(categories, h5py.Group):  # a nullable array
        categories = find_member(categories, "values")
    if not isinstance(categories, h5py.Dataset) or categories.ndim != 1:
        return []
    check_filters(file, categories)
    with guard_shared_buffer(categories):
        names = categories[()].tolist()
    return [name.decode(errors="replace") if isinstance(name, bytes) else str(name) for name in names]
