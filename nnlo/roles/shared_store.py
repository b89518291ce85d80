"""The memory of a parameter server whose workers, all on one host, apply their updates themselves.

A worker that has computed an update takes the lock, steps the centre weights and the optimizer's state as the master
would, reads what would be its reply, and appends the update's header to a journal. The master polls the journal, and
counts samples, assigns batches, validates and saves checkpoints as it does with messages.

Where the master has to act between two updates, the store is closed: from the update that reaches a sync point until
the master has passed that point, no other is applied. Workers then ask the master before they go on, as they also do
after each update while it is waiting for them to save a checkpoint.

If a worker dies before it has appended an update, that is not counted, and its batches are assigned to another worker.
It may have been applied all the same, wholly or in part.

In asynchronous `downpour`, `easgd`, `gem` and `dana`, a worker applies its own update under a lock, except with
`--pipeline`.
In synchronous `downpour`, `sign` and `vote`, the last worker to reach the `StepBarrier` applies the update for all,
except with `--backup-workers`, `--rand-zero` or `--count-usages`. The master applies every update with compression,
`--delay-compensation`, a scheduler by steps, `--record`, `--replay`, `--n-servers`, `--n-masters`, `--transport shm` or
`--transport mpi`.
"""

from __future__ import annotations

import struct
import threading
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.algos.base import State
from nnlo.comm.messages import Header
from nnlo.comm.shm.mutex import MUTEX_BYTES
from nnlo.optim.flat_optimizer import share_state
from nnlo.tensors.flat import ALIGNMENT, HEADER_BYTES, align_up

#: Seconds between two reads of the journal.
JOURNAL_POLL_SECONDS = 0.1
#: The number of unread updates that the journal holds.
JOURNAL_CAPACITY = 1024

# The control fields, of 64 bits each.
VERSION = 0  # the number of steps
SAMPLES = 1  # the number of samples behind them
BATCHES = 2  # the number of batches behind them
ENTRIES_WRITTEN = 3
ENTRIES_READ = 4
LOCK_HOLDER = 5  # its peer id plus 1
WORKERS = 6
STOPPING = 7
MASTER_WAITING = 8  # workers are to ask the master after each update
VERSION_DUE = 9  # the store closes when VERSION, SAMPLES or BATCHES reach these three
SAMPLES_DUE = 10
BATCHES_DUE = 11
CONTROL_NUMBER = 12  # a worker with an older `Control` has to ask the master before it takes a step

_CONTROL_BYTES = 2 * ALIGNMENT
_CHECKSUM_BYTES = 8
_FENCE_LOCK = threading.Lock()


def memory_fence() -> None:
    """Keep the processor from moving later loads and stores ahead of earlier ones, as ARM and POWER otherwise do.

    Python has no fence of its own, but a release followed by an acquire is one. It need not order a later load after an
    earlier store.
    """
    with _FENCE_LOCK:
        pass
    with _FENCE_LOCK:
        pass


class JournalEntry(NamedTuple):
    """An update that a worker has applied or rejected.

    Attributes:
        version: The version of the centre before it.
        after: The version, samples and batches after it.
        sums: Its loss and metrics, summed over samples.
    """

    peer: int
    version: int
    after: Sequence[int]
    header: Header
    sums: list[float]

    @property
    def ends_step(self) -> bool:
        """Whether the version changes with this update, the last of its step."""
        return self.after[0] > self.version


