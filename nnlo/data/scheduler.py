"""Which worker trains on which batches: interval arithmetic on batch numbers, done by the master.

A pool holds the batches 0..K-1 of each epoch. Usually all workers are dealt ranges from one common pool;
where each worker has data of its own, it also has a pool of its own. A range that was granted to a worker
shrinks as its updates name the batches that they cover; what a lost worker has not done returns to the pool.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Collection, Sequence
from dataclasses import astuple, dataclass, field
from typing import Any

#: The length of a pool whose batches come from a user's generator, which alone knows how many there are.
UNBOUNDED = 1 << 62

#: Ranges per worker into which the rest of an epoch is divided. Fewer, longer ranges mean that fewer workers read the
#: same block. Where fast workers cannot run on into the next epoch, shorter ranges reduce their wait for slow ones.
TURNS, TURNS_AT_THE_END = 2, 8


@dataclass(order=True, slots=True)
class BatchSpan:
    """The batches `first` to `first + count - 1` of an epoch. Never changed once created, like a header."""

    epoch: int
    first: int
    count: int

    @property
    def stop(self) -> int:
        return self.first + self.count


def even_share(batches: int, place: int, workers: int) -> tuple[int, int]:
    """Part number `place`, from 0, of an epoch's batches divided equally among `workers`, as [first, stop)."""
    if batches == UNBOUNDED:
        return 0, UNBOUNDED
    size, longer = divmod(batches, workers)
    first = place * size + min(place, longer)
    return first, first + size + (place < longer)


@dataclass(eq=False)
class Pool:
    """What is still to be granted of `batches` per epoch: `returned` ranges first, then from batch `next` of `epoch`.

    `served` are the workers that have had their share of this epoch, if epochs are shared evenly.
    """

    batches: int
    epoch: int = 0
    next: int = 0
    returned: list[BatchSpan] = field(default_factory=list)
    workers: set[int] = field(default_factory=set)
    served: set[int] = field(default_factory=set)

    @property
    def oldest(self) -> int:
        """The first epoch with batches that are still to be granted."""
        return self.returned[0].epoch if self.returned else self.epoch

    def turn(self) -> None:
        """Go on to the next epoch."""
        self.epoch, self.next = self.epoch + 1, 0
        self.served.clear()


