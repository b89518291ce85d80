"""The records that the workers of a collective exchange in each round, so that all know what each has done."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter

import torch
from torch import Tensor

from nnlo.comm.base import Transport, Waitable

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