class SharedStoreMemory:
    """One rank's view of the lock, control fields, journal, optimizer state and centre weights.

    As a context manager, it holds the lock. The master uses its methods without the lock, so that a worker that hangs
    there cannot block it; they are ordered by fences.

    Args:
        memory: Zeroed uint8 that all ranks share: `header_bytes(sums)`, the optimizer's state, then an arena.
        sums: The number of sums (loss and metrics) that come with an update.
        state_bytes: The size of the optimizer's state and the algorithm's accumulators.
        lock: The mutex at the start of `memory`.

    Attributes:
        weights: The memory of the arena.
    """

    def __init__(
        self, memory: Tensor, sums: int, state_bytes: int, lock: AbstractContextManager[None], peer: int
    ) -> None:
        self._lock = lock
        self._peer = peer
        self._body_format = struct.Struct(f"<6q{sums}d")
        self._entry_bytes = _entry_bytes(sums)
        self._draft = bytearray(HEADER_BYTES + self._body_format.size)
        self._entry_format = struct.Struct(f"<{len(self._draft)}sQ")  # an entry and its checksum
        journal_start = MUTEX_BYTES + _CONTROL_BYTES
        state_start = self.header_bytes(sums)
        self._fields = memory[MUTEX_BYTES:journal_start].numpy().data.cast("q")
        self._journal = memory[journal_start:state_start].numpy().data
        self._optimizer_state = memory[state_start : state_start + state_bytes]
        self.weights = memory[state_start + state_bytes :]

    @staticmethod
    def header_bytes(sums: int) -> int:
        """The size of the lock, the control fields and the journal."""
        return MUTEX_BYTES + _CONTROL_BYTES + JOURNAL_CAPACITY * _entry_bytes(sums)

    def share_optimizer(self, state: State, accumulators: Iterable[str], copy_values: bool) -> None:
        """Move the optimizer's state, and the entries of `state` that `accumulators` names, into shared memory.

        Exactly one rank sets `copy_values`, and so gives that memory its initial values.
        """
        memory = self._optimizer_state
        for name in accumulators:
            value = state[name]
            view = memory[: value.nbytes].view(value.dtype)
            if copy_values:
                view.copy_(value)
            state[name] = view
            memory = memory[align_up(value.nbytes) :]
        if len(memory):
            state["optimizer"].outline_state()
            share_state(state["optimizer"], memory, copy_values)

    def read_field(self, field: int) -> int:
        return self._fields[field]

    @property
    def version(self) -> int:
        return self._fields[VERSION]

    @property
    def workers(self) -> int:
        return self._fields[WORKERS]

    # For workers.

    def __enter__(self) -> None:
        self._lock.__enter__()
        if self._fields[LOCK_HOLDER]:
            # That worker has died. Count an entry that it has written in full, if it has not counted that itself.
            number = self._fields[ENTRIES_WRITTEN]
            if (entry := self._read_entry(number)) is not None:
                self._set_counters(entry.after, number + 1)
        self._fields[LOCK_HOLDER] = self._peer + 1

    def __exit__(self, *error: object) -> None:
        self._fields[LOCK_HOLDER] = 0
        self._lock.__exit__(None, None, None)

    @property
    def is_closed(self) -> bool:
        """Whether no update may be applied now."""
        fields = self._fields
        return (
            fields[VERSION] >= fields[VERSION_DUE]
            or fields[SAMPLES] >= fields[SAMPLES_DUE]
            or fields[BATCHES] >= fields[BATCHES_DUE]
            or fields[STOPPING] > 0
            or fields[ENTRIES_WRITTEN] - fields[ENTRIES_READ] == JOURNAL_CAPACITY
        )

    def can_step(self, updates: int) -> bool:
        """Whether a step with that many updates may be taken now, without asking the master before the next."""
        fields = self._fields
        has_room = fields[ENTRIES_WRITTEN] + updates - fields[ENTRIES_READ] <= JOURNAL_CAPACITY
        return has_room and not (self.is_closed or fields[MASTER_WAITING])

    def reaches_sync_point(self, headers: Sequence[Header], steps: int) -> bool:
        """Whether the master would have to act once these updates are applied, in so many steps."""
        fields = self._fields
        return (
            fields[VERSION] + steps >= fields[VERSION_DUE]
            or fields[SAMPLES] + sum(header.samples for header in headers) >= fields[SAMPLES_DUE]
            or fields[BATCHES] + sum(header.count for header in headers) >= fields[BATCHES_DUE]
        )

    def append_journal(self, peer: int, header: Header, sums: Sequence[float], ends_step: bool) -> None:
        """Count the update of worker `peer`, after it was applied or rejected. Needs the lock."""
        fields = self._fields
        draft = self._draft
        version = fields[VERSION]
        number = fields[ENTRIES_WRITTEN]
        after = (version + ends_step, fields[SAMPLES] + header.samples, fields[BATCHES] + header.count)
        header.write(draft)
        self._body_format.pack_into(draft, HEADER_BYTES, number, peer, version, *after, *sums)
        memory_fence()  # the master that sees this entry must see the weights, too
        offset = number % JOURNAL_CAPACITY * self._entry_bytes
        self._entry_format.pack_into(self._journal, offset, draft, zlib.crc32(draft))
        self._set_counters(after, number + 1)

    def _set_counters(self, counters: Sequence[int], entries: int) -> None:
        fields = self._fields
        fields[VERSION], fields[SAMPLES], fields[BATCHES] = counters
        fields[ENTRIES_WRITTEN] = entries

    def _read_entry(self, number: int) -> JournalEntry | None:
        """An entry of the journal; None if its checksum shows that it has not been written in full."""
        offset = number % JOURNAL_CAPACITY * self._entry_bytes
        data, checksum = self._entry_format.unpack_from(self._journal, offset)
        stored_number, peer, version, *rest = self._body_format.unpack_from(data, HEADER_BYTES)
        if stored_number != number or zlib.crc32(data) != checksum:
            return None
        return JournalEntry(peer, version, rest[:3], Header.read(data), rest[3:])

    # For the master.

    def set_counters(self, version: int, samples: int, batches: int) -> None:
        """Set the version and the counts of samples and batches. Call it only while no worker can apply an update."""
        self._set_counters((version, samples, batches), self._fields[ENTRIES_WRITTEN])

    def read_journal(self) -> list[JournalEntry]:
        """Take the entries that have not been read yet."""
        entries: list[JournalEntry] = []
        first = self._fields[ENTRIES_READ]
        while (entry := self._read_entry(first + len(entries))) is not None:
            entries.append(entry)
        memory_fence()  # only now may the weights be read, and these entries be overwritten
        self._fields[ENTRIES_READ] = first + len(entries)
        return entries

    def set_control(self, number: int, stopping: bool, waiting: bool, workers: int, due: tuple[int, int, int]) -> None:
        """Set the master's fields. `due` are the version, samples and batches at which the store closes."""
        self._fields[CONTROL_NUMBER] = number  # first, since workers need that `Control` once the store is open
        memory_fence()  # the store may reopen here, so a copy of the weights must be complete
        fields = self._fields
        fields[WORKERS] = workers
        fields[STOPPING] = stopping
        fields[MASTER_WAITING] = waiting
        memory_fence()  # a worker that finds the store open must see these three
        fields[VERSION_DUE], fields[SAMPLES_DUE], fields[BATCHES_DUE] = due


