"""The shuffle buffer: the windows of a sample order (see `nnlo.data.order.shuffle`) that are in memory.

Their memory is reused, since reading into fresh pages costs more than reading into old ones.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any, Protocol, TypeAlias, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.data.base import Array, Arrays, Data, Span, as_list, copy_rows, slice_rows
from nnlo.data.index import SampleIndex, slice_spans
from nnlo.data.order.shuffle import SampleOrder, WindowSlice, identity_order
from nnlo.errors import DataError, FileSystemError
from nnlo.io_errors import raise_if_io_error

Tensors: TypeAlias = "Tensor | list[Tensor]"
T = TypeVar("T")

#: Windows that one loader keeps in memory for each stream that it reads, in addition to those that are read ahead.
KEPT_WINDOWS = 2
#: If all windows together take at most this many bytes, all of them are kept, so that each is read only once.
KEPT_BYTES = 256 << 20
#: By default, the kept windows of a loader take at most this many bytes, unless a file that is loaded whole is larger.
MOST_BYTES = 1 << 30
#: The bytes that the cached orders of windows take for each sample in memory.
_ORDER_BYTES = 16
#: Samples that cannot be read are found to within this fraction of a file's samples in a window.
_SKIP_RESOLUTION = 256


@dataclass(frozen=True)
class WindowMemory:
    """Memory for the samples of a window.

    Attributes:
        arrays: The features and labels, to read into.
        tensors: Tensors that share their memory.
        unreadable: For each sample, whether it could not be read; None if all were read.
        error: Why they could not.
    """

    arrays: tuple[Arrays, Arrays]
    tensors: tuple[Tensors, Tensors]
    unreadable: NDArray[np.bool_] | None = None
    error: str = ""

    @classmethod
    def allocate(cls, template: tuple[Arrays, Arrays], samples: int, dtype: torch.dtype) -> WindowMemory:
        """Memory for `samples` samples of the same form as `template`, for a model of type `dtype`."""

        def empty_like(array: Array) -> Array:
            return np.empty((samples, *np.shape(array)[1:]), storage_dtype(np.asarray(array).dtype, dtype))

        arrays = map_arrays(template[0], empty_like), map_arrays(template[1], empty_like)
        return cls(arrays, (map_arrays(arrays[0], torch.from_numpy), map_arrays(arrays[1], torch.from_numpy)))

    @property
    def nbytes(self) -> int:
        return sum(array.nbytes for side in self.arrays for array in as_list(side))

    def part(self, start: int, stop: int) -> tuple[Arrays, Arrays]:
        return slice_rows(self.arrays[0], start, stop), slice_rows(self.arrays[1], start, stop)


class PendingWindow(Protocol):
    """A window that is being read or has been read; `result` waits for it."""

    def result(self) -> WindowMemory: ...


class ShuffleBuffer:
    """A cache of the most recently used windows of a sample order.

    A window is read when it is first used. If `data` asks for preloading, a thread does all the reading, ahead of use.
    Only the reader writes into a window, and only before anyone has been given that window.

    Args:
        dtype: The model's type. Floats are stored in it, or in float32 if it is narrower.
        rows_per_read: The most samples to ask of `data` at once, since reading may copy them.

    Attributes:
        submit: Runs a read, at once or in the background. A loader may replace it.
    """

    submit: Callable[[Callable[[], WindowMemory]], PendingWindow]

    def __init__(
        self, data: Data, index: SampleIndex, order: SampleOrder, dtype: torch.dtype, rows_per_read: int | None = None
    ) -> None:
        self._data = data
        self._index = index
        self._order = order
        self._dtype = dtype
        self._rows_per_read = rows_per_read or order.buffer
        self._cache: OrderedDict[int, PendingWindow] = OrderedDict()
        self._streams = 1
        self._capacity = KEPT_WINDOWS + data.preloading
        executor = ThreadPoolExecutor(1, "preloading") if data.preloading else None
        self.submit = executor.submit if executor else run_now
        self._expected: list[int] = []
        self._reordered = (identity_order(0), identity_order(0))  # the last order that was changed, and what it became

    def reserve_streams(self, streams: int) -> None:
        """Make room to read so many streams side by side."""
        streams = min(streams, self._order.num_windows)
        self._streams = max(self._streams, streams)
        self.reserve_windows((KEPT_WINDOWS + self._data.preloading) * streams)

    def reserve_windows(self, count: int) -> None:
        """Make room for so many windows at the same time."""
        if count > self._capacity:  # the reading thread may raise it too
            self._capacity = count

    def clear(self) -> None:
        """Free the memory of all windows."""
        self._cache = OrderedDict()

    def __getitem__(self, window: int) -> tuple[Tensors, Tensors]:
        """(x, y) of a window, in the order of the file list; rows beyond the end of the last window are undefined."""
        pending = self.start_reading(window, ())
        assert pending is not None
        try:
            return pending.result().tensors
        except Exception:
            del self._cache[window]
            raise

    def rows(self, piece: WindowSlice) -> NDArray[np.int64]:
        """The positions of a piece's samples in its window, which has been read.

        Samples that could not be read are moved to the end of the window's order, so that they fill as few batches as
        possible. Raises DataError if the piece has one of them.
        """
        memory = self._cache[piece.window].result()
        if memory.unreadable is None:
            return piece.rows
        if self._reordered[0] is not piece.order:
            self._reordered = piece.order, piece.order[np.argsort(memory.unreadable[piece.order], kind="stable")]
        rows = self._reordered[1][piece.start : piece.stop]
        if memory.unreadable[rows].any():
            raise DataError(memory.error)
        return rows

    def start_reading(self, window: int, keep: Collection[int | None]) -> PendingWindow | None:
        """Start to read a window unless it is in the cache; None if the cache is full of windows to `keep`.

        It replaces the least recently used window, if possible one that is not expected, and reuses its memory.
        """
        if window not in self._cache:
            evicted = None
            if len(self._cache) >= self._capacity:
                evictable = [cached for cached in self._cache if cached not in keep]
                if not evictable:
                    return None
                evicted = self._cache.pop(
                    next((cached for cached in evictable if cached not in self._expected), evictable[0])
                )
            self._cache[window] = self.submit(partial(self._read, window, evicted))
        self._cache.move_to_end(window)
        return self._cache[window]

    def preload(self, upcoming: Iterable[int]) -> None:
        """Start to read the next windows of `upcoming`, as many as `data` preloads, beside the last requested one."""
        last = next(reversed(self._cache), None)
        ahead = (window for window in upcoming if window != last)
        self._expected = list(islice(ahead, self._data.preloading * self._streams))
        for window in self._expected:
            if window not in self._cache:
                self.start_reading(window, {last, *self._expected})
        if last is not None:
            self._cache.move_to_end(last)

    def _read(self, window: int, evicted: PendingWindow | None) -> WindowMemory:
        try:
            memory = evicted.result() if evicted else None
        except FileSystemError:
            raise
        except Exception:  # reading the replaced window has failed, so it has no memory
            memory = None
        return self.read_into(window, memory)

    def read_into(self, window: int, memory: WindowMemory | None) -> WindowMemory:
        """Read a window on this thread into `memory`, or else into new memory, without putting it in the cache."""
        begin, end = self._order.bounds(window)
        offset = 0
        unreadable = np.zeros(end - begin, np.bool_)
        errors = list[str]()
        for file, file_spans in self._index.locate(self._order.spans(window)):
            for first in range(0, _count_samples(file_spans), self._rows_per_read):
                spans = list(slice_spans(file_spans, first, first + self._rows_per_read))
                memory, error = self._read_skipping(file, spans, memory, offset, unreadable)
                if error and error not in errors:
                    errors.append(error)
                offset += _count_samples(spans)
        if memory is None:
            raise DataError(errors[0] if errors else f"window {window} of the sample order holds no sample")
        return replace(memory, unreadable=unreadable if errors else None, error="; ".join(errors))

    def _read_skipping(
        self,
        file: str,
        spans: list[Span],
        memory: WindowMemory | None,
        offset: int,
        unreadable: NDArray[np.bool_],
        resolution: int = 0,
    ) -> tuple[WindowMemory | None, str]:
        """Read these spans into `memory`, from row `offset` on; returns it, new if there was none, and any error.

        If samples are to be skipped, those that cannot be read are found by bisection, down to `resolution` samples at
        a time, and marked in `unreadable`.
        """
        count = _count_samples(spans)
        resolution = resolution or max(1, count // _SKIP_RESOLUTION)
        try:
            return self._fill(file, spans, memory, offset), ""
        except (DataError, OSError) as error:
            raise_if_io_error(file, error)
            if not self._data.skips:
                raise
            message = str(error)
        if count <= resolution:
            unreadable[offset : offset + count] = True
            return memory, message
        for first, last in ((0, count // 2), (count // 2, count)):
            memory, _ = self._read_skipping(
                file, list(slice_spans(spans, first, last)), memory, offset + first, unreadable, resolution
            )
        return memory, message

    def _fill(self, file: str, spans: list[Span], memory: WindowMemory | None, offset: int) -> WindowMemory:
        end = offset + _count_samples(spans)
        if memory is not None:
            self._data.fill_spans(file, spans, *memory.part(offset, end))
            return memory
        samples = self._data.read_spans(file, spans)
        memory = WindowMemory.allocate(samples, min(self._order.buffer, self._order.samples), self._dtype)
        for arrays, target in zip(samples, memory.part(offset, end), strict=True):
            copy_rows(file, arrays, target)
        if can_keep_all(memory.nbytes * self._order.num_windows):
            self.reserve_windows(self._order.num_windows)
        return memory


def can_keep_all(nbytes: int) -> bool:
    """Whether data of this size stay in memory once they have been read."""
    return nbytes <= KEPT_BYTES


def count_most_samples(sample_bytes: int) -> int:
    """The size of the largest shuffle buffer whose kept windows stay within `MOST_BYTES`."""
    return max(1, MOST_BYTES // (KEPT_WINDOWS * (sample_bytes + _ORDER_BYTES)))


def _count_samples(spans: Sequence[Span]) -> int:
    return sum(stop - start for start, stop in spans)


def run_now(work: Callable[[], T]) -> Future[T]:
    """Call `work` at once, on this thread, and return its result or exception as a completed future."""
    future: Future[T] = Future()
    try:
        future.set_result(work())
    except Exception as error:
        future.set_exception(error)
    return future


def storage_dtype(dtype: np.dtype[Any], model_dtype: torch.dtype) -> np.dtype[Any]:
    """The dtype in which data of this `dtype` are kept in memory: floats as the model's, integers as torch has them.

    Raises DataError if they are not numbers.
    """
    if dtype.kind not in "biufc":
        raise DataError(f"arrays of type {dtype} cannot be trained on: turn them into numbers")
    if dtype.kind == "f":
        return np.dtype(np.float64 if model_dtype == torch.float64 else np.float32)
    if dtype.kind == "u" and dtype.itemsize > 1:
        return np.dtype(np.int32 if dtype.itemsize == 2 else np.int64)
    return dtype.newbyteorder("=")


def map_arrays(value: Any, function: Callable[[Any], Any]) -> Any:
    """`function` applied to an array or tensor, or to each of a list or a dict."""
    if isinstance(value, dict):
        return {key: function(item) for key, item in value.items()}
    return [function(item) for item in value] if isinstance(value, (list, tuple)) else function(value)
