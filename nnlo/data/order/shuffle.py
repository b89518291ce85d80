"""The sample order of an epoch: a pure function of seed and epoch.

Samples are numbered across the whole file list and divided into windows. A window is one filling of the shuffle buffer,
up to `buffer` samples: consecutive ones in `WindowShuffle`, stretches from all over the list in `StratifiedShuffle`.
Each epoch visits the windows in random order, and the samples within each in random order. Batch k is the k-th slice
of that order. The last batch may be short, but a single sample joins the batch before it, since layers such as
BatchNorm cannot train on one. With `drop_last`, the samples after the last full batch are left out.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, chain, pairwise, zip_longest

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Span
from nnlo.data.cut import ALL_ROWS, divide_rows
from nnlo.data.index import SampleIndex, slice_spans
from nnlo.data.scheduler import BatchSpan, even_share, interleave_shares

#: Multiples of this number, modulo 1, are spread evenly however few of them are taken.
_GOLDEN_RATIO = (5**0.5 - 1) / 2


def count_training_batches(samples: int, batch: int, drop_last: bool = False) -> int:
    """The number of batches in an epoch of training: a single sample that is left over makes none of its own."""
    full, rest = divmod(samples, batch)
    if drop_last:
        return full
    return full + (rest > 1 or samples == 1 < batch)


@lru_cache(maxsize=16)
def divide_streams(batch: int, streams: int) -> list[slice]:
    """The rows of a full batch that each stream fills; not to be changed."""
    return divide_rows(batch, [1] * min(batch, streams), least=1)


def order_strata(count: int) -> NDArray[np.int64]:
    """The numbers below `count`, in an order in which any consecutive ones are spread evenly."""
    return np.argsort(np.argsort(np.arange(count) * _GOLDEN_RATIO % 1))


@dataclass(frozen=True)
class WindowSlice:
    """The samples of one window that belong to a batch: `order[start:stop]`.

    Attributes:
        order: The rows of the window, in the order in which they are used.
    """

    window: int
    order: NDArray[np.int64]
    start: int
    stop: int

    @property
    def rows(self) -> NDArray[np.int64]:
        return self.order[self.start : self.stop]


def pick_rows(pieces: list[WindowSlice], rows: NDArray[np.int64]) -> list[WindowSlice]:
    """The pieces that make up these rows, in this order, of the batch that consists of `pieces`."""
    windows = np.repeat([piece.window for piece in pieces], [piece.stop - piece.start for piece in pieces])[rows]
    order = np.concatenate([piece.rows for piece in pieces])[rows]
    starts = np.flatnonzero(np.diff(windows, prepend=-1)).tolist()
    return [WindowSlice(int(windows[start]), order, start, stop) for start, stop in pairwise([*starts, len(rows)])]


class SampleOrder(ABC):
    """An order of `samples` samples, which are read in windows of `buffer` and used in batches of `batch`."""

    samples: int
    batch: int
    buffer: int
    #: The number of windows that are in use side by side. Users know them as the shards of the shuffle buffer.
    streams = 1
    drop_last = False

    @property
    def batches(self) -> int:
        """Batches in an epoch."""
        return -(-self.samples // self.batch)

    def span(self, first: int, count: int = 1) -> tuple[int, int]:
        """The positions [start, stop) in an epoch's order of `count` batches from number `first`."""
        return self._start(first), self._start(first + count)

    def batch_span(self, k: int) -> Span:
        """The positions [start, stop) of the batch that is assigned as number k."""
        return self.span(k)

    def _start(self, k: int) -> int:
        if self.drop_last:
            return min(k, self.batches) * self.batch
        return k * self.batch if k < self.batches else self.samples

    @property
    def num_windows(self) -> int:
        """The number of windows in an epoch."""
        return -(-self.samples // self.buffer)

    @property
    def shortest_window(self) -> int:
        """The number of samples in the shortest window."""
        return self.samples % self.buffer or self.buffer

    def count_streams(self, rows: slice) -> int:
        """The number of streams that fill these rows of a batch."""
        if self.streams == 1:
            return 1
        low, high, _ = rows.indices(self.batch)
        return sum(stream.start < high and low < stream.stop for stream in divide_streams(self.batch, self.streams))

    def bounds(self, window: int) -> tuple[int, int]:
        """The positions [start, stop) of a window's samples among those of all windows."""
        return window * self.buffer, min((window + 1) * self.buffer, self.samples)

    def spans(self, window: int) -> list[Span]:
        """The numbers of a window's samples in the file list, in ascending order."""
        return [self.bounds(window)]

    def batch_pieces(self, epoch: int, k: int, rows: slice = ALL_ROWS) -> list[WindowSlice]:
        """The pieces of windows that make up these rows of batch k, in order."""
        spans = slice_spans(self._positions(k), *rows.indices(self.samples)[:2])
        return [piece for start, stop in spans for piece in self._pieces_between(epoch, start, stop)]

    def _positions(self, k: int) -> list[Span]:
        """Where the samples of batch k are in an epoch's order."""
        return [self.batch_span(k)]

    @abstractmethod
    def _pieces_between(self, epoch: int, start: int, stop: int) -> list[WindowSlice]:
        """The pieces of windows at the positions [start, stop) of an epoch's order, which belong to one batch."""

    def windows_of(self, batches: BatchSpan, rows: slice = ALL_ROWS) -> Iterable[int]:
        """The windows that a span of batches reads, in order, each once; at least the windows for their `rows`."""
        start, stop = self.span(batches.first, batches.count)
        return self._windows_between(batches.epoch, start, stop) if start < stop else ()

    @abstractmethod
    def _windows_between(self, epoch: int, start: int, stop: int) -> Iterable[int]:
        """The windows that hold the positions [start, stop) of an epoch's order, an interval that is not empty."""


@dataclass(frozen=True)
class SequentialOrder(SampleOrder):
    """Every epoch in the order of the file list, as for validation. A window is a whole number of batches."""

    samples: int
    batch: int
    buffer: int

    @classmethod
    def of(cls, samples: int, batch: int, buffer: int) -> SequentialOrder:
        """With windows of about `buffer` samples."""
        return cls(samples, batch, max(1, buffer // batch) * batch)

    def _pieces_between(self, epoch: int, start: int, stop: int) -> list[WindowSlice]:
        window = start // self.buffer
        begin = window * self.buffer
        return [WindowSlice(window, identity_order(min(self.buffer, self.samples)), start - begin, stop - begin)]

    def _windows_between(self, epoch: int, start: int, stop: int) -> Iterable[int]:
        return range(start // self.buffer, -(-stop // self.buffer))


@lru_cache(maxsize=2)
def identity_order(samples: int) -> NDArray[np.int64]:
    """The positions of so many samples, in order; not to be changed."""
    return np.arange(samples)


class WindowShuffle(SampleOrder):
    """A new random order in each epoch, shuffled in windows of `buffer` consecutive samples."""

    def __init__(self, samples: int, batch: int, buffer: int, seed: int, drop_last: bool = False) -> None:
        self.samples = samples
        self.batch = batch
        self.buffer = buffer
        self.seed = seed
        self.drop_last = drop_last
        self._window_order = lru_cache(maxsize=2)(self._permute_windows)
        self._sample_order = lru_cache(maxsize=4 * self.streams)(self._permute_samples)

    @property
    def batches(self) -> int:
        return count_training_batches(self.samples, self.batch, self.drop_last)

    def _pieces_between(self, epoch: int, start: int, stop: int) -> list[WindowSlice]:
        order, ends = self._window_order(epoch)
        pieces = []
        i = bisect_right(ends, start)
        while start < stop:
            window = order[i]
            end = ends[i]
            begin = ends[i - 1] if i else 0
            until = min(stop, end)
            pieces.append(WindowSlice(window, self._sample_order(epoch, window), start - begin, until - begin))
            start = until
            i += 1
        return pieces

    def _windows_between(self, epoch: int, start: int, stop: int) -> Iterable[int]:
        order, ends = self._window_order(epoch)
        return order[bisect_right(ends, start) : bisect_right(ends, stop - 1) + 1]

    def _permute_windows(self, epoch: int) -> tuple[list[int], list[int]]:
        """The windows in the epoch's order, and the position at which each of them ends."""
        order = np.random.default_rng([self.seed, epoch]).permutation(self.num_windows).tolist()
        sizes = (high - low for low, high in map(self.bounds, order))
        return order, list(accumulate(sizes))

    def _permute_samples(self, epoch: int, window: int) -> NDArray[np.int64]:
        low, high = self.bounds(window)
        return np.random.default_rng([self.seed, epoch, window + 1]).permutation(high - low)


class FileOrder(WindowShuffle):
    """The batches of a training in the order of the file list.

    With a `stride`, they are numbered so that this many workers in lockstep take consecutive batches in each step.
    """

    def __init__(self, samples: int, batch: int, buffer: int, stride: int, drop_last: bool = False) -> None:
        super().__init__(samples, batch, buffer, seed=0, drop_last=drop_last)
        self._stride = stride

    def batch_span(self, k: int) -> Span:
        return self.span(interleave_shares(k, self.batches, self._stride) if k < self.batches else k)

    def windows_of(self, batches: BatchSpan, rows: slice = ALL_ROWS) -> Iterable[int]:
        for worker in range(self._stride):
            first, stop = even_share(self.batches, worker, self._stride)
            if shared := range(max(first, batches.first), min(stop, batches.stop)):
                start = self.batch_span(shared[0])[0]
                yield from self._windows_between(batches.epoch, start, self.batch_span(shared[-1])[1])

    def _permute_windows(self, epoch: int) -> tuple[list[int], list[int]]:
        windows = list(range(self.num_windows))
        return windows, [self.bounds(window)[1] for window in windows]

    def _permute_samples(self, epoch: int, window: int) -> NDArray[np.int64]:
        low, high = self.bounds(window)
        return np.arange(high - low)


class StratifiedShuffle(WindowShuffle):
    """A new random order in each epoch, in which every window is a stratified sample of the whole list.

    The stretches form a table, filled row by row, with as many columns as there are windows. So each row, a stratum, is
    one region of the list. Each row is rotated at random, and the windows are cut from the columns, one column after
    another. The rows are taken in an order in which any part of a column is spread over the list, too.

    All windows are full, so that they match the spans assigned to workers, except for the last two of an epoch. These
    share the rest, which might otherwise be a single stretch.

    Args:
        edges: The first sample of each stretch, in ascending order, and at the end the number of samples.
        buffer: The most samples in a window.
        redraws: Whether other stretches meet in each epoch; windows are then numbered on through the epochs. Without
            it, windows that stay in memory need not be read again.
    """

    def __init__(
        self, edges: NDArray[np.int64], batch: int, buffer: int, seed: int, redraws: bool, drop_last: bool = False
    ) -> None:
        super().__init__(int(edges[-1]), batch, buffer, seed, drop_last)
        self.redraws = redraws
        strata = -(-(len(edges) - 1) // self.num_windows)
        self._edges = np.pad(edges, (0, strata * self.num_windows + 1 - len(edges)), mode="edge")
        self._strata = order_strata(strata)
        self._table = lru_cache(maxsize=2)(self._rotate_strata)
        self._full_windows = max(0, self.num_windows - 2)
        rest = self.samples - self._full_windows * buffer
        half = rest // 2 // batch * batch
        if not half or rest - half > buffer:
            half = rest // 2
        self._last_start = self.samples - rest + half if self.num_windows > 1 else 0

    @property
    def shortest_window(self) -> int:
        return min(high - low for low, high in map(self.bounds, range(self._full_windows, self.num_windows)))

    def bounds(self, window: int) -> tuple[int, int]:
        window %= self.num_windows
        if window == self.num_windows - 1:
            return self._last_start, self.samples
        return window * self.buffer, min((window + 1) * self.buffer, self._last_start)

    def spans(self, window: int) -> list[Span]:
        rotations, ends = self._table(window // self.num_windows)
        start, stop = self.bounds(window)
        first, last = np.searchsorted(ends, (start, stop - 1), side="right")
        columns = np.arange(first, last + 1)[:, None]
        stretches = (self._strata * self.num_windows + (columns + rotations) % self.num_windows).ravel()
        spans = list(zip(self._edges[stretches].tolist(), self._edges[stretches + 1].tolist(), strict=True))
        skipped = int(ends[first - 1]) if first else 0
        return sorted(slice_spans(spans, start - skipped, stop - skipped))

    def _rotate_strata(self, epoch: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """The rotation of each row, and the position at which each column ends."""
        rotations = np.random.default_rng([self.seed, epoch, 0, 1]).integers(self.num_windows, size=len(self._strata))
        sizes = np.zeros(self.num_windows, np.int64)
        for begin, rotation in zip(self._strata * self.num_windows, rotations, strict=True):
            sizes += np.roll(np.diff(self._edges[begin : begin + self.num_windows + 1]), -rotation)
        return rotations, np.cumsum(sizes)

    def _permute_windows(self, epoch: int) -> tuple[list[int], list[int]]:
        full = np.random.default_rng([self.seed, epoch]).permutation(self._full_windows).tolist()
        first = epoch * self.num_windows if self.redraws else 0
        order = [first + window for window in (*full, *range(self._full_windows, self.num_windows))]
        return order, list(accumulate(high - low for low, high in map(self.bounds, order)))


class StreamedShuffle(StratifiedShuffle):
    """A stratified order whose batches can be split without every worker reading all windows.

    An epoch's order is divided into a fixed number of streams, and each stream fills the same rows of every batch. So
    the order does not depend on the workers, and a worker reads only the streams that its rows touch. A last batch of
    another size takes the end of the order.
    """

    def __init__(
        self,
        edges: NDArray[np.int64],
        batch: int,
        buffer: int,
        seed: int,
        redraws: bool,
        streams: int,
        drop_last: bool = False,
    ) -> None:
        self.streams = streams
        super().__init__(edges, batch, buffer, seed, redraws, drop_last)
        self._full_batches = self.batches - (self.samples % batch > 0 and not drop_last)
        self._stream_rows = divide_streams(batch, self.streams)

    def _positions(self, k: int) -> list[Span]:
        if k >= self._full_batches:
            return [self.span(k)]
        return [self._stream_span(stream, k, k + 1) for stream in self._stream_rows]

    def _stream_span(self, stream: slice, first: int, stop: int) -> Span:
        """The positions that the full batches [first, stop) take from the stream that fills these rows."""
        begin = stream.start * self._full_batches
        width = stream.stop - stream.start
        return begin + first * width, begin + stop * width

    def windows_of(self, batches: BatchSpan, rows: slice = ALL_ROWS) -> Iterable[int]:
        stop = min(batches.stop, self._full_batches)
        if batches.first >= stop:
            return super().windows_of(batches)
        low, high, _ = rows.indices(self.batch)
        touched = [stream for stream in self._stream_rows if stream.start < high and low < stream.stop]
        spans = [self._stream_span(stream, batches.first, stop) for stream in touched]
        in_turn = zip_longest(*(self._windows_between(batches.epoch, *span) for span in spans))
        return (window for window in chain.from_iterable(in_turn) if window is not None)


@dataclass(frozen=True)
class MixingLevel:
    """How finely the samples are mixed.

    Attributes:
        stretches: The number of stretches in a window, if the chunks allow so many.
        reads: How many times as often as in sequential reading a chunk may be read for that.
        tolerance: The `label_skew` of the windows above which the next level is tried. With two classes of equal
            size, 0.005 stands for windows with shares of 54 to 46, and 0.05 for 61 to 39.
    """

    stretches: int
    reads: int
    tolerance: float


#: The number of stretches in a window, unless sorted samples need more, or split batches do with fewer.
USUAL_STRETCHES = 16
#: From the cheapest to the finest. Each stretch costs a read, and in a long list the opening of a file.
MIXING_LEVELS = (
    MixingLevel(stretches=USUAL_STRETCHES, reads=1, tolerance=0.005),
    MixingLevel(stretches=128, reads=1, tolerance=0.05),
    MixingLevel(stretches=256, reads=4, tolerance=0.05),
    MixingLevel(stretches=1024, reads=16, tolerance=0.05),
)


def stretch_edges(
    index: SampleIndex, chunk_rows: Mapping[str, int], order: WindowShuffle, level: MixingLevel
) -> NDArray[np.int64]:
    """Cut a file list into stretches, and return where they begin.

    A stretch is a run of consecutive samples that is read in one piece. No stretch spans two files.

    Args:
        chunk_rows: For each file, the number of rows that can only be read together; 0 for all of its rows.
        order: Gives the size and the number of the windows.

    Returns:
        The number of each stretch's first sample, in ascending order, and at the end the number of samples.
    """
    edges = [np.array([index.samples])]
    for file_number, (begin, end) in enumerate(zip((0, *index.ends), index.ends, strict=False)):
        count = end - begin
        if not count:
            continue
        pieces = min(count, max(1, round(count * level.stretches / order.buffer)))
        spans = index.span_table(file_number)
        rows = spans.rows_at(np.arange(pieces) * count // pieces)
        is_loaded_whole = not chunk_rows[index.files[file_number]]
        chunk = chunk_rows[index.files[file_number]] or int(spans.stops[-1])
        cuts = level.reads * max(1, round(chunk / order.buffer))
        # No window loads a file twice, so from one cut for each window on, more of them cost nothing.
        step = 1 if is_loaded_whole and level.reads > 1 and cuts >= order.num_windows else -(-chunk // cuts)
        edges.append(begin + spans.positions_of(rows - rows % chunk % step))
    return np.unique(np.concatenate(edges))
