"""Windows of rounds: the workers read their results together, and report them to rank 0 in one message.

To read a result makes the host wait for its device, and each report wakes rank 0, which may then take a worker's core.
So both are done once for many rounds. A window ends where rank 0 has something to decide, and otherwise when the first
worker says so in its `RoundStats`. The length of a window changes no result.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from nnlo.algos import Pattern
from nnlo.comm.base import Transport
from nnlo.roles.compute.stats import RoundStats, row_size
from nnlo.training.plan.job_plan import JobPlan

#: A window takes at most about so many seconds, since a stop has to wait for all that a device has queued.
MOST_SECONDS = 0.8
#: A report has room for so many rounds.
MOST_ROUNDS = 64


@dataclass(slots=True)
class Round:
    """What each worker has done in a round. `flags` is `Flag.NON_FINITE` if the sum of their updates was dropped."""

    stats: list[RoundStats]
    flags: int


def has_windows(job: JobPlan, transport: Transport) -> bool:
    """Whether a window may have several rounds. To go on without a lost worker, ranks may differ by only one."""
    can_lose_worker = transport.is_fault_tolerant and job.topology.workers > 1
    return job.algorithm.pattern is Pattern.COLLECTIVE and not can_lose_worker


def count_report_numbers(job: JobPlan, transport: Transport, workers: int) -> int:
    """The room that `write_rounds` needs for the longest window."""
    return (MOST_ROUNDS if has_windows(job, transport) else 1) * (1 + workers * row_size(len(job.sum_names)))


def write_rounds(rounds: list[Round], memory: Tensor) -> int:
    """Write the rounds to the start of `memory`, which is float64; returns how many numbers they take."""
    numbers: list[float] = []
    for each in rounds:
        numbers.append(each.flags)
        for worker in each.stats:
            numbers += worker.to_row()
    memory.numpy()[: len(numbers)] = numbers
    return len(numbers)


def read_rounds(memory: Tensor, count: int, workers: int, sums: int) -> list[Round]:
    """The inverse of `write_rounds`, for `count` rounds of so many workers, each with so many sums."""
    size = row_size(sums)
    table = memory.numpy()[: count * (1 + workers * size)].reshape(count, 1 + workers * size)
    rows = table[:, 1:].reshape(count, workers, size).tolist()
    flags = table[:, 0].tolist()
    return [Round(list(map(RoundStats.from_row, own)), int(flag)) for own, flag in zip(rows, flags, strict=True)]


class WindowPacer:
    """On the first worker, tells when a window has become long enough.

    The host's clock cannot tell that alone, since the host runs ahead of its device. So the time that the last window
    has really taken limits the rounds of the next window. The first window has one round, and the limit at most
    doubles from one window to the next.
    """

    def __init__(self, job: JobPlan, transport: Transport) -> None:
        self._clock = transport.clock
        self._seconds = min(MOST_SECONDS, job.config.fault_tolerance.stall_timeout / 4)
        # A custom loop adds a round to the window only after it has asked whether the next one ends it.
        self._most_rounds = max(1, MOST_ROUNDS - 1) if has_windows(job, transport) else 1
        self._rounds = 1
        self.begin()

    def begin(self) -> None:
        """Note that the next window begins."""
        self._began = self._clock()

    def is_last(self, rounds: int) -> bool:
        """Whether the round with this number within the window, from 1, ends it."""
        return rounds >= self._rounds or self._clock() >= self._began + self._seconds

    def end(self, rounds: int) -> None:
        """Note that a window of so many rounds has ended, on the device too."""
        seconds = self._clock() - self._began
        fitting = rounds * self._seconds / seconds if seconds > 0 else self._most_rounds
        self._rounds = max(1, int(min(fitting, 2 * self._rounds, self._most_rounds)))
