"""An index of the samples in a file list: how many each file holds, and where to find a sample."""

from __future__ import annotations

import hashlib
import os
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property
from itertools import accumulate, groupby

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Arrays, Data, Span, concatenate


class SpanTable:
    """Converts between the rows of a file and positions in the concatenation of one or more of its spans."""

    def __init__(self, spans: Sequence[Span] | NDArray[np.int64]) -> None:
        self.starts, self.stops = np.array(spans, np.int64).T
        self._ends = np.cumsum(self.stops - self.starts)

    def rows_at(self, positions: NDArray[np.int64]) -> NDArray[np.int64]:
        """The row at each of these positions."""
        span = np.searchsorted(self._ends, positions, side="right")
        return np.asarray(self.stops[span] - (self._ends[span] - positions))

    def positions_of(self, rows: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the position of each row. The spans must be in ascending order.

        A row outside the spans gets the position of the next row within a span, which must exist.
        """
        span = np.searchsorted(self.stops, rows, side="right")
        return np.asarray(self._ends[span] - (self.stops[span] - np.maximum(rows, self.starts[span])))

    def between(self, start: int, stop: int) -> Iterator[Span]:
        """The rows at the positions [start, stop), an interval that is not empty."""
        first, last = self._ends.searchsorted((start, stop - 1), side="right")
        spans = list(zip(self.starts[first : last + 1].tolist(), self.stops[first : last + 1].tolist(), strict=True))
        skipped = int(self._ends[first - 1]) if first else 0
        return slice_spans(spans, start - skipped, stop - skipped)


@dataclass(frozen=True)
class SampleIndex:
    """The samples of a file list, numbered from 0 across all files; `ends` holds the running total after each file."""

    files: tuple[str, ...]
    ends: tuple[int, ...]
    #: The real path of each file; empty if they have not been looked up.
    real_paths: tuple[str, ...] = field(default=(), kw_only=True, compare=False, repr=False)

    @classmethod
    def of(cls, files: Sequence[str], counts: Sequence[int]) -> SampleIndex:
        """The index of files with these numbers of samples."""
        return cls(tuple(files), tuple(accumulate(counts)))

    def distinct_files(self) -> tuple[tuple[int, ...], list[int]]:
        """The number of each file among the distinct ones, as a list may repeat a file, and the samples of these."""
        begins = (0, *self.ends)
        files = self.real_paths or find_real_paths(self.files)
        counts = {file: end - begin for file, begin, end in zip(files, begins, self.ends, strict=False)}
        numbers = {file: number for number, file in enumerate(counts)}
        return tuple(numbers[file] for file in files), list(counts.values())

    @property
    def digest(self) -> str:
        """Differs for other files, another order or other numbers of samples, but not for other folders."""
        names = [os.path.basename(file) for file in self.files]
        return f"{len(names)} ({hashlib.sha256(repr((names, self.ends)).encode()).hexdigest()[:12]})"

    @property
    def samples(self) -> int:
        return self.ends[-1] if self.ends else 0

    @property
    def max_file_samples(self) -> int:
        """The number of samples in the file that holds the most."""
        return max((end - begin for begin, end in zip((0, *self.ends), self.ends, strict=False)), default=0)

    def parts(self, start: int, stop: int) -> Iterator[tuple[str, int, int]]:
        """The files that hold the samples [start, stop), with the rows to read in each."""
        file_number = bisect_right(self.ends, start)
        while start < stop:
            begin = self._begin(file_number)
            until = min(stop, self.ends[file_number])
            if start < until:
                for low, high in self.span_table(file_number).between(start - begin, until - begin):
                    yield self.files[file_number], low, high
            start = until
            file_number += 1

    def by_file(self, start: int, stop: int) -> Iterator[tuple[str, list[Span]]]:
        """Like `parts`, with all spans of a file together."""
        return self.locate([(start, stop)])

    def locate(self, spans: Sequence[Span]) -> Iterator[tuple[str, list[Span]]]:
        """The files that hold these spans of samples, in their order, with the spans of rows to read in each."""
        all_parts = (part for span in spans for part in self.parts(*span))
        for file, parts in groupby(all_parts, key=lambda part: part[0]):
            yield file, [(low, high) for _, low, high in parts]

    def spans(self, file_number: int) -> list[Span]:
        """The rows of a file that belong to this index, in order."""
        return [(0, self.ends[file_number] - self._begin(file_number))]

    def span_table(self, file_number: int) -> SpanTable:
        """The `spans` of a file that has samples. They are computed once, as every window may need them."""
        if file_number not in self._span_tables:
            self._span_tables[file_number] = SpanTable(self.spans(file_number))
        return self._span_tables[file_number]

    @cached_property
    def _span_tables(self) -> dict[int, SpanTable]:
        return {}

    def _begin(self, file_number: int) -> int:
        return self.ends[file_number - 1] if file_number else 0

    def read(self, data: Data, start: int, stop: int) -> tuple[Arrays, Arrays]:
        """The samples [start, stop), at least one, as `data` reads them."""
        parts = [data.read_spans(file, spans) for file, spans in self.by_file(start, stop)]
        return concatenate([x for x, _ in parts]), concatenate([y for _, y in parts])


def find_real_paths(files: Sequence[str]) -> list[str]:
    """`os.path.realpath` of each file, with each folder looked up only once."""
    resolve_folder = cache(os.path.realpath)
    paths = []
    for file in files:
        folder, name = os.path.split(file)
        path = os.path.normpath(os.path.join(resolve_folder(folder), name))
        paths.append(os.path.realpath(path) if os.path.islink(path) else path)
    return paths


def slice_spans(spans: Sequence[Span], start: int, stop: int) -> Iterator[Span]:
    """The parts of `spans` that hold the positions [start, stop) of their concatenation."""
    for low, high in spans:
        first = low + max(start, 0)
        last = min(low + stop, high)
        if first < last:
            yield first, last
        start -= high - low
        stop -= high - low
