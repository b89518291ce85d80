"""Selects the arrays of an HDF5 file that hold the features, the labels or the weights of the samples."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TypeAlias

import h5py
import numpy as np
from numpy.lib.recfunctions import repack_fields

from nnlo.data.base import Array, Arrays, Span
from nnlo.data.hdf5.arrays import StoredArray
from nnlo.data.hdf5.files import check_filters, check_sources, names_in, open_member
from nnlo.data.hdf5.missing import NoDataset
from nnlo.data.hdf5.netcdf import read_packing, read_text
from nnlo.data.hdf5.tables import block_columns, is_data_frame, open_table
from nnlo.data.hdf5.unwritten import find_unwritten
from nnlo.data.schema import FileLayout
from nnlo.errors import DataError, OptionsError
from nnlo.options import split_words

Adaptor: TypeAlias = Callable[[Arrays], Arrays]
Name: TypeAlias = "str | tuple[str, Adaptor]"

FEATURES_FLAG = "--features-name"
LABELS_FLAG = "--labels-name"
WEIGHTS_FLAG = "--sample-weights-name"
#: By the flag that names a dataset: its default, and the flag that picks columns from it.
DEFAULT_NAMES = {FEATURES_FLAG: "features", LABELS_FLAG: "labels"}
COLUMNS_FLAGS = {FEATURES_FLAG: "--feature-columns", LABELS_FLAG: "--label-columns", WEIGHTS_FLAG: WEIGHTS_FLAG}


@dataclass(frozen=True)
class Column:
    """Where to find the features, the labels or the weights in any file.

    Attributes:
        name: A dataset, a group of datasets or a table.
        adaptor: The user's function for what is read.
        flag: The flag that sets `name`.
        columns: The columns to pick, if it is a table.
    """

    name: str
    adaptor: Adaptor | None
    flag: str
    columns: tuple[str, ...] = ()

    @classmethod
    def of(cls, name: Name, flag: str, columns: str | Sequence[str] | None = None) -> Column:
        """From a name or ("name", function), and columns as a list or "a,b". Raises OptionsError for anything else."""
        picked = split_words(columns) if isinstance(columns, str) else [] if columns is None else columns
        if not np.iterable(picked) or not all(isinstance(one, str) for one in picked):
            raise OptionsError(f"{COLUMNS_FLAGS[flag]} must be a list of names, not {columns!r}")
        if isinstance(name, str):
            return cls(name, None, flag, tuple(picked))
        if isinstance(name, (tuple, list)) and len(name) == 2 and isinstance(name[0], str) and callable(name[1]):
            return cls(name[0], name[1], flag, tuple(picked))
        raise OptionsError(f'{flag}: give a name, or ("name", function), not {name!r}')


@dataclass(frozen=True)
class Selection:
    """The arrays of one open file that a `Column` stands for.

    Attributes:
        column: What was asked for, with the name that it has in this file.
        arrays: A dataset, the members of a group or the picked columns.
        members: The names of the group's members, if the arrays are those.
    """

    column: Column
    arrays: list[StoredArray]
    members: tuple[str, ...] = ()

    def assemble(self, values: list[Array], fields: Sequence[str] = ()) -> Arrays:
        """Turn what was read from `arrays` into what is trained on.

        Args:
            values: The same rows of each array.
            fields: The order in which the user's function gets the fields of a compound dataset; others follow.

        Returns:
            An array, or a list of them for a group, or whatever the user's function makes of that.
        """
        found: Arrays = values if self.members else values[0]
        if self.column.flag == WEIGHTS_FLAG:
            return values[0].reshape(-1).astype(np.result_type(values[0], np.float32), copy=False)
        if self.column.columns:
            found = self._stack(values)
        elif fields and not self.members and (own := values[0].dtype.names):
            order = [name for name in dict.fromkeys((*fields, *own)) if name in own]
            found = found if order == list(own) else repack_fields(values[0][order])
        return found if self.column.adaptor is None else self.column.adaptor(found)

    def _stack(self, values: list[Array]) -> Array:
        """Columns side by side on the last axis. Features become floats; a single label stays as it is."""
        is_features = self.column.flag == FEATURES_FLAG
        if len(values) == 1 and not is_features:
            return values[0]
        axes = self.arrays[0].dataset.ndim if isinstance(self.arrays[0].key, str) else 1
        flat = [one.reshape(*one.shape[:axes], math.prod(one.shape[axes:])) for one in values]
        dtype = np.result_type(*(one.dtype for one in flat), np.float32 if is_features else np.bool_)
        return np.concatenate(flat, axis=-1, dtype=dtype)

    def fill(self, spans: Sequence[Span], targets: Sequence[Array]) -> bool:
        """Read spans straight into `targets`, one for each array; False, with nothing read, if that is impossible."""
        if self.column.adaptor or self.column.columns or len(targets) != len(self.arrays):
            return False
        if not all(array.can_fill(spans, target) for array, target in zip(self.arrays, targets, strict=True)):
            return False
        for array, target in zip(self.arrays, targets, strict=True):
            array.fill(spans, target)
        return True

    def describe_shapes(self) -> str:
        """The name and the stored shapes, for a message."""
        names = self.members or self.column.columns
        shapes = [str(one.shape if one.key is not None else one.dataset.shape) for one in self.arrays]
        if not names:
            return f"'{self.column.name}' has shape {shapes[0]}"
        return f"'{self.column.name}' has {' and '.join(map(' '.join, zip(names, shapes, strict=True)))}"


def select(
    file: str, handle: h5py.File, columns: Sequence[Column], samples_last: bool, ignore_label: int | None
) -> list[Selection]:
    """Find the arrays of a file, without reading samples.

    Args:
        file: The file's name, for messages.
        handle: The open file.
        columns: The features, the labels and perhaps the weights.
        samples_last: Whether the samples are on the last axis of a dataset.
        ignore_label: A label that stays a number even if it is the file's fill value.

    Returns:
        A selection for each of `columns`.

    Raises:
        DataError: If something is missing, damaged or does not hold numbers.
    """
    finder = _Finder(file, handle, samples_last)
    try:
        features = finder.locate_table(columns[0], columns[1])
        labels = finder.locate_table(columns[1], features)
        found = [finder.select(features), finder.select(labels, ignore_label)]
        return found + [finder.select_weights(weights, (labels, features)) for weights in columns[2:]]
    except (KeyError, RuntimeError, TypeError, ValueError) as error:
        raise DataError(f"{file}: cannot be read: damaged ({error.args[0]})") from None


@dataclass(frozen=True)
class _Finder:
    file: str
    handle: h5py.File
    samples_last: bool

    def locate_table(self, column: Column, other: Column) -> Column:
        """If columns are picked from an unnamed table: the table of `other`, or the only one that has them."""
        if not column.columns or column.name != DEFAULT_NAMES[column.flag] or column.name in self.handle:
            return column
        if other.name and other.name in self.handle and column.columns[0] in self._table(other.name):
            return replace(column, name=other.name)
        tables = self._top_tables()
        fitting = (
            [name for name, table in tables.items() if all(one in table for one in column.columns)]
            or [name for name, table in tables.items() if any(one in table for one in column.columns)]
            or [name for name in tables if name != "/"]
        )
        return replace(column, name=fitting[0]) if len(fitting) == 1 else column

    def select(self, column: Column, not_missing: int | None = None) -> Selection:
        if not column.name or column.name not in self.handle:
            raise NoDataset(self.file, column.name, self._describe_contents(column), column.flag)
        found = self._pick_columns(column) if column.columns else self._take_whole(column)
        if column.adaptor is None:
            for name, array in zip(found.members or column.columns or [""], found.arrays, strict=True):
                self._check_numbers(column, name, array)
        for dataset in {id(array.dataset): array.dataset for array in found.arrays}.values():
            check_filters(self.file, dataset)
            check_sources(self.file, dataset, is_unpacked=column.adaptor is None)
        if column.adaptor is not None:
            return found
        arrays = [replace(array, packing=read_packing(self.file, array.dataset, not_missing)) for array in found.arrays]
        return replace(found, arrays=arrays)

    def select_weights(self, weights: Column, tables: Sequence[Column]) -> Selection:
        if not weights.name or weights.name not in self.handle:
            owner = next((one.name for one in tables if weights.name in self._table(one.name)), None)
            if owner is None:
                columns = dict.fromkeys(name for one in tables for name in self._table(one.name))
                there = names_in(self.handle) + (f", and the columns {', '.join(columns)}" if columns else "")
                raise NoDataset(self.file, weights.name, there, weights.flag)
            weights = Column(owner, None, weights.flag, (weights.name,))
        found = self.select(weights)
        if found.members or math.prod(found.arrays[0].shape[1:]) != 1 or found.arrays[0].dtype.kind == "c":
            raise DataError(f"{self.file}: {found.describe_shapes()}: {WEIGHTS_FLAG} takes one real number a sample")
        return found

    def _table(self, name: str) -> Mapping[str, StoredArray]:
        return open_table(self.file, open_member(self.file, self.handle, name), self.samples_last)

    def _top_tables(self) -> dict[str, Mapping[str, StoredArray]]:
        """The file itself, and the tables at its top level; empty for one that cannot be read."""
        tables: dict[str, Mapping[str, StoredArray]] = {}
        for name in ("/", *self.handle):
            node = self.handle.get(name)
            if isinstance(node, h5py.Group) or (isinstance(node, h5py.Dataset) and node.dtype.names):
                tables[name] = {}
                with suppress(DataError):  # raised again if this is the table to read
                    tables[name] = self._table(name)
        return tables

    def _describe_contents(self, column: Column) -> str:
        """The names in the file, and the columns of those tables whose columns are not among them."""
        texts = [names_in(self.handle)]
        for name, table in self._top_tables().items():
            if isinstance(table, dict) and table:
                texts.append(f"'{name}' has the columns {', '.join(table)}, for {COLUMNS_FLAGS[column.flag]}")
        return "; ".join(texts)

    def _pick_columns(self, column: Column) -> Selection:
        table = self._table(column.name)
        arrays = [array for name in column.columns if (array := table.get(name)) is not None]
        flag = COLUMNS_FLAGS[column.flag]
        if len(arrays) < len(column.columns):
            if not table:
                fix = f"drop {flag}, or name a table ({column.flag})"
                raise DataError(f"{self.file}: '{column.name}' has no named columns: {fix}")
            absent = next(name for name in column.columns if name not in table)
            raise NoDataset(self.file, absent, ", ".join(table), flag, table=column.name)
        for name, array in zip(column.columns, arrays, strict=True):
            if isinstance(array.key, int) and array.dtype.hasobject:  # pickled, so no function can get it either
                fix = f"pick another ({flag}), or convert it with pandas"
                raise DataError(f"{self.file}: '{name}' in '{column.name}' does not hold numbers: {fix}")
        found = Selection(column, arrays)
        if len({array.shape[0] for array in arrays}) > 1:
            fix = f"pick others ({flag}), or correct --sample-axis"
            raise DataError(f"{self.file}: columns of different lengths: {found.describe_shapes()}: {fix}")
        return found

    def _take_whole(self, column: Column) -> Selection:
        node = open_member(self.file, self.handle, column.name)
        if is_data_frame(node):
            raise self._table_error(column, column.name)
        if isinstance(node, h5py.Group) and column.adaptor is None and read_text(node, "pandas_type") == "series":
            node = node["values"]
        members = tuple(sorted(node)) if isinstance(node, h5py.Group) else ()
        datasets = [open_member(self.file, node, name) for name in members] or [node]
        if any(not isinstance(one, h5py.Dataset) or not one.shape for one in datasets):
            there = f": it holds {', '.join(members)}" if members else ""
            raise DataError(
                f"{self.file}: '{column.name}' is not a dataset of samples, nor a group of such datasets{there}: "
                f"name another ({column.flag}){f', or pick columns ({COLUMNS_FLAGS[column.flag]})' * bool(members)}"
            )
        return Selection(column, [StoredArray.of(one, self.samples_last) for one in datasets], members)

    def _check_numbers(self, column: Column, member: str, array: StoredArray) -> None:
        if array.dtype.kind in "biufc":
            return
        if array.dtype.names and not column.columns:
            raise self._table_error(column, f"{column.name}/{member}" if member else column.name)
        what = f"'{member}' in '{column.name}'" if member else f"'{column.name}'"
        raise DataError(
            f"{self.file}: {what} does not hold numbers: name another "
            f"({COLUMNS_FLAGS[column.flag] if member else column.flag}), or convert it with a function in the model "
            "file's get_features() or get_labels()"
        )

    def _table_error(self, column: Column, name: str) -> DataError:
        return DataError(
            f"{self.file}: '{name}' is a table with the columns {', '.join(self._table(name))}: "
            f"pick from them with {COLUMNS_FLAGS[column.flag]}"
        )


def describe_layout(selections: Sequence[Selection]) -> FileLayout:
    """What the selected arrays of a file mean, to compare with other files, and which were not written in full."""
    names = dict.fromkeys(f"'{one.column.name}'" for one in selections)
    layout = FileLayout(" and ".join(names), hint="; ".join(dict.fromkeys(filter(None, map(_hint, selections)))))
    for one in selections:
        name = one.column.name
        if not one.column.columns:
            layout.members[name] = list(one.members) or block_columns(one.arrays[0].dataset)
            layout.fields[name] = list(one.arrays[0].dtype.names or ())
        for member, array in zip(one.members or one.column.columns or [""], one.arrays, strict=True):
            types = {field: array.dtype[field] for field in array.dtype.names or ()} or {member: array.dtype}
            for field, dtype in types.items():
                if numbers := h5py.check_enum_dtype(dtype.base):
                    what = f"'{field}' in '{name}'" if field else f"'{name}'"
                    if one.column.columns:  # their table may have another name in each file
                        what = f"the column '{field}'"
                    layout.enums[what] = {str(key): int(number) for key, number in numbers.items()}
    for dataset, axis in {array.dataset: array.axis for one in selections for array in one.arrays}.items():
        if (point := find_unwritten(dataset)) is not None:
            what = f"'{dataset.name.lstrip('/')}' of shape {dataset.shape}"
            layout.unwritten.append(f"{what} has rows that were never written, from row {point[axis]} or later")
    return layout


def _hint(selection: Selection) -> str:
    column = selection.column
    if any(not one.axis and one.dataset.ndim > 1 and "MATLAB_class" in one.dataset.attrs for one in selection.arrays):
        return "the samples may be on the last axis, as is usual with MATLAB: try --sample-axis last"
    if selection.members and column.adaptor is None:
        return (
            f"'{column.name}' is read as a list of {', '.join(selection.members)}: "
            f"to stack some of them as columns, use {COLUMNS_FLAGS[column.flag]}"
        )
    return ""
