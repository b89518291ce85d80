"""The batch scheduler: which worker trains on which batches. It runs on the master, and only handles batch numbers.

A pool holds the batches 0..K-1 of each epoch. Usually all workers are assigned spans from one common pool; where each
worker has data of its own, it also has a pool of its own. An assigned span shrinks as the worker's updates name the
batches that they cover; what a lost worker has not done returns to the pool.

Spans get shorter towards the epoch's end. If files pass through the shuffle buffer, asynchronous workers begin with
equal shares of the epoch instead, so that few read the same window: see `nnlo.data.share_scheduler`.
"""

from __future__ import annotations

import math
from bisect import insort
from collections.abc import Callable, Collection, Sequence
from dataclasses import KW_ONLY, astuple, dataclass, field
from typing import Any

from nnlo.runtime.worker_info import WorkerInfo

#: The length of a pool whose batches come from a user's generator, which alone knows how many there are.
UNBOUNDED = 1 << 62

#: Spans per worker into which the rest of an epoch is divided. With few, long spans, few workers read the same window.
SPANS_PER_WORKER = 2
#: The same where fast workers cannot run on into the next epoch: shorter spans reduce their wait for slow ones.
SPANS_PER_WORKER_AT_BARRIER = 8


@dataclass(order=True, slots=True)
class BatchSpan:
    """The batches `first` to `first + count - 1` of an epoch. It is never changed once created."""

    epoch: int
    first: int
    count: int

    @property
    def stop(self) -> int:
        return self.first + self.count


NO_BATCHES = BatchSpan(0, 0, 0)


def even_share(batches: int, number: int, workers: int) -> tuple[int, int]:
    """Part `number`, from 0, of an epoch's batches divided equally among `workers`, as [first, stop)."""
    if batches == UNBOUNDED:
        return 0, UNBOUNDED
    size, longer = divmod(batches, workers)
    first = number * size + min(number, longer)
    return first, first + size + (number < longer)


def find_share(k: int, batches: int, workers: int) -> tuple[int, int]:
    """The number of the `even_share` that has batch k, and the place of the batch in it."""
    size, longer = divmod(batches, workers)
    if k < longer * (size + 1):
        return divmod(k, size + 1)
    return divmod(k - longer, size)


def interleave_shares(k: int, batches: int, workers: int) -> int:
    """The position of batch k in an epoch whose steps each take one batch of every `even_share`."""
    worker, step = find_share(k, batches, workers)
    return step * workers + worker


