"""Reads rows of whatever has a length and rows. What lies on disk, or is sparse, is read one batch at a time."""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from numbers import Number
from typing import Any, TypeAlias

import h5py
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.data.arrays.names import ArrayNames, find_order
from nnlo.data.hdf5.netcdf import read_dimensions
from nnlo.data.hdf5.unwritten import UNWRITTEN_FIX, describe_unwritten, has_empty_rows
from nnlo.data.hdf5.virtual import VirtualDataset
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import suppress_unless_io_error
from nnlo.logs import warn_once
from nnlo.tensors.placement import upload
from nnlo.tensors.structure import select_rows

#: Numbers of samples in a dataset, shape (n,).
Rows: TypeAlias = NDArray[np.int64]
#: Training and validation read on different threads, and libraries such as netCDF4 are not thread-safe.
_READ_LOCK = threading.RLock()


class LazyArray(ABC):
    """Stands for an array that is never in memory as a whole; `names` are those of its columns or dimensions."""

    def __init__(self, length: int, names: ArrayNames | None = None) -> None:
        self._length = length
        self.names: ArrayNames = names or {}

    def __len__(self) -> int:
        return self._length

    @abstractmethod
    def take(self, rows: Rows) -> Any:
        """The rows with these numbers, as a numpy array or a tensor."""


def require_written_rows(array: Any) -> None:
    """Raises DataError if a result of `as_array` reads a dataset of h5py with a row that was never written."""
    for part in array.columns if isinstance(array, StackedColumns) else [array]:
        if isinstance(part, _IndexedArray | _VirtualArray) and type(part.stored) is h5py.Dataset:
            dataset: h5py.Dataset = part.stored
            with _READ_LOCK:
                if (text := describe_unwritten(dataset, axis=0)) and has_empty_rows(dataset, axis=0):
                    raise DataError(f"{dataset.file.filename}: {text}: {UNWRITTEN_FIX}")


class _SparseArray(LazyArray):
    """A sparse matrix of scipy, whose batches are dense floats."""

    def __init__(self, matrix: Any) -> None:
        super().__init__(matrix.shape[0])
        self._matrix = matrix.tocsr()

    def take(self, rows: Rows) -> Any:
        return self._matrix[rows].toarray().astype(np.result_type(self._matrix.dtype, np.float32), copy=False)


class _IndexedArray(LazyArray):
    """An array that takes a list of rows. They are read in ascending order and each once, as h5py demands."""

    def __init__(self, array: Any) -> None:
        with _READ_LOCK:
            super().__init__(array.shape[0], read_dimensions(array))
        self.stored = array

    def take(self, rows: Rows) -> Any:
        distinct, places = np.unique(rows, return_inverse=True)
        span = slice(int(distinct[0]), int(distinct[-1]) + 1)
        is_consecutive = span.stop - span.start == len(distinct)
        with _READ_LOCK:
            return np.asanyarray(self.stored[span if is_consecutive else distinct])[places]


class _VirtualArray(LazyArray):
    """A virtual dataset of h5py, all of whose sources are checked before its first rows are read."""

    def __init__(self, dataset: h5py.Dataset) -> None:
        super().__init__(len(dataset), read_dimensions(dataset))
        self.stored = dataset
        self._dataset = VirtualDataset(dataset)
        self._is_checked = False

    def take(self, rows: Rows) -> Any:
        with _READ_LOCK:
            if not self._is_checked and (text := describe_unwritten(self.stored, axis=0)):
                warn_once(f"{self.stored.file.filename}: {text}: they are read as zeros: {UNWRITTEN_FIX}")
            self._is_checked = True
            return self._dataset.take(rows)


class _RowSequence(LazyArray):
    """Rows that are read one by one, such as a list of images."""

    def __init__(self, items: Any, name: str) -> None:
        super().__init__(len(items))
        self._items = items
        self._name = name

    def take(self, rows: Rows) -> Any:
        with _READ_LOCK:
            items = [self._items[row] for row in rows.tolist()]
            items = [item if isinstance(item, Tensor) else np.asanyarray(item) for item in items]
        if fault := _describe_ragged(items, self._name):
            raise DataError(fault)
        if all(isinstance(item, Tensor) for item in items):
            return torch.stack(items)
        return np.ma.stack(items) if any(map(np.ma.isMaskedArray, items)) else np.stack(items)


class StackedColumns(LazyArray):
    """Columns side by side, as floats of shape (N, columns).

    Raises:
        OptionsError: If a column holds no numbers; the message ends with `fix`.
    """

    def __init__(self, columns: Sequence[tuple[Any, Any]], name: str, fix: str) -> None:
        self.columns = [_require_numbers(column, f"{name}: the column '{key}'", fix) for key, column in columns]
        super().__init__(common_length(self.columns, name), {"columns": [str(key) for key, _ in columns]})

    def reorder(self, wanted: Sequence[str]) -> None:
        """Stack the columns in the order of `wanted`, if that has the same names."""
        order = find_order(self.names["columns"], wanted)
        self.columns = [self.columns[position] for position in order]
        self.names = {"columns": [self.names["columns"][position] for position in order]}

    def take(self, rows: Rows) -> Any:
        parts = [np.asanyarray(take_rows(column, rows)) for column in self.columns]
        join: Any = np.ma.concatenate if any(map(np.ma.isMaskedArray, parts)) else np.concatenate
        table = join([part.reshape(len(rows), -1) for part in parts], axis=1)
        return table.astype(np.result_type(table.dtype, np.float32), copy=False)


