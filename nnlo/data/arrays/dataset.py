"""Tells arrays with a row for each sample, alone or in tuples and dicts, from a collection of samples.

Tables with named columns count as arrays too: DataFrames, Arrow tables, structured arrays and h5py's compound datasets.
"""

from __future__ import annotations

import copy
from collections import UserDict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeGuard

import h5py
import numpy as np
from torch.utils.data import Dataset

from nnlo.data.arrays.names import DataNames, find_trained_order
from nnlo.data.arrays.rows import (
    LazyArray,
    Rows,
    StackedColumns,
    as_array,
    common_length,
    count_array_rows,
    is_array_like,
    is_column,
    require_written_rows,
)
from nnlo.data.base import is_pair
from nnlo.data.datasets.keys import SampleKeys, find_entry
from nnlo.data.hdf5.files import find_member, list_names
from nnlo.errors import OptionsError
from nnlo.io_errors import suppress_unless_io_error
from nnlo.tensors.structure import Inputs, is_tensordict, map_leaves

#: Where the lengths allow both, a list of up to this many arrays is several inputs, and a longer list the rows of one.
_MOST_INPUTS = 8


class ArrayDataset:
    """Arrays of one length in any structure, which a batch of them has too.

    Args:
        source: Anything for which `holds_arrays` is true.
        keys: Chooses among the columns of a table, or the items of a mapping.

    Raises:
        OptionsError: If the arrays differ in length, or lack what `keys` name.
        DataError: If the features are in an HDF5 dataset whose last rows were never written.
    """

    def __init__(self, source: Any, keys: SampleKeys, name: str) -> None:
        if type(source) is tuple and len(source) == 2 and source[1] is None:
            source = source[:1]
        source = _choose(source, keys, name)
        counts = _list_common_counts(source) if isinstance(source, (tuple, list)) or _is_mapping(source) else []
        self.arrays = _convert_parts(source, counts[0] if counts else None, name)
        other_fix = ", or name the arrays to use (--features-name, --labels-name)" if _is_mapping(source) else ""
        self._length = common_length(list_leaves(self.arrays), name, other_fix)
        for features in list_leaves(self.arrays[0] if isinstance(self.arrays, (tuple, list)) else self.arrays):
            require_written_rows(features)

    def __len__(self) -> int:
        return self._length

    @property
    def names(self) -> DataNames:
        """The names of the columns and dimensions of the arrays."""
        arrays = _key_leaves(self.arrays)
        for table in list(arrays.values()):
            if isinstance(table, StackedColumns):
                columns = zip(table.names["columns"], table.columns, strict=True)
                arrays = dict(columns) | arrays
        return {key: array.names for key, array in arrays.items() if isinstance(array, LazyArray) and array.names}

    def reorder_columns(self, known: DataNames) -> None:
        """Give each table the order of columns that it has in `known`, if it has the same columns there."""
        for key, array in _key_leaves(self.arrays).items():
            if isinstance(array, StackedColumns):
                array.reorder(find_trained_order(known, key, array.names["columns"]))


def _key_leaves(arrays: Any) -> dict[str, Any]:
    """The single arrays, each under its key if a dict holds it, and otherwise under its position among all."""
    leaves: dict[str, Any] = {}

    def add(part: Any, key: str) -> None:
        if isinstance(part, Mapping):
            for name, item in part.items():
                add(item, f"{key}/{name}")
        elif isinstance(part, (tuple, list)):
            for position, item in enumerate(part):
                add(item, f"{key}/{position}" if key else "")
        else:
            leaves[key if key and key not in leaves else str(len(leaves))] = part

    add(arrays, "")
    return leaves


def list_leaves(arrays: Any) -> list[Any]:
    """The single arrays in the `arrays` of an `ArrayDataset`."""
    leaves: list[Any] = []
    map_leaves(arrays, is_column, leaves.append)
    return leaves


def holds_arrays(source: Any) -> bool:
    """Whether a source consists of arrays with a row for each sample; a list is one of samples, unless it is a pair."""
    if _is_mapping(source):
        return any(map(_has_rows, _iterate_values(source)))
    if isinstance(source, (tuple, Inputs)):
        parts = source[:1] if len(source) == 2 and source[1] is None else source
        are_samples = len(parts) > _MOST_INPUTS and not any(map(is_array_like, parts))
        return bool(parts) and not are_samples and all(map(_has_rows, parts))
    if isinstance(source, list):
        if len(source) != 2 or not all(map(_has_rows, source)):
            return False
        return is_pair(source) or (any(map(is_array_like, source)) and type(source[0]) is not type(source[1]))
    return is_array_like(source)


