"""Inputs to predict for, in their own order and without labels, divided into chunks that ranks read in turn."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import h5py
import numpy as np
import torch
from torch import Tensor
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    default_collate,
    default_convert,
)

from nnlo.adapter import is_keras
from nnlo.data.buffer import map_arrays
from nnlo.data.datasets.collate import choose_collate, is_marking
from nnlo.data.hdf5.arrays import read_arrays
from nnlo.data.hdf5.files import describe_error, open_file
from nnlo.data.hdf5.selection import ArraySelection, ArraySpec, describe_layout, select_arrays
from nnlo.data.loader import Batch, cast_numpy_floats, copy_to_tensor
from nnlo.data.stamps import FileStamps
from nnlo.errors import DataError
from nnlo.tensors.structure import count_samples, is_array, list_arrays, map_leaves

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
    """The features in an HDF5 file.

    Args:
        file: Its path.
        spec: Where the features are in it.
        samples_last: Whether the samples lie along the last axis.

    Attributes:
        members: The names of the arrays, if the features are the members of a group.

    Raises:
        DataError: If the file has no such features.
    """

    has_rows = True

    def __init__(self, file: str, spec: ArraySpec, samples_last: bool) -> None:
        self.file = file
        self._spec = spec
        self._samples_last = samples_last
        with open_file(file) as handle:
            selection = self._select(handle)
            lengths = {array.shape[0] for array in selection.arrays}
            if len(lengths) > 1:
                raise DataError(f"{file}: the features have different lengths: {selection.describe_shapes()}")
            self._stamps = FileStamps()
            self._stamps.add(file, describe_layout(handle, [selection]).sources)
        self._rows = lengths.pop()
        self.members = () if spec.adaptor else selection.members

    def __len__(self) -> int:
        return self._rows

    def _select(self, handle: h5py.File) -> ArraySelection:
        return select_arrays(self.file, handle, [self._spec, self._spec], self._samples_last, None)[0]

    def read(self, start: int, stop: int, batch: int, dtype: torch.dtype) -> Iterator[tuple[Any, int]]:
        """The inputs of the model for the rows [start, stop): each batch with its number of rows. Raises DataError."""
        try:
            with self._stamps.guard(self.file), open_file(self.file) as handle:
                selection = self._select(handle)
                arrays = selection.assemble(read_arrays(selection.arrays, [(start, stop)]))
        except OSError as error:
            raise DataError(f"{self.file}: cannot be read: {describe_error(error)}") from None
        for first in range(0, stop - start, batch):
            copy = partial(_copy_rows, rows=slice(first, first + batch), dtype=dtype)
            yield map_arrays(arrays, copy), min(batch, stop - start - first)


class DatasetInputs:
    """The inputs in an array, a dict or tuple of arrays, a DataFrame, a torch `Dataset` or a `DataLoader`.

    The arrays of a tuple stay together, so that labels are told from inputs as in training.
    Nothing is shuffled. The `columns` of a DataFrame, by default all, are stacked as floats.
    Samples that can only be iterated over count as a single row, so that one rank reads them all.

    Raises:
        DataError: For data of another kind, and for a loader whose sampler chooses among the samples.
    """

    members = ()

    def __init__(self, data: Any, columns: Sequence[str] = ()) -> None:
        self._is_batched = is_keras(data, "PyDataset")
        self._collate = default_convert if self._is_batched else default_collate
        if isinstance(data, DataLoader):
            if not isinstance(data.dataset, IterableDataset) and not _takes_all_samples(data):
                raise DataError("a DataLoader with a sampler has no order of rows: give its dataset, or a Subset of it")
            self._collate = data.collate_fn
            self._is_batched = data.batch_size is None
            data = data.dataset
        elif isinstance(data, tuple) and len(data) == 2 and not _is_tuple_of_columns(data):
            data = data[0]
            if isinstance(data, (list, tuple)):
                data = [(inputs, 0) for inputs in zip(*data, strict=True)]
        self._are_arrays = isinstance(data, (Tensor, np.ndarray)) or _is_tuple_of_columns(data)
        if hasattr(data, "columns") and hasattr(data, "to_numpy"):
            data = _stack_columns(data, columns)
            self._are_arrays = True
        elif isinstance(data, Mapping) and all(isinstance(name, str) for name in data):
            data = _as_named_arrays(data)
            self._are_arrays = True
        if not isinstance(data, IterableDataset) and not (hasattr(data, "__getitem__") and hasattr(data, "__len__")):
            raise DataError(f"cannot predict for a {type(data).__name__}: give an array, a Dataset or HDF5 files")
        self._data = data

    @property
    def has_rows(self) -> bool:
        """Whether any number of samples can be read as a batch, and read again."""
        return not self._is_batched and not isinstance(self._data, IterableDataset)

    def __len__(self) -> int:
        if self._are_arrays:
            return len(list_arrays(self._data)[0])
        return 1 if isinstance(self._data, IterableDataset) else len(self._data)

    def read(self, start: int, stop: int, batch: int, dtype: torch.dtype) -> Iterator[tuple[Any, int]]:
        """Each batch of the rows [start, stop), with its labels if the samples have any, and its number of samples."""
        data = self._data
        if self._are_arrays:
            for first in range(start, stop, batch):
                rows = slice(first, min(first + batch, stop))
                yield map_leaves(data, is_array, partial(_copy_rows, rows=rows, dtype=dtype)), rows.stop - first
            return
        keys = None if isinstance(data, IterableDataset) else range(start, stop)
        collate = choose_collate(self._collate)
        size = None if self._is_batched else batch
        for samples in DataLoader(data, size, sampler=keys, collate_fn=lambda samples: samples):
            whole = collate(samples)
            if is_marking(collate):
                whole = cast_numpy_floats(Batch(whole, None, 0), dtype).x
            if self._is_batched or not isinstance(samples, list):  # `__getitems__` may return a whole batch
                yield whole, count_samples(whole)
            else:
                yield whole, len(samples)


def _is_tuple_of_columns(data: Any) -> bool:
    """Whether it is a tuple of arrays that all have the same number of rows."""
    if not isinstance(data, tuple) or not all(is_array(part) and part.ndim for part in data):
        return False
    return len({len(part) for part in data}) == 1


def _stack_columns(frame: Any, columns: Sequence[str]) -> Any:
    """These columns of a DataFrame, or else all, as floats of shape (N, columns). Raises DataError."""
    if missing := [name for name in columns if name not in frame.columns]:
        raise DataError(f"feature_columns: the DataFrame has no column '{missing[0]}': name others")
    try:
        if columns:
            frame = frame[list(columns)]
        return np.asarray(frame.to_numpy(), dtype=np.float64)
    except (TypeError, ValueError) as error:
        raise DataError(f"the DataFrame holds more than numbers ({error}): name the feature_columns") from None


def _as_named_arrays(data: Mapping[str, Any]) -> dict[str, Any]:
    """The values of a dict as arrays. Raises DataError unless all hold numbers, and have one length."""
    arrays = {}
    for name, value in data.items():
        with suppress(ValueError):  # rows of several lengths
            arrays[name] = value if isinstance(value, Tensor) else np.asarray(value)
        if not is_array(arrays.get(name)) or not arrays[name].ndim:
            raise DataError(f"'{name}' of the data is no array of numbers: give one with a row for each sample")
    lengths = {name: len(array) for name, array in arrays.items()}
    if len(set(lengths.values())) != 1:
        raise DataError(f"the arrays have the lengths {lengths}: give each a row for every sample")
    return arrays


def _takes_all_samples(loader: DataLoader[Any]) -> bool:
    has_own_batches = loader.batch_size is None and loader.batch_sampler is not None
    return type(loader.sampler) in (SequentialSampler, RandomSampler) and not has_own_batches


def _copy_rows(array: Any, rows: slice, dtype: torch.dtype) -> Tensor:
    return copy_to_tensor(array[rows], dtype)