@dataclass(frozen=True)
class BatchLocator:
    """Says where in the training a worker's batch is, by its epoch and number.

    Attributes:
        worker: The worker, from 0.
        batches: The number of batches in an epoch of its pool.
        sharers: The number of workers that draw on that pool.
        is_lockstep: Whether each of them takes an `even_share`, so that their first batches make the first step.
        count_batches: Gives `batches` for each epoch, if that may vary.
        share: The number of consecutive batches that each asynchronous worker reserves; 0 if they reserve none.
    """

    worker: int
    workers: int
    batches: int
    sharers: int = 1
    is_lockstep: bool = False
    count_batches: Callable[[int], int] | None = None
    share: int = 0

    @property
    def stride(self) -> int:
        """The number of workers that take consecutive batches of the pool in each step."""
        return self.sharers if self.is_lockstep else 1

    def __call__(self, epoch: int, k: int) -> WorkerInfo:
        batches = self.batches
        earlier = epoch * -(-batches // self.sharers)
        if self.count_batches:
            batches = self.count_batches(epoch)
            earlier = sum(-(-self.count_batches(number) // self.sharers) for number in range(epoch))
        if self.is_lockstep:
            step = find_share(k, batches, self.sharers)[1]
        elif self.share:
            step = min(k % self.share, (batches - 1) // self.sharers)
        else:
            step = k // self.sharers
        return WorkerInfo(self.worker, self.workers, epoch, earlier + step)

    def at(self, epochs: float) -> WorkerInfo:
        """What a validation is told after so many epochs: the epoch that it ends or lies in, and the steps done."""
        epoch = max(0, math.ceil(epochs) - 1)
        first, stop = self(epoch, 0).step, self(epoch + 1, 0).step
        return WorkerInfo(epoch=epoch, step=first + round((epochs - epoch) * (stop - first)))


@dataclass(eq=False)
class _BatchPool:
    """The batches that are still to be assigned: `returned` spans first, then those from batch `next` of `epoch` on.

    Attributes:
        workers: The workers that draw on this pool.
        served: Those that have had their share of this epoch, if epochs are shared evenly.
    """

    batches: int
    epoch: int = 0
    next: int = 0
    returned: list[BatchSpan] = field(default_factory=list)
    workers: set[int] = field(default_factory=set)
    served: set[int] = field(default_factory=set)

    @property
    def oldest(self) -> int:
        """The first epoch with batches that are still to be assigned."""
        return self.returned[0].epoch if self.returned else self.epoch

    def take(self, count: int) -> BatchSpan:
        """Remove the next `count` batches, or the rest of the epoch if that is less."""
        span = BatchSpan(self.epoch, self.next, min(count, self.batches - self.next))
        self.next = span.stop
        if self.next >= self.batches:
            self.next_epoch()
        return span

    def next_epoch(self) -> None:
        """Go on to the next epoch."""
        self.epoch += 1
        self.next = 0
        self.served.clear()


@dataclass(eq=False)
class BatchScheduler:
    """Assigns spans of batches to workers, and tracks which batches are done.

    Args:
        batches: The batches per epoch of the common pool, or of one pool for each worker.
        workers: The ranks of the workers.
        grain: The longest span to assign at a time.
        unit: The number of batches behind one update.
        synchronous: Whether all batches of an epoch must be done before any of the next is assigned.
        evenly: Whether a synchronous epoch is shared evenly; otherwise first come, first served.
        most_ahead: The most batches that a worker holds in advance, to preload them.
        least: The shortest span before the last epoch, unless epochs are short. Nobody waits there for a worker that
            has more left than others.
        count_batches: Gives the batches of the common pool for each epoch, if their number may vary.
    """

    batches: Sequence[int]
    workers: Sequence[int]
    epochs: int
    _: KW_ONLY
    grain: int
    unit: int
    synchronous: bool
    evenly: bool = True
    most_ahead: int = 0
    least: int = 1
    count_batches: Callable[[int], int] | None = None

    def __post_init__(self) -> None:
        self.evenly = self.synchronous and self.evenly
        self.pools = [_BatchPool(count, epoch=0 if count else self.epochs) for count in self.batches]
        self._pool_of = {worker: self.pools[i if len(self.batches) > 1 else 0] for i, worker in enumerate(self.workers)}
        for worker, pool in self._pool_of.items():
            pool.workers.add(worker)
        self.assigned: dict[int, list[BatchSpan]] = {worker: [] for worker in self.workers}
        self._numbers = {worker: number for number, worker in enumerate(self.workers, 1)}
        self._epoch: int | None = None

    @property
    def epoch(self) -> int:
        """The first epoch with a batch that is not done."""
        if self._epoch is None:
            self._epoch = self._find_epoch()
        return self._epoch

    def _find_epoch(self) -> int:
        in_progress = (spans[0].epoch for spans in self.assigned.values() if spans)
        return min((*in_progress, *(pool.oldest for pool in self.pools)))

    @property
    def is_finished(self) -> bool:
        """Whether every batch of every epoch is done, except those that only lost workers could have made."""
        return self.epoch >= self.epochs

    @property
    def has_assignments(self) -> bool:
        """Whether any worker has batches left to do."""
        return any(self.assigned.values())

    def outstanding(self, worker: int) -> int:
        """The number of batches that this worker was assigned and has not done."""
        return sum(span.count for span in self.assigned[worker])

    def lookahead(self, worker: int) -> int:
        """The batches that a worker may hold in advance: few near an epoch's end, so that no other waits for it."""
        pool = self._pool_of[worker]
        return min(self.most_ahead, (pool.batches - pool.next) // (SPANS_PER_WORKER * len(pool.workers)))

    def assign(self, worker: int) -> BatchSpan | None:
        """The next span for a worker; None if there is none now, or none any more."""
        pool = self._pool_of[worker]
        if pool.returned:
            return self._take_returned(worker, pool)
        if pool.epoch >= self.epochs or (self.synchronous and pool.epoch > self.epoch):
            return None
        if self.count_batches:
            pool.batches = self.count_batches(pool.epoch)
        return self._add_assignment(worker, pool.take(self._span_length(worker, pool)))

    def _add_assignment(self, worker: int, span: BatchSpan) -> BatchSpan:
        insort(self.assigned[worker], span)
        return span

    def _span_length(self, worker: int, pool: _BatchPool) -> int:
        """How many batches to assign at once: a whole number of updates, unless the epoch is shared evenly."""
        remaining = pool.batches - pool.next
        if self.evenly:
            others = len(pool.workers) - len(pool.served | {worker})
            pool.served.add(worker)
            return -(-remaining // (others + 1))
        if len(pool.workers) == 1:
            return remaining if pool.batches == UNBOUNDED else self._round_up_to_updates(min(remaining, self.grain))
        must_wait = self.synchronous or pool.epoch == self.epochs - 1
        num_spans = (SPANS_PER_WORKER_AT_BARRIER if must_wait else SPANS_PER_WORKER) * len(pool.workers)
        min_length = 1 if must_wait else min(self.least, pool.batches // num_spans)
        return self._round_up_to_updates(min(self.grain, max(min_length, -(-remaining // num_spans))))

    def _round_up_to_updates(self, count: int) -> int:
        return -(-count // self.unit) * self.unit

    def _take_returned(self, worker: int, pool: _BatchPool) -> BatchSpan:
        """A part of the oldest returned span, so that all remaining workers can share it."""
        oldest = pool.returned.pop(0)
        share = -(-oldest.count // len(pool.workers))
        share = min(oldest.count, self._round_up_to_updates(share if self.evenly else min(share, self.grain)))
        if share < oldest.count:
            pool.returned.insert(0, BatchSpan(oldest.epoch, oldest.first + share, oldest.count - share))
        return self._add_assignment(worker, BatchSpan(oldest.epoch, oldest.first, share))

    def mark_done(self, worker: int, covered: BatchSpan) -> None:
        """Record the batches behind an update. Raises ValueError unless one of the worker's spans starts with them."""
        for index, span in enumerate(self.assigned[worker]):
            if (span.epoch, span.first) == (covered.epoch, covered.first) and covered.count <= span.count:
                rest = BatchSpan(span.epoch, covered.stop, span.count - covered.count)
                self.assigned[worker][index : index + 1] = [rest] if rest.count else []
                self._epoch = self._epoch if rest.count else None
                return
        raise ValueError(f"worker {worker} was not assigned {covered}")

    def mark_exhausted(self, worker: int, epoch: int) -> None:
        """Note that a worker's own generator has no more batches in `epoch`."""
        self.assigned[worker] = [span for span in self.assigned[worker] if span.epoch != epoch]
        pool = self._pool_of[worker]
        if pool.epoch == epoch:
            pool.next_epoch()
        self._epoch = None

    def state_dict(self) -> dict[str, Any]:
        """What is assigned and what is not; workers are numbered from 1, in the order in which they were given."""
        numbers = self._numbers
        return {
            "workers": len(numbers),
            "pools": [
                {
                    "epoch": pool.epoch,
                    "next": pool.next,
                    "returned": [astuple(span) for span in pool.returned],
                    "workers": sorted(map(numbers.get, pool.workers)),
                    "served": sorted(map(numbers.get, pool.served)),
                }
                for pool in self.pools
            ],
            "granted": {numbers[worker]: [astuple(span) for span in spans] for worker, spans in self.assigned.items()},
        }

    def load_state_dict(self, state: dict[str, Any], kept: Collection[int], closed: int = 0) -> bool:
        """Continue from a saved state; returns whether the epoch has to start over.

        The workers whose numbers are in `kept` keep the spans that they were assigned; those of others are reassigned.
        After `closed` epochs, the next one starts over if each worker has a pool of its own and the number of workers
        has changed. A worker that was lost before joins in the first epoch that no other has begun: if it had more
        batches left than others, synchronous steps would end with its data alone.
        """
        restarts = len(self.pools) > 1 and len(self._numbers) != state["workers"]
        if restarts:
            for pool in self.pools:
                pool.epoch = max(pool.epoch, closed)
        else:
            first_unstarted = min(saved["epoch"] + (saved["next"] > 0) for saved in state["pools"])
            for pool in self.pools:
                pool.epoch = max(pool.epoch, first_unstarted)
            for saved in state["pools"]:
                pool = self._pool_by_number(saved["workers"][0])
                pool.epoch = saved["epoch"]
                pool.next = saved["next"]
                served = [number for number in saved["served"] if number in kept]
                pool.served = {worker for worker, number in self._numbers.items() if number in served}
                pool.returned = [BatchSpan(*span) for span in saved["returned"]]
            for number, spans in state["granted"].items():
                if number in kept:
                    self.assigned[list(self._numbers)[number - 1]] = [BatchSpan(*span) for span in spans]
                else:
                    for span in spans:
                        insort(self._pool_by_number(number).returned, BatchSpan(*span))
        self._epoch = None
        return restarts

    def _pool_by_number(self, number: int) -> _BatchPool:
        return self.pools[number - 1 if len(self.pools) > 1 else 0]

    def remove_worker(self, worker: int) -> None:
        """Remove a worker; the batches that it has not done return to its pool, for the others that share it.

        A pool without workers is dropped, unless no worker is left at all: training is then not finished.
        """
        pool = self._pool_of.pop(worker)
        spans = self.assigned.pop(worker)
        pool.workers.discard(worker)
        pool.served.discard(worker)
        if pool.workers or not self.assigned:
            for span in spans:
                insort(pool.returned, span)
        else:
            self.pools.remove(pool)
        self._epoch = None
