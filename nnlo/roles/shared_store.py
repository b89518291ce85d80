"""The centre weights in memory that the master shares with all workers, who apply their updates there themselves.

On a single host, this takes the place of messages in asynchronous modes: a worker that has computed an update takes the
centre's lock, does to the weights and to the master's optimizer what the master would do, takes in what would be its
reply, and notes the update in a journal. From that, the master learns of it within READS seconds: it counts samples,
deals batches, validates and saves checkpoints as ever.

Where the master has to act between two updates, the centre is `closed`: from the update that reaches a point of the run
until the master has passed that point, no other is applied. Workers then ask the master before they go on, as they do
after each update while it `calls` them.

If a worker dies before it has noted an update, that is not counted, and another worker is dealt its batches. It may
have been applied all the same, wholly or in part.

In synchronous modes, one worker takes the step for all of them (see `gathering`).

Synchronous steps in memory that all ranks share: the last worker to arrive with its update takes the step for all.

The workers' updates lie side by side, each in its worker's slot. The first to arrive decides whether the step is taken
here. Otherwise all updates of the round go to the master, by messages that say no more than that they are there: at
points of the run, when the master calls, and whenever a worker runs out of batches or has something else to tell.

If a worker dies while it takes the step, that is repeated with the updates that are left. It may have been applied
before, wholly or in part, and one of these updates may already be the sum of several.
"""

from __future__ import annotations

import struct
import weakref
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.algos import Pattern
from nnlo.algos.base import State
from nnlo.comm.agreement import run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header
from nnlo.comm.shm.mutex import MUTEX_BYTES
from nnlo.errors import OptionsError
from nnlo.optim import Group
from nnlo.optim.shared_state import can_share, share, state_bytes
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import ALIGNMENT, HEADER_BYTES, Arena, Layout, aligned
from nnlo.training.job import Job

# The first words: how many workers have arrived, and the version, plus 1, whose updates go to the master. Then follow
# two for each worker: how many updates it can still compute after its last, and the version, plus 1, at which it has
# arrived.
ARRIVED, ASIDE, OWN = range(3)
LEFT, AT = range(2)
#: What is left to a worker that is lost, and for which nobody waits.
PLENTY = 1 << 62


class StepBarrier:
    """memory: uint8 of `gathering_bytes`, all zero at first. All methods but `over` need the centre's lock."""

    def __init__(self, centre: SharedParameterStore, memory: Tensor, peers: Sequence[int], update_bytes: int) -> None:
        self._centre: SharedParameterStore = weakref.proxy(centre)  # which has this as a part
        start = words_bytes(len(peers))
        self._words = memory[:start].numpy().data.cast("q")
        self._own = {peer: OWN + 2 * place for place, peer in enumerate(peers)}
        self.slots: Mapping[int, Tensor] = {
            peer: memory[start + place * aligned(update_bytes) :][:update_bytes] for place, peer in enumerate(peers)
        }

    def arrives(self, peer: int, left: int, plain: bool) -> bool:
        """Whether the step that this update belongs to is taken here.

        left: how many updates the worker can still compute after it. plain: whether it is one that needs no master.
        """
        words, own, version = self._words, self._own[peer], self._centre.version
        words[own + LEFT] = left
        if words[ASIDE] == version + 1:
            return False
        if not (plain and left and (words[ARRIVED] or self._opens(peer))):
            self.send_aside()
            return False
        words[ARRIVED] += 1
        words[own + AT] = version + 1
        return True

    def _opens(self, peer: int) -> bool:
        """Whether all others will come with an update, and can compute another one after that."""
        others = (self._words[own + LEFT] for other, own in self._own.items() if other != peer)
        return self._centre.open_for(len(self._own)) and all(left > 1 for left in others)

    def send_aside(self) -> None:
        """Have the updates of this round go to the master."""
        self._words[ASIDE], self._words[ARRIVED] = self._centre.version + 1, 0

    @property
    def complete(self) -> bool:
        return self._words[ARRIVED] == self._centre.workers

    def here(self) -> Iterator[int]:
        """The workers that have arrived in this round."""
        version = self._centre.version
        if self._words[ASIDE] != version + 1:
            yield from (peer for peer, own in self._own.items() if self._words[own + AT] == version + 1)

    def end(self) -> None:
        """The step has been taken."""
        self._words[ARRIVED] = 0

    def lose(self, peer: int) -> None:
        """Go on without a worker."""
        self._words[self._own[peer] + LEFT] = PLENTY
        self.send_aside()

    def over(self, version: int) -> bool:
        """Whether a worker that has arrived at `version` can go on: the step has been taken, or the master takes it."""
        return self._centre.version > version or self._words[ASIDE] == version + 1