class DeviceStoreMemory(SharedStoreMemory):
    """The store of one process, with a single worker, whose `weights` are on a device. Both ranks have this object.

    Attributes:
        master_state: The master's state with its optimizer, which the worker uses as it is.
    """

    def __init__(self, weights: Tensor, sums: int, worker: int) -> None:
        header = torch.zeros(self.header_bytes(sums), dtype=torch.uint8, device="cpu")
        super().__init__(header, sums, 0, nullcontext(), worker)
        self.weights = weights
        self.master_state: State = {}

    def share_optimizer(self, state: State, accumulators: Iterable[str], copy_values: bool) -> None:
        if copy_values:
            self.master_state = state

    def may_close_with(self, headers: Sequence[Header]) -> bool:
        """Whether the store would be closed if these updates were applied and in the journal."""
        return self.reaches_sync_point(headers, len(headers)) or not self.can_step(len(headers) + 1)


def _entry_bytes(sums: int) -> int:
    return align_up(HEADER_BYTES + (6 + sums) * 8 + _CHECKSUM_BYTES)


# The fields of the barrier. Versions are stored plus 1, so that zeroed memory holds none.
_ARRIVED = 0  # the number of workers that have joined this step
_FALLBACK_VERSION = 1  # the version whose updates go to the master
_FIRST_WORKER = 2  # from here on, each worker has the following two
_UPDATES_LEFT = 0  # how many updates it can still compute after its last
_JOINED_VERSION = 1
#: The updates left to a lost worker, for which nobody waits.
_UNLIMITED = 1 << 62


