"""The statistics that peers exchange in each round, so that all of them know what each has done."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from operator import attrgetter

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, Waitable

# Reasons to send rank 0 a full report after a round, in rising urgency.
NO_FULL_REPORT = 0
REQUESTED = 1
SIGNALLED = 2


@dataclass(slots=True)
class RoundStats:
    """What one worker did in a round.

    Attributes:
        samples: The samples behind its update; 0 if that is not finite.
        non_finite: The samples behind an update that is not finite.
        batches: The number of batches.
        has_batches: Whether it has more in this epoch.
        busy: The seconds of computation.
        bytes_up: The bytes sent.
        bytes_down: The bytes received.
        poisoned_sum: Whether values that are not finite have entered the sum nevertheless.
        report_reason: NO_FULL_REPORT, REQUESTED by rank 0, or SIGNALLED if the job is preempted.
        unread: The samples of a batch that could not be read.
        order: Once it has no more batches in this epoch, the digest of their order; else -1.
        sums: Loss and metrics, summed over samples.
    """

    samples: int
    non_finite: int
    batches: int
    has_batches: bool
    busy: float
    bytes_up: int
    bytes_down: int
    poisoned_sum: bool
    report_reason: int
    unread: int
    order: int
    sums: list[float]

    @classmethod
    def from_row(cls, row: Sequence[float]) -> RoundStats:
        samples, non_finite, batches, has_batches, busy, up, down, poisoned_sum, reason, unread, order, *sums = row
        return cls(
            int(samples), int(non_finite), int(batches), bool(has_batches), busy, int(up), int(down),
            bool(poisoned_sum), int(reason), int(unread), int(order), sums,
        )  # fmt: skip

    def to_row(self) -> list[float]:
        return [*_get_scalars(self), *self.sums]


_SCALARS = [field.name for field in fields(RoundStats)][:-1]
_get_scalars = attrgetter(*_SCALARS)


def row_size(sums: int) -> int:
    """The length of `RoundStats.to_row` with this many sums of loss and metrics."""
    return len(_SCALARS) + sums


class StatsAllGather:
    """Gathers the statistics of all workers on each of them.

    Args:
        transport: The group of workers.
        sums: The number of sums of loss and metrics.
        memory: Float64 with room for `table`.

    Attributes:
        table: A row for each worker, at the start of `memory`.
    """

    def __init__(self, transport: CollectiveTransport, sums: int, memory: Tensor) -> None:
        size = row_size(sums)
        self._transport = transport
        self._own_row = torch.zeros(size, dtype=torch.float64, device="cpu")
        self.table = memory[: transport.size * size].view(transport.size, size)

    def start(self, stats: RoundStats) -> Waitable:
        self._own_row.numpy()[:] = stats.to_row()
        return self._transport.all_gather(self._own_row, self.table)

    def result(self) -> list[RoundStats]:
        """The statistics of all workers, once the exchange is complete."""
        return [RoundStats.from_row(row) for row in self.table.tolist()]


class StatsWithBuffers(StatsAllGather):
    """Sums the model's float buffers in the same collective. Each worker adds its row to a table of zeros.

    Attributes:
        buffer_sum: After the exchange, the sum of the workers' `buffers`, each times its samples.
    """

    def __init__(self, transport: CollectiveTransport, sums: int, memory: Tensor, buffers: Tensor) -> None:
        super().__init__(transport, sums, memory)
        self._buffers = buffers
        self._message = torch.zeros(self.table.numel() + buffers.numel(), dtype=torch.float64, device="cpu")
        self._rows = self._message[: self.table.numel()].view_as(self.table)
        self.buffer_sum = self._message[self.table.numel() :]

    def start(self, stats: RoundStats) -> Waitable:
        self._message.zero_()
        self._rows.numpy()[self._transport.rank] = stats.to_row()
        if stats.samples:
            self.buffer_sum.add_(self._buffers, alpha=stats.samples)
        return self._transport.all_reduce(self._message)

    def result(self) -> list[RoundStats]:
        self.table.copy_(self._rows)
        return super().result()
