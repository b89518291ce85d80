"""The timeline of a rank: spans of its transport's clock, recorded only if a timeline is requested."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

#: A name, the start and end in seconds, and the values listed in `SPAN_FIELDS`.
Span = tuple[Any, ...]

#: The spans of a rank's main thread, and the names of their values. Spans with other names are background work.
SPAN_FIELDS: dict[str, tuple[str, ...]] = {
    "setup": (),
    "compute": ("samples",),
    "batch wait": (),
    "exchange": ("bytes", "version", "new_version"),
    "send wait": (),
    "reply wait": (),
    "idle": (),
    "step": ("version", "updates", "samples", "staleness"),
    "validation wait": (),
    "team wait": (),
}
BACKGROUND_FIELDS = ("samples",)

#: How many spans are kept per rank and in total, to bound memory use, and the file to about 100 MB.
MOST_SPANS = 100_000
MOST_SPANS_IN_ALL = 1_000_000


class Trace:
    """Records nothing: what roles call if no timeline is requested."""

    is_recording = False

    def now(self) -> float:
        """The start of a span, to be passed to `add` at its end."""
        return 0.0

    def add(self, name: str, began: float, *values: int) -> None:
        """Record a span from `began` until now; spans of one thread may nest, but not overlap otherwise."""

    def wrap(self, work: Callable[[], T], name: str, samples: int) -> Callable[[], T]:
        """`work` wrapped so that it records a span when it runs on another thread."""
        return work


class RecordingTrace(Trace):
    """Records spans by `clock` and keeps the newest `most`; several threads may add spans at the same time."""

    is_recording = True

    def __init__(self, clock: Callable[[], float], most: int = MOST_SPANS) -> None:
        self._clock = clock
        self._count = itertools.count()
        self._spans: deque[Span] = deque(maxlen=most)

    def now(self) -> float:
        return self._clock()

    def add(self, name: str, began: float, *values: int) -> None:
        self._spans.append((next(self._count), name, began, self._clock(), *values))

    def wrap(self, work: Callable[[], T], name: str, samples: int) -> Callable[[], T]:
        def measured() -> T:
            began = self._clock()
            try:
                return work()
            finally:
                self.add(name, began, samples)

        return measured

    def export_spans(self) -> tuple[list[Span], int]:
        """The spans that were kept, ordered by their ends, and how many older ones were dropped."""
        spans = sorted(self._spans)
        return [span[1:] for span in spans], spans[-1][0] + 1 - len(spans) if spans else 0


def max_spans_per_rank(ranks: int) -> int:
    """How many spans each rank may keep in a job of `ranks` ranks."""
    return max(1, min(MOST_SPANS, MOST_SPANS_IN_ALL // ranks))
