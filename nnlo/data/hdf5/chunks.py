"""Reads gzipped datasets on several cores. HDF5 decodes in one thread, and under a lock for the whole process.

The calling thread takes the stored bytes of the chunks from HDF5. Threads decode these bytes and copy the wanted rows
into place. HDF5 itself reads any chunk that is missing or fails to decode, so values and errors are those of h5py.

A band is the set of chunks that hold the same rows. It is one chunk if chunks hold whole samples, and hundreds with
h5py's automatic chunks. In place of HDF5's chunk cache, a decoder keeps the last bands of which rows were left unread.

One thread is too slow to feed a GPU. HDF5 is still left with types that it has to convert, such as integers with 12
bits, and tables with texts of variable length or with PyTables' booleans.

The filters gzip, shuffle and fletcher32 are undone here, without holding the GIL for long. Gzip is decoded by
libdeflate, from the package `deflate`, which pip installs on x86-64 and ARM64, or else by Python's slower zlib.
"""

from __future__ import annotations

import itertools
import math
import os
import threading
import zlib
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, TypeAlias

import h5py
import numpy as np
from h5py import h5f, h5i, h5t, h5z
from h5py._objects import phil
from numpy.typing import NDArray

from nnlo.data.base import Array, Span
from nnlo.data.hdf5.files import Filter, list_filters
from nnlo.data.hdf5.limits import DATASET_CACHE_BYTES
from nnlo.io_errors import find_io_error
from nnlo.runtime.threads import count_read_threads, unpin_thread

try:
    import deflate
except ImportError:  # it has no wheel for this platform
    HAS_LIBDEFLATE = False
else:
    HAS_LIBDEFLATE = True

#: HDF5 decodes smaller chunks than this, since Python would take longer for each than it saves.
LEAST_CHUNK_BYTES = 8 << 10
#: A checksum makes Python's work for each chunk so many times as long.
_CHECKSUM_COST = 4
#: By default, a chunk of the least size gets so many threads, and larger ones more. Others would wait for the GIL.
_THREADS_FOR_LEAST_CHUNK = 2
#: A thread gets chunks of at least so many decoded bytes at a time, which take far longer than handing them over.
TASK_BYTES = 128 << 10
#: Fewer threads decode if their chunks would take more memory than this.
_MOST_BYTES_IN_WORK = 256 << 20
#: The copies of its chunk that a thread may hold: stored, inflated and unshuffled.
_COPIES_IN_WORK = 3
#: More runs of rows than this are copied out of a band by their indices, in one call.
_FEW_RUNS = 4

Rows: TypeAlias = "slice | Array"
Bytes: TypeAlias = NDArray[np.uint8]
Task = Callable[[], None]

#: Keeps all threads but one out of HDF5, which is not thread-safe. It is h5py's own lock, since the user's calls of
#: h5py take no other. h5py holds it by itself in all calls that nnlo makes, except in `read_direct_chunk` before 3.16.
HDF5_LOCK = phil
# A fork waits for the lock. Otherwise, the child could inherit HDF5 in the middle of a call, and a lock that no thread
# will release. h5py does the same from 3.14 on, which does no harm, since a thread may take the lock twice.
os.register_at_fork(before=HDF5_LOCK.acquire, after_in_parent=HDF5_LOCK.release, after_in_child=HDF5_LOCK.release)

THREAD_NAME = "nnlo-decode"
#: The tasks that may wait for each helper. With fewer, a helper would idle while the caller runs a task.
WAITING_TASKS = 2
_CHECKSUM_BYTES = 4
_CHECKSUM_MODULUS = 65535
#: The checksum's words are summed as a matrix with rows of this length.
_WORDS_IN_ROW = 1024


class _Run(NamedTuple):
    """The rows [start, stop) of a band, which go to the target's rows from `offset` on."""

    start: int
    stop: int
    offset: int


class _Destination(NamedTuple):
    """Where the rows of a band go: each move has rows of the band, and the rows of `target` that get them."""

    band: int
    target: Array
    moves: list[tuple[Rows, Rows]]


class _Tile(NamedTuple):
    """The place of a chunk within any band.

    Attributes:
        before: The chunk's offsets along the dataset's axes before that of the samples.
        after: The same for the later axes.
        cells: The part of a sample that the chunk holds.
        used: The part of the chunk's sample that lies within the dataset.
    """

    before: tuple[int, ...]
    after: tuple[int, ...]
    cells: tuple[slice, ...]
    used: tuple[slice, ...]


