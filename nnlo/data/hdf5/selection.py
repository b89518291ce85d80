"""Selects the arrays of an HDF5 file that hold the features, the labels or the weights of the samples.

An `ArraySpec` is what the user has asked for, and holds for all files. An `ArrayFinder` looks a spec up in one open
file, and returns an `ArraySelection`, which reads and assembles the rows. `describe_layout` sums up the selections of a
file, so that files can be compared.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import h5py
import numpy as np
from numpy.lib.recfunctions import repack_fields

from nnlo.data.arrays.names import ArrayNames, DataNames, find_order, find_trained_order
from nnlo.data.base import Array, Arrays, Span
from nnlo.data.hdf5.arrays import StoredArray
from nnlo.data.hdf5.files import (
    check_filters,
    check_shape,
    check_sources,
    describe_names,
    find_member,
    find_sources,
    join_names,
    list_names,
    open_member,
)
from nnlo.data.hdf5.netcdf import read_dimensions, read_packing
from nnlo.data.hdf5.tables import block_columns, is_data_frame, is_series, open_series, open_table, read_categories
from nnlo.data.hdf5.unwritten import describe_unwritten, has_empty_rows
from nnlo.data.hdf5.virtual import VirtualDataset
from nnlo.data.schema import FileLayout, Schema
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import find_io_error, report_io_error
from nnlo.options import split_words

Adaptor: TypeAlias = Callable[[Arrays], Arrays]
DatasetName: TypeAlias = "str | list[str] | tuple[str | list[str], Adaptor]"

FEATURES_FLAG = "--features-name"
LABELS_FLAG = "--labels-name"
WEIGHTS_FLAG = "--sample-weights-name"
SIZES_FLAG = "--sample-sizes"
#: For each flag that names a dataset: the default name, and the flag that picks columns from the dataset.
_DEFAULT_NAMES = {FEATURES_FLAG: "features", LABELS_FLAG: "labels"}
_COLUMNS_FLAGS = {FEATURES_FLAG: "--feature-columns", LABELS_FLAG: "--label-columns"}
_COLUMNS_FLAGS |= {WEIGHTS_FLAG: WEIGHTS_FLAG, SIZES_FLAG: SIZES_FLAG}
_RECIPES = "the manual's 'Other layouts of HDF5 files'"
#: The advice for files whose samples are not the rows of their datasets.
OTHER_LAYOUTS = f"write a Dataset or a load_data(), as in {_RECIPES}"
#: The advice for files that lack a dataset although the user has given the right name.
SCATTERED_SAMPLES = f"for a group for each sample, or labels in a second file, see {_RECIPES}"


@dataclass(frozen=True)
class ArraySpec:
    """Where to find the features, the labels or the weights in any file.

    Attributes:
        name: The name of a dataset, of a group of datasets or of a table; or several names with commas between them.
        adaptor: The user's function that transforms the arrays after they are read; None if there is none.
        flag: The flag that sets `name`, such as `FEATURES_FLAG`. It also tells what the arrays are for.
        columns: The columns to pick, if `name` is a table.
        prefix: Replaces the "--" of `flag` in messages, such as "--val-" for the validation set.
        trained_order: The order in which to read the fields of a compound dataset, or the columns of a pandas block.
    """

    name: str
    adaptor: Adaptor | None
    flag: str
    columns: tuple[str, ...] = ()
    prefix: str = "--"
    trained_order: tuple[str, ...] = ()

    @property
    def name_flag(self) -> str:
        """The flag by which the user can correct `name`."""
        return self.prefix + self.flag.removeprefix("--")

    @property
    def is_default(self) -> bool:
        """Whether the user has named neither a dataset, nor columns, nor a function."""
        return self.name == _DEFAULT_NAMES[self.flag] and not self.columns and self.adaptor is None

    def with_trained_order(self, known: DataNames, key: str) -> ArraySpec:
        """Return a copy of this spec that reads named columns or fields in the order of the training.

        `known` are the names of the training data, and `key` is the key of this array in `known`.
        """
        wanted = find_trained_order(known, key, self.columns) or self.trained_order
        columns = tuple(self.columns[position] for position in find_order(self.columns, wanted))
        return replace(self, columns=columns, trained_order=() if columns else tuple(wanted))

    @classmethod
    def of(cls, name: DatasetName, flag: str, columns: str | Sequence[str] | None = None) -> ArraySpec:
        """Build a spec from the user's options.

        Args:
            name: A name, a list of names, or a pair of either and the function that transforms the arrays.
            columns: The columns to pick, as a list or as a text such as "a,b".

        Raises:
            OptionsError: If `name` or `columns` has another form.
        """
        picked = split_words(columns) if isinstance(columns, str) else columns
        if picked is None:
            picked = []
        if not np.iterable(picked) or not all(isinstance(column, str) for column in picked):
            raise OptionsError(f"{_COLUMNS_FLAGS[flag]} must be a list of names, not {columns!r}")
        names: Any = name
        adaptor: Any = None
        if isinstance(name, (tuple, list)) and len(name) == 2 and callable(name[1]):
            names, adaptor = name
        if isinstance(names, str):
            return cls(names, adaptor, flag, tuple(picked))
        if isinstance(names, list) and names and all(isinstance(each, str) for each in names):
            return cls(",".join(names), adaptor, flag, tuple(picked))
        raise OptionsError(f'{flag}: give a name, or ("name", function), not {name!r}; several names go in a list')


@dataclass(frozen=True)
class ArraySelection:
    """The arrays of one open file that an `ArraySpec` stands for.

    Attributes:
        spec: The spec, with the name that its dataset, group or table has in this file.
        arrays: A single dataset, the members of a group, or the picked columns.
        members: The name of each array, if `arrays` are the members of a group; else empty.
        block_order: The positions at which to take the columns of a pandas block; empty to take them as stored.
    """

    spec: ArraySpec
    arrays: list[StoredArray]
    members: tuple[str, ...] = ()
    block_order: tuple[int, ...] = ()

    def list_block_columns(self) -> list[str]:
        """The columns of a pandas block in the order in which they are read; empty for other arrays."""
        columns = block_columns(self.arrays[0].dataset)
        return [columns[position] for position in self.block_order] or columns

    def list_fields(self, fields: Sequence[str] = ()) -> list[str]:
        """Return the fields of a compound dataset in the order in which they are read; empty for other arrays.

        The fields of the spec's `trained_order` come first, then the given `fields`, and then the rest as stored.
        """
        stored = self.arrays[0].dtype.names or ()
        return [name for name in dict.fromkeys((*self.spec.trained_order, *fields, *stored)) if name in stored]

    def assemble(self, values: list[Array], fields: Sequence[str] = ()) -> Arrays:
        """Turn rows that were read into the features, the labels or the weights of these samples.

        Args:
            values: The same rows of each array in `arrays`.
            fields: The preferred order of a compound dataset's fields; see `list_fields`.

        Returns:
            An array, or a list of arrays for a group. If the spec has an `adaptor`, what the adaptor makes of either.
        """
        result: Arrays = values if self.members else values[0]
        if self.spec.flag == WEIGHTS_FLAG:
            return values[0].reshape(-1).astype(np.result_type(values[0], np.float32), copy=False)
        if self.spec.columns:
            result = self._stack(values)
        elif self.block_order:
            result = values[0].take(self.block_order, axis=1)
        elif not self.members and values[0].dtype.names:
            order = self.list_fields(fields)
            if order != list(values[0].dtype.names):
                result = repack_fields(values[0][order])
        if self.spec.adaptor is None:
            return result
        with report_io_error(f"the function for '{self.spec.name}'"):
            return self.spec.adaptor(result)

    def _stack(self, values: list[Array]) -> Array:
        """Put the picked columns side by side on the last axis. Features become floats; a single label is kept."""
        is_features = self.spec.flag == FEATURES_FLAG
        if len(values) == 1 and not is_features:
            return values[0]
        axes = self.arrays[0].dataset.ndim if isinstance(self.arrays[0].key, str) else 1
        flat = [column.reshape(*column.shape[:axes], math.prod(column.shape[axes:])) for column in values]
        dtype = np.result_type(*(column.dtype for column in flat), np.float32 if is_features else np.bool_)
        return np.concatenate(flat, axis=-1, dtype=dtype)

    def fill(self, spans: Sequence[Span], targets: Sequence[Array]) -> bool:
        """Read spans straight into `targets`, one for each array; False, with nothing read, if that is impossible."""
        if self.spec.adaptor or self.spec.columns or self.block_order or len(targets) != len(self.arrays):
            return False
        if not all(array.can_fill(spans, target) for array, target in zip(self.arrays, targets, strict=True)):
            return False
        for array, target in zip(self.arrays, targets, strict=True):
            array.fill(spans, target)
        return True

    def describe_shapes(self) -> str:
        """The name and the stored shapes, for a message."""
        names = self.members or self.spec.columns
        shapes = [str(array.shape if array.key is not None else array.dataset.shape) for array in self.arrays]
        if not names:
            return f"'{self.spec.name}' has shape {shapes[0]}"
        texts = [f"{name} {shape}" for name, shape in zip(names, shapes, strict=True)]
        return f"'{self.spec.name}' has {join_names(texts, ' and ')}"


@contextmanager
def _report_damage(file: str) -> Iterator[None]:
    try:
        yield
    except (KeyError, RuntimeError, TypeError, ValueError) as error:
        raise DataError(f"{file}: cannot be read: damaged ({error.args[0]})") from None


@dataclass(frozen=True)
class ArrayFinder:
    """Finds the arrays of an open file, without reading samples."""

    file: str
    handle: h5py.File
    samples_last: bool
    read_threads: int | None = None

    def select_arrays(self, specs: Sequence[ArraySpec], ignore_label: int | None = None) -> list[ArraySelection]:
        """Return a selection for each spec.

        Args:
            specs: The spec of the features, optionally followed by the spec of the labels and the spec of the weights.
            ignore_label: A label that is read as a number even if the file declares it the fill value for missing data.

        Raises:
            DataError: If an array is missing, is damaged or does not hold numbers.
        """
        with _report_damage(self.file):
            if len(specs) == 1:
                return [self._select(self._locate_table(specs[0], specs[0]))]
            features = self._locate_table(specs[0], specs[1])
            labels = self._locate_table(specs[1], features)
            selections = [self._select(features), self._select(labels, ignore_label)]
            return selections + [self._select_numbers(numbers, (labels, features)) for numbers in specs[2:]]

    def select_sizes(self, name: str, features: ArraySpec, labels: ArraySpec) -> ArraySelection:
        """Return the selection of the samples' sizes: the dataset `name`, or else the column `name` of a table.

        The column is sought in the labels, in the features, and then in the tables at the top level of the file. The
        file need not have `features` and `labels`, since a subclass of `Data` may read other datasets.

        Raises:
            DataError: If the sizes are missing, or are not one real number for each sample.
        """
        with _report_damage(self.file):
            features = self._locate_table(features, labels)
            tables = [self._locate_table(labels, features), features]
            if name not in self.handle:
                tables += [ArraySpec(table, None, SIZES_FLAG) for table in self._list_top_tables() if table != "/"]
            return self._select_numbers(ArraySpec(name, None, SIZES_FLAG), tables)

    def _locate_table(self, spec: ArraySpec, other: ArraySpec) -> ArraySpec:
        """Return `spec` with the name of its table, if the user has picked columns without naming a table.

        The table of the spec `other` is taken if it has the first column. Otherwise, the file must have a single table
        that fits best. If it has not, `spec` is returned unchanged.
        """
        if not spec.columns or spec.name != _DEFAULT_NAMES[spec.flag] or spec.name in self.handle:
            return spec
        if other.name and other.name in self.handle and spec.columns[0] in self._table(other.name):
            return replace(spec, name=other.name)
        tables = self._list_top_tables()
        candidates = (
            [name for name, table in tables.items() if all(column in table for column in spec.columns)]
            or [name for name, table in tables.items() if any(column in table for column in spec.columns)]
            or [name for name in tables if name != "/"]
        )
        return replace(spec, name=candidates[0]) if len(candidates) == 1 else spec

    def _select(self, spec: ArraySpec, not_missing: int | None = None) -> ArraySelection:
        """Find and check the arrays of `spec`. The value `not_missing` is never taken for a fill value."""
        if len(split_words(spec.name)) > 1 and spec.name not in self.handle and not spec.columns:
            return self._select_several(spec, not_missing)
        if not spec.name or spec.name not in self.handle:
            raise MissingDatasetError(self.file, spec.name, self.describe_contents(spec), spec.name_flag)
        selection = self._pick_columns(spec) if spec.columns else self._take_whole(spec)
        if spec.adaptor is None:
            for name, array in zip(selection.members or spec.columns or [""], selection.arrays, strict=True):
                self._check_numbers(spec, name, array)
        virtual = {}
        for key, dataset in {id(array.dataset): array.dataset for array in selection.arrays}.items():
            check_filters(self.file, dataset)
            check_shape(self.file, dataset)
            check_sources(self.file, dataset, is_unpacked=spec.adaptor is None)
            virtual[key] = VirtualDataset(dataset) if dataset.is_virtual else None
        arrays = [
            replace(array, virtual=virtual[id(array.dataset)], read_threads=self.read_threads)
            for array in selection.arrays
        ]
        if spec.adaptor is None:
            arrays = [replace(array, packing=read_packing(self.file, array.dataset, not_missing)) for array in arrays]
        selection = replace(selection, arrays=arrays)
        if spec.trained_order and not selection.members:
            order = find_order(selection.list_block_columns(), spec.trained_order)
            if order != sorted(order):
                return replace(selection, block_order=tuple(order))
        return selection

    def _select_several(self, spec: ArraySpec, not_missing: int | None) -> ArraySelection:
        """Select the datasets of a spec with several names as the members of a group, in the order of the names."""
        specs = [replace(spec, name=name, trained_order=()) for name in split_words(spec.name)]
        parts = [self._select(each, not_missing) for each in specs]
        members = [member for part in parts for member in part.members or [part.spec.name.rpartition("/")[2]]]
        if len(set(members)) < len(members):
            members = [f"{part.spec.name}/{member}".rstrip("/") for part in parts for member in part.members or [""]]
        return ArraySelection(spec, [array for part in parts for array in part.arrays], tuple(members))

    def _select_numbers(self, spec: ArraySpec, tables: Sequence[ArraySpec]) -> ArraySelection:
        """Select one number for each sample, such as its weight: a dataset, or else a column of one of `tables`."""
        if not spec.name or spec.name not in self.handle:
            owner = next((table.name for table in tables if spec.name in self._table(table.name)), None)
            if owner is None:
                columns = dict.fromkeys(name for table in tables for name in self._table(table.name))
                contents = describe_names(self.handle) + (f", and the columns {', '.join(columns)}" if columns else "")
                raise MissingDatasetError(self.file, spec.name, contents, spec.name_flag)
            spec = ArraySpec(owner, None, spec.flag, (spec.name,))
        selection = self._select(spec)
        if selection.members or math.prod(selection.arrays[0].shape[1:]) != 1 or selection.arrays[0].dtype.kind == "c":
            raise DataError(f"{self.file}: {selection.describe_shapes()}: {spec.flag} takes one real number per sample")
        return selection

    def _table(self, name: str) -> Mapping[str, StoredArray]:
        if name not in self.handle:  # a list of names
            return {}
        return open_table(self.file, open_member(self.file, self.handle, name), self.samples_last)

    def _list_top_tables(self) -> dict[str, Mapping[str, StoredArray]]:
        """Return the columns of each table at the top level by its name, and the file's own columns under "/".

        A table that cannot be read has no columns.
        """
        tables: dict[str, Mapping[str, StoredArray]] = {}
        for name in ("/", *self.handle):
            node = find_member(self.handle, name)
            if isinstance(node, h5py.Group) or (isinstance(node, h5py.Dataset) and node.dtype.names):
                try:
                    tables[name] = self._table(name)
                except DataError as error:
                    if find_io_error(error):
                        raise
                    tables[name] = {}  # the error is raised again if this is the table to read
        return tables

    def describe_contents(self, spec: ArraySpec) -> str:
        """Say what the file holds, for the message on a missing dataset: its names, and its tables' columns."""
        texts = [describe_names(self.handle)]
        for name, table in self._list_top_tables().items():
            if isinstance(table, dict) and table:
                texts.append(f"'{name}' has the columns {', '.join(table)}, for {_COLUMNS_FLAGS[spec.flag]}")
        return "; ".join(texts)

    def _pick_columns(self, spec: ArraySpec) -> ArraySelection:
        table = self._table(spec.name)
        arrays = [array for name in spec.columns if (array := table.get(name)) is not None]
        flag = _COLUMNS_FLAGS[spec.flag]
        if len(arrays) < len(spec.columns):
            if not table:
                fix = f"drop {flag}, or name a table ({spec.name_flag})"
                raise DataError(f"{self.file}: '{spec.name}' has no named columns: {fix}")
            absent = next(name for name in spec.columns if name not in table)
            raise MissingDatasetError(self.file, absent, ", ".join(table), flag, table=spec.name)
        for name, array in zip(spec.columns, arrays, strict=True):
            if isinstance(array.key, int) and array.dtype.hasobject:  # pickled, so no function can get it either
                fix = f"pick another ({flag}), or convert it with pandas"
                raise DataError(f"{self.file}: '{name}' in '{spec.name}' does not hold numbers: {fix}")
        selection = ArraySelection(spec, arrays)
        if len({array.shape[0] for array in arrays}) > 1:
            fix = f"pick others ({flag}), or correct --sample-axis"
            raise DataError(f"{self.file}: columns of different lengths: {selection.describe_shapes()}: {fix}")
        return selection

    def _take_whole(self, spec: ArraySpec) -> ArraySelection:
        node = open_member(self.file, self.handle, spec.name)
        if is_data_frame(node):
            raise self._table_error(spec, spec.name)
        if is_series(node) and spec.adaptor is None:
            return ArraySelection(spec, [open_series(self.file, node)])
        members = tuple(sorted(list_names(node))) if isinstance(node, h5py.Group) else ()
        datasets = [open_member(self.file, node, name) for name in members] or [node]
        if any(not isinstance(dataset, h5py.Dataset) or not dataset.shape for dataset in datasets):
            contents = f": it holds {join_names(members)}" if members else ""
            raise DataError(
                f"{self.file}: '{spec.name}' is not a dataset of samples, nor a group of such datasets{contents}: "
                f"name another ({spec.name_flag}){f', or pick columns ({_COLUMNS_FLAGS[spec.flag]})' * bool(members)}"
                f"; for a file or a group for each sample, {OTHER_LAYOUTS}"
            )
        return ArraySelection(spec, [StoredArray.of(dataset, self.samples_last) for dataset in datasets], members)

    def _check_numbers(self, spec: ArraySpec, member: str, array: StoredArray) -> None:
        if array.dtype.kind in "biufc":
            return
        if array.dtype.names and not spec.columns:
            raise self._table_error(spec, f"{spec.name}/{member}" if member else spec.name)
        what = f"'{member}' in '{spec.name}'" if member else f"'{spec.name}'"
        if isinstance(h5py.check_vlen_dtype(array.dtype), np.dtype):
            raise DataError(f"{self.file}: {what} has rows of different lengths: for ragged events, {OTHER_LAYOUTS}")
        raise DataError(
            f"{self.file}: {what} does not hold numbers: name another "
            f"({_COLUMNS_FLAGS[spec.flag] if member else spec.name_flag}), or convert it with a function in the model "
            "file's get_features() or get_labels()"
        )

    def _table_error(self, spec: ArraySpec, name: str) -> DataError:
        return DataError(
            f"{self.file}: '{name}' is a table with the columns {', '.join(self._table(name))}: "
            f"pick from them with {_COLUMNS_FLAGS[spec.flag]}"
        )


