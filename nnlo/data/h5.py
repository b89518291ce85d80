"""Samples in HDF5 files: one dataset (or a group of them) for the features, one for the labels."""

from __future__ import annotations

import math
import os
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import h5py

from nnlo.data.base import Arrays, Data, Span, checked_pair, joined, one_form, part, put
from nnlo.data.column import Column, Name, rows_at_once
from nnlo.data.h5_files import SharedFiles, fault_of
from nnlo.errors import DataError, OptionsError

#: The most files kept open at a time.
OPEN_FILES = 4


class H5Data(Data):
    """Samples in HDF5 files.

    Compressed and chunked datasets can be read as they are; filters that HDF5 itself lacks come with the
    package hdf5plugin.

    features_name, labels_name: datasets of equal length, or groups; a group stands for the list of its
    datasets, in alphabetical order of their keys. A name may come with an adaptor, `("name", function)`;
    the function gets the arrays that were read and returns the arrays to train on, of the same length.
    preloading: the number of shuffle blocks, of about one file each, that a thread reads ahead.
    batch_size, cache, copy_command: as for `Data`.
    """

    def __init__(
        self,
        batch_size: int,
        features_name: Name = "features",
        labels_name: Name = "labels",
        preloading: int = 0,
        cache: str | Path | None = None,
        copy_command: str | None = None,
    ) -> None:
        super().__init__(batch_size, cache, copy_command)
        if not isinstance(preloading, int) or preloading < 0:
            raise OptionsError(f"--preload-data must be a whole number, at least 0, not {preloading!r}")
        self.preloading = preloading
        self._features = Column.of(features_name, "--features-name")
        self._labels = Column.of(labels_name, "--labels-name")
        self._open: OrderedDict[str, h5py.File] = OrderedDict()
        self._datasets: dict[tuple[str, Column], list[h5py.Dataset]] = {}
        self._shared = SharedFiles()
        self._pid = os.getpid()

    @property
    def features_name(self) -> str:
        return self._features.name

    @property
    def labels_name(self) -> str:
        return self._labels.name

    @property
    def whole_files(self) -> bool:
        """True only if a subclass overrides `load_data`, since all samples must then come from that method."""
        return type(self).load_data is not H5Data.load_data

    def load_data(self, file: str) -> tuple[Arrays, Arrays]:
        return self._read(file, 0, None)

    def inspect_file(self, file: str) -> tuple[int, str]:
        """The number of samples and their form as stored, without reading any of them."""
        if self.whole_files:
            return super().inspect_file(file)
        with self._opened(file) as handle:
            columns = (self._features, self._labels)
            found = {column.name: self._found(column, handle, file) for column in columns}
            lengths = {name: sorted({len(dataset) for dataset in datasets}) for name, datasets in found.items()}
            if len({length for several in lengths.values() for length in several}) > 1:
                told = ", ".join(f"'{name}' has {' and '.join(map(str, several))}" for name, several in lengths.items())
                raise DataError(f"{file}: features and labels have different lengths: {told}")
            datasets = [dataset for several in found.values() for dataset in several]
            return len(datasets[0]), ", ".join(one_form(dataset.dtype, dataset.shape) for dataset in datasets)

    def chunk_rows(self, file: str) -> int:
        """The rows of a chunk of the dataset with the largest samples; 1 if that has no chunks."""
        with self._opened(file) as handle:
            datasets = [one for column in (self._features, self._labels) for one in self._found(column, handle, file)]
            largest = max(datasets, key=lambda one: math.prod(one.shape[1:]) * one.dtype.itemsize)
            return int(largest.chunks[0]) if largest.chunks else 1

    def read_rows(self, file: str, start: int, stop: int | None) -> tuple[Arrays, Arrays]:
        return super().read_rows(file, start, stop) if self.whole_files else self._read(file, start, stop)

    def read_labels(self, file: str, spans: Sequence[Span]) -> Arrays:
        if self.whole_files or not spans:
            return super().read_labels(file, spans)
        low, high = min(start for start, _ in spans), max(stop for _, stop in spans)
        with self._opened(file) as handle:
            raw = self._labels.raw(handle, self._found(self._labels, handle, file), low, high)
        labels = self._labels.adapted(raw)
        return joined([part(labels, start - low, stop - low) for start, stop in spans])

    def read_spans(self, file: str, spans: Sequence[Span]) -> tuple[Arrays, Arrays]:
        if self.whole_files:
            return super().read_spans(file, spans)
        columns = self._features, self._labels
        with self._opened(file) as handle:
            raw = [column.chosen(handle, self._found(column, handle, file), spans) for column in columns]
        x, y = (column.adapted(arrays) for column, arrays in zip(columns, raw, strict=True))
        return checked_pair(file, (x, y))

    def fill_spans(self, file: str, spans: Sequence[Span], x: Arrays, y: Arrays) -> None:
        """Spans are read directly into `x` and `y`, unless a chunk that holds several is better read at once."""
        if self.whole_files or len(spans) == 1 or not self._has_large_chunks(file):
            super().fill_spans(file, spans, x, y)
            return
        for arrays, into in zip(self.read_spans(file, spans), (x, y), strict=True):
            put(file, arrays, into)

    def _has_large_chunks(self, file: str) -> bool:
        with self._opened(file) as handle:
            columns = self._features, self._labels
            return any(rows_at_once(one) > 1 for column in columns for one in self._found(column, handle, file))

    def fill_rows(self, file: str, start: int, stop: int, x: Arrays, y: Arrays) -> None:
        if self.whole_files:
            super().fill_rows(file, start, stop, x, y)
            return
        columns = ((self._features, x), (self._labels, y))
        with self._opened(file) as handle:
            late = []
            for column, into in columns:
                datasets = self._found(column, handle, file)
                if not column.fill(datasets, start, stop, into):
                    late.append((column, column.raw(handle, datasets, start, stop), into))
        for column, raw, into in late:
            put(file, column.adapted(raw), into)

    def _read(self, file: str, start: int, stop: int | None) -> tuple[Arrays, Arrays]:
        with self._opened(file) as handle:
            x, y = (
                column.raw(handle, self._found(column, handle, file), start, stop)
                for column in (self._features, self._labels)
            )
        return checked_pair(file, (self._features.adapted(x), self._labels.adapted(y)))

    def _found(self, column: Column, handle: h5py.File, file: str) -> list[h5py.Dataset]:
        """The column's datasets, kept open with their file so that HDF5 keeps its cache of decompressed chunks."""
        if (file, column) not in self._datasets:
            self._datasets[file, column] = column.datasets(handle, file)
        return self._datasets[file, column]

    @contextmanager
    def _opened(self, file: str) -> Iterator[h5py.File]:
        """The open file. HDF5 handles do not survive a fork, so each process opens its own. Raises DataError."""
        if self._pid != os.getpid():
            self._open, self._datasets, self._shared, self._pid = OrderedDict(), {}, SharedFiles(), os.getpid()
        if file in self._open and not self._open[file]:  # closed by `close_files`
            self._close(file)
        if file not in self._open:
            while len(self._open) >= OPEN_FILES:
                self._close(next(iter(self._open)))
            self._open[file] = self._shared.opened(file)
        self._open.move_to_end(file)
        try:
            yield self._open[file]
        except OSError as error:
            raise DataError(f"{file}: cannot be read: {fault_of(error)}") from None
        finally:
            if self._shared.over:
                self._close(file)

    def _close(self, file: str) -> None:
        for column in (self._features, self._labels):
            self._datasets.pop((file, column), None)
        self._open.pop(file).close()

    def close_files(self) -> None:
        self._shared.close()
        self._shared = SharedFiles()

    def __copy__(self) -> H5Data:
        """A copy for another rank or thread, with file handles of its own."""
        twin = type(self).__new__(type(self))
        twin.__dict__.update(self.__dict__)
        twin._open, twin._datasets = OrderedDict(), {}
        return twin