class BatchScheduler:
    """Deals the batches of `epochs` epochs to workers.

    `batches` holds the batches per epoch of the common pool, or of one pool for each of `workers`. `grain` is
    the largest range granted at a time, `unit` the number of batches behind one update. With `synchronous`, no
    worker gets a batch of the next epoch before all batches of this one are done, and each epoch is shared
    evenly, or first come, first served if `evenly` is False. `most_ahead` is the number of batches that a
    worker wants to hold in advance, to preload them. `least`: the shortest range before the last epoch, unless an
    epoch is short; nobody waits there for a worker that has more left than others.
    """

    def __init__(
        self, batches: Sequence[int], workers: Sequence[int], epochs: int, *, grain: int, unit: int, synchronous: bool,
        evenly: bool = True, most_ahead: int = 0, least: int = 1,
    ) -> None:  # fmt: skip
        self.epochs, self.grain, self.unit, self.synchronous, self.least = epochs, grain, unit, synchronous, least
        self.evenly, self.most_ahead = synchronous and evenly, most_ahead
        self.pools = [Pool(count, epoch=0 if count else epochs) for count in batches]
        self._pool_of = {worker: self.pools[i if len(batches) > 1 else 0] for i, worker in enumerate(workers)}
        for worker, pool in self._pool_of.items():
            pool.workers.add(worker)
        self.granted: dict[int, list[BatchSpan]] = {worker: [] for worker in workers}
        self._numbers = {worker: number for number, worker in enumerate(workers, 1)}
        self._epoch: int | None = None

    @property
    def epoch(self) -> int:
        """The first epoch with a batch that is not done."""
        if self._epoch is None:
            under_way = (ranges[0].epoch for ranges in self.granted.values() if ranges)
            self._epoch = min((*under_way, *(pool.oldest for pool in self.pools)))
        return self._epoch

    @property
    def finished(self) -> bool:
        """Whether every batch of every epoch is done, except those that only lost workers could have made."""
        return self.epoch >= self.epochs

    @property
    def busy(self) -> bool:
        """Whether any worker has batches left to do."""
        return any(self.granted.values())

    def outstanding(self, worker: int) -> int:
        """The number of batches that this worker was granted and has not done."""
        return sum(granted.count for granted in self.granted[worker])

    def ahead(self, worker: int) -> int:
        """The batches that a worker may hold in advance: few near an epoch's end, so that no other waits for it."""
        pool = self._pool_of[worker]
        return min(self.most_ahead, (pool.batches - pool.next) // (TURNS * len(pool.workers)))

    def grant(self, worker: int) -> BatchSpan | None:
        """The next range for a worker; None if there is none now, or none any more."""
        pool = self._pool_of[worker]
        if pool.returned:
            return self._take_returned(worker, pool)
        if pool.epoch >= self.epochs or (self.synchronous and pool.epoch > self.epoch):
            return None
        count = min(self._share(worker, pool), pool.batches - pool.next)
        taken = BatchSpan(pool.epoch, pool.next, count)
        pool.next += count
        if pool.next >= pool.batches:
            pool.turn()
        return self._record(worker, taken)

    def _record(self, worker: int, taken: BatchSpan) -> BatchSpan:
        insort(self.granted[worker], taken)
        return taken

    def _share(self, worker: int, pool: Pool) -> int:
        """How many batches to grant at once: a whole number of updates, unless the epoch is shared evenly."""
        left = pool.batches - pool.next
        if self.evenly:
            others = len(pool.workers) - len(pool.served | {worker})
            pool.served.add(worker)
            return -(-left // (others + 1))
        if len(pool.workers) == 1:
            return left if pool.batches == UNBOUNDED else self._whole(min(left, self.grain))
        ends = self.synchronous or pool.epoch == self.epochs - 1
        turns = (TURNS_AT_THE_END if ends else TURNS) * len(pool.workers)
        least = 1 if ends else min(self.least, pool.batches // turns)
        return self._whole(min(self.grain, max(least, -(-left // turns))))

    def _whole(self, count: int) -> int:
        return -(-count // self.unit) * self.unit

    def _take_returned(self, worker: int, pool: Pool) -> BatchSpan:
        """A part of the oldest returned range, so that all remaining workers can share it."""
        oldest = pool.returned.pop(0)
        share = -(-oldest.count // len(pool.workers))
        share = min(oldest.count, self._whole(share if self.evenly else min(share, self.grain)))
        if share < oldest.count:
            pool.returned.insert(0, BatchSpan(oldest.epoch, oldest.first + share, oldest.count - share))
        return self._record(worker, BatchSpan(oldest.epoch, oldest.first, share))

    def done(self, worker: int, covered: BatchSpan) -> None:
        """Record the batches behind an update. Raises ValueError unless one of the worker's ranges starts with them."""
        for index, granted in enumerate(self.granted[worker]):
            if (granted.epoch, granted.first) == (covered.epoch, covered.first) and covered.count <= granted.count:
                rest = BatchSpan(granted.epoch, covered.stop, granted.count - covered.count)
                self.granted[worker][index : index + 1] = [rest] if rest.count else []
                self._epoch = self._epoch if rest.count else None
                return
        raise ValueError(f"worker {worker} was not dealt {covered}")

    def exhaust(self, worker: int, epoch: int) -> None:
        """This worker's own generator has no more batches in that epoch."""
        self.granted[worker] = [granted for granted in self.granted[worker] if granted.epoch != epoch]
        pool = self._pool_of[worker]
        if pool.epoch == epoch:
            pool.turn()
        self._epoch = None

    def state_dict(self) -> dict[str, Any]:
        """What is granted and what is not; workers are numbered from 1, in the order in which they were given."""
        numbers = self._numbers
        return {
            "workers": len(numbers),
            "pools": [
                {
                    "epoch": pool.epoch, "next": pool.next, "returned": [astuple(one) for one in pool.returned],
                    "workers": sorted(map(numbers.get, pool.workers)), "served": sorted(map(numbers.get, pool.served)),
                }
                for pool in self.pools
            ],
            "granted": {numbers[worker]: [astuple(one) for one in ranges] for worker, ranges in self.granted.items()},
        }  # fmt: skip

    def load_state_dict(self, state: dict[str, Any], kept: Collection[int], closed: int = 0) -> bool:
        """Continue from a saved state; returns whether the epoch has to start over.

        The workers whose numbers are in `kept` keep the ranges that they were granted; those of others are dealt again.
        After `closed` epochs, the next one starts over if each worker has a pool of its own and the number of workers
        has changed. A worker that was lost before joins in the first epoch that no other has begun: if it had more
        batches left than others, synchronous steps would end with its data alone.
        """
        anew = len(self.pools) > 1 and len(self._numbers) != state["workers"]
        for pool in self.pools if anew else ():
            pool.epoch = max(pool.epoch, closed)
        if not anew:
            fresh = min(saved["epoch"] + (saved["next"] > 0) for saved in state["pools"])
            for pool in self.pools:
                pool.epoch = max(pool.epoch, fresh)
            for saved in state["pools"]:
                self._load_pool(self._own_pool(saved["workers"][0]), saved, kept)
            for number, ranges in state["granted"].items():
                self._load_granted(number, [BatchSpan(*one) for one in ranges], number in kept)
        self._epoch = None
        return anew

    def _own_pool(self, number: int) -> Pool:
        return self.pools[number - 1 if len(self.pools) > 1 else 0]

    def _load_pool(self, pool: Pool, saved: dict[str, Any], kept: Collection[int]) -> None:
        pool.epoch, pool.next = saved["epoch"], saved["next"]
        pool.served = {
            worker for worker, number in self._numbers.items() if number in kept and number in saved["served"]
        }
        pool.returned = [BatchSpan(*one) for one in saved["returned"]]

    def _load_granted(self, number: int, ranges: list[BatchSpan], kept: bool) -> None:
        if kept:
            self.granted[list(self._numbers)[number - 1]] = ranges
            return
        for one in ranges:
            insort(self._own_pool(number).returned, one)

    def lose(self, worker: int) -> None:
        """Remove a worker; the batches that it has not done return to its pool, for the others that share it.

        A pool without workers is dropped, unless no worker is left at all: training is then not `finished`.
        """
        pool, ranges = self._pool_of.pop(worker), self.granted.pop(worker)
        pool.workers.discard(worker)
        pool.served.discard(worker)
        if pool.workers or not self.granted:
            for granted in ranges:
                insort(pool.returned, granted)
        else:
            self.pools.remove(pool)
        self._epoch = None
