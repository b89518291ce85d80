"""Inputs to predict for, in their own order and without labels, divided into chunks that ranks read in turn."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import h5py
import numpy as np
import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    default_collate,
)

from nnlo.adapter import is_keras
from nnlo.data.arrays.dataset import ArrayDataset
from nnlo.data.arrays.named_inputs import name_inputs
from nnlo.data.arrays.names import FIRST_INPUT, DataNames, has_other_order
from nnlo.data.base import Arrays, Data, count_rows, list_input_keys, slice_rows
from nnlo.data.batches.library_loaders import with_graph_filter
from nnlo.data.buffer import map_arrays
from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.keys import SampleKeys
from nnlo.data.datasets.wrappers import DatasetData, IterableData
from nnlo.data.hdf5.arrays import read_arrays
from nnlo.data.hdf5.files import describe_error, open_file
from nnlo.data.hdf5.selection import ArrayFinder, ArraySelection, ArraySpec, describe_layout
from nnlo.data.loader import Batch, cast_numpy_floats, copy_to_tensor
from nnlo.data.sources import find_names, open_data, reorder_columns
from nnlo.data.stamps import FileStamps
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import retry_io
from nnlo.tensors.structure import Inputs, count_samples, is_array, map_leaves

#: The batches of a chunk. More make fewer messages, and take more memory.
CHUNK_BATCHES = 8


@dataclass(frozen=True)
class Chunk:
    """The rows [start, stop) of the source with the number `source`."""

    source: int
    start: int
    stop: int


def split_into_chunks(lengths: Sequence[int], batch: int, ranks: int) -> Iterator[Chunk]:
    """Chunks of whole batches that cover sources of these lengths, in order; an empty source has an empty chunk."""
    rows = batch * max(1, min(CHUNK_BATCHES, sum(lengths) // (batch * ranks)))
    for source, length in enumerate(lengths):
        for start in range(0, max(length, 1), rows):
            yield Chunk(source, start, min(start + rows, length))


class FileInputs:
    """The features in an HDF5 file, which stays open from the first `read` until `close`.

    Attributes:
        members: The names of the arrays, if the features are the members of a group.
        names: The names of their columns and dimensions.

    Raises:
        DataError: If the file has no such features.
    """

    has_rows = True
    is_stream = False

    def __init__(self, file: str, spec: ArraySpec, samples_last: bool, read_threads: int | None = None) -> None:
        self.file = file
        self._spec = spec
        self._samples_last = samples_last
        self._read_threads = read_threads
        self._opened: tuple[h5py.File, ArraySelection] | None = None
        retry_io(file, self._inspect)

    def _inspect(self) -> None:
        with open_file(self.file) as handle:
            selection = self._select(handle)
            lengths = {array.shape[0] for array in selection.arrays}
            if len(lengths) > 1:
                raise DataError(f"{self.file}: the features have different lengths: {selection.describe_shapes()}")
            layout = describe_layout(handle, [selection])
            self._stamps = FileStamps()
            self._stamps.add(self.file, layout.sources)
        self.names = layout.names
        self._rows = lengths.pop()
        self.members = () if self._spec.adaptor else selection.members

    def __len__(self) -> int:
        return self._rows

    def reorder_columns(self, known: DataNames) -> None:
        """Read a table's columns in the order that they have in `known`. Call this before the first `read`."""
        self._spec = self._spec.with_trained_order(known, FIRST_INPUT)
        if has_other_order(self.names, known):
            retry_io(self.file, self._inspect)

    def _select(self, handle: h5py.File) -> ArraySelection:
        return ArrayFinder(self.file, handle, self._samples_last, self._read_threads).select_arrays([self._spec])[0]

    def _open(self) -> ArraySelection:
        """Open the file unless it is open. For a virtual dataset, that takes time for each of its sources."""
        if self._opened is None:
            with self._stamps.guard(self.file), ExitStack() as on_error:
                handle = on_error.enter_context(open_file(self.file))
                self._opened = handle, self._select(handle)
                on_error.pop_all()
        return self._opened[1]

    def close(self) -> None:
        """Close the file; the next `read` opens it again."""
        if self._opened is not None:
            with suppress(OSError, RuntimeError):  # closing a bad handle may fail too
                self._opened[0].close()
        self._opened = None

    def _read_rows(self, start: int, stop: int) -> Any:
        with ExitStack() as on_error:
            on_error.callback(self.close)  # after an I/O error, the next try needs a new handle
            selection = self._open()
            first = selection.arrays[0]
            paths = first.virtual.list_files(start, stop, first.axis) if first.virtual else []
            with self._stamps.guard(self.file, list(map(os.path.realpath, [first.dataset.file.filename, *paths]))):
                values = read_arrays(selection.arrays, [(start, stop)])
            on_error.pop_all()
        return selection.assemble(values)

    def read(self, start: int, stop: int, batch: int, dtype: torch.dtype) -> Iterator[tuple[Any, int]]:
        """The inputs of the model for the rows [start, stop): each batch with its number of rows. Raises DataError."""
        try:
            arrays = retry_io(self.file, partial(self._read_rows, start, stop))
        except OSError as error:
            raise DataError(f"{self.file}: cannot be read: {describe_error(error)}") from None
        for first in range(0, stop - start, batch):
            copy = partial(_copy_rows, rows=slice(first, first + batch), dtype=dtype)
            x = map_arrays(arrays, copy)
            yield Inputs(x) if isinstance(x, list) else x, min(batch, stop - start - first)


