"""Assigns the batches of an epoch to the workers of a collective: equal parts, or what was dealt after a loss."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.data.scheduler import UNBOUNDED, even_share

Ranges = list[list[int]]
"""Ranges of batches in order, each as [epoch, first, count]."""


class StaticPartition:
    """This worker's share of a common pool of batches or, if each worker has a pool, of pool number `place`, from 0."""

    def __init__(self, pools: Sequence[int], place: int) -> None:
        self.apart = len(pools) > 1
        self._batches = pools[place if self.apart else 0]

    def among(self, place: int, workers: int) -> None:
        """Share among this many workers from now on; this one is number `place`, from 0."""
        self._place, self._workers = place, workers
        self.begin()

    @property
    def own(self) -> tuple[int, int]:
        """This worker's batches [first, stop) of a whole epoch."""
        return (0, self._batches) if self.apart else self._share(self._place)

    def _share(self, place: int) -> tuple[int, int]:
        return even_share(self._batches, place, self._workers)

    def begin(self, dealt: Sequence[Ranges] | None = None) -> None:
        """Start or resume an epoch with the ranges dealt to each worker; None for equal parts of the whole epoch."""
        self._dealt, self._taken = dealt, [0] * self._workers

    def took(self, counts: Sequence[int]) -> None:
        """Note how many more batches each worker has done."""
        self._taken = [before + count for before, count in zip(self._taken, counts, strict=True)]

    def left(self, epoch: int) -> Ranges:
        """The batches of this epoch that nobody has done yet; only for a common pool."""
        return sorted(
            one
            for place, taken in enumerate(self._taken)
            for one in part_of(self._dealt[place] if self._dealt else self._whole(epoch, place), taken, UNBOUNDED)
        )

    def _whole(self, epoch: int, place: int) -> Ranges:
        first, stop = self._share(place)
        return [[epoch, first, stop - first]]


def part_of(ranges: Sequence[Sequence[int]], start: int, stop: int) -> Ranges:
    """The batches [start, stop) of these ranges, numbered from 0 through all of them."""
    found, before = [], 0
    for epoch, first, count in ranges:
        low, high = max(start, before), min(stop, before + count)
        if low < high:
            found.append([epoch, first + low - before, high - low])
        before += count
    return found


def in_parts(ranges: Sequence[Sequence[int]], workers: int) -> list[Ranges]:
    """Divide the batches in these ranges into equal parts, one for each worker."""
    total = sum(one[2] for one in ranges)
    return [part_of(ranges, *even_share(total, place, workers)) for place in range(workers)]
