"""Tables with named columns: DataFrames, Arrow tables, structured arrays and compound datasets of h5py."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import h5py

from nnlo.data.arrays.rows import LazyArray, Rows, StackedColumns, as_array, is_array_like
from nnlo.data.datasets.keys import SampleKeys, find_entry
from nnlo.data.hdf5.files import find_member, list_names
from nnlo.errors import OptionsError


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


def stack_features(table: Any, keys: SampleKeys, name: str) -> StackedColumns:
    """The `feature_columns` of a table, or else all columns but its labels. Raises OptionsError."""
    if keys.feature_columns:
        columns = _pick_columns(table, keys.feature_columns, name, "--feature-columns")
    else:
        columns = [column for column in list_columns(table) if str(column[0]) not in keys.label_columns + keys.labels]
    return StackedColumns(columns, name, "name the feature_columns")


def stack_labels(table: Any, keys: SampleKeys, name: str) -> Any:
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