class LoadedInputs(FileInputs):
    """The features that a user's `load_data` returns for a file. They stay in memory from a `read` until `close`."""

    def __init__(self, file: str, data: Data) -> None:
        self.file = file
        self.members = ()
        self.names = {}
        self._data = data
        self._features: Arrays | None = None
        self._rows = count_rows(self._load())
        self._input_keys = list_input_keys(data)

    def reorder_columns(self, known: DataNames) -> None:
        """Have an `H5Data` give its `load_data` the columns in the order that they have in `known`."""
        self._data = reorder_columns(self._data, known)
        self._features = None

    def _load(self) -> Arrays:
        try:
            return self._data.read_rows(self.file, 0, None)[0]
        except OSError as error:
            raise DataError(f"{self.file}: {error.strerror or error}") from error

    def _read_rows(self, start: int, stop: int) -> Any:
        if self._features is None:
            self._features = self._load()
        return name_inputs(slice_rows(self._features, start, stop), self._input_keys)

    def close(self) -> None:
        self._features = None
        self._data.close_files()


class DatasetInputs:
    """The batches of any data that are no files, as a training gets them, but in the order of the samples.

    Samples that can only be iterated over count as a single row, so that they are never divided among ranks.

    Args:
        keys: The names of the features, and of labels that the data may have.
        batch: The number of samples in a batch of a stream.

    Raises:
        DataError: For data that `fit` would refuse, and for a loader whose sampler chooses among the samples.
    """

    def __init__(self, source: Any, keys: SampleKeys, batch: int) -> None:
        self.members = keys.features if len(keys.features) > 1 else ()
        self.is_loader = isinstance(source, DataLoader)
        if is_keras(source, "PyDataset"):
            source = DataLoader(source, batch_size=None)
        self._is_batched = isinstance(source, DataLoader) and source.batch_sampler is None
        if isinstance(source, DataLoader):
            source = _read_in_order(with_graph_filter(source), batch)
        elif _holds_samples(source):
            source = DatasetData(source, batch)
        try:
            self._data = open_data(source, keys, batch)
        except OptionsError as error:
            raise DataError(str(error)) from None
        if isinstance(self._data, IterableData):  # a training of the script may draw from the global generator
            self._data = self._data.with_own_generator()
        if not isinstance(self._data, DatasetData) and not (self._data.makes_batches or self._data.file_names):
            raise DataError(f"the {type(source).__name__} has no files to predict for: call its set_file_names()")

    @property
    def names(self) -> DataNames:
        """The names of the columns and dimensions of the arrays."""
        return find_names(self._data)

    def reorder_columns(self, known: DataNames) -> None:
        """Read the columns of tables in the order that they have in `known`."""
        self._data = reorder_columns(self._data, known)

    @property
    def has_rows(self) -> bool:
        """Whether any number of samples can be read as a batch, and read again."""
        return not self._is_batched and isinstance(self._data, DatasetData)

    @property
    def is_stream(self) -> bool:
        """Whether the samples can only be iterated over."""
        return self._data.makes_batches

    def __len__(self) -> int:
        return len(self._data.dataset) if isinstance(self._data, DatasetData) else 1

    def read(self, start: int, stop: int, batch: int, dtype: torch.dtype) -> Iterator[tuple[Any, int]]:
        """Each batch of the rows [start, stop), with its labels if the samples have any, and its number of samples."""
        data = self._data
        casts_tensors = not data.keeps_types or isinstance(getattr(data, "dataset", None), ArrayDataset)
        for whole, samples in self._read_batches(start, stop, batch):
            if casts_tensors:
                whole = map_leaves(whole, is_array, partial(copy_to_tensor, dtype=dtype))
            elif data.marks_numpy_floats:
                whole = cast_numpy_floats(Batch(whole, None, 0), dtype).x
            yield whole, samples or count_samples(whole)

    def _read_batches(self, start: int, stop: int, batch: int) -> Iterator[tuple[Any, int | None]]:
        data = self._data
        if not isinstance(data, DatasetData):
            collate = getattr(data, "collate_fn", None)
            for x, y in data.checked_batches():
                yield x if y is None else (x, y), collate.samples if isinstance(collate, _CountingCollate) else None
        elif self._is_batched:
            for number in range(start, stop):
                yield data.read_batch(number), None
        else:
            for first in range(start, stop, batch):
                rows = np.arange(first, min(first + batch, stop))
                yield data.read_batch(rows), len(rows)

    def close(self) -> None:
        """End any loader processes."""
        self._data.close_files()


