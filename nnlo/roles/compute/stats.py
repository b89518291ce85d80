"""The statistics that peers exchange in each round, so that all of them know what each has done."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from operator import attrgetter

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, Condition, Waitable
from nnlo.model.global_batch.terms.shares import ANY_DIGEST
from nnlo.roles.compute.step_calls import StepCalls
from nnlo.tensors.ops import write_weighted_mean
from nnlo.tensors.rows import view_tensor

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
        has_batches: Whether it has more in this epoch.
        busy: The seconds of computation.
        bytes_up: The bytes sent.
        bytes_down: The bytes received.
        poisoned_sum: Whether values that are not finite have entered the sum nevertheless.
        report_reason: NO_FULL_REPORT, REQUESTED by rank 0, or SIGNALLED if the job is preempted.
        unread: The samples of a batch that could not be read.
        order: Once it has no more batches in this epoch, the digest of their order; else -1.
        loss_digest: See `GradientEngine.loss_digest`.
        ends_window: On the first worker, whether the window has become long enough with this round.
        sums: Loss and metrics, summed over samples.
    """

    samples: int
    non_finite: int = 0
    batches: int = 0
    has_batches: bool = False
    busy: float = 0.0
    bytes_up: int = 0
    bytes_down: int = 0
    poisoned_sum: bool = False
    report_reason: int = NO_FULL_REPORT
    unread: int = 0
    order: int = -1
    loss_digest: float = ANY_DIGEST
    ends_window: bool = False
    sums: list[float] = field(default_factory=list)

    @classmethod
    def from_row(cls, row: Sequence[float]) -> RoundStats:
        samples, non_finite, batches, has_batches, busy, up, down, poisoned_sum, reason, unread, order, *rest = row
        return cls(
            int(samples), int(non_finite), int(batches), bool(has_batches), busy, int(up), int(down),
            bool(poisoned_sum), int(reason), int(unread), int(order), rest[0], bool(rest[1]), rest[2:],
        )  # fmt: skip

    def to_row(self) -> list[float]:
        return [*_get_scalars(self), *self.sums]


_SCALARS = [scalar.name for scalar in fields(RoundStats)][:-1]
_get_scalars = attrgetter(*_SCALARS)


def row_size(sums: int) -> int:
    """The length of `RoundStats.to_row` with this many sums of loss and metrics."""
    return len(_SCALARS) + sums


class StatsAllGather:
    """Gathers the statistics of all workers, with so many `sums` of loss and metrics, on each of them.

    Attributes:
        table: A row for each worker.
    """

    def __init__(self, transport: CollectiveTransport, sums: int) -> None:
        size = row_size(sums)
        self._transport = transport
        self._own_row = torch.zeros(size, dtype=torch.float64, device="cpu")
        self.table = torch.zeros(transport.size, size, dtype=torch.float64, device="cpu")

    def start(self, stats: RoundStats) -> Waitable:
        self._own_row.numpy()[:] = stats.to_row()
        return self._transport.all_gather(self._own_row, self.table)

    async def finish(self) -> None:
        """Complete the exchange, once what `start` has returned is ready."""

    def result(self) -> list[RoundStats]:
        """The statistics of all workers, once the exchange is complete."""
        return [RoundStats.from_row(row) for row in self.table.tolist()]


#: An exchange that needs no wait.
_DONE = Condition(lambda: True)


class LoneStats(StatsAllGather):
    """The statistics of a job's only worker, which need no collective."""

    def start(self, stats: RoundStats) -> Waitable:
        self._own = stats
        return _DONE

    def result(self) -> list[RoundStats]:
        return [self._own]


class StatsInLastCall(StatsAllGather):
    """Sends the statistics, and perhaps a short vector, with the call by which a worker ends the round's `calls`."""

    def __init__(self, transport: CollectiveTransport, sums: int, calls: StepCalls) -> None:
        super().__init__(transport, sums)
        self._calls = calls
        self._records = self.table.numpy().view(np.uint8)
        self._vector: Tensor | None = None

    def start(self, stats: RoundStats, vector: Tensor | None = None, weight: float = 0) -> Waitable:
        """`finish` replaces `vector` by the workers' mean, in which it has this `weight`, unless all weights are 0."""
        self._vector = vector
        message = [np.array(stats.to_row(), np.float64).view(np.uint8)]
        if vector is not None:
            message.append(vector.view(torch.uint8).numpy())
        return self._calls.start_end(message, weight)

    async def finish(self) -> None:
        messages, weights = await self._calls.finish_end()
        start = self._records.shape[1]
        self._records[:] = [message[:start] for message in messages]
        if (mean := self._vector) is not None and any(weights):
            vectors = [view_tensor(message, mean.dtype, mean.shape, start) for message in messages]
            write_weighted_mean(vectors, weights, mean, mean)


class StatsWithBuffers(StatsAllGather):
    """Sums the model's float buffers in the same collective. Each worker adds its row to a table of zeros.

    Attributes:
        buffer_sum: After the exchange, the sum of the workers' `buffers`, each times its samples.
    """

    def __init__(self, transport: CollectiveTransport, sums: int, buffers: Tensor) -> None:
        super().__init__(transport, sums)
        self._buffers = buffers
        self._message = torch.zeros(self.table.numel() + buffers.numel(), dtype=torch.float64, device="cpu")
        self.table = self._message[: self.table.numel()].view_as(self.table)
        self.buffer_sum = self._message[self.table.numel() :]

    def start(self, stats: RoundStats) -> Waitable:
        self._message.zero_()
        self.table.numpy()[self._transport.rank] = stats.to_row()
        if stats.samples:
            self.buffer_sum.add_(self._buffers, alpha=stats.samples)
        return self._transport.all_reduce(self._message)
