"""Reads a worker's next batches in the background while it computes."""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from nnlo.comm.base import Task, Transport
from nnlo.data.loader import Batch, BatchLoader, PendingBatch
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import DataError
from nnlo.logs import LOG

#: The number of batches to read ahead; those of a user's own generator are all held in memory.
DEPTH = 4


class Prefetcher:
    """The ranges of batches that a worker was dealt, oldest first, and the batches that are being read ahead.

    skips: whether to skip batches that cannot be read.
    """

    def __init__(self, transport: Transport, feed: BatchLoader, skips: bool = False) -> None:
        self._transport, self._feed, self._skips = transport, feed, skips
        self._aside: Callable[[Callable[[], Any]], Task[Any]] = partial(transport.offload, name="reading")
        self.ranges: list[BatchSpan] = []
        self._ahead: dict[tuple[int, int], PendingBatch] = {}
        self._skipped = 0

    def add(self, dealt: BatchSpan) -> None:
        insort(self.ranges, dealt)
        self._fill()

    def restart(self, ranges: Iterable[BatchSpan]) -> None:
        """Replace all ranges by these."""
        self._ahead.clear()
        self._feed.forget()
        self.ranges = sorted(ranges)
        self._fill()

    def _upcoming(self) -> Iterator[tuple[int, int]]:
        for dealt in self.ranges:
            for k in range(dealt.first, dealt.stop):
                yield dealt.epoch, k

    def _fill(self) -> None:
        """Start to read the next batches in order, as far as there is room; for the very next, room is made."""
        upcoming = list(islice(self._upcoming(), DEPTH))
        for place in upcoming:
            if place in self._ahead or self._begin(place):
                continue
            if place != upcoming[0]:
                return
            self._ahead.clear()
            self._feed.forget()
            self._begin(place)

    def _begin(self, place: tuple[int, int]) -> bool:
        begun = self._feed.ahead(*place, self._after(place), self._aside)
        if begun is not None:
            self._ahead[place] = begun
        return begun is not None

    def _after(self, place: tuple[int, int]) -> list[BatchSpan]:
        """The dealt ranges that follow that batch."""
        epoch, k = place
        later = [dealt for dealt in self.ranges if (dealt.epoch, dealt.stop) > (epoch, k + 1)]
        return [
            BatchSpan(epoch, k + 1, dealt.stop - k - 1) if dealt.first <= k and dealt.epoch == epoch else dealt
            for dealt in later
        ]

    async def next(self) -> Batch | None:
        """Take the next batch; None if the user's generator has ended, and with it the worker's part of the epoch."""
        dealt, batch = self.ranges[0], await self.peek()
        del self._ahead[dealt.epoch, dealt.first]
        if batch is None:
            self._end(dealt.epoch)
        else:
            rest = BatchSpan(dealt.epoch, dealt.first + 1, dealt.count - 1)
            self.ranges[0:1] = [rest] if rest.count else []
        self._fill()
        return batch

    async def peek(self) -> Batch | None:
        """The next batch, without taking it."""
        dealt = self.ranges[0]
        ahead = self._ahead[dealt.epoch, dealt.first]
        for source in ahead.sources:
            if not source.ready:
                began = self._transport.trace.now()
                await self._transport.wait([source])
                self._transport.trace.add("batch wait", began)
        return self._made(dealt.epoch, dealt.first, ahead)

    def _made(self, epoch: int, k: int, ahead: PendingBatch) -> Batch | None:
        """The assembled batch, or a placeholder for one to skip. Raises DataError or OSError if it cannot be read."""
        try:
            return ahead.batch
        except (DataError, OSError) as error:
            unread = self._feed.unread(epoch, k, str(error)) if self._skips else None
            if unread is None:
                raise
            self._skipped += 1
            if self._skipped.bit_count() == 1:  # only the 1st, 2nd, 4th, 8th, ..., not to flood the log
                LOG.warning("%s: batches skipped here until now: %d", error, self._skipped)
            self._ahead[epoch, k] = PendingBatch([], lambda: unread)
            return unread

    def prepare(self) -> None:
        """Assemble the next batch if its data have been read: a use for the time spent waiting for other ranks."""
        if self.ranges:
            epoch, first = self.ranges[0].epoch, self.ranges[0].first
            ahead = self._ahead[epoch, first]
            if all(source.ready for source in ahead.sources):
                self._made(epoch, first, ahead)

    def _end(self, epoch: int) -> None:
        """Drop the remaining ranges and batches of an epoch."""
        self.ranges = [dealt for dealt in self.ranges if dealt.epoch != epoch]
        self._ahead = {place: task for place, task in self._ahead.items() if place[0] != epoch}