def words_bytes(workers: int) -> int:
    return aligned((OWN + 2 * workers) * 8)


def gathering_bytes(workers: int, update_bytes: int) -> int:
    return words_bytes(workers) + workers * aligned(update_bytes)


#: Seconds between two looks of the master into the journal.
READS = 0.1
#: How many updates the journal holds that the master has not read.
ROOM = 1024

# The centre's words: its version, its clock in samples, and the number of batches behind it; how many updates the
# journal has had, and how many of them the master has read; the rank that holds the lock, plus 1; the number of
# workers; whether training is over, and whether the master calls; and the version, clock and number of batches at which
# the next point of the run is due.
VERSION, CLOCK, BATCHES, WRITTEN, READ, HOLDER, WORKERS, OVER, CALLS, LAST, CLOCK_DUE, BATCHES_DUE = range(12)
WORDS_BYTES = 2 * ALIGNMENT
CHECKSUM_BYTES = 8


class JournalEntry(NamedTuple):
    """An update in the journal: its sender, the centre's version before it, its header, and its sums over samples.

    `after`: version, clock and number of batches of the centre after it.
    """

    peer: int
    version: int
    after: Sequence[int]
    header: Header
    sums: list[float]

    @property
    def moves(self) -> bool:
        """Whether the centre's version changes with this update, the last of its step."""
        return self.after[0] > self.version


class SharedParameterStore:
    """As a context manager, it holds the lock.

    memory: uint8, for lock, words, journal, `state` bytes of the optimizer's state and, from `weights` on, an arena.
    sums: the number of sums (loss and metrics) that come with an update. peer: this rank. `gathering`: where updates
    come together in synchronous modes.
    """

    gathering: StepBarrier | None = None

    def __init__(self, memory: Tensor, sums: int, state: int, lock: AbstractContextManager[None], peer: int) -> None:
        self._lock, self._peer = lock, peer
        self._form = struct.Struct(f"<6q{sums}d")
        self._size = entry_bytes(sums)
        self._draft = bytearray(HEADER_BYTES + self._form.size)
        self._checked = struct.Struct(f"<{len(self._draft)}sQ")  # an entry, and its checksum
        start = MUTEX_BYTES + WORDS_BYTES
        self._words = memory[MUTEX_BYTES:start].numpy().data.cast("q")
        self._journal = memory[start : start + ROOM * self._size].numpy().data
        start += ROOM * self._size
        self._state, self.weights = memory[start : start + state], memory[start + state :]

    def take_over(self, state: State, keeps: bool) -> None:
        """Have the optimizer in the master's `state` use the shared memory; keeps: which gets its values."""
        if len(self._state):
            state["optimizer"].begin()
            share(state["optimizer"], self._state, keeps)

    def word(self, place: int) -> int:
        return self._words[place]

    # Workers.

    def __enter__(self) -> None:
        self._lock.__enter__()
        if self._words[HOLDER]:  # which has died
            self._complete()
        self._words[HOLDER] = self._peer + 1

    def __exit__(self, *error: object) -> None:
        self._words[HOLDER] = 0
        self._lock.__exit__(None, None, None)

    @property
    def closed(self) -> bool:
        """Whether no update may be applied now."""
        words = self._words
        due = words[VERSION] >= words[LAST] or words[CLOCK] >= words[CLOCK_DUE] or words[BATCHES] >= words[BATCHES_DUE]
        return due or words[OVER] > 0 or words[WRITTEN] - words[READ] == ROOM

    def open_for(self, updates: int) -> bool:
        """Whether a step with that many updates may be taken now without asking the master before the next."""
        words = self._words
        return not (self.closed or words[CALLS]) and words[WRITTEN] + updates - words[READ] <= ROOM

    @property
    def version(self) -> int:
        return self._words[VERSION]

    @property
    def workers(self) -> int:
        return self._words[WORKERS]

    def note(self, header: Header, sums: Sequence[float], applied: bool, peer: int | None = None) -> None:
        """Count an update, of this rank if no other is given; `applied`: whether the centre's version changes."""
        words, draft = self._words, self._draft
        version, number = words[VERSION], words[WRITTEN]
        after = version + applied, words[CLOCK] + header.samples, words[BATCHES] + header.count
        header.write(draft)
        self._form.pack_into(draft, HEADER_BYTES, number, self._peer if peer is None else peer, version, *after, *sums)
        self._checked.pack_into(self._journal, number % ROOM * self._size, draft, zlib.crc32(draft))
        self._set(after, number + 1)

    def _complete(self) -> None:
        """Count the update that a worker has noted in full before it died, if it has not counted that itself."""
        number = self._words[WRITTEN]
        entry = self._entry(number)
        if entry is not None:
            self._set(entry.after, number + 1)

    def _set(self, after: Sequence[int], written: int) -> None:
        words = self._words
        version, words[CLOCK], words[BATCHES] = after
        words[VERSION] = version  # after the clock, which workers read that wait for the version
        words[WRITTEN] = written

    def _entry(self, number: int) -> JournalEntry | None:
        """Entry `number` of the journal; None if it has not been written in full, which its checksum tells."""
        memory, checksum = self._checked.unpack_from(self._journal, number % ROOM * self._size)
        found, peer, version, *rest = self._form.unpack_from(memory, HEADER_BYTES)
        if found != number or zlib.crc32(memory) != checksum:
            return None
        return JournalEntry(peer, version, rest[:3], Header.read(memory), rest[3:])

    # The master.

    def count_from(self, version: int, clock: int, batches: int) -> None:
        """Continue from these values; to be called while no worker can apply an update."""
        self._set((version, clock, batches), self._words[WRITTEN])

    def read(self) -> Iterator[JournalEntry]:
        """The updates that the master has not read yet; it does not need the lock."""
        words = self._words
        while (entry := self._entry(words[READ])) is not None:
            words[READ] += 1
            yield entry

    def rule(self, over: bool, calls: bool, workers: int, due: tuple[int, int, int]) -> None:
        """Set the master's words. due: the version, clock and number of batches at which the next point is due."""
        words = self._words
        words[WORKERS], words[OVER], words[CALLS] = workers, over, calls
        words[LAST], words[CLOCK_DUE], words[BATCHES_DUE] = due