class StepBarrier:
    """Collects the updates of a synchronous step in shared memory, each in the slot of its worker.

    The first worker to arrive decides whether the last one takes the step. Otherwise the step falls back to the master,
    to which all workers then send their headers: while a checkpoint is under way, and whenever a worker runs out of
    batches or has a flag to report. So does a step that reaches a sync point, since the workers have to learn of a
    stop or a new learning rate before they compute their next batches.

    If a worker dies while it takes the step, that is repeated with the updates that are left. It may have been applied
    before, wholly or in part, and one of these updates may already be the sum of several.

    Methods that change the barrier need the lock of `shared`.

    Args:
        memory: Zeroed uint8 of `nbytes(len(peers), update_bytes)` that all ranks share.
        update_bytes: The size of a slot.

    Attributes:
        slots: The memory of each worker's update, by peer id.
        joined_version: The version at which this rank last called `try_join`.
    """

    def __init__(self, shared: SharedStoreMemory, memory: Tensor, peers: Sequence[int], update_bytes: int) -> None:
        self._shared = shared
        start = self.nbytes(len(peers), 0)
        self._fields = memory[:start].numpy().data.cast("q")
        self._offsets = {peer: _FIRST_WORKER + 2 * index for index, peer in enumerate(peers)}
        self.slots: Mapping[int, Tensor] = {
            peer: memory[start + index * align_up(update_bytes) :][:update_bytes] for index, peer in enumerate(peers)
        }
        self.joined_version = 0

    @staticmethod
    def nbytes(workers: int, update_bytes: int) -> int:
        return align_up((_FIRST_WORKER + 2 * workers) * 8) + workers * align_up(update_bytes)

    def try_join(self, peer: int, updates_left: int, is_routine: bool) -> bool:
        """Add a worker's update to the current step.

        Args:
            updates_left: How many updates it can still compute after this one.
            is_routine: Whether the update has a vector and no flag for the master.

        Returns:
            False if the step falls back to the master.
        """
        fields = self._fields
        offset = self._offsets[peer]
        version = self.joined_version = self._shared.version
        fields[offset + _UPDATES_LEFT] = updates_left
        if fields[_FALLBACK_VERSION] == version + 1:
            return False
        if not (is_routine and updates_left and (fields[_ARRIVED] or self._can_begin_step(peer))):
            self.fall_back_to_master()
            return False
        fields[_ARRIVED] += 1
        fields[offset + _JOINED_VERSION] = version + 1
        return True

    def _can_begin_step(self, peer: int) -> bool:
        """Whether all other workers will come with an update, and can compute another one after that."""
        others = (self._fields[offset + _UPDATES_LEFT] for other, offset in self._offsets.items() if other != peer)
        return self._shared.can_step(len(self._offsets)) and all(left > 1 for left in others)

    def fall_back_to_master(self) -> None:
        """Leave the current step to the master."""
        self._fields[_FALLBACK_VERSION] = self._shared.version + 1
        self._fields[_ARRIVED] = 0

    @property
    def is_complete(self) -> bool:
        return self._fields[_ARRIVED] == self._shared.workers

    def arrived_workers(self) -> list[int]:
        """The workers that have joined the current step."""
        stamp = self._shared.version + 1
        if self._fields[_FALLBACK_VERSION] == stamp:
            return []
        return [peer for peer, offset in self._offsets.items() if self._fields[offset + _JOINED_VERSION] == stamp]

    def reset(self) -> None:
        """Prepare the barrier for the next step, once the current one has been taken."""
        self._fields[_ARRIVED] = 0

    def remove_worker(self, peer: int) -> None:
        """Go on without a worker; the current step falls back to the master."""
        self._fields[self._offsets[peer] + _UPDATES_LEFT] = _UNLIMITED
        self.fall_back_to_master()

    def is_released(self) -> bool:
        """Whether the step that this rank has joined was taken or has fallen back to the master.

        This is polled without the lock, so it is only a hint: take the lock before reading what the step has written.
        """
        version = self.joined_version
        return self._shared.version > version or self._fields[_FALLBACK_VERSION] == version + 1
