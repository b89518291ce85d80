"""Samples in HDF5 files: a dataset, a group or columns of a table for the features, and likewise the labels.

A worker keeps up to 128 files open, with up to 64 MiB in HDF5's chunk caches, and as much again for validation. It
keeps fewer, down to four, if they would take over a quarter of `ulimit -n`.
"""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import wraps
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

import h5py
import numpy as np

from nnlo.data.arrays.names import FIRST_INPUT, DataNames, find_labels_key
from nnlo.data.base import (
    Arrays,
    BatchSize,
    Data,
    Span,
    as_list,
    check_pair,
    check_weights,
    concatenate,
    convert_samples,
    convert_types,
    copy_rows,
    count_rows,
    describe_form,
    list_input_keys,
    make_empty_labels,
    slice_rows,
)
from nnlo.data.hdf5.arrays import Decoding, StoredArray, read_arrays
from nnlo.data.hdf5.open_files import OpenFiles
from nnlo.data.hdf5.selection import (
    FEATURES_FLAG,
    LABELS_FLAG,
    OTHER_LAYOUTS,
    WEIGHTS_FLAG,
    ArrayFinder,
    ArraySelection,
    ArraySpec,
    DatasetName,
    MissingDatasetError,
    describe_layout,
    rename_datasets,
)
from nnlo.data.hdf5.sources import StoredCells, list_places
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
            returns the arrays to train on, of the same length; with a list of names, it gets a list of arrays.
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
        read_threads: The number of threads that decode gzipped chunks; by default, one for each core of the rank. With
            0, HDF5 decodes them.

    Raises:
        OptionsError: If an argument is invalid.
    """

    #: Whether files without labels are refused. Otherwise their `y` is that of `make_empty_labels`.
    needs_labels = True
    #: How the flags begin for the names that `with_validation_names` gets.
    names_flag_prefix = "--val-"
    #: Private, since a subclass may have a `read_threads` of its own. The default serves older pickles too.
    __read_threads: int | None = None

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
        read_threads: int | None = None,
    ) -> None:
        super().__init__(batch_size, cache, copy_command)
        if not isinstance(preloading, int) or preloading < 0:
            raise OptionsError(f"--preload-data must be a whole number, at least 0, not {preloading!r}")
        if sample_axis not in SAMPLE_AXES:
            raise OptionsError(f"--sample-axis must be first or last, not {sample_axis!r}")
        if not isinstance(sample_weights_name, str | None):
            raise OptionsError(f"{WEIGHTS_FLAG} must be a name, not {sample_weights_name!r}")
        if read_threads is not None and (not isinstance(read_threads, int) or read_threads < 0):
            raise OptionsError(f"--read-threads must be a whole number, at least 0, not {read_threads!r}")
        self.__read_threads = read_threads
        self.preloading = preloading
        self.sample_axis = sample_axis
        self.sample_weights_name = sample_weights_name
        self.class_weights = class_weights
        self.ignore_label = ignore_label
        # Private names belong to the user's subclass, so ours are mangled.
        self.__features_spec = ArraySpec.of(features_name, FEATURES_FLAG, feature_columns)
        self.__labels_spec = ArraySpec.of(labels_name, LABELS_FLAG, label_columns)
        self.__weights_specs = [] if sample_weights_name is None else [ArraySpec.of(sample_weights_name, WEIGHTS_FLAG)]
        if self.__weights_specs:
            self.has_sample_weights = True
        self.__renamed_datasets: dict[str, str] = {}  # the validation set's names, by those of the training set
        self.__chunk_rows_by_file: Mapping[str, int] = {}
        self.__labels_in_memory: Mapping[str, Arrays] = {}
        self.__open_files = OpenFiles()

    @property
    def features_name(self) -> str:
        return self.__features_spec.name

    @property
    def labels_name(self) -> str:
        return self.__labels_spec.name

    @property
    def features_spec(self) -> ArraySpec:
        """Where the features are in a file, and the user's function for them."""
        return self.__features_spec

    def applies_functions(self) -> bool:
        """Whether the features or the labels pass through a function of the user's."""
        return bool(self.__features_spec.adaptor or self.__labels_spec.adaptor)

    def list_hdf5_options(self) -> dict[str, Any]:
        """Where the samples are in a file, by the names of the options."""
        return {
            "features_name": self.__features_spec.name,
            "labels_name": self.__labels_spec.name,
            "sample_weights_name": self.sample_weights_name,
            "feature_columns": self.__features_spec.columns,
            "label_columns": self.__labels_spec.columns,
            "sample_axis": self.sample_axis,
        }

    def get_decoding_threads(self) -> int | None:
        """The argument `read_threads`."""
        return self.__read_threads

    def with_hdf5_options(self, options: Mapping[str, Any]) -> H5Data:
        """A copy with other values for `read_threads` or some of `list_hdf5_options`. It keeps the user's functions."""
        values = self.list_hdf5_options() | {name: value for name, value in options.items() if value is not None}
        clone = copy.copy(self)
        clone.__features_spec = replace(
            self.__features_spec, name=values["features_name"], columns=values["feature_columns"]
        )
        clone.__labels_spec = replace(self.__labels_spec, name=values["labels_name"], columns=values["label_columns"])
        clone.sample_axis = values["sample_axis"]
        if "read_threads" in values:
            clone.__read_threads = values["read_threads"]
        if values["sample_weights_name"] != self.sample_weights_name:
            clone.sample_weights_name = values["sample_weights_name"]
            clone.__weights_specs = [ArraySpec.of(values["sample_weights_name"], WEIGHTS_FLAG)]
            clone.has_sample_weights = True
        return clone

    def with_trained_order(self, known: DataNames) -> H5Data:
        """A reader of named columns in the order that they have in `known`, the names of the training data."""
        features = self.__features_spec.with_trained_order(known, FIRST_INPUT)
        labels = self.__labels_spec.with_trained_order(known, find_labels_key(known))
        if (features, labels) == (self.__features_spec, self.__labels_spec):
            return self
        clone = copy.copy(self)
        clone.__features_spec = features
        clone.__labels_spec = labels
        return clone

    def with_validation_names(self, names: Mapping[str, str]) -> H5Data:
        """A copy that reads the validation set, given its `features_name`, `labels_name` or `sample_weights_name`.

        nnlo calls it for a validation or test set whose datasets have names of their own.
        """
        return self.with_own_names(names, self.names_flag_prefix)

    def with_own_names(self, names: Mapping[str, str], prefix: str) -> H5Data:
        """A copy for a validation or test set, given its `features_name`, `labels_name` or `sample_weights_name`.

        The flags for these names begin with `prefix`, such as "--val-".
        """
        clone = self.with_hdf5_options(names)
        clone.__features_spec = replace(clone.__features_spec, prefix=prefix)
        clone.__labels_spec = replace(clone.__labels_spec, prefix=prefix)
        clone.__weights_specs = [replace(spec, prefix=prefix) for spec in clone.__weights_specs]
        pairs = ((self.features_name, clone.features_name), (self.labels_name, clone.labels_name))
        # The datasets in a list of names, such as "a_val,b_val", correspond by their positions.
        clone.__renamed_datasets = {old: new for old, new in pairs if old != new and len(split_words(new)) == 1}
        return clone

    def locate_datasets(self, file: str) -> list[str]:
        """The datasets or tables of a file that hold the features, any labels, and any weights that are no column."""
        with self.__select_apart(file) as selections:
            specs = [selection.spec for selection in selections]
        return [spec.name for spec in specs if spec.flag != WEIGHTS_FLAG or not spec.columns]

    @_retried
    def locate_samples(self, file: str) -> list[list[StoredCells]]:
        """Where the values of a file's samples are stored: first the features, then any labels and weights."""
        with self.__select_apart(file) as selections:
            return [[place for array in each.arrays for place in list_places(array.dataset)] for each in selections]

    @contextmanager
    def __select_apart(self, file: str) -> Iterator[list[ArraySelection]]:
        """The arrays of a file, which may lack labels, through a handle that is closed afterwards."""
        reader = copy.copy(self)
        reader.needs_labels = False
        try:
            with reader.__open_files.use(file, reader.schema) as handle:
                yield reader.__select_stored(file, handle)
        finally:
            reader.drop_handles()

    def adopt_schema(self, schema: Schema | None) -> None:
        self.schema = rename_datasets(schema, self.__renamed_datasets) if schema and self.__renamed_datasets else schema

    def list_feature_members(self) -> list[str]:
        """The members of the group of features, in the order of `x`; empty unless `x` is the list of just these."""
        is_as_stored = self.__features_spec.adaptor is None and not self.whole_files
        return self.schema.layout.members.get(self.features_name, []) if self.schema and is_as_stored else []

    @property
    def whole_files(self) -> bool:
        """True only if a subclass overrides `load_data`, since all samples must then come from that method."""
        return type(self).load_data is not H5Data.load_data

    @property
    def reads_stored_rows(self) -> bool:
        """Whether the samples are just the rows of the named datasets, with no subclass that chooses others."""
        return not (self.makes_batches or self.whole_files) and type(self).read_rows is H5Data.read_rows

    @property
    def has_fixed_samples(self) -> bool:
        return type(self) is H5Data and not (self.applies_functions() or self.skips)

    def load_data(self, file: str) -> tuple[Arrays, Arrays]:
        """All samples that the file holds now, as (x, y)."""
        if self.schema is None:
            self.__open_files.drop_if_written(file)
        return self.__read_pair(file, [(0, sys.maxsize)])

    @_retried
    def inspect_file(self, file: str) -> tuple[int, str]:
        """The number of samples and their form. A few are read if there is a function of the user's."""
        if self.whole_files:
            return super().inspect_file(file)
        self.__open_files.drop_if_changed(file, self.schema)
        with self.__open_files.use(file, self.schema) as handle:
            selections = self.__select_stored(file, handle)
            samples = _count_samples(file, selections, self.sample_axis)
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
        if self.whole_files and file not in self.__open_files.selections:  # a subclass has read it in its own way
            return super().describe_file(file)
        with self.__open_files.use_layout(file, self.schema) as handle:
            selections = self.__select_stored(file, handle)
            layout = describe_layout(handle, selections, self.reads_stored_rows)
            layout = replace(layout, chunk_rows=_find_largest(selections).chunk_rows)
            if len(selections) == 1:
                contents = ArrayFinder(file, handle, samples_last=False).describe_contents(self.__labels_spec)
                layout.missing_labels.extend([self.labels_name, contents, self.__labels_spec.name_flag])
            return replace(layout, input_keys=list(list_input_keys(self))) if self.whole_files else layout

    @_retried
    def chunk_rows(self, file: str) -> int:
        """The rows of a chunk of the dataset with the largest samples; 1 if that dataset has no chunks."""
        if file in self.__chunk_rows_by_file:
            return self.__chunk_rows_by_file[file]
        with self.__open_files.use_layout(file, self.schema) as handle:
            return _find_largest(self.__select_stored(file, handle)).chunk_rows

    def keep_chunk_rows(self, rows: Mapping[str, int]) -> None:
        """Have `chunk_rows` of this copy answer for these files without opening them."""
        self.__chunk_rows_by_file = rows

    @_retried
    def suggest_chunks(self, file: str, most_rows: int) -> str:
        """The dataset with the largest samples and a good shape for its chunks, in words."""
        with self.__open_files.use(file, self.schema) as handle:
            largest = _find_largest(self.__select_stored(file, handle))
            return f"'{largest.dataset.name.lstrip('/')}' with chunks={largest.suggest_chunks(most_rows)}"

    @_retried
    def describe_decoding(self, file: str) -> Decoding:
        """What decodes the dataset with the largest samples."""
        with self.__open_files.use_layout(file, self.schema) as handle:
            return _find_largest(self.__select_stored(file, handle)).describe_decoding()

    @_retried
    def read_sizes(self, file: str, name: str) -> Arrays:
        """The values of the dataset or column that --sample-sizes names, for all samples of a file."""
        with self.__open_files.use(file, self.schema) as handle:
            finder = ArrayFinder(file, handle, self.sample_axis == "last", self.__read_threads)
            sizes = finder.select_sizes(name, self.__features_spec, self.__labels_spec)
            return read_arrays(sizes.arrays, [(0, sys.maxsize)])[0]

    def read_rows(self, file: str, start: int, stop: int | None) -> tuple[Arrays, Arrays]:
        if self.whole_files:
            return super().read_rows(file, start, stop)
        if start < 0 or (stop is not None and stop < start):
            start, stop, _ = slice(start, stop).indices(self.count_file(file))
        span = (start, sys.maxsize if stop is None else max(start, stop))
        return convert_samples(self.schema, file, *self.__read_pair(file, [span]))

    @_retried
    def read_small_labels(self, file: str, most_bytes: int) -> Arrays | None:
        """All labels of a file; None if that takes more than `most_bytes`, other files, or code of the user's."""
        if self.whole_files or file not in self.__open_files.selections:  # a subclass has inspected it in its own way
            return None
        with self.__open_files.use(file, self.schema) as handle:
            arrays = [array for selection in self.__select_stored(file, handle)[1:] for array in selection.arrays]
            nbytes = sum(array.dataset.nbytes for array in arrays)
        if self.__labels_spec.adaptor or any(array.virtual for array in arrays) or not 0 < nbytes <= most_bytes:
            return None
        return self.__read_sides(file, [(0, arrays[0].shape[0])], features=False)[0]

    def keep_labels(self, labels: Mapping[str, Arrays]) -> None:
        """Have `read_labels` of this copy take the labels of these files from memory, in place of any earlier ones."""
        self.__labels_in_memory = labels

    def read_labels(self, file: str, spans: Sequence[Span]) -> Arrays:
        if self.whole_files or not spans:
            return super().read_labels(file, spans)
        if self.schema and self.schema.layout.missing_labels:
            raise MissingDatasetError(file, *self.schema.layout.missing_labels)
        if file in self.__labels_in_memory:
            low = 0
            labels = copy.deepcopy(self.__labels_in_memory[file])  # the caller may change them in place
        else:
            self.__open_files.drop_if_changed(file, self.schema)
            low = min(start for start, _ in spans)
            [labels] = self.__read_sides(file, [(low, max(stop for _, stop in spans))], features=False)
        return concatenate([slice_rows(labels, start - low, stop - low) for start, stop in spans])

    def read_spans(self, file: str, spans: Sequence[Span]) -> tuple[Arrays, Arrays]:
        if self.whole_files:
            return super().read_spans(file, spans)
        return convert_samples(self.schema, file, *self.__read_pair(file, spans))

    @_retried
    def fill_spans(self, file: str, spans: Sequence[Span], x: Arrays, y: Arrays) -> None:
        """Spans are read straight into `x` and `y` wherever the stored values need no more than a change of type."""
        if self.whole_files:
            super().fill_spans(file, spans, x, y)
            return
        self.__open_files.drop_if_changed(file, self.schema)
        with self.__open_files.use(file, self.schema) as handle:
            features, *labels = self.__select_stored(file, handle)
            reads_x = not features.fill(spans, as_list(x))
            reads_y = bool(self.__weights_specs) or not all(selection.fill(spans, as_list(y)) for selection in labels)
        types = self.schema.types if self.schema else []
        unfilled = [(x, types)] if reads_x else []
        if reads_y:
            unfilled.append((y, types[len(as_list(x)) :]))
        if unfilled:
            sides = self.__read_sides(file, spans, reads_x, reads_y)
            for arrays, (target, dtypes) in zip(sides, unfilled, strict=True):
                copy_rows(file, convert_types(file, arrays, dtypes), target)

    def __read_pair(self, file: str, spans: Sequence[Span]) -> tuple[Arrays, Arrays]:
        self.__open_files.drop_if_changed(file, self.schema)
        sides = self.__read_sides(file, spans)
        if len(sides) == 1:
            sides.append(make_empty_labels(count_rows(sides[0])))
        return check_pair(file, sides)

    @_retried
    def __read_sides(
        self, file: str, spans: Sequence[Span], features: bool = True, labels: bool = True
    ) -> list[Arrays]:
        """The features, the labels with their weights, or both."""
        with self.__open_files.use(file, self.schema) as handle:
            selections = self.__select_stored(file, handle)[0 if features else 1 : None if labels else 1]
            values = iter(read_arrays([array for selection in selections for array in selection.arrays], spans))
        fields = self.schema.layout.fields if self.schema else {}
        sides = [
            selection.assemble([next(values) for _ in selection.arrays], fields.get(selection.spec.name, ()))
            for selection in selections
        ]
        if labels and self.__weights_specs:
            sides[-2:] = [[*as_list(sides[-2]), *as_list(sides[-1])]]
            check_weights(self, file, sides[-1], spans)
        return sides

    def __select_stored(self, file: str, handle: h5py.File) -> list[ArraySelection]:
        """The features, and any labels and weights, of a file that is in use."""
        if file not in self.__open_files.selections:
            specs = [self.__features_spec, self.__labels_spec, *self.__weights_specs]
            may_lack_labels = self.__labels_spec.is_default and not (self.needs_labels or self.__weights_specs)
            if may_lack_labels and self.labels_name not in handle:
                specs = [self.__features_spec]
            finder = ArrayFinder(file, handle, self.sample_axis == "last", self.__read_threads)
            self.__open_files.keep_selections(file, handle, finder.select_arrays(specs, self.ignore_label))
        return self.__open_files.selections[file]

    def swap_handles(self, other: H5Data) -> None:
        """Exchange the open files with another copy, of which no thread is reading."""
        self.__open_files, other.__open_files = other.__open_files, self.__open_files

    def drop_handles(self) -> None:
        """Close the files of this copy alone."""
        self.__open_files.drop_handles()

    def close_files(self) -> None:
        self.__open_files.close_with_siblings()

    def __copy__(self) -> H5Data:
        """A copy for another rank or thread, with file handles of its own."""
        clone = type(self).__new__(type(self))
        clone.__dict__.update(self.__dict__)
        clone.__open_files = self.__open_files.make_sibling()
        clone.__chunk_rows_by_file = {}
        clone.__labels_in_memory = {}
        return clone