_Chunk: TypeAlias = tuple[_Destination, _Tile]


def make_decoder(dataset: h5py.Dataset, order: Sequence[int], threads: int | None) -> ChunkDecoder | None:
    """A decoder for a dataset; None if the dataset is left to HDF5. The arguments are those of `ChunkDecoder`."""
    filters = list_filters(dataset)
    if not _can_undo(filters) or _weigh_chunk(dataset, filters) < 1 or not _is_stored_as_in_numpy(dataset):
        return None
    if h5i.get_file_id(dataset.id).get_intent() != h5f.ACC_RDONLY:  # only HDF5's cache sees what the script writes
        return None
    return ChunkDecoder(dataset, order, filters, threads)


def _weigh_chunk(dataset: h5py.Dataset, filters: Sequence[Filter]) -> float:
    """The size of a chunk, relative to the least that is worth decoding outside HDF5."""
    has_checksum = any(code == h5z.FILTER_FLETCHER32 for code, _, _, _ in filters)
    least_bytes = LEAST_CHUNK_BYTES * (_CHECKSUM_COST if has_checksum else 1)
    return float(math.prod(dataset.chunks) * dataset.dtype.itemsize / least_bytes)


def _is_stored_as_in_numpy(dataset: h5py.Dataset) -> bool:
    """Whether a decoded chunk is an array of `dataset.dtype`, unlike one of texts or of integers with 12 bits."""
    if dataset.dtype.hasobject or dataset.dtype.shape:
        return False
    return bool(dataset.id.get_type() == h5t.py_create(dataset.dtype, logical=True))


