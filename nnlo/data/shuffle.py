"""The sample order of an epoch: a pure function of seed and epoch.

Samples are numbered across the whole file list and divided into windows. A window is one filling of the shuffle buffer,
up to `buffer` samples: consecutive ones in `WindowShuffle`, stretches from all over the list in `StratifiedShuffle`.
Each epoch visits the windows in random order, and the samples within each in random order. Batch k is the k-th slice
of that order. The last batch may be short, but a single sample joins the batch before it, since layers such as
BatchNorm cannot train on one.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Span
from nnlo.data.index import slice_spans
from nnlo.data.scheduler import BatchSpan

#: Multiples of this number, modulo 1, are spread evenly however few of them are taken.
_GOLDEN_RATIO = (5**0.5 - 1) / 2


def count_training_batches(samples: int, batch: int) -> int:
    """The number of batches in an epoch of training: a single sample that is left over makes none of its own."""
    full, rest = divmod(samples, batch)
    return full + (rest > 1 or samples == 1 < batch)


@dataclass(frozen=True)
class WindowSlice:
    """The samples of one window that belong to a batch: `order[start:stop]`.

    Attributes:
        window: The number of the window.
        order: The rows of the window, in the order in which they are used.
    """

    window: int
    order: NDArray[np.int64]
    start: int
    stop: int

    @property
    def rows(self) -> NDArray[np.int64]:
        return self.order[self.start : self.stop]


class SampleOrder(ABC):
    """An order of `samples` samples, which are read in windows of `buffer` and used in batches of `batch`."""

    samples: int
    batch: int
    buffer: int

    @property
    def batches(self) -> int:
        """Batches in an epoch."""
        return -(-self.samples // self.batch)

    def span(self, first: int, count: int = 1) -> tuple[int, int]:
        """The positions [start, stop) in an epoch's order of `count` batches from number `first`."""
        return self._start(first), self._start(first + count)

    def _start(self, k: int) -> int:
        return k * self.batch if k < self.batches else self.samples

    @property
    def num_windows(self) -> int:
        """The number of windows in an epoch."""
        return -(-self.samples // self.buffer)

    @property
    def shortest_window(self) -> int:
        """The number of samples in the shortest window."""
        return self.samples % self.buffer or self.buffer

    def bounds(self, window: int) -> tuple[int, int]:
        """The positions [start, stop) of a window's samples among those of all windows."""
        return window * self.buffer, min((window + 1) * self.buffer, self.samples)

    def spans(self, window: int) -> list[Span]:
        """The numbers of a window's samples in the file list, in ascending order."""
        return [self.bounds(window)]

    @abstractmethod
    def batch_pieces(self, epoch: int, k: int) -> list[WindowSlice]:
        """The pieces of windows that make up batch k, in order."""

    def windows_of(self, batches: BatchSpan) -> Iterable[int]:
        """The windows that a span of batches reads, in order, each once."""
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

    def batch_pieces(self, epoch: int, k: int) -> list[WindowSlice]:
        start, stop = self.span(k)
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

    def __init__(self, samples: int, batch: int, buffer: int, seed: int) -> None:
        self.samples = samples
        self.batch = batch
        self.buffer = buffer
        self.seed = seed
        self._window_order = lru_cache(maxsize=2)(self._permute_windows)
        self._sample_order = lru_cache(maxsize=4)(self._permute_samples)

    @property
    def batches(self) -> int:
        return count_training_batches(self.samples, self.batch)

    def batch_pieces(self, epoch: int, k: int) -> list[WindowSlice]:
        order, ends = self._window_order(epoch)
        start, stop = self.span(k)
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


class StratifiedShuffle(WindowShuffle):
    """A new random order in each epoch, in which every window is a stratified sample of the whole list.

    The stretches form a table, filled row by row, with as many columns as there are windows. So each row, a stratum, is
    one region of the list. Each row is rotated at random, and the windows are cut from the columns, one column after
    another. The rows are taken in an order in which any part of a column is spread over the list, too.

    All windows are full, so that they match the spans assigned to workers, except for the last two of an epoch. These
    share the rest, which might otherwise be a single stretch.

    Args:
        edges: The first sample of each stretch, in ascending order, and at the end the number of samples.
        batch: The number of samples in a batch.
        buffer: The most samples in a window.
        seed: Determines the order.
        redraws: Whether other stretches meet in each epoch; windows are then numbered on through the epochs. Without
            it, windows that stay in memory need not be read again.
    """

    def __init__(self, edges: NDArray[np.int64], batch: int, buffer: int, seed: int, redraws: bool) -> None:
        super().__init__(int(edges[-1]), batch, buffer, seed)
        self.redraws = redraws
        strata = -(-(len(edges) - 1) // self.num_windows)
        self._edges = np.pad(edges, (0, strata * self.num_windows + 1 - len(edges)), mode="edge")
        self._strata = np.argsort(np.argsort(np.arange(strata) * _GOLDEN_RATIO % 1))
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