def entry_bytes(sums: int) -> int:
    return aligned(HEADER_BYTES + (6 + sums) * 8 + CHECKSUM_BYTES)


async def shared_centre(
    transport: Transport, crew: Transport | None, job: Job, layout: Layout, groups: tuple[Group, ...]
) -> SharedParameterStore | None:
    """The centre that the ranks of `crew` share; None if they exchange messages instead.

    Every rank of `transport` calls this. Raises OptionsError on all of them if the mode needs a shared centre and there
    can be none.
    """
    needs = job.algorithm.pattern is Pattern.SERVER and job.server.in_place
    if needs:
        await run_on_all(transport, partial(check, crew, job))
    if crew is None or not (needs or (crew.direct and crew.shares and suits(job))):
        return None
    state = 0
    if job.optimizer is not None and not needs:
        optimizer = job.optimizer.build(torch.zeros(layout.numel, dtype=layout.dtype), groups)
        if not can_share(optimizer):
            return None
        optimizer.begin()
        state = state_bytes(optimizer)
    sums, workers = len(job.metric_names), crew.peers[1:]
    nbytes = MUTEX_BYTES + WORDS_BYTES + ROOM * entry_bytes(sums) + state + Arena.nbytes(layout, sums)
    update = WireFormat(job.server, layout, sums, shares=True).update_bytes if job.algorithm.synchronous else 0
    memory = await crew.common(nbytes + (gathering_bytes(len(workers), update) if update else 0))
    centre = SharedParameterStore(memory[:nbytes], sums, state, crew.mutex(memory), crew.id)
    centre.gathering = StepBarrier(centre, memory[nbytes:], workers, update) if update else None
    return centre


def suits(job: Job) -> bool:
    """Whether workers may apply their updates themselves.

    They may not if there is a master in between, or if an order of messages is recorded or replayed. In synchronous
    modes, they all continue from the centre's weights.
    """
    recorded = job.replay.record is not None or job.replay.replay is not None
    if job.algorithm.pattern is not Pattern.SERVER or job.topology.masters > 1 or recorded:
        return False
    server = job.server
    return server.workers_may_step and (server.follows or server.lockstep or not server.synchronous)


def check(crew: Transport | None, job: Job) -> None:
    """Raises OptionsError if ranks cannot share the centre."""
    if job.topology.masters > 1:
        raise OptionsError("--hogwild knows one master: drop --n-masters, or --hogwild")
    if crew is not None and not crew.shares:
        raise OptionsError("--hogwild needs all ranks on one host, in shared memory: start it so, or drop --hogwild")
