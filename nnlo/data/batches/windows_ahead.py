"""Keeps the reading thread busy: the next windows are read while training uses the current ones."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import islice

from nnlo.data.buffer import PendingWindow, ShuffleBuffer
from nnlo.data.order.shuffle import SampleOrder
from nnlo.data.scheduler import BatchSpan


class WindowsAhead:
    """Starts the reads of a shuffle buffer, within the room that the buffer has.

    A window is expected from the start of its read until a batch asks for it. Expected windows give way only to the
    very next batch, since they would have to be read twice.

    Args:
        buffer: Reads in the background.
        order: Says which windows a batch needs.
        depth: The number of windows to expect for each stream.
    """

    def __init__(self, buffer: ShuffleBuffer, order: SampleOrder, depth: int) -> None:
        self._buffer = buffer
        self._order = order
        self._depth = depth
        self._expected: set[int] = set()
        self._last_request: object = None

    def start_batch(self, windows: Sequence[int], keep: set[int], is_next: bool) -> list[PendingWindow] | None:
        """The reads of a batch's windows, which are among those to `keep`; None if there is no room for them."""
        protected = keep | self._expected
        reads = []
        for window in windows:
            read = self._buffer.start_reading(window, protected)
            if read is None and is_next:
                read = self._buffer.start_reading(window, keep)
                self.forget()  # some expected window is gone
            if read is None:
                return None
            reads.append(read)
        self._expected.difference_update(windows)
        return reads

    def start_following(self, upcoming: Sequence[BatchSpan], rows: slice, keep: Collection[int]) -> None:
        """Start to read the next windows for these rows of the `upcoming` batches, in place of none to `keep`."""
        request = keep, [(span.epoch, span.stop) for span in upcoming]
        if request == self._last_request:  # as for most batches, which use the windows of the batch before
            return
        self._last_request = request
        most = self._depth * self._order.count_streams(rows)
        windows = (window for span in upcoming for window in self._order.windows_of(span, rows))
        # The streams change windows at different batches, so an expected window may come later than the first `most`.
        following = list(islice((window for window in windows if window not in keep), 3 * most))
        self._expected.intersection_update(following)
        for window in following:
            if len(self._expected) >= most or self._buffer.start_reading(window, {*keep, *self._expected}) is None:
                return
            self._expected.add(window)

    def forget(self) -> None:
        """Expect no window any longer. Those that have been read stay in the buffer until their room is needed."""
        self._expected = set()
        self._last_request = None
