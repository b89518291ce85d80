"""Assigns the batches of an epoch to peers: in equal shares, or what is left of them after a restart or a failure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

from nnlo.data.scheduler import UNBOUNDED, even_share

#: Spans of batches in order, each as [epoch, first, count].
Spans: TypeAlias = list[list[int]]


class StaticPartition:
    """One worker's share of the batches, and how far all workers have come in theirs.

    Args:
        pools: The batches per epoch: one number for all workers, or one for each.
        index: This worker, from 0.
        count_batches: Gives the batches of this worker's pool for each epoch, if their number may vary.
    """

    def __init__(
        self, pools: Sequence[int], index: int, workers: int, count_batches: Callable[[int], int] | None = None
    ) -> None:
        self.has_private_data = len(pools) > 1
        batches = pools[index if self.has_private_data else 0]
        self._count_batches = count_batches or (lambda epoch: batches)
        self.resize(index, workers)

    def resize(self, index: int, workers: int) -> None:
        """Divide the batches among `workers` workers from now on, of which this one is number `index`."""
        self._index = index
        self._workers = workers
        self.begin_epoch()

    def own_share(self, epoch: int) -> tuple[int, int]:
        """This worker's batches [first, stop) of a whole epoch."""
        batches = self._count_batches(epoch)
        if self.has_private_data:
            return (0, batches)
        return even_share(batches, self._index, self._workers)

    def own_spans(self, assigned: Sequence[Spans]) -> Spans:
        """This worker's batches, once rank 0 has divided the rest of an epoch."""
        return assigned[self._index]

    def begin_epoch(self, assigned: Sequence[Spans] | None = None) -> None:
        """Start or resume an epoch with the spans of each worker; None for equal shares of the whole epoch."""
        self._assigned = assigned
        self._done = [0] * self._workers

    def advance(self, counts: Sequence[int]) -> None:
        """Note how many more batches each worker has done."""
        self._done = [done + count for done, count in zip(self._done, counts, strict=True)]

    def remaining(self, epoch: int) -> Spans:
        """The batches of this epoch that nobody has done yet; only for a common pool."""
        spans: Spans = []
        for index, done in enumerate(self._done):
            first, stop = even_share(self._count_batches(epoch), index, self._workers)
            assigned = self._assigned[index] if self._assigned else [[epoch, first, stop - first]]
            spans += _slice_spans(assigned, done, UNBOUNDED)
        return sorted(spans)


class SplitPartition(StaticPartition):
    """The batches under --split-batches: each worker takes part in all of them, and the first worker counts them."""

    def own_share(self, epoch: int) -> tuple[int, int]:
        return 0, self._count_batches(epoch)

    def own_spans(self, assigned: Sequence[Spans]) -> Spans:
        spans = [span for share in assigned for span in share]
        if not spans:
            return []
        epoch, first, _ = min(spans)
        return [[epoch, first, self._count_batches(epoch) - first]]

    def remaining(self, epoch: int) -> Spans:
        spans = self.own_spans(self._assigned or [[[epoch, 0, self._count_batches(epoch)]]])
        return _slice_spans(spans, self._done[0], UNBOUNDED)


def split_evenly(spans: Sequence[Sequence[int]], workers: int) -> list[Spans]:
    """Divide the batches in `spans` into equal shares, one for each worker."""
    total = sum(count for _, _, count in spans)
    return [_slice_spans(spans, *even_share(total, index, workers)) for index in range(workers)]


def _slice_spans(spans: Sequence[Sequence[int]], start: int, stop: int) -> Spans:
    """The batches [start, stop) of `spans`, numbered from 0 through all of them."""
    sliced = []
    before = 0
    for epoch, first, count in spans:
        low = max(start, before)
        high = min(stop, before + count)
        if low < high:
            sliced.append([epoch, first + low - before, high - low])
        before += count
    return sliced
