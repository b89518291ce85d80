"""The records that the workers of a collective exchange in each round, so that all know what each has done.

Assigns the batches of an epoch to the workers of a collective: equal parts, or what was dealt after a loss.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter

import torch
from torch import Tensor

from nnlo.comm.base import Transport, Waitable
from nnlo.data.scheduler import UNBOUNDED, even_share

FIGURES = ("samples", "refused", "count", "left", "busy", "bytes_up", "bytes_down", "spoils", "asks", "unread")
"""The numbers of a record: samples behind the update, samples behind one that is refused since it is not finite,
batches, whether there are more, seconds of computation, bytes sent and received, whether a refused update is in the sum
nevertheless, why to show rank 0 the weights now (NOTHING, NOTICED or SIGNALLED), and samples of an unreadable batch."""
figures_of = attrgetter(*FIGURES)

#: Why to show rank 0 the weights: no reason, it has asked for them, or a signal has told the job to leave.
NOTHING, NOTICED, SIGNALLED = range(3)


def record_size(sums: int) -> int:
    """The length of a record with this many sums of loss and metrics."""
    return len(FIGURES) + sums


@dataclass(slots=True)
class RoundStats:
    """What one worker did in a round: the numbers of FIGURES, and the sums of loss and metrics."""

    samples: int
    refused: int
    count: int
    left: bool
    busy: float
    bytes_up: int
    bytes_down: int
    spoils: bool
    asks: int
    unread: int
    sums: list[float]

    @classmethod
    def read(cls, record: Sequence[float]) -> RoundStats:
        samples, refused, count, left, busy, up, down, spoils, asks, unread = record[: len(FIGURES)]
        sums, said = list(record[len(FIGURES) :]), (bool(spoils), int(asks), int(unread))
        return cls(int(samples), int(refused), int(count), bool(left), busy, int(up), int(down), *said, sums)

    @property
    def record(self) -> list[float]:
        return [*figures_of(self), *self.sums]


class StatsAllGather:
    """The records of a round, float64 of shape (workers, numbers), at the start of the memory `everyone`."""

    def __init__(self, transport: Transport, sums: int, everyone: Tensor) -> None:
        self._transport, self._mine = transport, torch.zeros(record_size(sums), dtype=torch.float64)
        self.records = everyone[: transport.size * record_size(sums)].view(transport.size, record_size(sums))

    def tell(self, told: RoundStats) -> Waitable:
        """Start to exchange records with the other workers."""
        self._mine.numpy()[:] = told.record
        return self._transport.gather_all(self._mine, self.records)

    async def over(self) -> None:
        """Wait until all workers have completed the round."""
        source = self._transport.gather_all(torch.zeros(1), torch.zeros(self._transport.size, 1))
        if not source.ready:
            await self._transport.wait([source])

    def told(self) -> list[RoundStats]:
        """The records of all workers, once the source of `tell` is ready."""
        return [RoundStats.read(record) for record in self.records.tolist()]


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
