"""Arrays of samples as HDF5 stores them: a whole dataset or one column of it, with the samples on any axis."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import h5py
import numpy as np

from nnlo.data.base import Array, Span
from nnlo.data.hdf5.booleans import has_pytables_booleans, read_unconverted
from nnlo.data.hdf5.chunks import ChunkDecoder, make_decoder
from nnlo.data.hdf5.files import guard_shared_buffer, list_filters
from nnlo.data.hdf5.netcdf import Packing
from nnlo.data.hdf5.virtual import VirtualDataset

#: HDF5 keeps decompressed chunks of a dataset up to this size in all, in bytes.
CACHED_CHUNK = 1 << 20
#: The most bytes of a table that are in memory while columns are picked from it, unless a chunk is larger.
TABLE_BYTES = 8 << 20
#: The most bytes that are read in one piece to pick several spans from chunks that lie side by side.
_MOST_AT_ONCE = 512 << 20
_SUGGESTED_CHUNK = 256 << 10
#: More spans than this are read with their gaps if there is one in so many bytes, which take less time than a call.
_FEW_SPANS = 64
_DENSE_SPAN_BYTES = 4096


class Decoding(NamedTuple):
    """How the chunks of a dataset are decoded.

    Attributes:
        filters: The names of its filters, such as "deflate" for gzip, or "lzf"; empty if it has none or is virtual.
        threads: The most threads that decode its chunks outside HDF5; 0 if HDF5 reads the dataset, in one thread.
    """

    filters: tuple[str, ...]
    threads: int


@dataclass(frozen=True)
class StoredArray:
    """An array in a dataset, which is read with the samples along axis 0.

    Attributes:
        axis: The dataset's axis of samples.
        shape: The shape as it is read.
        dtype: The type of its elements as they are stored.
        key: The field of a compound dataset, or the column of a matrix; None for the whole dataset.
        packing: How to unpack its values; None to leave them as they are.
        virtual: Reads the dataset, if that is virtual.
        read_threads: The threads that decode gzipped chunks; None for those of the rank's cores, 0 for HDF5's own way.
    """

    dataset: h5py.Dataset
    axis: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    key: str | int | None = None
    packing: Packing | None = None
    virtual: VirtualDataset | None = None
    read_threads: int | None = None

    @classmethod
    def of(cls, dataset: h5py.Dataset, samples_last: bool, field: str | None = None) -> StoredArray:
        """A dataset of at least one dimension, or one field of it."""
        axis = dataset.ndim - 1 if samples_last else 0
        dtype = dataset.dtype if field is None else dataset.dtype[field]
        shape = tuple(dataset.shape[i] for i in _axis_order(dataset, axis))
        return cls(dataset, axis, shape + dtype.shape, dtype.base, field)

    @property
    def chunk_rows(self) -> int:
        """The number of samples in a chunk; 1 if the dataset is not chunked."""
        return int(self.dataset.chunks[self.axis]) if self.dataset.chunks else 1

    @cached_property
    def rows_at_once(self) -> int:
        """The rows of a chunk, if each read of some of them decodes more than HDF5 keeps for the next one; else 1."""
        if not self.dataset.chunks:
            return 1
        if math.prod(self.dataset.chunks) * self.dataset.dtype.itemsize > CACHED_CHUNK:
            return self.chunk_rows if list_filters(self.dataset) else 1  # else HDF5 reads just the selection
        return self.chunk_rows if CACHED_CHUNK < self.chunk_rows * self.row_bytes <= _MOST_AT_ONCE else 1

    @cached_property
    def decoder(self) -> ChunkDecoder | None:
        """What decodes the dataset's chunks outside HDF5; None if HDF5 reads the dataset."""
        if self.read_threads == 0 or not self.dataset.chunks:
            return None
        return make_decoder(self.dataset, _axis_order(self.dataset, self.axis), self.read_threads)

    @cached_property
    def is_read_unconverted(self) -> bool:
        """Whether the dataset has a type that HDF5 can copy, but not convert."""
        return has_pytables_booleans(self.dataset)

    @property
    def row_bytes(self) -> int:
        """The bytes that the dataset has for each sample."""
        return int(self.dataset.size * self.dataset.dtype.itemsize // max(1, self.shape[0]))

    def describe_decoding(self) -> Decoding:
        names = tuple(name.decode(errors="replace") for _, _, _, name in list_filters(self.dataset))
        return Decoding(names, self.decoder.count_threads() if self.decoder else 0)

    def suggest_chunks(self, most_rows: int) -> tuple[int, ...]:
        """A shape for chunks of a few whole samples."""
        shape = list(self.dataset.shape)
        shape[self.axis] = max(1, min(most_rows, self.shape[0], _SUGGESTED_CHUNK // max(1, self.row_bytes)))
        return tuple(shape)

    def find_value_type(self) -> np.dtype[Any]:
        """The type of the unpacked values. Integers that may be missing are read to see whether any is."""
        if self.packing is None:
            return self.dtype
        dtype: np.dtype[Any] = self.packing.unpack(np.empty(0, self.dtype)).dtype
        if dtype.kind != "f" and (self.packing.missing or self.packing.valid):
            for piece in _cut_spans([(0, self.shape[0])], self.piece_rows):
                if read_arrays([self], [piece])[0].dtype.kind == "f":
                    return np.dtype(np.float64)
        return dtype

    def can_fill(self, spans: Sequence[Span], target: Array) -> bool:
        """Whether HDF5 can read these spans straight into `target`, and that is the fastest way."""
        if self.axis or self.key is not None or self.packing or self.virtual or self.dataset.dtype.shape:
            return False
        return (
            self.dtype.kind == target.dtype.kind
            and (self.dtype.kind == "f" or self.dtype.itemsize == target.dtype.itemsize)
            and not self.is_read_unconverted
            and target.flags.c_contiguous
            and target.shape == (sum(stop - start for start, stop in spans), *self.shape[1:])
            and all(stop <= self.shape[0] for _, stop in spans)
        )

    def fill(self, spans: Sequence[Span], target: Array) -> None:
        """Read spans into a target for which `can_fill` holds; h5py's `read_direct` costs more than a short span."""
        if self.decoder:
            with guard_shared_buffer(self.dataset):
                self.decoder.fill(spans, target)
            return
        file_space = self.dataset.id.get_space()
        memory_type = h5py.h5t.py_create(target.dtype)
        corner = (0,) * (len(self.shape) - 1)

        def read(start: int, part: Array) -> None:
            if part.size:
                file_space.select_hyperslab((start, *corner), part.shape)
                self.dataset.id.read(h5py.h5s.create_simple(part.shape), file_space, part, memory_type)

        offset = 0
        with guard_shared_buffer(self.dataset):
            for group in _group_by_chunk(spans, self._count_rows_per_read(spans)):
                begin = group[0][0]
                part = target[offset : offset + sum(stop - start for start, stop in group)]
                if len(part) == group[-1][1] - begin:
                    read(begin, part)
                else:
                    slab = np.empty((group[-1][1] - begin, *target.shape[1:]), target.dtype)
                    read(begin, slab)
                    np.concatenate([slab[start - begin : stop - begin] for start, stop in group], out=part)
                offset += len(part)

    def _count_rows_per_read(self, spans: Sequence[Span]) -> int:
        """`rows_at_once`, or more for many short spans that lie close together, such as those of some classes."""
        if self.rows_at_once > 1 or len(spans) <= _FEW_SPANS:
            return self.rows_at_once
        rows = max(spans)[1] - min(spans)[0]
        if rows * self.row_bytes > len(spans) * _DENSE_SPAN_BYTES:
            return 1
        return max(1, CACHED_CHUNK // max(1, self.row_bytes))

    @property
    def piece_rows(self) -> int:
        """The rows of so many whole chunks that they take about TABLE_BYTES."""
        return max(1, TABLE_BYTES // max(1, self.row_bytes * self.chunk_rows)) * self.chunk_rows


def _cut_spans(spans: Sequence[Span], step: int) -> Iterator[Span]:
    """The spans, cut at the multiples of `step`."""
    for start, stop in spans:
        cut = (start // step + 1) * step
        if stop <= cut:
            yield start, stop
        else:
            cuts = range(cut, stop, step)
            yield from zip((start, *cuts), (*cuts, stop), strict=True)


def read_arrays(arrays: Sequence[StoredArray], spans: Sequence[Span]) -> list[Array]:
    """The unpacked values of each array in these spans, concatenated, with one pass over each dataset.

    There must be at least one span. Rows beyond the end of an array are left out.
    """
    by_dataset: dict[tuple[h5py.Dataset, int], list[int]] = defaultdict(list)
    for position, array in enumerate(arrays):
        by_dataset[array.dataset, array.axis].append(position)
    values: dict[int, Array] = {}
    for (dataset, _), indices in by_dataset.items():
        with guard_shared_buffer(dataset):
            values.update(zip(indices, _read_dataset([arrays[position] for position in indices], spans), strict=True))
    return [array.packing.unpack(values[i]) if array.packing else values[i] for i, array in enumerate(arrays)]


def _read_dataset(arrays: Sequence[StoredArray], spans: Sequence[Span]) -> list[Array]:
    """The rows of arrays in the same dataset. Spans in the same large chunk are read at once."""
    first = arrays[0]
    if not first.shape[0]:
        return [np.empty(array.shape, array.dtype) for array in arrays]
    spans = [(min(start, first.shape[0]), min(stop, first.shape[0])) for start, stop in spans]
    if first.decoder:
        return _decode_dataset(first.decoder, arrays, spans)
    if first.virtual:  # all spans are read together, so that each source is opened once
        wanted = np.concatenate([np.arange(start, stop) for start, stop in spans])
        spans = [(0, len(wanted))]
    source = first.dataset
    if all(array.key is not None for array in arrays):
        spans = list(_cut_spans(spans, first.piece_rows))
        if source.dtype.hasobject:  # texts take long to convert
            source = source.fields(list(dict.fromkeys(array.key for array in arrays)))
    order = _axis_order(first.dataset, first.axis)
    parts: list[list[Array]] = [[] for _ in arrays]
    for group in _group_by_chunk(spans, first._count_rows_per_read(spans)):
        begin = group[0][0]
        whole = slice(begin, group[-1][1])
        slab: Any
        if first.virtual:
            slab = first.virtual.take(wanted[whole], first.axis)
        elif first.is_read_unconverted:
            slab = read_unconverted(first.dataset, whole, first.axis)
        else:
            slab = source[..., whole] if first.axis else source[whole]
        if first.axis:
            slab = slab.transpose(*order, *range(len(order), slab.ndim))
        for array, array_parts in zip(arrays, parts, strict=True):
            picked = _pick_column(slab, array.key)
            for low, high in group:
                rows = picked[low - begin : high - begin]
                is_all = array is first and not first.axis and rows.nbytes == slab.nbytes
                array_parts.append(rows if is_all else rows.copy())  # a view would keep the whole slab in memory
    return [array_parts[0] if len(array_parts) == 1 else np.concatenate(array_parts) for array_parts in parts]


def _decode_dataset(decoder: ChunkDecoder, arrays: Sequence[StoredArray], spans: Sequence[Span]) -> list[Array]:
    """Like `_read_dataset`. The decoder gets as many spans at once as memory allows, so that all threads have work."""
    first = arrays[0]
    if len(arrays) == 1 and first.key is None:
        return [decoder.read(spans)]
    rows = sum(max(0, stop - start) for start, stop in spans)
    results = [np.empty((rows, *array.shape[1:]), array.dtype) for array in arrays]
    offset = 0
    for group in _group_by_chunk(list(_cut_spans(spans, first.piece_rows)), first.piece_rows):
        slab = decoder.read(group)
        for array, result in zip(arrays, results, strict=True):
            result[offset : offset + len(slab)] = _pick_column(slab, array.key)
        offset += len(slab)
    return results


def _pick_column(slab: Any, key: str | int | None) -> Any:
    """The part of a dataset's rows that the `key` of a `StoredArray` names."""
    if key is None:
        return slab
    return slab[key] if slab.dtype.names else slab[:, key]


def _axis_order(dataset: h5py.Dataset, axis: int) -> list[int]:
    """The dataset's axes with that of the samples first. MATLAB stores all axes in reverse, which is undone."""
    others = [i for i in range(dataset.ndim) if i != axis]
    if axis and "MATLAB_class" in dataset.attrs:
        return [axis, *reversed(others)]
    return [axis, *others]


def _group_by_chunk(spans: Sequence[Span], rows: int) -> list[list[Span]]:
    """The spans, with those together that follow one another in the same chunk of `rows` rows."""
    if rows > 1 and len(spans) > 1:  # so that no group, with its gaps, is larger than a chunk
        spans = list(_cut_spans(spans, rows))
    groups: list[list[Span]] = []
    for span in spans:
        last = groups[-1][-1][1] if groups else 0
        if groups and last <= span[0] and (last - 1) // rows == span[0] // rows:
            groups[-1].append(span)
        else:
            groups.append([span])
    return groups
