"""The batch scheduler for asynchronous workers that read files through a shuffle buffer.

A worker reads a whole window even for one of its batches. So each worker reserves an equal share of an epoch's
consecutive batches, and is assigned short spans from the front of it. Only the master knows of reservations, so a
worker that has run out can take over the end of another's without a message to that worker.

Speeds are counted in batches and not in seconds, so that the assignments follow from the order of the messages.
"""

from __future__ import annotations

import math
from bisect import insort
from collections.abc import Collection
from dataclasses import astuple, dataclass
from typing import Any

from nnlo.data.scheduler import SPANS_PER_WORKER, BatchScheduler, BatchSpan

#: The key by which checkpoints and records say that their run is scheduled in this way.
EPOCH_SHARES = "epoch_shares"
#: A window is assigned in this many spans. Assigned batches cannot be taken over.
_SPANS_PER_WINDOW = 16
#: A takeover costs the reading of a window, so it has to save the time of training on this fraction of one.
_LEAST_SAVING = 0.5
#: The same if the giver has less than half of the taker's speed, and so is unlikely to catch up.
_LEAST_SAVING_IF_SLOW = 0.125
#: A worker holds at least this many batches, and two updates, so that it can read ahead.
_LEAST_HELD = 4


def count_share(batches: int, workers: int, unit: int) -> int:
    """The batches of an epoch that a worker reserves, as whole updates of `unit` batches. The last share is shorter."""
    return -(-batches // (workers * unit)) * unit


@dataclass(eq=False, kw_only=True)
class ShareScheduler(BatchScheduler):
    """A `BatchScheduler` that keeps each worker of one common pool on consecutive batches."""

    window: int  # the batches in a window of the shuffle buffer

    def __post_init__(self) -> None:
        super().__post_init__()
        [self._pool] = self.pools
        self._share = count_share(self._pool.batches, len(self.workers), self.unit)
        self._reserved: dict[int, BatchSpan] = {}
        self._speeds = dict.fromkeys(self.workers, 1)  # the batches done lately, and never 0
        self._straggler: int | None = None  # cached, since all idle workers ask again after each message

    def _find_epoch(self) -> int:
        return min((super()._find_epoch(), *(span.epoch for span in self._reserved.values())))

    def lookahead(self, worker: int) -> int:
        if not self.most_ahead or worker not in self._reserved:
            return 0
        return min(self.most_ahead, self._count_reserved() // (SPANS_PER_WORKER * len(self.assigned)))

    def _count_reserved(self) -> int:
        return sum(span.count for span in self._reserved.values())

    def assign(self, worker: int) -> BatchSpan | None:
        span = self._reserved.get(worker) or self._find_batches(worker)
        if span is None:
            return None
        missing = max(_LEAST_HELD, 2 * self.unit) - self.outstanding(worker)
        length = max(self.least, missing, self.window // _SPANS_PER_WINDOW)
        count = min(span.count, self._round_up_to_updates(length))
        self._reserve(worker, BatchSpan(span.epoch, span.first + count, span.count - count))
        return self._add_assignment(worker, BatchSpan(span.epoch, span.first, count))

    def _reserve(self, worker: int, span: BatchSpan) -> None:
        self._straggler = None
        if span.count:
            self._reserved[worker] = span
        else:
            self._reserved.pop(worker, None)

    def _find_batches(self, worker: int) -> BatchSpan | None:
        """A new reservation: that of a lost worker, a free share, a part of the straggler's, or the next epoch's."""
        pool = self._pool
        # A worker does its lowest batches first. If it still holds others, it would have to read their window again.
        is_busy = bool(self.assigned[worker])
        if pool.returned:
            return None if is_busy else pool.returned.pop(0)
        if self._reserved and not pool.next:
            straggler = self._find_straggler()
            if count := self._count_takeover(straggler, worker):
                return None if is_busy else self._take_end(straggler, count)
        if pool.epoch >= self.epochs:
            return None
        if not pool.next:  # earlier epochs count less, since speeds may change
            self._speeds = {worker: -(-speed // 2) for worker, speed in self._speeds.items()}
        return pool.take(self._share - pool.next % self._share)

    def _find_straggler(self) -> int:
        """The worker that needs the longest for its reserved batches."""
        if self._straggler is None:
            times = {worker: span.count / self._speeds[worker] for worker, span in self._reserved.items()}
            self._straggler = max(sorted(times), key=times.__getitem__)
        return self._straggler

    def _count_takeover(self, giver: int, taker: int) -> int:
        """How many of the giver's reserved batches the taker should do; 0 if that would save too little."""
        reserved = self._reserved[giver].count
        ratio = self._speeds[giver] / self._speeds[taker]
        saving = _LEAST_SAVING_IF_SLOW if ratio < 0.5 else _LEAST_SAVING
        least = saving * self.window * ratio
        most = (reserved + self.outstanding(giver)) / (1 + ratio)  # both then finish at the same time
        if min(most, reserved) < least:
            return 0
        # More than its part of all that is left would have to be taken over again.
        left = self._count_reserved() + sum(map(self.outstanding, self.assigned))
        part = left * self._speeds[taker] / sum(self._speeds.values())
        count = math.ceil(min(max(least, part), most, reserved))
        kept = (reserved - count) // self.unit * self.unit
        return reserved - kept

    def _take_end(self, giver: int, count: int) -> BatchSpan:
        span = self._reserved[giver]
        self._reserve(giver, BatchSpan(span.epoch, span.first, span.count - count))
        return BatchSpan(span.epoch, span.stop - count, count)

    def mark_done(self, worker: int, covered: BatchSpan) -> None:
        super().mark_done(worker, covered)
        self._speeds[worker] += covered.count
        self._straggler = None

    def remove_worker(self, worker: int) -> None:
        super().remove_worker(worker)
        if span := self._reserved.pop(worker, None):
            insort(self._pool.returned, span)
        self._join_returned()
        del self._speeds[worker]
        self._straggler = None

    def _join_returned(self) -> None:
        """Join returned spans that follow each other, so that one worker reads their window."""
        joined: list[BatchSpan] = []
        for span in self._pool.returned:
            if joined and (joined[-1].epoch, joined[-1].stop) == (span.epoch, span.first):
                joined[-1] = BatchSpan(span.epoch, joined[-1].first, joined[-1].count + span.count)
            else:
                joined.append(span)
        self._pool.returned = joined

    def state_dict(self) -> dict[str, Any]:
        """Reserved spans are also listed as returned, so that a plain `BatchScheduler` can continue from the state."""
        state = super().state_dict()
        state["reserved"] = {self._numbers[worker]: astuple(span) for worker, span in self._reserved.items()}
        state["speeds"] = {self._numbers[worker]: speed for worker, speed in self._speeds.items()}
        [pool] = state["pools"]
        pool["returned"] = sorted([*pool["returned"], *state["reserved"].values()])
        return state

    def load_state_dict(self, state: dict[str, Any], kept: Collection[int], closed: int = 0) -> bool:
        restarts = super().load_state_dict(state, kept, closed)
        for number, saved in state.get("reserved", {}).items():
            if number in kept:
                span = BatchSpan(*saved)
                self._pool.returned.remove(span)
                self._reserve(self.workers[number - 1], span)
        self._join_returned()
        speeds = state.get("speeds", {})
        if speeds.keys() == set(self._numbers.values()):  # otherwise a new worker would seem slow
            self._speeds = {worker: speeds[number] for worker, number in self._numbers.items()}
        return restarts
