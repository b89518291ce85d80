"""A worker's shard of one pass over a loader: every n-th batch, or the batches of a fixed part of the samples."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from nnlo.data.cut import spread_over_workers
from nnlo.data.datasets.reading import Collations
from nnlo.data.datasets.samplers import digest_batches
from nnlo.data.loader import mix_seed
from nnlo.loop.data.orders import PassOrder, count_keys
from nnlo.loop.data.reading import BatchMetadata, BatchReader
from nnlo.migrations.passes import upgrade_node_position, upgrade_pool
from nnlo.storage.serialize import Tree
from nnlo.tensors.structure import count_samples

#: The orders of two workers are compared by about so many batches.
_COMPARED_BATCHES = 16
#: Asks rank 0 for more batches, given how many are assigned round-robin and how many there are. The answer is the
#: round-robin count that the fastest worker has given, and the positions of this worker's next batches.
Claim = Callable[[int, int], tuple[int, range]]


class WorkerRank(NamedTuple):
    """This worker's rank among the workers, and the number of workers."""

    rank: int
    world_size: int


def _list_pool(state: Tree, batches: int) -> list[int]:
    """Return the indices of the batches that a saved pass shares out, given the pass's total number of `batches`."""
    if state["pool"] is None:
        return list(range(batches))
    return [number for number in state["pool"] if number < batches]


class Shard(ABC):
    """This worker's share of the batches in one pass over a loader.

    Attributes:
        worker: This worker's rank among the workers that share the pass.
        position: The number of batches that this worker has taken.
        is_split: Whether the worker gets a slice of every batch, instead of whole batches.
        cuts_rows: Whether that slice is cut from a collated batch, along its first axis.
    """

    is_split = cuts_rows = False
    worker: WorkerRank
    position = 0

    @abstractmethod
    def take(self) -> tuple[Any, BatchMetadata] | None:
        """Read and return the next batch and its metadata; None if this worker has no more."""

    @abstractmethod
    def take_padding(self) -> tuple[Any, BatchMetadata]:
        """Return a padding (dummy) batch with the weight 0, for a step in which only other workers have samples."""

    @property
    @abstractmethod
    def steps(self) -> int | None:
        """The largest number of batches that any worker gets in this pass; None while that is unknown."""

    @property
    def is_short(self) -> bool:
        """Whether the pass has so few batches that some worker gets none."""
        return False

    @property
    def has_equal_counts(self) -> bool:
        """Whether all workers are known to get the same number of batches."""
        return False

    @property
    def is_beyond_others(self) -> bool:
        """Whether this worker is known to have taken more batches than another one gets in the whole pass."""
        return False

    @abstractmethod
    def describe_order(self) -> list[float]:
        """Return a digest of the batch order, which is equal on all workers if they shard the same batches."""

    @abstractmethod
    def state_dict(self, done: int) -> Tree:
        """Return the position after `done` of this worker's batches, for a checkpoint. The keys are a file format."""

    @abstractmethod
    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        """Resume from all workers' saved `states`. `own` is this worker's state; None if the workers have changed."""

    @abstractmethod
    def close(self) -> None:
        """Stop reading, and release the DataLoader's iterator."""

    def ends_within(self, fetches: int) -> bool:
        """Return whether `fetches` fetches are enough for the worker with the fewest batches to see the pass end."""
        return self.steps is not None and fetches >= self.steps + self.has_equal_counts

    def convert_states(self, states: Sequence[Tree], old_size: int, new_size: int) -> Sequence[Tree]:
        """Convert saved positions to another batch size. A batch that was only partly done is taken again."""
        return states

    def cut_last_step(self, least: float) -> None:  # noqa: B027
        """Slice the last step's batches so that idle workers get samples too, with at least `least` in each slice."""

    def begin_training(self) -> None:  # noqa: B027
        """React to the script's first backward pass on a batch of this pass. By default, do nothing."""

    def regroup(self, worker: WorkerRank, steps: int) -> None:  # noqa: B027
        """After a worker is lost, reassign the batches after the first `steps` steps to the remaining workers."""


