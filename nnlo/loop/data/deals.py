"""Deals the batches of one pass out to the workers: in turn, by fixed parts, or from a stream."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from nnlo.data.datasets.fingerprint import fingerprint
from nnlo.data.datasets.samplers import digest_batches
from nnlo.data.loader import mix_seed
from nnlo.data.scheduler import find_share
from nnlo.errors import DataError
from nnlo.loop.data.orders import PassOrder, count_keys, cut_batches
from nnlo.loop.data.reading import BatchReader, Ticket
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.tensors.structure import count_samples

#: The orders of two workers are compared by about so many batches.
_COMPARED_BATCHES = 16
#: Asks rank 0 for batches, given how many are dealt in turn and how many there are. It answers with the first number as
#: the fastest worker has given it, and with the places of the next batches.
Claim = Callable[[int, int], tuple[int, range]]


class Place(NamedTuple):
    """This worker's number, and the number of workers."""

    worker: int
    workers: int


def list_pool(state: Tree, batches: int) -> list[int]:
    """The batches that a saved pass deals out, given the number of all its batches."""
    if "spans" in state:  # the third release has numbered the batches share by share, for `stride` workers
        stride = state["stride"]
        numbers = (number for first, count in state["spans"] for number in range(first, min(first + count, batches)))
        places = (find_share(number, batches, stride) for number in numbers)
        return sorted(step * stride + worker for worker, step in places)
    if state["pool"] is None:
        return list(range(batches))
    return [number for number in state["pool"] if number < batches]


class Deal(ABC):
    """This worker's batches of one pass.

    Attributes:
        place: The workers that the batches are dealt to.
        position: The batches that this worker has taken.
    """

    place: Place
    position = 0

    @abstractmethod
    def take(self) -> tuple[Any, Ticket] | None:
        """The next batch; None if this worker has no more."""

    @abstractmethod
    def take_filler(self) -> tuple[Any, Ticket]:
        """A batch that counts for nothing, for a step in which only other workers have samples."""

    @property
    @abstractmethod
    def steps(self) -> int | None:
        """The most batches that any worker gets; None while that is unknown."""

    @property
    @abstractmethod
    def is_short(self) -> bool:
        """Whether some worker gets no batch at all."""

    @property
    @abstractmethod
    def has_equal_counts(self) -> bool:
        """Whether all workers are known to get the same number of batches."""

    @abstractmethod
    def describe_order(self) -> list[float]:
        """Numbers that are the same on all workers if they deal out the same batches."""

    @abstractmethod
    def state_dict(self, done: int) -> Tree:
        """The position after `done` of this worker's batches. The keys are part of the file format."""

    @abstractmethod
    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        """Go on from the positions of all workers; `own` is this worker's, if the workers are the same as then."""

    @abstractmethod
    def close(self) -> None:
        """Stop reading."""

    def convert_states(self, states: Sequence[Tree], old_size: int, new_size: int) -> Sequence[Tree]:
        """The saved positions for another batch size. A batch of which only a part was done is taken again."""
        return states

    def keep_in_step(self, least: float) -> None:  # noqa: B027
        """Cut the batches of the last step into a part for each worker, as far as parts keep `least` samples."""

    def begin_training(self) -> None:  # noqa: B027
        """The loop has trained on a batch of this pass."""

    def regroup(self, place: Place, steps: int) -> None:  # noqa: B027
        """After a worker is lost, deal all that follows the first `steps` steps to the workers that are left."""


class MapDeal(Deal):
    """A deal of a map-style dataset, whose batches are known before they are read."""

    _tickets: list[Ticket]

    def __init__(self, order: PassOrder, reader: BatchReader, place: Place) -> None:
        self._order = order
        self._reader = reader
        self.place = place

    def _count(self, number: int) -> int:
        return count_keys(self._order.batches[number])

    def take(self) -> tuple[Any, Ticket] | None:
        if self.position >= len(self._tickets):
            self._reader.finish()
            return None
        return self._read_next()

    def take_filler(self) -> tuple[Any, Ticket]:
        self._tickets.append(Ticket(0, 0, 0.0, order=self._order))
        return self._read_next()

    def _read_next(self) -> tuple[Any, Ticket]:
        batch = self._reader.read(self._tickets, self.position)
        ticket = self._tickets[self.position]
        self.position += 1
        if ticket.samples == 1 and self._reader.original.batch_sampler is None:
            ticket = ticket._replace(samples=count_samples(batch))
        return batch, ticket

    def close(self) -> None:
        self._reader.close()


