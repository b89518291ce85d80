"""A worker's shard of one pass over a loader: every n-th batch, or the batches of a fixed part of the samples."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from nnlo.data.cut import cut_batches
from nnlo.data.datasets.samplers import digest_batches
from nnlo.data.loader import mix_seed
from nnlo.data.scheduler import find_share
from nnlo.loop.data.orders import PassOrder, count_keys
from nnlo.loop.data.reading import BatchMetadata, BatchReader
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.tensors.structure import count_samples

#: The orders of two workers are compared by about so many batches.
_COMPARED_BATCHES = 16
#: Asks rank 0 for batches, given how many are assigned in turn and how many there are. It answers with the first of
#: these numbers as the fastest worker has given it, and with the places of the next batches.
Claim = Callable[[int, int], tuple[int, range]]


class WorkerRank(NamedTuple):
    """This worker's number among the workers, and the number of workers."""

    rank: int
    world_size: int


def list_pool(state: Tree, batches: int) -> list[int]:
    """The batches that a saved pass assigns, given the number of all its batches."""
    if "spans" in state:  # commit 88aec3ff numbers the batches share by share, for `stride` workers
        stride = state["stride"]
        numbers = (number for first, count in state["spans"] for number in range(first, min(first + count, batches)))
        places = (find_share(number, batches, stride) for number in numbers)
        return sorted(step * stride + worker for worker, step in places)
    if state["pool"] is None:
        return list(range(batches))
    return [number for number in state["pool"] if number < batches]


class Shard(ABC):
    """This worker's batches of one pass.

    Attributes:
        worker: This worker among those that share the pass.
        position: The batches that this worker has taken.
        is_split: Whether the worker gets a part of every batch.
    """

    is_split = False
    worker: WorkerRank
    position = 0

    @abstractmethod
    def take(self) -> tuple[Any, BatchMetadata] | None:
        """The next batch; None if this worker has no more."""

    @abstractmethod
    def take_padding(self) -> tuple[Any, BatchMetadata]:
        """A batch that counts for nothing, for a step in which only other workers have samples."""

    @property
    @abstractmethod
    def steps(self) -> int | None:
        """The most batches that any worker gets; None while that is unknown."""

    @property
    def is_short(self) -> bool:
        """Whether some worker gets no batch at all."""
        return False

    @property
    def has_equal_counts(self) -> bool:
        """Whether all workers are known to get the same number of batches."""
        return False

    @property
    def has_equal_batches(self) -> bool:
        """Whether all workers are known to get batches of the same size, in every step."""
        return self.worker.world_size == 1

    @abstractmethod
    def describe_order(self) -> list[float]:
        """Numbers that are the same on all workers if they share the same batches."""

    @abstractmethod
    def state_dict(self, done: int) -> Tree:
        """The position after `done` of this worker's batches. The keys are part of the file format."""

    @abstractmethod
    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        """Go on from the positions of all workers; `own` is this worker's, if the workers are the same as then."""

    @abstractmethod
    def close(self) -> None:
        """Stop reading."""

    def ends_within(self, fetches: int) -> bool:
        """Whether so many fetches have shown the end of the pass to the worker with the fewest batches."""
        return self.steps is not None and fetches >= self.steps + self.has_equal_counts

    def convert_states(self, states: Sequence[Tree], old_size: int, new_size: int) -> Sequence[Tree]:
        """The saved positions for another batch size. A batch of which only a part was done is taken again."""
        return states

    def cut_last_step(self, least: float) -> None:  # noqa: B027
        """Cut the batches of the last step into a part for each worker, as far as parts keep `least` samples."""

    def begin_training(self) -> None:  # noqa: B027
        """The loop has trained on a batch of this pass."""

    def regroup(self, worker: WorkerRank, steps: int) -> None:  # noqa: B027
        """After a worker is lost, assign all that follows the first `steps` steps to the workers that are left."""