def describe_layout(handle: h5py.File, selections: Sequence[ArraySelection], reads_all_rows: bool = True) -> FileLayout:
    """Describe the selected arrays of a file, so that they can be compared with the arrays of other files.

    Args:
        selections: The features, and then any labels and weights.
        reads_all_rows: False if the reader may skip rows. Features then count as having empty rows only if their
            last row is empty.
    """
    names = dict.fromkeys(f"'{selection.spec.name}'" for selection in selections)
    hints = dict.fromkeys(filter(None, map(_hint, selections)))
    layout = FileLayout(" and ".join(names), hint="; ".join(hints))
    layout.names.update(_read_names(selections[:2]))
    for selection in selections:
        if not selection.spec.columns:
            layout.members[selection.spec.name] = list(selection.members) or selection.list_block_columns()
            layout.fields[selection.spec.name] = selection.list_fields()
        for what, dtype, dataset in _list_value_types(selection):
            if numbers := h5py.check_enum_dtype(dtype.base):
                layout.enums[what] = {str(key): int(number) for key, number in numbers.items()}
            elif codes := read_categories(handle.filename, dataset):
                layout.categories[what] = codes
    unwritten, empty_rows = _find_unwritten(selections, reads_all_rows)
    sources = _list_source_files(handle, selections[0].arrays[0].dataset)
    is_self_contained = _is_self_contained(handle, selections)
    return replace(
        layout, unwritten=unwritten, empty_rows=empty_rows, sources=sources, is_self_contained=is_self_contained
    )