class SharedDeal(MapDeal):
    """Workers take the batches in turn, or after `share_by_speed` as they get to them."""

    def __init__(self, order: PassOrder, reader: BatchReader, place: Place) -> None:
        super().__init__(order, reader, place)
        self._least: float | None = None
        self._claim: Claim | None = None
        self._is_by_speed = False
        self._in_turn: int | None = None  # the batches of each worker before the first that is claimed
        self._deal(list(range(len(order.batches))))

    def _deal(self, pool: list[int]) -> None:
        self._pool = pool
        self._reader.close()
        self.position = 0
        worker, workers = self.place
        self._tickets = []
        for start in range(0, len(pool) - worker, workers):
            sizes = [self._count(number) for number in pool[start : start + workers]]
            share = sizes[worker] * workers / sum(sizes)
            self._tickets.append(Ticket(pool[start + worker], sizes[worker], share, order=self._order))
        self._busy_workers = min(workers, len(pool))
        if self._least is not None:
            self.keep_in_step(self._least)

    @property
    def steps(self) -> int:
        if self._is_by_speed:
            return len(self._tickets) + (self._claim is not None)
        return -(-len(self._pool) // self.place.workers)

    @property
    def is_short(self) -> bool:
        return 0 < self._busy_workers < self.place.workers

    @property
    def has_equal_counts(self) -> bool:
        return not self._is_by_speed and len(self._pool) % self.place.workers == 0

    def describe_order(self) -> list[float]:
        batches = self._order.batches[:: len(self._order.batches) // _COMPARED_BATCHES + 1]
        digest = digest_batches([keys if np.iterable(keys) else [keys] for keys in batches])
        return [*digest.to_bytes(4), *len(self._order.batches).to_bytes(8)]

    def keep_in_step(self, least: float) -> None:
        self._least = least
        worker, workers = self.place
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
            self._tickets[full_steps:] = [
                Ticket(last[index], samples, samples * workers / sum(sizes), rows, self._order)
            ]

    def share_by_speed(self, claim: Claim) -> None:
        """From now on, ask rank 0 for the batches that are not being read yet."""
        self._claim = claim
        self._is_by_speed = True
        self._claim_batches(claim)

    def take(self) -> tuple[Any, Ticket] | None:
        while self._claim is not None and len(self._tickets) <= self.position + self._reader.depth:
            self._claim_batches(self._claim)
        return super().take()

    def _claim_batches(self, claim: Claim) -> None:
        workers = self.place.workers
        in_turn, places = claim((self.position + self._reader.depth) * workers, len(self._pool))
        if self._in_turn is None:
            self._in_turn = in_turn // workers
            del self._tickets[max(self.position, self._in_turn) :]
        numbers = [self._pool[place] for place in places]
        self._tickets += [Ticket(number, self._count(number), order=self._order) for number in numbers]
        if places.stop >= len(self._pool):
            self._claim = None

    def regroup(self, place: Place, steps: int) -> None:
        rest = self._pool[steps * self.place.workers :]
        self.place = place
        self._deal(rest)

    def fit_rest(self, drops_last_step: bool) -> int:
        """After a resume with other workers; returns the steps that these would have taken to come this far."""
        workers = self.place.workers
        if drops_last_step:
            self._deal(self._pool[: len(self._pool) // workers * workers])
        return -(-len(self._order.batches) // workers) - self.steps

    def list_done(self, samples: float) -> list[int]:
        """The batches that this worker has taken, as far as they lie within its first `samples` samples."""
        done = []
        for ticket in self._tickets[: self.position]:
            samples -= ticket.samples
            if samples >= 0:
                done.append(ticket.number)
        return done

    def take_over(self, place: Place, done: Collection[int], lost_samples: int) -> bool:
        """Deal out what lost workers have left: all but the batches `done` and their first `lost_samples` samples.

        Returns:
            Whether there is any such batch.
        """
        rest = deque(number for number in self._pool if number not in done)
        while rest and lost_samples >= self._count(rest[0]):
            lost_samples -= self._count(rest.popleft())
        self.place = place
        self._is_by_speed = False
        self._deal(list(rest))
        return bool(rest)

    def state_dict(self, done: int) -> Tree:
        numbers = [ticket.number for ticket in self._tickets[:done] if ticket.samples]
        pool = None if len(self._pool) == len(self._order.batches) else self._pool
        return {"pool": pool, "done": numbers, "taken": None if self._is_by_speed else done}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        pool = list_pool(states[0], len(self._order.batches))
        if own is not None and all(state.get("taken") is not None for state in states):
            self._deal(pool)
            self.position = own["taken"]
        else:
            done = {number for state in states for number in state["done"]}
            self._deal([number for number in pool if number not in done])

    def convert_states(self, states: Sequence[Tree], old_size: int, new_size: int) -> Sequence[Tree]:
        samples = sum(map(count_keys, self._order.batches))
        done = {number for state in states for number in state["done"]}
        pool: set[int] = set()
        for number in set(list_pool(states[0], -(-samples // old_size))) - done:
            pool.update(range(number * old_size // new_size, -(-(number + 1) * old_size // new_size)))
        return [{**states[0], "pool": sorted(pool), "done": []}]


class LongDeal(SharedDeal):
    """Workers take the batches of an endless or very long sampler in turn, one list of them after another."""

    _lists = 0
    _left = 0

    def take(self) -> tuple[Any, Ticket] | None:
        while (self.position + 1) * self.place.workers > len(self._pool) and self._take_list():
            pass
        return super().take()

    def _take_list(self, left: int | None = None) -> bool:
        """Go on with the next list, if there is one, after the last `left` batches of this one."""
        order = self._order
        batches = next(order.later or iter(()), None)
        if batches is None:
            return False
        self._left = len(self._pool) % self.place.workers if left is None else left
        self._lists += 1
        earlier = order.batches[len(order.batches) - self._left :]
        self._order = replace(order, batches=[*earlier, *batches], seed=mix_seed(order.seed))
        self._deal(list(range(len(self._order.batches))))
        return True

    def state_dict(self, done: int) -> Tree:
        return {**super().state_dict(done), "lists": self._lists, "left": self._left}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        saved = own or states[0]
        for _ in range(saved.get("lists", 0)):
            self._take_list(saved["left"])
        super().load_state_dict([state for state in states if state.get("lists") == saved.get("lists")], own)


class PartDeal(MapDeal):
    """Each worker takes the batches of its own part of the samples."""

    def __init__(self, parts: Sequence[PassOrder], reader: BatchReader, place: Place) -> None:
        super().__init__(parts[place.worker], reader, place)
        self._counts = [len(part.batches) for part in parts]
        self._tickets = []
        for number in range(len(self._order.batches)):
            total = sum(count_keys(part.batches[number]) for part in parts if number < len(part.batches))
            samples = self._count(number)
            self._tickets.append(Ticket(number, samples, samples * len(parts) / total, order=self._order))

    @property
    def steps(self) -> int:
        return max(self._counts)

    @property
    def is_short(self) -> bool:
        return False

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
            self._tickets += [Ticket(0, 0)] * (self.position - len(self._tickets))


class GraphDeal(PartDeal):
    """A node of a graph goes through its part again and again, and trains on the batches `span` of that sequence.

    A pass that is only read begins with the same batch, and has each sample of the part once.
    """

    def __init__(
        self,
        parts: Sequence[PassOrder],
        reader: BatchReader,
        place: Place,
        span: range,
        draw: Callable[[int], PassOrder],
    ) -> None:
        self._length = len(parts[place.worker].batches)
        self._span = span
        self._draw = draw
        repetition, start = divmod(span.start, self._length)
        own = draw(repetition)
        super().__init__([own if index == place.worker else part for index, part in enumerate(parts)], reader, place)
        self._tickets = self._tickets[start:] + self._tickets[:start]

    def begin_training(self) -> None:
        self._counts = [len(self._span)]
        self._tickets.clear()
        for index in self._span:
            repetition, number = divmod(index, self._length)
            order = self._draw(repetition)
            self._tickets.append(Ticket(number, count_keys(order.batches[number]), order=order))

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        if own is None:
            return
        self.begin_training()
        self.position = own["position"]
        if "repetition" in own:  # the third release has stored the place within the node's part
            self.position += own["repetition"] * self._length - self._span.start


class StreamDeal(Deal):
    """Every worker reads the whole stream and takes its batches in turn, unless the stream `shards_itself`."""

    def __init__(self, batches: Iterator[Any], place: Place, shards_itself: bool) -> None:
        self._batches = batches
        self.place = place
        self._shards_itself = shards_itself
        self._step: list[Any] = []
        self._read = 0
        self._steps: int | None = None
        self._first_batch: list[float] = []

    @property
    def _turn(self) -> Place:
        return Place(0, 1) if self._shards_itself else self.place

    @property
    def steps(self) -> int | None:
        return self._steps

    @property
    def is_short(self) -> bool:
        return 0 < self._read < self._turn.workers

    @property
    def has_equal_counts(self) -> bool:
        return False

    def describe_order(self) -> list[float]:
        return self._first_batch

    def take(self) -> tuple[Any, Ticket] | None:
        worker, workers = self._turn
        step = list(islice(self._batches, workers))
        if step and workers > 1 and not self._read:
            self._first_batch = fingerprint(step[0])
        self._step = step or self._step
        self._read += len(step)
        if len(step) < workers and workers == self.place.workers:
            self._steps = self.position + bool(step)
        if worker >= len(step):
            return None
        self.position += 1
        sizes = list(map(count_samples, step))
        return step[worker], Ticket(self.position - 1, sizes[worker], sizes[worker] * workers / max(1, sum(sizes)))

    def take_filler(self) -> tuple[Any, Ticket]:
        if not self._step:
            raise DataError("the stream yields nothing for a worker: start fewer workers, or give each a share")
        self.position += 1
        return self._step[0], Ticket(0, 0, 0.0)

    def regroup(self, place: Place, steps: int) -> None:
        self.place = place

    def state_dict(self, done: int) -> Tree:
        return {"position": done, "read": self._read - (self.position - done) * self._turn.workers}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        if own is None and self._shards_itself:  # other workers have other shards, and begin the pass again
            return
        counts = [state.get("read", state["position"] * self._turn.workers) for state in ([own] if own else states)]
        self._read = min(counts)
        self._step = list(deque(islice(self._batches, self._read), maxlen=1))

    def convert_states(self, states: Sequence[Tree], old_size: int, new_size: int) -> Sequence[Tree]:
        return [{**state, "read": state["read"] * old_size // new_size} for state in states]

    def close(self) -> None:
        self._batches = iter(())
        self._step = []
