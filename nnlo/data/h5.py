"""Samples in HDF5 files: a dataset, a group or columns of a table for the features, and likewise the labels.

A worker keeps up to 128 files open, with up to 64 MiB in HDF5's chunk caches, and as much again for validation. It
keeps fewer, down to four, if they would take over a quarter of `ulimit -n`.
"""

from __future__ import annotations

import copy
import math
import os
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import wraps
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

import h5py
import numpy as np

from nnlo.data.base import (
    Arrays,
    BatchSize,
    Data,
    Span,
    as_list,
    check_pair,
    concatenate,
    convert_types,
    copy_rows,
    count_rows,
    describe_form,
    make_empty_labels,
    slice_rows,
)
from nnlo.data.hdf5.arrays import StoredArray, read_arrays
from nnlo.data.hdf5.files import OpenFile, OpenFileRegistry, describe_error, read_held_versions
from nnlo.data.hdf5.limits import (
    OPEN_FILES,
    are_caches_too_large,
    can_open_another,
    count_cache_bytes,
    count_metadata_bytes,
    empty_metadata_cache,
    is_metadata_too_large,
    list_file_ids,
)
from nnlo.data.hdf5.missing import OTHER_LAYOUTS, MissingDatasetError
from nnlo.data.hdf5.readers import READERS
from nnlo.data.hdf5.selection import (
    FEATURES_FLAG,
    LABELS_FLAG,
    WEIGHTS_FLAG,
    ArraySelection,
    ArraySpec,
    DatasetName,
    describe_contents,
    describe_layout,
    rename_datasets,
    select_arrays,
    select_sizes,
)
from nnlo.data.hdf5.versions import FileIdentity, FileVersion
from nnlo.data.schema import FileLayout, Schema
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import retry_io
from nnlo.options import split_words

#: The samples of each file that a function of the user's is tried on, to learn the form of its result.
_PROBE_ROWS = 2
SAMPLE_AXES = ("first", "last")


P = ParamSpec("P")
T = TypeVar("T")


def _retried(method: Callable[Concatenate[H5Data, str, P], T]) -> Callable[..., T]:
    """Have a method that reads a file try again after an I/O error."""

    @wraps(method)
    def read(self: H5Data, file: str, *args: P.args, **kwargs: P.kwargs) -> T:
        return retry_io(file, lambda: method(self, file, *args, **kwargs))

    return read