def _list_value_types(selection: ArraySelection) -> Iterator[tuple[str, np.dtype[Any], h5py.Dataset]]:
    """Yield the name for messages, the type and the dataset of each array, or of each field of a compound array."""
    spec = selection.spec
    for member, array in zip(selection.members or spec.columns or [""], selection.arrays, strict=True):
        types = {field: array.dtype[field] for field in array.dtype.names or ()} or {member: array.dtype}
        for field, dtype in types.items():
            if spec.columns:  # their table may have another name in each file
                what = f"the column '{field}'"
            else:
                what = f"'{field}' in '{spec.name}'" if field else f"'{spec.name}'"
            yield what, dtype, array.dataset


def _find_unwritten(selections: Sequence[ArraySelection], reads_all_rows: bool) -> tuple[list[str], str]:
    """Return `FileLayout.unwritten` and `FileLayout.empty_rows`. The arguments are as for `describe_layout`."""
    unwritten = []
    empty_rows = ""
    feature_datasets = {array.dataset for array in selections[0].arrays}
    sample_axes = {array.dataset: array.axis for selection in selections for array in selection.arrays}
    for dataset, axis in sample_axes.items():
        if text := describe_unwritten(dataset, axis):
            unwritten.append(text)
            first = 0 if reads_all_rows else dataset.shape[axis] - 1
            if dataset in feature_datasets and has_empty_rows(dataset, axis, first):
                empty_rows = text
    return unwritten, empty_rows