def _has_rows(part: Any) -> bool:
    """Whether an object has rows, or consists of such objects. A sample such as (image, 3) does not."""
    if _is_mapping(part):
        return (is_tensordict(part) or bool(part)) and all(map(_has_rows, _iterate_values(part)))
    if isinstance(part, (tuple, list)):
        return len(set(map(_has_rows, part[:_MOST_INPUTS]))) == 1
    if isinstance(part, (str, bytes, type, np.generic, Dataset)):
        return False
    return is_array_like(part) or (hasattr(part, "__len__") and hasattr(part, "__getitem__") and _is_indexed(part))


def _is_indexed(part: Any) -> bool:
    """Whether the first item of an object is a number, a text or a row, as that of a graph or a dataset is not."""
    with suppress_unless_io_error("reading the data"):  # each class has its own error for an index that it refuses
        return np.isscalar(part[0]) or is_array_like(part[0]) or isinstance(part[0], list)
    return False


def _is_mapping(part: Any) -> TypeGuard[Mapping[Any, Any]]:
    """Whether an object maps names to arrays. One of scipy's sparse matrices is a dict too."""
    return isinstance(part, Mapping) and not hasattr(type(part), "tocsr")


def _iterate_values(mapping: Mapping[Any, Any]) -> Iterator[Any]:
    return (part for _, part in iterate_items(mapping))


def _has_names(part: Any) -> bool:
    return _is_mapping(part) or is_table(part)


def _choose(source: Any, keys: SampleKeys, name: str) -> Any:
    """The parts of a source that `keys` name, as (x, y) or as x alone. The others are never read."""
    names_labels = bool(keys.labels or keys.label_columns)
    names_columns = bool(keys.feature_columns or keys.label_columns)
    if is_table(source) or (_is_mapping(source) and names_columns):
        x = _choose_features(source, keys, name)
        is_labelled = keys.needs_labels or set(keys.label_columns or keys.labels) <= set(name_columns(source))
        return (x, _stack_labels(source, keys, name)) if names_labels and is_labelled else x
    if type(source) in (tuple, list) and len(source) <= 2 and any(map(is_table, source)):
        x, *rest = source
        if _has_names(x):
            x = _choose_features(x, keys, name)
        return x, *(_stack_labels(y, keys, name) if names_labels and _has_names(y) else y for y in rest)
    if type(source) in (tuple, list) and _is_mapping(source[0]) and keys.feature_columns:
        return _stack_features(source[0], keys, name), *source[1:]
    if names_columns and keys.needs_labels and not keys.may_name_files:
        flag = "--feature-columns" if keys.feature_columns else "--label-columns"
        raise OptionsError(f"{flag} is for HDF5 files and tables, and {name} has no named columns: drop it")
    chosen = keys.select(source)
    is_one_entry = type(chosen) is list and chosen is not source
    return as_array(chosen, name) if is_one_entry else chosen


def _choose_features(table: Any, keys: SampleKeys, name: str) -> Any:
    if keys.features and not keys.feature_columns:
        try:
            return keys.take_features(name_columns(table))
        except OptionsError as error:
            if keys.needs_labels:
                raise
            keys.warn_of_unused(f"{error}, which now has no effect")
    return _stack_features(table, keys, name) if is_table(table) or keys.feature_columns else table


def _list_common_counts(container: Any) -> list[int]:
    """The numbers of samples that all parts of a tuple, a list or a mapping may have, the likeliest first."""
    has_names = _is_mapping(container) or isinstance(container, Inputs) or hasattr(container, "_fields")
    parts = _iterate_values(container) if _is_mapping(container) else container
    first, *others = [_list_counts(part, has_names) for part in parts] or [[]]
    return [count for count in first if all(count in counts for counts in others)]


def _list_counts(part: Any, has_name: bool) -> list[int]:
    """The numbers of samples that a part may have: a list may be the rows of one array, or several arrays."""
    if not _has_rows(part):
        return []
    if not isinstance(part, (tuple, list)) and not _is_mapping(part):
        return [count_array_rows(part)]
    if isinstance(part, Mapping) or type(part) not in (tuple, list):
        return _list_common_counts(part)
    if not _has_rows(part[0]):
        return [len(part)]
    as_several = _list_common_counts(part[:_MOST_INPUTS])
    return [*as_several, len(part)] if _looks_like_several(part) and not has_name else [len(part), *as_several]