class H5Data(Data):
    """Samples in HDF5 files.

    Datasets may be chunked, compressed, virtual or links to other files; filters that HDF5 itself lacks come with the
    package hdf5plugin. netCDF4's `scale_factor` and `add_offset` are applied, and its missing values become NaN.

    Args:
        batch_size: As for `Data`.
        features_name: A dataset, a table, a list of datasets, or a group, which stands for the list of its datasets in
            alphabetical order. With `("name", function)`, the function gets the values as they are stored, and
            returns the arrays to train on, of the same length.
        labels_name: The same for the labels. Files need no "labels" if a step or the model computes the loss.
        preloading: The number of shuffle buffers that a thread reads ahead.
        cache: As for `Data`.
        copy_command: As for `Data`.
        feature_columns: Columns to pick from a table (a compound dataset, a group of datasets or a pandas store) and to
            stack as floats of shape (N, columns). The table need not be named if only one table has these columns.
        label_columns: The same for the labels, which keep their type; a single column has the shape (N,).
        sample_axis: "first" or "last": the axis of each dataset along which the samples lie.
        sample_weights_name: A dataset, or a column of the table of the labels or features, with a weight for each
            sample. The labels are then read as a list that ends with the weights.
        class_weights: The weights of the classes in the loss and the metrics: a number for each, or "balanced".
        ignore_label: The value of labels that count in neither the loss nor the metrics.

    Raises:
        OptionsError: If an argument is invalid.
    """

    #: Whether files without labels are refused. Otherwise their `y` is that of `make_empty_labels`.
    needs_labels = True

    def __init__(
        self,
        batch_size: BatchSize,
        features_name: DatasetName = "features",
        labels_name: DatasetName = "labels",
        preloading: int = 0,
        cache: str | Path | None = None,
        copy_command: str | None = None,
        *,
        feature_columns: str | Sequence[str] | None = None,
        label_columns: str | Sequence[str] | None = None,
        sample_axis: str = "first",
        sample_weights_name: str | None = None,
        class_weights: Sequence[float] | Sequence[str] | None = None,
        ignore_label: int | None = None,
    ) -> None:
        super().__init__(batch_size, cache, copy_command)
        if not isinstance(preloading, int) or preloading < 0:
            raise OptionsError(f"--preload-data must be a whole number, at least 0, not {preloading!r}")
        if sample_axis not in SAMPLE_AXES:
            raise OptionsError(f"--sample-axis must be first or last, not {sample_axis!r}")
        if not isinstance(sample_weights_name, str | None):
            raise OptionsError(f"{WEIGHTS_FLAG} must be a name, not {sample_weights_name!r}")
        self.preloading = preloading
        self.sample_axis = sample_axis
        self.sample_weights_name = sample_weights_name
        self.class_weights = class_weights
        self.ignore_label = ignore_label
        self._features = ArraySpec.of(features_name, FEATURES_FLAG, feature_columns)
        self._labels = ArraySpec.of(labels_name, LABELS_FLAG, label_columns)
        self._weights = [] if sample_weights_name is None else [ArraySpec.of(sample_weights_name, WEIGHTS_FLAG)]
        if self._weights:
            self.has_sample_weights = True
        self._names_prefix = "--val-"  # of the flags for the names that `with_validation_names` gets
        self._renamed: dict[str, str] = {}  # the validation set's names, by those of the training set
        self._handles: OrderedDict[str, OpenFile] = OrderedDict()
        self._file_versions: dict[str, dict[FileIdentity, FileVersion]] = {}  # of what each handle keeps open
        self._selections: dict[str, list[ArraySelection]] = {}
        self._cache_bytes: dict[str, int] = {}  # of the selections, from the oldest on
        self._metadata_bytes: dict[str, int] = {}  # of the open files, from the least recently read on
        self._chunk_rows: dict[str, int] = {}  # of the files that this copy has described
        self._kept_labels: Mapping[str, Arrays] = {}
        self._shared = OpenFileRegistry()
        self._pid = os.getpid()

    @property
    def features_name(self) -> str:
        return self._features.name

    @property
    def labels_name(self) -> str:
        return self._labels.name

    @property
    def features_spec(self) -> ArraySpec:
        """Where the features are in a file, and the user's function for them."""
        return self._features

    @property
    def labels_spec(self) -> ArraySpec:
        """Where the labels are in a file, and the user's function for them."""
        return self._labels

    def list_hdf5_options(self) -> dict[str, Any]:
        """Where the samples are in a file, by the names of the options."""
        return {
            "features_name": self._features.name,
            "labels_name": self._labels.name,
            "sample_weights_name": self.sample_weights_name,
            "feature_columns": self._features.columns,
            "label_columns": self._labels.columns,
            "sample_axis": self.sample_axis,
        }

    def with_hdf5_options(self, options: Mapping[str, Any]) -> H5Data:
        """A copy with other values for some of `list_hdf5_options`. It keeps the functions of features and labels."""
        values = self.list_hdf5_options() | {name: value for name, value in options.items() if value is not None}
        clone = copy.copy(self)
        clone._features = replace(self._features, name=values["features_name"], columns=values["feature_columns"])
        clone._labels = replace(self._labels, name=values["labels_name"], columns=values["label_columns"])
        clone.sample_axis = values["sample_axis"]
        if values["sample_weights_name"] != self.sample_weights_name:
            clone.sample_weights_name = values["sample_weights_name"]
            clone._weights = [ArraySpec.of(values["sample_weights_name"], WEIGHTS_FLAG)]
            clone.has_sample_weights = True
        return clone

    def with_validation_names(self, names: Mapping[str, str]) -> H5Data:
        """A copy that reads the validation set, given its `features_name`, `labels_name` or `sample_weights_name`.

        nnlo calls it for a validation or test set whose datasets have names of their own.
        """
        return self.with_own_names(names, self._names_prefix)

    def with_own_names(self, names: Mapping[str, str], prefix: str) -> H5Data:
        """A copy for a validation or test set, given its `features_name`, `labels_name` or `sample_weights_name`.

        The flags for these names begin with `prefix`, such as "--val-".
        """
        clone = self.with_hdf5_options(names)
        clone._features = replace(clone._features, prefix=prefix)
        clone._labels = replace(clone._labels, prefix=prefix)
        clone._weights = [replace(spec, prefix=prefix) for spec in clone._weights]
        pairs = ((self.features_name, clone.features_name), (self.labels_name, clone.labels_name))
        # The datasets in a list of names, such as "a_val,b_val", correspond by their positions.
        clone._renamed = {old: new for old, new in pairs if old != new and len(split_words(new)) == 1}
        return clone

    def locate_datasets(self, file: str) -> list[str]:
        """The datasets or tables of a file that hold the features, any labels, and any weights that are no column."""
        reader = copy.copy(self)
        reader.needs_labels = False
        try:
            with reader._use_file(file) as handle:
                specs = [selection.spec for selection in reader._select(file, handle)]
        finally:
            reader.drop_handles()
        return [spec.name for spec in specs if spec.flag != WEIGHTS_FLAG or not spec.columns]

    def adopt_schema(self, schema: Schema | None) -> None:
        self.schema = rename_datasets(schema, self._renamed) if schema and self._renamed else schema

    def list_feature_members(self) -> list[str]:
        """The members of the group of features, in the order of `x`; empty unless `x` is the list of just these."""
        is_as_stored = self._features.adaptor is None and not self.whole_files
        return self.schema.layout.members.get(self.features_name, []) if self.schema and is_as_stored else []

    @property
    def whole_files(self) -> bool:
        """True only if a subclass overrides `load_data`, since all samples must then come from that method."""
        return type(self).load_data is not H5Data.load_data

    def load_data(self, file: str) -> tuple[Arrays, Arrays]:
        """All samples that the file holds now, as (x, y)."""
        handle = self._handles.get(file)
        if self.schema is None and handle and handle.misses_writes():  # too slow for the reads of single rows
            with READERS.reading(self, file):
                self._drop_handle(file)
        return self._read(file, [(0, sys.maxsize)])

    @_retried
    def inspect_file(self, file: str) -> tuple[int, str]:
        """The number of samples and their form. A few are read if there is a function of the user's."""
        if self.whole_files:
            return super().inspect_file(file)
        self._drop_if_changed(file)
        with self._use_file(file) as handle:
            selections = self._select(file, handle)
            samples = self._count_samples(file, selections)
            values = [
                read_arrays(selection.arrays, [(0, _PROBE_ROWS)])
                if selection.spec.adaptor
                else [np.empty((0, *array.shape[1:]), array.find_value_type()) for array in selection.arrays]
                for selection in selections
            ]
        if not samples:  # a function need not cope with that
            return 0, describe_form([array for arrays in values for array in arrays])
        assembled = [selection.assemble(arrays) for selection, arrays in zip(selections, values, strict=True)]
        if len(assembled) == 1:
            assembled.append(make_empty_labels(0))
        return samples, describe_form([array for arrays in assembled for array in as_list(arrays)])

    @_retried
    def describe_file(self, file: str) -> FileLayout:
        if self.whole_files and not self._selections.get(file):  # a subclass has read it in a way of its own
            return super().describe_file(file)
        with self._use_layout(file) as handle:
            try:
                selections = self._select(file, handle)
                layout = describe_layout(handle, selections)
                self._chunk_rows[file] = self._find_largest(file, handle).chunk_rows
                if len(selections) == 1:
                    contents = describe_contents(file, handle, self._labels)
                    layout.missing_labels.extend([self.labels_name, contents, self._labels.name_flag])
                return layout
            except (KeyError, RuntimeError, ValueError) as error:
                raise DataError(f"{file}: cannot be read: damaged ({error.args[0]})") from None

    @_retried
    def chunk_rows(self, file: str) -> int:
        """The rows of a chunk of the dataset with the largest samples; 1 if that dataset has no chunks."""
        if file in self._chunk_rows:
            return self._chunk_rows[file]
        with self._use_layout(file) as handle:
            return self._find_largest(file, handle).chunk_rows

    @_retried
    def suggest_chunks(self, file: str, most_rows: int) -> str:
        """The dataset with the largest samples and a good shape for its chunks, in words."""
        with self._use_file(file) as handle:
            largest = self._find_largest(file, handle)
            return f"'{largest.dataset.name.lstrip('/')}' with chunks={largest.suggest_chunks(most_rows)}"

    def _find_largest(self, file: str, handle: h5py.File) -> StoredArray:
        arrays = [array for selection in self._select(file, handle) for array in selection.arrays]
        return max(arrays, key=lambda array: math.prod(array.dataset.shape) * array.dataset.dtype.itemsize)

    @_retried
    def read_sizes(self, file: str, name: str) -> Arrays:
        """The values of the dataset or column that --sample-sizes names, for all samples of a file."""
        with self._use_file(file) as handle:
            sizes = select_sizes(file, handle, name, self._features, self._labels, self.sample_axis == "last")
            return read_arrays(sizes.arrays, [(0, sys.maxsize)])[0]

    def read_rows(self, file: str, start: int, stop: int | None) -> tuple[Arrays, Arrays]:
        if self.whole_files:
            return super().read_rows(file, start, stop)
        if start < 0 or (stop is not None and stop < start):
            start, stop, _ = slice(start, stop).indices(self.count_file(file))
        return self._convert(file, *self._read(file, [(start, sys.maxsize if stop is None else max(start, stop))]))

    @_retried
    def read_small_labels(self, file: str, most_bytes: int) -> Arrays | None:
        """All labels of a file; None if that takes more than `most_bytes`, other files, or code of the user's."""
        if self.whole_files or not self._selections.get(file):  # a subclass has inspected it in a way of its own
            return None
        with self._use_file(file) as handle:
            arrays = [array for selection in self._select(file, handle)[1:] for array in selection.arrays]
            nbytes = sum(array.dataset.nbytes for array in arrays)
        if self._labels.adaptor or any(array.virtual for array in arrays) or not 0 < nbytes <= most_bytes:
            return None
        return self._read_sides(file, [(0, arrays[0].shape[0])], features=False)[0]

    def keep_labels(self, labels: Mapping[str, Arrays]) -> None:
        """Have `read_labels` of this copy take the labels of these files from memory, in place of any earlier ones."""
        self._kept_labels = labels

    def read_labels(self, file: str, spans: Sequence[Span]) -> Arrays:
        if self.whole_files or not spans:
            return super().read_labels(file, spans)
        if self.schema and self.schema.layout.missing_labels:
            raise MissingDatasetError(file, *self.schema.layout.missing_labels)
        if file in self._kept_labels:
            low = 0
            labels = copy.deepcopy(self._kept_labels[file])  # the caller may change them in place
        else:
            self._drop_if_changed(file)
            low = min(start for start, _ in spans)
            [labels] = self._read_sides(file, [(low, max(stop for _, stop in spans))], features=False)
        return concatenate([slice_rows(labels, start - low, stop - low) for start, stop in spans])

    def read_spans(self, file: str, spans: Sequence[Span]) -> tuple[Arrays, Arrays]:
        return super().read_spans(file, spans) if self.whole_files else self._convert(file, *self._read(file, spans))

    def fill_rows(self, file: str, start: int, stop: int, x: Arrays, y: Arrays) -> None:
        if self.whole_files:
            super().fill_rows(file, start, stop, x, y)
        else:
            self.fill_spans(file, [(start, stop)], x, y)

    @_retried
    def fill_spans(self, file: str, spans: Sequence[Span], x: Arrays, y: Arrays) -> None:
        """Spans are read straight into `x` and `y` wherever the stored values need no more than a change of type."""
        if self.whole_files:
            super().fill_spans(file, spans, x, y)
            return
        self._drop_if_changed(file)
        with self._use_file(file) as handle:
            features, *labels = self._select(file, handle)
            reads_x = not features.fill(spans, as_list(x))
            reads_y = bool(self._weights) or not all(selection.fill(spans, as_list(y)) for selection in labels)
        types = self.schema.types if self.schema else []
        unfilled = [(x, types)] if reads_x else []
        if reads_y:
            unfilled.append((y, types[len(as_list(x)) :]))
        if unfilled:
            for arrays, (target, dtypes) in zip(self._read_sides(file, spans, reads_x, reads_y), unfilled, strict=True):
                copy_rows(file, convert_types(file, arrays, dtypes), target)

    def _read(self, file: str, spans: Sequence[Span]) -> tuple[Arrays, Arrays]:
        self._drop_if_changed(file)
        sides = self._read_sides(file, spans)
        if len(sides) == 1:
            sides.append(make_empty_labels(count_rows(sides[0])))
        return check_pair(file, sides)

    @_retried
    def _read_sides(self, file: str, spans: Sequence[Span], features: bool = True, labels: bool = True) -> list[Arrays]:
        """The features, the labels with their weights, or both."""
        with self._use_file(file) as handle:
            selections = self._select(file, handle)[0 if features else 1 : None if labels else 1]
            values = iter(read_arrays([array for selection in selections for array in selection.arrays], spans))
        fields = self.schema.layout.fields if self.schema else {}
        sides = [
            selection.assemble([next(values) for _ in selection.arrays], fields.get(selection.spec.name, ()))
            for selection in selections
        ]
        if labels and self._weights:
            sides[-2:] = [[*as_list(sides[-2]), *as_list(sides[-1])]]
            self._check_weights(file, sides[-1], spans)
        return sides

    def _count_samples(self, file: str, selections: Sequence[ArraySelection]) -> int:
        arrays = [array for selection in selections for array in selection.arrays]
        if len({array.shape[0] for array in arrays}) == 1:
            return arrays[0].shape[0]
        other_axis, axis = ("last", -1) if self.sample_axis == "first" else ("first", 0)
        if len({array.dataset.shape[axis] for array in arrays}) == 1:
            fix = f"their {other_axis} axes agree, so try --sample-axis {other_axis}"
        else:
            fix = f"name others ({', '.join(selection.spec.name_flag for selection in selections)})"
            fix += f"; for ragged events or a file for each sample, {OTHER_LAYOUTS}"
        what = "features, labels and weights" if self._weights else "features and labels"
        shapes = ", ".join(selection.describe_shapes() for selection in selections)
        raise DataError(f"{file}: {what} have different lengths: {shapes}: {fix}")

    def _select(self, file: str, handle: h5py.File) -> list[ArraySelection]:
        """Features, and any labels and weights; kept open for a while, so that HDF5 keeps decompressed chunks."""
        if file not in self._selections:
            specs = [self._features, self._labels, *self._weights]
            if not (self.needs_labels or self._weights) and self._labels.is_default and self.labels_name not in handle:
                specs = [self._features]
            self._selections[file] = select_arrays(file, handle, specs, self.sample_axis == "last", self.ignore_label)
            datasets = self._list_datasets(file)
            held = [version for dataset in set(datasets) for version in read_held_versions(handle, dataset)]
            self._file_versions[file] |= {version.identity: version.settle() for version in held}
            self._cache_bytes[file] = count_cache_bytes(handle, datasets)
            self._limit_caches(file)
        return self._selections[file]

    def _list_datasets(self, file: str) -> list[h5py.Dataset]:
        return [array.dataset for selection in self._selections.get(file, ()) for array in selection.arrays]

    def _list_file_ids(self, file: str) -> list[h5py.h5f.FileID]:
        return list_file_ids(self._handles[file], self._list_datasets(file))

    def _limit_caches(self, file: str) -> None:
        """Count the metadata of a file that has just been read, and free the oldest caches that exceed the limits."""
        self._metadata_bytes.pop(file, None)
        self._metadata_bytes[file] = sum(map(count_metadata_bytes, self._list_file_ids(file)))
        while is_metadata_too_large(self._metadata_bytes.values()):
            oldest = next(iter(self._metadata_bytes))
            del self._metadata_bytes[oldest]
            for file_id in self._list_file_ids(oldest):
                empty_metadata_cache(file_id)
        # The files that other copies keep open, such as the one that has inspected them, take memory too.
        files = max(len(self._handles), min(self._shared.count, OPEN_FILES))
        while are_caches_too_large(files, self._cache_bytes.values(), self._metadata_bytes.values()):
            self._close_datasets(next(iter(self._cache_bytes)))

    @contextmanager
    def _use_file(self, file: str) -> Iterator[h5py.File]:
        """A context for reading a file, which is opened anew after an I/O error. Raises DataError."""
        with READERS.reading(self, file):
            try:
                handle = self._open(file)
                with self._guard(file):
                    yield handle
                    self._limit_caches(file)
            except OSError as error:
                raise DataError(f"{file}: cannot be read: {describe_error(error)}") from None
            finally:
                if self._shared.is_closed:
                    self.drop_handles()

    @contextmanager
    def _use_layout(self, file: str) -> Iterator[h5py.File]:
        """Like `_use_file`, but leaves no dataset open, which would keep the chunks that other readers cache."""
        with self._use_file(file) as handle:
            yield handle
            self._close_datasets(file)

    def _open(self, file: str) -> h5py.File:
        """The open file. HDF5 handles do not survive a fork, so each process opens its own. Raises DataError."""
        if self._pid != os.getpid():
            self._handles = OrderedDict()
            self._file_versions = {}
            self._selections = {}
            self._cache_bytes = {}
            self._metadata_bytes = {}
            self._shared = OpenFileRegistry()
            self._pid = os.getpid()
        if file in self._handles and not self._handles[file]:  # closed by `close_files`
            self._close(file)
        if file not in self._handles:
            if not can_open_another(len(self._handles)):
                self._close(next(iter(self._handles)))
            handle = self._shared.open(file)
            self._handles[file] = handle
            self._file_versions[file] = {handle.version.identity: handle.version}
        self._handles.move_to_end(file)
        return self._handles[file]

    def drop_handles(self) -> None:
        """Close the files of this copy alone."""
        for file in list(self._handles):
            self._drop_handle(file)

    def _drop_if_changed(self, file: str) -> None:
        """Have the next read open a file anew if it has changed. In a job, such a change is an error of `_guard`."""
        if self.schema is not None or file not in self._handles:
            return
        with READERS.reading(self, file):
            if any(version.is_outdated() for version in self._file_versions.get(file, {}).values()):
                self._drop_handle(file)

    def _drop_outdated(self, version: FileVersion, in_use: str | None) -> bool:
        """Close the handles that keep another version of a file open, except `in_use`; returns whether any did."""
        outdated = [
            file
            for file, held in self._file_versions.items()
            if file != in_use and held.get(version.identity, version) != version
        ]
        for file in outdated:
            self._drop_handle(file)
        return bool(outdated)

    def _drop_handle(self, file: str) -> None:
        if file in self._handles:  # another thread may have closed it before this reader's turn
            with suppress(OSError, RuntimeError):  # closing a bad handle may fail too
                self._close(file)

    def _close(self, file: str) -> None:
        self._close_datasets(file)
        self._file_versions.pop(file, None)
        self._metadata_bytes.pop(file, None)
        self._handles.pop(file).close()

    def _close_datasets(self, file: str) -> None:
        self._selections.pop(file, None)
        self._cache_bytes.pop(file, None)

    def close_files(self) -> None:
        self._shared.close()
        self._shared = OpenFileRegistry()

    def __copy__(self) -> H5Data:
        """A copy for another rank or thread, with file handles of its own."""
        if self._shared.is_closed:  # by the copy that an earlier job has read through
            self._shared = OpenFileRegistry()
        clone = type(self).__new__(type(self))
        clone.__dict__.update(self.__dict__)
        clone._handles = OrderedDict()
        clone._file_versions = {}
        clone._selections = {}
        clone._cache_bytes = {}
        clone._metadata_bytes = {}
        clone._chunk_rows = {}
        clone._kept_labels = {}
        return clone


def adopt_own_names(reader: H5Data, names: Mapping[str, str], prefix: str) -> H5Data:
    """Like `reader.with_own_names`, but through `with_validation_names`, since a subclass may override either."""
    if not names:
        return reader.with_own_names(names, prefix)
    if prefix != reader._names_prefix:
        reader = copy.copy(reader)
        reader._names_prefix = prefix
    return reader.with_validation_names(names)