def _list_source_files(handle: h5py.File, features: h5py.Dataset) -> list[str]:
    """The real paths of the files that hold the `features`, if these are a virtual dataset or an external link."""
    paths = [path for _, path, _ in find_sources(features) if path]
    if features.file != handle:
        paths.append(features.file.filename)
    return list(dict.fromkeys(map(os.path.realpath, paths)))


def _is_self_contained(handle: h5py.File, selections: Sequence[ArraySelection]) -> bool:
    """Whether the file stores all selected values itself, without virtual datasets or external links."""
    datasets = {array.dataset for selection in selections for array in selection.arrays}
    return not any(dataset.is_virtual or dataset.file != handle for dataset in datasets)


def _read_names(selections: Sequence[ArraySelection]) -> DataNames:
    """Return the names of the columns and dimensions of features and labels, with the keys of an `ArrayDataset`."""
    by_position: list[ArrayNames] = []
    by_column: DataNames = {}
    for selection in selections:
        stored = [_name_array(array) for array in selection.arrays]
        if selection.spec.columns:
            by_position.append({"columns": list(selection.spec.columns)})
            by_column |= zip(selection.spec.columns, stored, strict=True)
            continue
        if selection.block_order:
            stored[0]["columns"] = selection.list_block_columns()
        if "fields" in stored[0] and not selection.members:
            stored[0]["fields"] = selection.list_fields()
        by_position += stored
    names = by_column | {str(position): each for position, each in enumerate(by_position)}
    return {key: each for key, each in names.items() if each}