@dataclass(eq=False)
class _CountingCollate:
    """A user's `collate_fn` that notes the number of samples, which its batch need not show."""

    function: Collate
    samples: int | None = None

    def __call__(self, samples: list[Any]) -> Any:
        self.samples = len(samples)
        return self.function(samples)


def _read_in_order(loader: DataLoader[Any], batch: int) -> Data:
    """All samples of a loader. They are read in this process, unless a `worker_init_fn` may have to open them."""
    size = None if loader.batch_sampler is None else batch
    collate = loader.collate_fn
    if isinstance(loader.dataset, IterableDataset):
        if size and collate is not default_collate:
            collate = _CountingCollate(collate)
        return IterableData(DataLoader(loader.dataset, size, collate_fn=collate), batch)
    dataset = loader.dataset
    sampler: Any = loader.batch_sampler.sampler if type(loader.batch_sampler) is BatchSampler else loader.sampler
    has_own_batches = loader.batch_sampler is not None and type(loader.batch_sampler) is not BatchSampler
    if type(sampler) in (list, range) and size:
        dataset = Subset(dataset, sampler)
    elif has_own_batches or type(sampler) not in (SequentialSampler, RandomSampler):
        raise DataError("a DataLoader with a sampler has no order of rows: give its dataset, or a Subset of it")
    if loader.worker_init_fn is None:
        loader = DataLoader(dataset, size, collate_fn=collate)
    return DatasetData(dataset, batch, loader)


def _holds_samples(source: Any) -> bool:
    """Whether a source is a dict of samples by their numbers, or a list of samples that could be taken for (x, y)."""
    if isinstance(source, Mapping):
        return all(isinstance(key, int) for key in source)
    return type(source) is list


def _copy_rows(array: Any, rows: slice, dtype: torch.dtype) -> Tensor:
    return copy_to_tensor(array[rows], dtype)
