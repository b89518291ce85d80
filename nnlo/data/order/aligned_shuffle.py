"""The sample order for files with large units of storage, which are the rows of a chunk or a file that is loaded whole.

A window that ends within a unit has that unit decoded twice. With few units in a window, that would double the reading.
So these windows end where stretches do, and differ in size.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate, chain, zip_longest
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Span
from nnlo.data.cut import ALL_ROWS, LEAST_PART, divide_rows
from nnlo.data.index import SpanTable
from nnlo.data.order.shuffle import WindowShuffle, divide_streams, order_strata
from nnlo.data.scheduler import BatchSpan


class _Windows(NamedTuple):
    """The windows of an epoch: window i has the positions [cuts[i], cuts[i + 1]) of the `stretches`."""

    stretches: SpanTable
    cuts: list[int]


class AlignedShuffle(WindowShuffle):
    """A new random order in each epoch, whose windows hold whole stretches from all over the list.

    The stretches meet as in `StratifiedShuffle`, and each stream fills the same rows of every batch as in
    `StreamedShuffle`. Three things differ, since a list may have no more windows than streams:

    - Every second stream runs backwards. Two neighbours then need the window that they share at the same time.
    - A short last batch takes its samples from the ends of the streams, so that no worker reads a window just for it.
    - Each stream takes its windows from one region of the list. So a batch of sorted samples is mixed even if each
      window is a single stretch. Neighbours, which a worker reads together, have regions that lie far apart.

    Args:
        edges: The first sample of each stretch, in ascending order, and at the end the number of samples.
        buffer: The most samples in a window. A longer stretch is cut.
        streams: The number of windows that are in use side by side; at most `batch`.
    """

    def __init__(
        self, edges: NDArray[np.int64], batch: int, buffer: int, seed: int, streams: int, drop_last: bool = False
    ) -> None:
        self.streams = streams
        super().__init__(int(edges[-1]), batch, buffer, seed, drop_last)
        self._edges = edges
        self._windows = lru_cache(maxsize=2)(self._cut_windows)
        self._stream_rows = divide_streams(batch, streams)
        self._full_batches = self.batches - (self.samples % batch > 0 and not drop_last)
        rest = self.samples - self._full_batches * batch
        last_rows = divide_rows(rest, [1] * streams, least=0 if rest >= streams else LEAST_PART)
        lengths = [
            (rows.stop - rows.start) * self._full_batches + last.stop - last.start
            for rows, last in zip(self._stream_rows, last_rows, strict=True)
        ]
        self._stream_starts = [0, *accumulate(lengths)]

    # The windows. Their numbers begin at `epoch * samples`, since epochs may differ in how many they have.

    @property
    def shortest_window(self) -> int:
        """Any two windows that are cut one after the other hold about twice as many samples, or more."""
        return self.buffer // 2

    def bounds(self, window: int) -> tuple[int, int]:
        epoch, number = divmod(window, self.samples)
        cuts = self._windows(epoch).cuts
        return cuts[number], cuts[number + 1]

    def spans(self, window: int) -> list[Span]:
        stretches = self._windows(window // self.samples).stretches
        return sorted(stretches.between(*self.bounds(window)))

    def _cut_windows(self, epoch: int) -> _Windows:
        count = len(self._edges) - 1
        columns = min(count, self.num_windows)
        strata = order_strata(-(-count // columns))
        rotations = np.random.default_rng([self.seed, epoch, 0, 1]).integers(columns, size=len(strata))
        numbers = (strata * columns + (np.arange(columns)[:, None] + rotations) % columns).ravel()
        numbers = numbers[numbers < count]
        starts = self._edges[numbers]
        stops = self._edges[numbers + 1]
        cuts = _choose_cuts(np.cumsum(stops - starts).tolist(), self.buffer)
        return _Windows(SpanTable(np.stack([starts, stops], axis=1)), cuts)

    def _permute_windows(self, epoch: int) -> tuple[list[int], list[int]]:
        if self.num_windows == 1:  # which stays in memory
            return [0], [self.samples]
        stretches, cuts = self._windows(epoch)
        sizes = np.diff(cuts)
        rng = np.random.default_rng([self.seed, epoch])
        first_samples = stretches.rows_at(np.array(cuts[:-1]))
        by_place = np.roll(np.argsort(first_samples), rng.integers(len(sizes)))
        middles = np.cumsum(sizes[by_place]) - sizes[by_place] / 2
        regions = (middles * self.streams // self.samples).astype(int)
        stream_numbers = np.argsort(order_strata(self.streams))[regions]
        order = by_place[np.lexsort((rng.random(len(sizes)), stream_numbers))]
        return (epoch * self.samples + order).tolist(), np.cumsum(sizes[order]).tolist()

    # The streams.

    def _positions(self, k: int) -> list[Span]:
        return [self._stream_span(stream, k, k + 1) for stream in range(self.streams)]

    def _stream_span(self, stream: int, first: int, stop: int) -> Span:
        """The positions that the batches [first, stop) take from a stream."""
        begin, end = self._stream_starts[stream : stream + 2]
        rows = self._stream_rows[stream]
        width = rows.stop - rows.start
        low, high = (k * width if k <= self._full_batches else end - begin for k in (first, stop))
        if stream % 2:
            return end - high, end - low
        return begin + low, begin + high

    def windows_of(self, batches: BatchSpan, rows: slice = ALL_ROWS) -> Iterable[int]:
        low, high, _ = rows.indices(self.batch)
        by_stream = []
        for stream, filled in enumerate(self._stream_rows):
            start, stop = self._stream_span(stream, batches.first, batches.stop)
            if start < stop and filled.start < high and low < filled.stop:
                windows = list(self._windows_between(batches.epoch, start, stop))
                by_stream.append(windows[::-1] if stream % 2 else windows)
        return (window for window in chain.from_iterable(zip_longest(*by_stream)) if window is not None)


def _choose_cuts(ends: Sequence[int], most: int) -> list[int]:
    """Where to cut stretches with these `ends` into windows of about equal size, and of at `most` so many samples."""
    cuts = [0]
    while rest := ends[-1] - cuts[-1]:
        start = cuts[-1]
        windows_left = -(-rest // most)
        last = bisect_left(ends, start + rest / windows_left)
        if ends[last] <= start + most:
            cuts.append(ends[last])
        elif last and ends[last - 1] > start:
            cuts.append(ends[last - 1])
        else:
            cuts.append(start + most)
    return cuts