def _name_array(array: StoredArray) -> ArrayNames:
    names = read_dimensions(array.dataset, array.axis)
    if array.key is None and (columns := block_columns(array.dataset)):
        names["columns"] = columns
    if array.dtype.names:
        names["fields"] = list(array.dtype.names)
    return names


def rename_datasets(schema: Schema, names: Mapping[str, str]) -> Schema:
    """Return the training set's `schema` with other names of datasets, to compare a validation set with it.

    `names` maps the name of a dataset in the training set to its name in the validation set.
    """

    def rename(key: str) -> str:
        """Rename a key of a `FileLayout`, which is a dataset's name, or a text that ends with the quoted name."""
        for old, new in names.items():
            if key == old:
                return new
            if key == f"'{old}'" or key.endswith(f" in '{old}'"):
                return key.removesuffix(f"'{old}'") + f"'{new}'"
        return key

    tables: dict[str, Any] = {}
    for attribute, table in vars(schema.layout).items():
        if isinstance(table, dict):
            tables[attribute] = {rename(key): value for key, value in table.items()}
    enums = tuple((rename(key), numbers, f"the training set of {file}") for key, numbers, file in schema.enums)
    layout = replace(schema.layout, **tables)
    return replace(schema, file=f"the training set of {schema.file}", layout=layout, enums=enums)