class MapShard(Shard):
    """A shard of a map-style dataset, whose batches are known before they are read."""

    _plan: list[BatchMetadata]

    def __init__(self, order: PassOrder, reader: BatchReader, worker: WorkerRank) -> None:
        self._order = order
        self._reader = reader
        self.worker = worker

    def describe_order(self) -> list[float]:
        batches = self._order.batches[:: len(self._order.batches) // _COMPARED_BATCHES + 1]
        digest = digest_batches([keys if np.iterable(keys) else [keys] for keys in batches])
        return [*digest.to_bytes(4), *len(self._order.batches).to_bytes(8)]

    def _count(self, number: int) -> int:
        return count_keys(self._order.batches[number])

    def take(self) -> tuple[Any, BatchMetadata] | None:
        if self.position >= len(self._plan):
            self._reader.finish()
            return None
        return self._read_next()

    def take_padding(self) -> tuple[Any, BatchMetadata]:
        self._plan.append(BatchMetadata(0, 0, 0.0, order=self._order))
        return self._read_next()

    def _read_next(self) -> tuple[Any, BatchMetadata]:
        batch = self._reader.read(self._plan, self.position)
        metadata = self._plan[self.position]
        if isinstance(batch, Collations):
            metadata = metadata.with_collations(batch)
            batch = batch.whole
        self.position += 1
        if metadata.samples == 1 and metadata.rows is None and self._reader.original.batch_sampler is None:
            metadata = metadata._replace(samples=count_samples(batch))
        return batch, metadata

    def close(self) -> None:
        self._reader.close()


class RoundRobinShard(MapShard):
    """Deals whole batches to the workers round-robin or, after `share_by_speed`, as fast as each asks for them."""

    def __init__(self, order: PassOrder, reader: BatchReader, worker: WorkerRank) -> None:
        super().__init__(order, reader, worker)
        self._least: float | None = None
        self._claim: Claim | None = None
        self._in_turn: int | None = None  # each worker's round-robin batches before its first claimed batch
        self._assign(list(range(len(order.batches))))

    def _assign(self, pool: list[int]) -> None:
        self._pool = pool
        self._reader.close()
        self.position = 0
        worker, workers = self.worker
        self._plan = []
        for start in range(0, len(pool) - worker, workers):
            sizes = [self._count(number) for number in pool[start : start + workers]]
            share = sizes[worker] * workers / sum(sizes)
            self._plan.append(BatchMetadata(pool[start + worker], sizes[worker], share, order=self._order))
        self._busy_workers = min(workers, len(pool))
        if self._least is not None:
            self.cut_last_step(self._least)

    @property
    def steps(self) -> int:
        if self._in_turn is not None:
            return len(self._plan) + (self._claim is not None)
        return -(-len(self._pool) // self.worker.world_size)

    @property
    def is_short(self) -> bool:
        return 0 < self._busy_workers < self.worker.world_size

    @property
    def has_equal_counts(self) -> bool:
        return self._in_turn is None and len(self._pool) % self.worker.world_size == 0

    @property
    def is_beyond_others(self) -> bool:
        return self._in_turn is None and self.position > len(self._pool) // self.worker.world_size

    def cut_last_step(self, least: float) -> None:
        self._least = least
        worker, workers = self.worker
        full_steps = len(self._pool) // workers
        last = self._pool[full_steps * workers :]
        sizes = list(map(self._count, last))
        parts = spread_over_workers(sizes, workers, least)
        if self.position > full_steps or len(parts) == len(last):
            return
        self._busy_workers = max(self._busy_workers, len(parts))
        if worker < len(parts):
            index, rows = parts[worker]
            samples = rows.stop - rows.start
            self._plan[full_steps:] = [
                BatchMetadata(last[index], samples, samples * workers / sum(sizes), rows, self._order)
            ]

    def share_by_speed(self, claim: Claim) -> None:
        """Switch to dynamic load balancing: get all batches that are not yet prefetched from rank 0, by `claim`."""
        self._claim = claim
        self._claim_batches(claim)

    def take(self) -> tuple[Any, BatchMetadata] | None:
        while self._claim is not None and len(self._plan) <= self.position + self._reader.depth:
            self._claim_batches(self._claim)
        return super().take()

    def _claim_batches(self, claim: Claim) -> None:
        workers = self.worker.world_size
        in_turn, places = claim((self.position + self._reader.depth) * workers, len(self._pool))
        if self._in_turn is None:
            self._in_turn = in_turn // workers
            del self._plan[max(self.position, self._in_turn) :]
        numbers = [self._pool[place] for place in places]
        self._plan += [BatchMetadata(number, self._count(number), order=self._order) for number in numbers]
        if places.stop >= len(self._pool):
            self._claim = None

    def regroup(self, worker: WorkerRank, steps: int) -> None:
        rest = self._pool[steps * self.worker.world_size :]
        self.worker = worker
        self._assign(rest)

    def fit_rest(self, drops_last_step: bool) -> int:
        """After a resume with other workers, return how many steps they would have taken to reach this position.

        With `drops_last_step`, also drop the final batches that do not fill a step.
        """
        workers = self.worker.world_size
        if drops_last_step:
            self._assign(self._pool[: len(self._pool) // workers * workers])
        return -(-len(self._order.batches) // workers) - self.steps

    def list_done(self, samples: float) -> list[int]:
        """Return the indices of this worker's batches so far that lie wholly within its first `samples` samples."""
        done = []
        for metadata in self._plan[: self.position]:
            samples -= metadata.samples
            if samples >= 0:
                done.append(metadata.number)
        return done

    def take_over(self, worker: WorkerRank, done: Collection[int], lost_samples: int) -> bool:
        """Reassign the batches that lost workers have left.

        The batches in `done` are left out. So are the first of the other batches, up to `lost_samples` samples.

        Returns:
            Whether there is any such batch.
        """
        rest = deque(number for number in self._pool if number not in done)
        while rest and lost_samples >= self._count(rest[0]):
            lost_samples -= self._count(rest.popleft())
        self.worker = worker
        self._in_turn = None
        self._assign(list(rest))
        return bool(rest)

    def state_dict(self, done: int) -> Tree:
        numbers = [metadata.number for metadata in self._plan[:done] if metadata.samples]
        pool = None if len(self._pool) == len(self._order.batches) else self._pool
        return {"pool": pool, "done": numbers, "taken": done if self._in_turn is None else None}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        batches = len(self._order.batches)
        pool = _list_pool(upgrade_pool(states[0], batches), batches)
        if own is not None and all(state.get("taken") is not None for state in states):
            self._assign(pool)
            self.position = own["taken"]
        else:
            done = {number for state in states for number in state["done"]}
            self._assign([number for number in pool if number not in done])

    def convert_states(self, states: Sequence[Tree], old_size: int, new_size: int) -> Sequence[Tree]:
        samples = sum(map(count_keys, self._order.batches))
        done = {number for state in states for number in state["done"]}
        pool: set[int] = set()
        for number in set(_list_pool(states[0], -(-samples // old_size))) - done:
            pool.update(range(number * old_size // new_size, -(-(number + 1) * old_size // new_size)))
        return [{**states[0], "pool": sorted(pool), "done": []}]


class EndlessShard(RoundRobinShard):
    """Deals the batches of an endless or very long sampler round-robin, listing a limited number at a time."""

    _lists = 0
    _left = 0

    def take(self) -> tuple[Any, BatchMetadata] | None:
        while (self.position + 1) * self.worker.world_size > len(self._pool) and self._take_list():
            pass
        return super().take()

    def _take_list(self, left: int | None = None) -> bool:
        """Load the sampler's next list of batches, after the last `left` of the current list. Return False if none."""
        order = self._order
        batches = next(order.later or iter(()), None)
        if batches is None:
            return False
        self._left = len(self._pool) % self.worker.world_size if left is None else left
        self._lists += 1
        earlier = order.batches[len(order.batches) - self._left :]
        self._order = replace(order, batches=[*earlier, *batches], seed=mix_seed(order.seed))
        self._assign(list(range(len(self._order.batches))))
        return True

    def state_dict(self, done: int) -> Tree:
        return {**super().state_dict(done), "lists": self._lists, "left": self._left}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        saved = own or states[0]
        for _ in range(saved.get("lists", 0)):
            self._take_list(saved["left"])
        super().load_state_dict([state for state in states if state.get("lists") == saved.get("lists")], own)


class PartitionShard(MapShard):
    """A shard in which each worker reads the batches of its own fixed partition of the samples."""

    def __init__(self, parts: Sequence[PassOrder], reader: BatchReader, worker: WorkerRank) -> None:
        super().__init__(parts[worker.rank], reader, worker)
        self._counts = [len(part.batches) for part in parts]
        self._plan = []
        for number in range(len(self._order.batches)):
            total = sum(count_keys(part.batches[number]) for part in parts if number < len(part.batches))
            samples = self._count(number)
            self._plan.append(BatchMetadata(number, samples, samples * len(parts) / total, order=self._order))

    @property
    def steps(self) -> int:
        return max(self._counts)

    @property
    def has_equal_counts(self) -> bool:
        return min(self._counts) == max(self._counts)

    @property
    def is_beyond_others(self) -> bool:
        return self.position > min(self._counts)

    def describe_order(self) -> list[float]:
        return list(self._counts)

    def state_dict(self, done: int) -> Tree:
        return {"position": done}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        if own is not None:  # other workers have other parts, and begin the pass again
            self.position = own["position"]
            self._plan += [BatchMetadata(0, 0)] * (self.position - len(self._plan))


class GraphShard(PartitionShard):
    """The shard of a gossip worker, which cycles through its partition and trains on the batches at `span`.

    A pass that is only read begins with the same batch, and has each sample of the partition once.
    """

    def __init__(
        self,
        parts: Sequence[PassOrder],
        reader: BatchReader,
        worker: WorkerRank,
        span: range,
        draw: Callable[[int], PassOrder],
    ) -> None:
        self._length = len(parts[worker.rank].batches)
        self._span = span
        self._draw = draw
        repetition, start = divmod(span.start, self._length)
        own = draw(repetition)
        super().__init__([own if index == worker.rank else part for index, part in enumerate(parts)], reader, worker)
        self._plan = self._plan[start:] + self._plan[:start]

    def begin_training(self) -> None:
        self._counts = [len(self._span)]
        self._plan.clear()
        for index in self._span:
            repetition, number = divmod(index, self._length)
            order = self._draw(repetition)
            self._plan.append(BatchMetadata(number, count_keys(order.batches[number]), order=order))

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        if own is None:
            return
        self.begin_training()
        self.position = upgrade_node_position(own, self._length, self._span.start)["position"]