def _looks_like_several(items: Sequence[Any]) -> bool:
    """Whether a list is short, and holds more than numbers or lists of numbers."""
    if not 0 < len(items) <= _MOST_INPUTS or not _has_rows(items[0]):
        return False
    return not isinstance(items[0], (tuple, list)) or _has_rows(items[0][0])


def _is_several(part: Any, samples: int | None) -> bool:
    """Whether a list or tuple holds several arrays, and not the rows of one; `samples` is None if no number fits."""
    if type(part) not in (tuple, list):
        return True
    if samples is None:
        return _looks_like_several(part)
    return len(part) != samples or (_looks_like_several(part) and samples in _list_common_counts(part))


def _convert_parts(source: Any, samples: int | None, name: str) -> Any:
    """The same structure, with the result of `as_array` in the place of each array."""

    def convert(part: Any, name: str) -> Any:
        if isinstance(part, (tuple, list)) and not _is_several(part, samples):
            return as_array(part, name)
        return _convert_parts(part, samples, name)

    if _is_mapping(source):
        mapping = copy.copy(source) if isinstance(source, (dict, UserDict)) else {}  # others may stand for a file
        for key, part in iterate_items(source):
            mapping[key] = convert(part, f"'{key}' of {name}")
        return mapping
    if isinstance(source, (tuple, list)):
        return getattr(source, "_make", type(source))([convert(part, name) for part in source])
    if is_table(source):
        return _stack_features(source, SampleKeys(), name)
    if not _has_rows(source):
        raise OptionsError(
            f"{name} is not an array with a row for each sample: drop it, or name others (--features-name)"
        )
    return as_array(source, name)


class _StoredField(LazyArray):
    """One field of records that lie on disk."""

    def __init__(self, records: LazyArray, field: str) -> None:
        super().__init__(len(records))
        self._records = records
        self._field = field

    def take(self, rows: Rows) -> Any:
        return self._records.take(rows)[self._field]


def is_table(part: Any) -> bool:
    """Whether an object is an array with named columns."""
    return is_array_like(part) and (hasattr(type(part), "columns") or bool(_list_fields(part)))


def _list_fields(part: Any) -> Sequence[str]:
    return getattr(getattr(part, "dtype", None), "names", None) or ()


def iterate_items(mapping: Any) -> Iterator[tuple[Any, Any]]:
    """Like `mapping.items()`, which for a group of h5py takes an I/O error for a missing member; see `list_names`."""
    if isinstance(mapping, h5py.Group):
        return ((name, find_member(mapping, name)) for name in list_names(mapping))
    return iter(mapping.items())


def list_columns(table: Any) -> list[tuple[Any, Any]]:
    """The name and the values of each column of a table or a mapping. A name may occur twice."""
    if hasattr(type(table), "items"):
        return list(iterate_items(table))
    if not (fields := _list_fields(table)):
        return [(name, table[name]) for name in getattr(table, "column_names", table.columns)]
    records = as_array(table, "the table")
    is_stored = isinstance(records, LazyArray)
    return [(name, _StoredField(records, name) if is_stored else records[name]) for name in fields]


def _stack_features(table: Any, keys: SampleKeys, name: str) -> StackedColumns:
    """The `feature_columns` of a table, or else all columns but its labels. Raises OptionsError."""
    if keys.feature_columns:
        columns = _pick_columns(table, keys.feature_columns, name, "--feature-columns")
    else:
        columns = [column for column in list_columns(table) if str(column[0]) not in keys.label_columns + keys.labels]
    return StackedColumns(columns, name, "name the feature_columns")


def _stack_labels(table: Any, keys: SampleKeys, name: str) -> Any:
    """The columns of a table that `keys` name as labels; a single one keeps its type. Raises OptionsError."""
    flag = "--label-columns" if keys.label_columns else "--labels-name"
    columns = _pick_columns(table, keys.label_columns or keys.labels, name, flag)
    return as_array(columns[0][1], name) if len(columns) == 1 else StackedColumns(columns, name, f"correct {flag}")


def name_columns(table: Any) -> Mapping[str, Any]:
    """The columns of a table or a mapping, by their names as texts."""
    return table if isinstance(table, Mapping) else {str(key): column for key, column in list_columns(table)}


def _pick_columns(table: Any, wanted: Sequence[str], name: str, flag: str) -> list[tuple[str, Any]]:
    columns = name_columns(table)
    picked = [(key, find_entry(columns, key)) for key in wanted]
    if missing := [key for key, column in picked if column is None]:
        raise OptionsError(f"{name} has no column '{missing[0]}', but {', '.join(map(str, columns))}: correct {flag}")
    return picked