def _require_numbers(column: Any, name: str, fix: str) -> Any:
    array = as_array(column, name)
    if isinstance(array, np.ndarray) and array.dtype.hasobject:
        with suppress(TypeError, ValueError):  # texts that spell numbers
            return array.astype(np.float64)
    if len(array) and isinstance(take_rows(array, np.zeros(1, np.int64)), list):
        raise OptionsError(f"{name} does not hold numbers: convert it, or {fix}")
    return array


def is_array_like(part: Any) -> bool:
    """Whether an object is an array of any library, dense or sparse. A number of numpy is not."""
    if isinstance(part, (np.generic, torch.utils.data.Dataset)):
        return False
    return isinstance(part, LazyArray) or hasattr(type(part), "__array__") or hasattr(type(part), "tocsr")


def is_column(part: Any) -> bool:
    """Whether an object is of a type that `as_array` returns."""
    return isinstance(part, (Tensor, np.ndarray, LazyArray))


def as_array(part: Any, name: str) -> Any:
    """A tensor, a numpy array or a `LazyArray` for an object with rows. Raises OptionsError for ragged rows."""
    if hasattr(type(part), "tocsr"):
        return _SparseArray(part)
    if isinstance(part, Tensor) and part.layout in (torch.sparse_csr, torch.sparse_csc):  # which cannot select rows
        return part.to_sparse_coo()  # type: ignore[no-untyped-call]
    is_series = hasattr(type(part), "to_numpy") and not hasattr(part, "dims")  # xarray's may be on disk
    if is_series and hasattr(part, "isna") and np.asarray(part).dtype.hasobject:
        part = part.to_numpy(dtype=object, na_value=np.nan)
    elif is_series or isinstance(part, np.matrix):
        part = np.asarray(part)
    if isinstance(part, (list, tuple, range)) or (isinstance(part, np.ndarray) and part.dtype.kind == "O"):
        return _convert_items(part.tolist() if isinstance(part, np.ndarray) else part, name)
    if is_column(part):
        return part
    if not hasattr(type(part), "__getitem__") or getattr(part, "shape", None) == ():
        return np.asarray(part)
    if type(part) is h5py.Dataset and part.is_virtual:
        return _VirtualArray(part)
    return _IndexedArray(part) if _takes_row_lists(part) else _RowSequence(part, name)


def _takes_row_lists(array: Any) -> bool:
    with suppress_unless_io_error("reading the data"):  # each library has its own error for an index that it refuses
        ends = np.unique([0, array.shape[0] - 1])
        return tuple(np.shape(array[ends])) == (len(ends), *array.shape[1:])
    return False


def _convert_items(items: Sequence[Any], name: str) -> Any:
    """The array of a list of numbers, in which None is a missing value, of rows, or of other objects such as texts."""
    if all(item is None or isinstance(item, (Number, np.bool_)) for item in items):
        return _convert_numbers(items)
    if not all(is_array_like(item) or isinstance(item, (list, tuple)) for item in items):
        return np.fromiter(items, dtype=object)
    if fault := _describe_ragged(items, name):
        raise OptionsError(fault)
    if all(isinstance(item, (list, tuple)) for item in items):
        with suppress(TypeError, ValueError):  # they may hold other objects
            return _convert_numbers(items)
    return _RowSequence(items, name)


def _convert_numbers(items: Sequence[Any]) -> Any:
    numbers = np.array(items)
    return numbers.astype(np.float64) if numbers.dtype.hasobject else numbers


def _describe_ragged(items: Sequence[Any], name: str) -> str:
    shapes = list(dict.fromkeys(tuple(item.shape) if hasattr(item, "shape") else (len(item),) for item in items))
    if len(shapes) < 2:
        return ""
    fix = "pad them to one shape, or give a DataLoader with a collate_fn"
    return f"{name} has rows of the shapes {shapes[0]} and {shapes[1]}: {fix}"


def count_array_rows(array: Any) -> int:
    """The length of an array of any library; 0 if it has no axes."""
    shape = array.shape if hasattr(array, "shape") else (len(array),)
    return int(shape[0]) if len(shape) and not math.isnan(shape[0]) else 0


def common_length(arrays: Sequence[Any], name: str, other_fix: str = "") -> int:
    """The number of rows that all arrays have. Raises OptionsError if they differ."""
    lengths = sorted(set(map(count_array_rows, arrays)))
    if len(lengths) != 1:
        raise OptionsError(
            f"{name}: the arrays have the lengths {lengths}: give each a row for every sample{other_fix}"
        )
    return lengths[0]


def take_rows(array: Any, rows: Rows) -> Any:
    """A dense copy of these rows of a result of `as_array`. Texts and other objects come in a list."""
    if isinstance(array, Tensor):
        return select_rows(array, upload(torch.from_numpy(rows), array.device)).to_dense()
    taken = array.take(rows) if isinstance(array, LazyArray) else array[rows]
    return taken if isinstance(taken, Tensor) or taken.dtype.kind in "biufc" else list(taken)