def _hint(selection: ArraySelection) -> str:
    """Return the option that may help if the selected samples do not fit the model; empty if none is known."""
    spec = selection.spec
    if any(
        not array.axis and array.dataset.ndim > 1 and "MATLAB_class" in array.dataset.attrs
        for array in selection.arrays
    ):
        return "the samples may be on the last axis, as is usual with MATLAB: try --sample-axis last"
    if selection.members and spec.adaptor is None:
        return (
            f"'{spec.name}' is read as a list of {', '.join(selection.members)}: "
            f"to stack some of them as columns, use {_COLUMNS_FLAGS[spec.flag]}"
        )
    return ""


class MissingDatasetError(DataError):
    """A file lacks the dataset `name`, or that column of `table`.

    Attributes:
        what: What is missing, as text.
        there: What the file or table has instead, as text.
        flag: The flag that gave the name.
    """

    def __init__(self, file: str, name: str, there: str, flag: str, table: str | None = None) -> None:
        self.what = f"dataset '{name}'" if table is None else f"column '{name}' of '{table}'"
        self.there = there
        self.flag = flag
        super().__init__(f"{file}: has no {self.what}: it has {there} ({flag})")


def common_missing_error(files: Sequence[str], absent: Sequence[Sequence[str]], flag: str) -> DataError | None:
    """Make one error for a dataset that all `files` lack, in place of an error for each file.

    Args:
        absent: For each file, the `what`, `there` and `flag` of its `MissingDatasetError`; empty if it has no error.
        flag: The flag that has given the list of files.

    Returns:
        The error; None unless all files lack the same dataset.
    """
    if not all(absent) or len({(name, name_flag) for name, _, name_flag in absent}) != 1:
        return None
    name, contents, name_flag = absent[0]
    rest = len(files) - 1
    more = ""
    subject = "it has"
    if rest:
        noun = "files" if rest > 1 else "file"
        more = f" and {rest} more {noun}"
        are_alike = len({other for _, other, _ in absent}) == 1
        subject = "they have" if are_alike else "the first has"
    fix = f"correct {name_flag}, or the list ({flag}); {SCATTERED_SAMPLES}"
    return DataError(f"no {name} in {files[0]}{more}: {subject} {contents}: {fix}")