def _find_largest(selections: Sequence[ArraySelection]) -> StoredArray:
    arrays = [array for selection in selections for array in selection.arrays]
    return max(arrays, key=lambda array: math.prod(array.dataset.shape) * array.dataset.dtype.itemsize)


def _count_samples(file: str, selections: Sequence[ArraySelection], sample_axis: str) -> int:
    arrays = [array for selection in selections for array in selection.arrays]
    if len({array.shape[0] for array in arrays}) == 1:
        return arrays[0].shape[0]
    other_axis, axis = ("last", -1) if sample_axis == "first" else ("first", 0)
    if len({array.dataset.shape[axis] for array in arrays}) == 1:
        fix = f"their {other_axis} axes agree, so try --sample-axis {other_axis}"
    else:
        fix = f"name others ({', '.join(selection.spec.name_flag for selection in selections)})"
        fix += f"; for ragged events or a file for each sample, {OTHER_LAYOUTS}"
    what = "features, labels and weights" if len(selections) == 3 else "features and labels"
    shapes = ", ".join(selection.describe_shapes() for selection in selections)
    raise DataError(f"{file}: {what} have different lengths: {shapes}: {fix}")


def adopt_own_names(reader: H5Data, names: Mapping[str, str], prefix: str) -> H5Data:
    """Like `reader.with_own_names`, but through `with_validation_names`, since a subclass may override either."""
    if not names:
        return reader.with_own_names(names, prefix)
    if prefix != reader.names_flag_prefix:
        reader = copy.copy(reader)
        reader.names_flag_prefix = prefix
    return reader.with_validation_names(names)