class MapShard(Shard):
    """A shard of a map-style dataset, whose batches are known before they are read."""

    _plan: list[BatchMetadata]

    def __init__(self, order: PassOrder, reader: BatchReader, worker: WorkerRank) -> None:
        self._order = order
        self._reader = reader
        self.worker = worker

    @property
    def has_equal_batches(self) -> bool:
        return self.has_equal_counts and all(metadata.share == 1 for metadata in self._plan)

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
        batch, micro_batches = self._reader.read(self._plan, self.position)
        metadata = self._plan[self.position]
        if micro_batches:
            metadata = metadata._replace(micro_batches=micro_batches)
        self.position += 1
        if metadata.samples == 1 and metadata.rows is None and self._reader.original.batch_sampler is None:
            metadata = metadata._replace(samples=count_samples(batch))
        return batch, metadata

    def close(self) -> None:
        self._reader.close()


class RoundRobinShard(MapShard):
    """Workers take the batches in turn, or after `share_by_speed` as they get to them."""

    def __init__(self, order: PassOrder, reader: BatchReader, worker: WorkerRank) -> None:
        super().__init__(order, reader, worker)
        self._least: float | None = None
        self._claim: Claim | None = None
        self._in_turn: int | None = None  # the batches of each worker before the first that is claimed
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

    def cut_last_step(self, least: float) -> None:
        self._least = least
        worker, workers = self.worker
        full_steps = len(self._pool) // workers
        last = self._pool[full_steps * workers :]
        sizes = list(map(self._count, last))
        parts = cut_batches(sizes, workers, least)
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
        """From now on, ask rank 0 for the batches that are not being read yet."""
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
        """After a resume with other workers; returns the steps that these would have taken to come this far."""
        workers = self.worker.world_size
        if drops_last_step:
            self._assign(self._pool[: len(self._pool) // workers * workers])
        return -(-len(self._order.batches) // workers) - self.steps

    def list_done(self, samples: float) -> list[int]:
        """The batches that this worker has taken, as far as they lie within its first `samples` samples."""
        done = []
        for metadata in self._plan[: self.position]:
            samples -= metadata.samples
            if samples >= 0:
                done.append(metadata.number)
        return done

    def take_over(self, worker: WorkerRank, done: Collection[int], lost_samples: int) -> bool:
        """Share what lost workers have left: all but the batches `done` and their first `lost_samples` samples.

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
        pool = list_pool(states[0], len(self._order.batches))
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
        for number in set(list_pool(states[0], -(-samples // old_size))) - done:
            pool.update(range(number * old_size // new_size, -(-(number + 1) * old_size // new_size)))
        return [{**states[0], "pool": sorted(pool), "done": []}]


class EndlessShard(RoundRobinShard):
    """Workers take the batches of an endless or very long sampler in turn, one list of them after another."""

    _lists = 0
    _left = 0

    def take(self) -> tuple[Any, BatchMetadata] | None:
        while (self.position + 1) * self.worker.world_size > len(self._pool) and self._take_list():
            pass
        return super().take()

    def _take_list(self, left: int | None = None) -> bool:
        """Go on with the next list, if there is one, after the last `left` batches of this one."""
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
    """Each worker takes the batches of its own part of the samples."""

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

    def describe_order(self) -> list[float]:
        return list(self._counts)

    def state_dict(self, done: int) -> Tree:
        return {"position": done}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        if own is not None:  # other workers have other parts, and begin the pass again
            self.position = own["position"]
            self._plan += [BatchMetadata(0, 0)] * (self.position - len(self._plan))


class GraphShard(PartitionShard):
    """A node of a graph goes through its part again and again, and trains on the batches `span` of that sequence.

    A pass that is only read begins with the same batch, and has each sample of the part once.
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
        self.position = own["position"]
        if "repetition" in own:  # commit 88aec3ff stores the place within the node's part
            self.position += own["repetition"] * self._length - self._span.start