class ChunkDecoder:
    """Reads rows of a dataset that `make_decoder` accepts.

    Args:
        order: The dataset's axes in the order in which they are read, beginning with that of the samples.
        threads: The most threads that decode; None for those of the rank's cores.
    """

    def __init__(
        self, dataset: h5py.Dataset, order: Sequence[int], filters: Sequence[Filter], threads: int | None
    ) -> None:
        self._dataset = dataset
        self._order = tuple(order)
        self._filters = filters
        self._threads = threads
        self._dtype: np.dtype[Any] = dataset.dtype
        self._chunk_shape: tuple[int, ...] = dataset.chunks
        self._chunk_bytes: int = math.prod(self._chunk_shape) * self._dtype.itemsize
        self._length: int = dataset.shape[order[0]]
        self._sample_shape: list[int] = [dataset.shape[axis] for axis in order[1:]]
        self._band_rows: int = self._chunk_shape[order[0]]
        band_bytes = min(self._band_rows, self._length) * math.prod(self._sample_shape) * self._dtype.itemsize
        self._most_kept: int = DATASET_CACHE_BYTES // max(1, band_bytes)
        self._kept: OrderedDict[int, Array] = OrderedDict()  # decoded bands, from the least recently read on

    def count_threads(self) -> int:
        """The most threads that decode for a read."""
        affordable = _MOST_BYTES_IN_WORK // (self._chunk_bytes * (_COPIES_IN_WORK + WAITING_TASKS))
        useful = int(_THREADS_FOR_LEAST_CHUNK * _weigh_chunk(self._dataset, self._filters))
        return max(1, min(self._threads or min(count_read_threads(), useful), affordable))

    def read(self, spans: Sequence[Span]) -> Array:
        """The rows of the spans, concatenated, in the stored type."""
        values = np.empty((sum(max(0, stop - start) for start, stop in spans), *self._sample_shape), self._dtype)
        self.fill(spans, values)
        return values

    def fill(self, spans: Sequence[Span], target: Array) -> None:
        """Read spans that lie within the dataset into a target of the stored type, or of any type of floats."""
        runs_by_band = self._find_runs(spans)
        missing: list[_Destination] = []
        for band, runs in runs_by_band.items():
            destination = _Destination(band, target, _list_moves(runs))
            if (values := self._kept.pop(band, None)) is None:
                missing.append(destination)
            else:
                self._kept[band] = values
                _copy_rows(values, destination)
        if not missing:
            return
        reusable = [each for each in missing if self._may_be_read_again(each.band, runs_by_band[each.band])]
        to_keep = {each.band: self._make_room(each.band) for each in reusable[::-1][: self._most_kept]}
        self._decode([to_keep.get(each.band, each) for each in missing])
        for destination in missing:
            if destination.band in to_keep:
                values = to_keep[destination.band].target
                _copy_rows(values, destination)
                self._kept[destination.band] = values
        while len(self._kept) > self._most_kept:
            self._kept.popitem(last=False)

    def _find_runs(self, spans: Sequence[Span]) -> dict[int, list[_Run]]:
        """The wanted rows of each band."""
        runs = defaultdict(list)
        offset = 0
        for start, stop in spans:
            while start < stop:
                band, low = divmod(int(start), self._band_rows)
                count = min(stop - start, self._band_rows - low)
                runs[band].append(_Run(low, low + count, offset))
                start += count
                offset += count
        return runs

    def _count_rows(self, band: int) -> int:
        return min(self._band_rows, self._length - band * self._band_rows)

    def _may_be_read_again(self, band: int, runs: Sequence[_Run]) -> bool:
        """Whether later reads will want the other rows of a band, or the next epoch could still find the band."""
        is_dataset_small = self._length <= self._most_kept * self._band_rows
        return is_dataset_small or sum(run.stop - run.start for run in runs) < self._count_rows(band)

    def _make_room(self, band: int) -> _Destination:
        """A new array for all rows of a band."""
        rows = slice(0, self._count_rows(band))
        return _Destination(band, np.empty((rows.stop, *self._sample_shape), self._dtype), [(rows, rows)])

    @cached_property
    def _tiles(self) -> list[_Tile]:
        axis, *others = self._order
        steps = [self._chunk_shape[other] for other in others]
        tiles = []
        for corner in itertools.product(*map(range, itertools.repeat(0), self._sample_shape, steps)):
            sizes = [min(step, length - at) for at, step, length in zip(corner, steps, self._sample_shape, strict=True)]
            cells = tuple(slice(at, at + size) for at, size in zip(corner, sizes, strict=True))
            offsets = tuple(at for _, at in sorted(zip(others, corner, strict=True)))
            tiles.append(_Tile(offsets[:axis], offsets[axis:], cells, tuple(map(slice, sizes))))
        return tiles

    def _decode(self, destinations: Sequence[_Destination]) -> None:
        """Decode bands into their destinations."""
        chunks_in_task = -(-TASK_BYTES // self._chunk_bytes)
        whole_tasks = len(destinations) * len(self._tiles) // chunks_in_task
        chunks = itertools.product(destinations, self._tiles)
        left_to_hdf5: list[_Chunk] = []

        def make_tasks() -> Iterator[Task]:
            while group := list(itertools.islice(chunks, chunks_in_task)):
                yield partial(self._decode_group, group, list(map(self._fetch, group)), left_to_hdf5)

        run_tasks(make_tasks(), min(whole_tasks, self.count_threads()) if whole_tasks > 1 else 1)
        for chunk in left_to_hdf5:
            region = [slice(at, at + size) for at, size in zip(self._locate(chunk), self._chunk_shape, strict=True)]
            self._place(np.asarray(self._dataset[tuple(region)]), chunk)

    def _locate(self, chunk: _Chunk) -> tuple[int, ...]:
        destination, tile = chunk
        return (*tile.before, destination.band * self._band_rows, *tile.after)

    def _fetch(self, chunk: _Chunk) -> tuple[int, bytes] | None:
        """The filter mask and the stored bytes of a chunk; None if it is left to HDF5. Raises an I/O error."""
        try:
            with HDF5_LOCK:
                skipped, stored = self._dataset.id.read_direct_chunk(self._locate(chunk))
        except (OSError, RuntimeError, ValueError, MemoryError) as error:  # it is missing, or the index is damaged
            if found := find_io_error(error):
                raise found from error
            return None
        if len(stored) == self._chunk_bytes and not skipped:
            return None  # a dataset may store the chunks at its edges unfiltered, which no mask tells
        return skipped, stored

    def _decode_group(
        self, group: Sequence[_Chunk], fetched: Sequence[tuple[int, bytes] | None], left_to_hdf5: list[_Chunk]
    ) -> None:
        for chunk, found in zip(group, fetched, strict=True):
            if found is None:
                left_to_hdf5.append(chunk)
                continue
            skipped, stored = found
            try:
                data = undo_filters(stored, self._filters, skipped, self._chunk_bytes)
            except UndecodableChunk:
                left_to_hdf5.append(chunk)
            else:
                self._place(np.ndarray(self._chunk_shape, self._dtype, data), chunk)

    def _place(self, values: Array, chunk: _Chunk) -> None:
        """Copy the wanted rows of a decoded chunk to their destination."""
        destination, tile = chunk
        _copy_rows(values.transpose(self._order), destination, tile.used, tile.cells)


def _list_moves(runs: Sequence[_Run]) -> list[tuple[Rows, Rows]]:
    if len(runs) <= _FEW_RUNS:
        return [(slice(start, stop), slice(offset, offset + stop - start)) for start, stop, offset in runs]
    starts, stops, offsets = np.array(runs).T
    lengths = stops - starts
    within_run = np.arange(lengths.sum()) - np.repeat(lengths.cumsum() - lengths, lengths)
    return [(np.repeat(starts, lengths) + within_run, np.repeat(offsets, lengths) + within_run)]


def _copy_rows(
    values: Array, destination: _Destination, used: tuple[slice, ...] = (), cells: tuple[slice, ...] = ()
) -> None:
    """Copy the part `used` of the wanted rows of a band to the part `cells` of the target's rows."""
    target = destination.target
    for rows, target_rows in destination.moves:
        picked = values[rows, *used]
        if picked.itemsize != target.itemsize:
            picked = _convert_floats(picked, target.dtype)
        target[target_rows, *cells] = picked


def _convert_floats(values: Array, dtype: np.dtype[Any]) -> Array:
    """Floats that NumPy can assign to `dtype` with HDF5's result, which differs in rounding, overflow and NaN."""
    if values.itemsize < dtype.itemsize and not np.isnan(values).any():
        return values
    memory = np.empty(values.size * max(values.itemsize, dtype.itemsize), np.uint8)  # HDF5 converts in place
    np.ndarray(values.shape, values.dtype, memory)[...] = values
    h5t.convert(h5t.py_create(values.dtype), h5t.py_create(dtype), values.size, memory)
    return np.ndarray(values.shape, dtype, memory)


def run_tasks(tasks: Iterable[Task], threads: int) -> None:
    """Run tasks on at most `threads` threads, including the calling thread.

    Only the calling thread iterates over `tasks`, and it stays only a few tasks ahead of the others.

    The other threads end with the call, so that a fork or an exit finds no idle thread.

    Raises:
        Exception: The first error of the iteration or of a task, once all threads have ended.
    """
    helpers = _Helpers(threads - 1)
    try:
        for task in tasks:
            helpers.offer(task)
            if helpers.errors:
                break
        while not helpers.errors and (waiting := helpers.take_back()):
            waiting()
    finally:
        helpers.end()
    if helpers.errors:
        raise helpers.errors[0]


class _Helpers:
    """Up to `most` threads, each of which is started only when the others do not keep up."""

    def __init__(self, most: int) -> None:
        self.errors: list[BaseException] = []
        self._most = most
        self._threads: list[threading.Thread] = []
        self._waiting: SimpleQueue[Task | None] = SimpleQueue()

    def offer(self, task: Task) -> None:
        """Leave a task to the helpers, or run it if they have enough to do."""
        if len(self._threads) < self._most and not self._waiting.empty():
            thread = threading.Thread(target=self._work, name=THREAD_NAME, daemon=True)
            try:
                thread.start()
            except RuntimeError:  # the system allows no further thread
                self._most = len(self._threads)
            else:
                self._threads.append(thread)
        if self._waiting.qsize() < WAITING_TASKS * self._most:
            self._waiting.put(task)
        else:
            task()

    def take_back(self) -> Task | None:
        """A task that no helper has begun; None if there is none."""
        with suppress(Empty):
            return self._waiting.get_nowait()
        return None

    def end(self) -> None:
        """Drop the waiting tasks, and wait for those that have begun."""
        while self.take_back():
            pass
        self._waiting.put(None)
        for thread in self._threads:
            thread.join()

    def _work(self) -> None:
        try:
            unpin_thread()
            while task := self._waiting.get():
                task()
        except BaseException as error:
            self.errors.append(error)
        else:
            self._waiting.put(None)  # for the next helper


class UndecodableChunk(Exception):
    """The bytes of a chunk are not what its filters produce. HDF5 then reads the chunk, or says what is wrong."""


def _can_undo(filters: Sequence[Filter]) -> bool:
    """Whether the filters are gzip and at most a shuffle and a checksum, in any order."""
    codes = [code for code, _, _, _ in filters]
    if h5z.FILTER_DEFLATE not in codes or len(set(codes)) < len(codes):
        return False
    if any(code == h5z.FILTER_SHUFFLE and len(settings) != 1 for code, _, settings, _ in filters):
        return False
    return set(codes) <= {h5z.FILTER_DEFLATE, h5z.FILTER_SHUFFLE, h5z.FILTER_FLETCHER32}


def undo_filters(stored: bytes, filters: Sequence[Filter], skipped: int, nbytes: int) -> Bytes:
    """Decode a chunk.

    Args:
        filters: The dataset's filters, for which `_can_undo` holds.
        skipped: The chunk's filter mask, with a bit for each filter that was not applied to this chunk.
        nbytes: The size of a decoded chunk.

    Raises:
        UndecodableChunk: If the chunk is damaged, or has another size.
    """
    data = np.frombuffer(stored, np.uint8)
    for position in reversed(range(len(filters))):
        code, _, settings, _ = filters[position]
        if skipped >> position & 1:
            continue
        if code == h5z.FILTER_DEFLATE:
            data = _inflate(data, nbytes + _CHECKSUM_BYTES)  # netCDF4 compresses the checksum too
        elif code == h5z.FILTER_SHUFFLE:
            data = _unshuffle(data, settings[0])
        else:
            data = _strip_checksum(data)
    if len(data) != nbytes:
        raise UndecodableChunk
    return data


def _inflate(data: Bytes, most_bytes: int) -> Bytes:
    if HAS_LIBDEFLATE:
        try:
            return np.frombuffer(deflate.zlib_decompress(data.data, most_bytes), np.uint8)
        except deflate.DeflateError:
            raise UndecodableChunk from None
    stream = zlib.decompressobj()  # unlike `zlib.decompress`, it limits the size of the result
    try:
        inflated = stream.decompress(data.data, most_bytes + 1)
    except zlib.error:
        raise UndecodableChunk from None
    if not stream.eof:
        raise UndecodableChunk
    return np.frombuffer(inflated, np.uint8)


def _unshuffle(data: Bytes, item_bytes: int) -> Bytes:
    """The filter stores the first bytes of all elements, then the second, and so on. Left-over bytes come last."""
    if item_bytes <= 1:
        return data
    items = len(data) // item_bytes
    end = items * item_bytes
    planes = data[:end].reshape(item_bytes, items)
    result = np.empty_like(data)
    for position, plane in enumerate(planes):  # several times as fast as copying the transposed matrix
        result[position:end:item_bytes] = plane
    result[end:] = data[end:]
    return result


def _strip_checksum(data: Bytes) -> Bytes:
    content = data[:-_CHECKSUM_BYTES]
    if not len(content) or _fletcher32(content) != int.from_bytes(data[-_CHECKSUM_BYTES:].tobytes(), "little"):
        raise UndecodableChunk
    return content


def _fletcher32(data: Bytes) -> int:
    """HDF5's checksum: the sum of the n big-endian 16-bit words, and their sum with the weights n, n - 1, ..., 1."""
    count = (len(data) + 1) // 2
    rows = -(-count // _WORDS_IN_ROW)
    words = np.zeros((rows, _WORDS_IN_ROW), "<u2")
    words.reshape(-1).view(np.uint8)[: len(data)] = data
    row_sums = words.sum(axis=1, dtype=np.uint32).astype(np.int64)
    column_sums = words.sum(axis=0, dtype=np.int64)
    plain = int(row_sums.sum())
    if not plain:
        return 0
    # The weight of a word is `count` less its place, and its place follows from its row and its column.
    by_row = int(row_sums % _CHECKSUM_MODULUS @ np.arange(rows))
    by_column = int(column_sums @ np.arange(_WORDS_IN_ROW))
    weighted = count * plain - _WORDS_IN_ROW * by_row - by_column
    return _reduce_sum(weighted) << 16 | _reduce_sum(plain)


def _reduce_sum(little_endian_sum: int) -> int:
    """A positive sum as HDF5 stores it, from 1 to 65535. Modulo 65535, swapping a word's bytes multiplies by 256."""
    return (256 * little_endian_sum - 1) % _CHECKSUM_MODULUS + 1
