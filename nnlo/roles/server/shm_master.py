"""A parameter server whose workers apply their updates themselves, in shared memory (see `roles.shared_store`)."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from nnlo.algos import UpdateInfo
from nnlo.comm.base import CollectiveTransport, Transport, Waitable
from nnlo.comm.trace import Mark
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.compute.prefetch import DEPTH
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.coordinator.base import Observers
from nnlo.roles.server.master import Master
from nnlo.roles.server.replies import Reply
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shared_store import ENTRIES_WRITTEN, JOURNAL_POLL_SECONDS, LOCK_HOLDER, JournalEntry, SharedStoreMemory
from nnlo.roles.sync_points import NEVER
from nnlo.runtime.memory import release_freed_memory
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.plan.job_plan import JobPlan


class SharedMemoryMaster(Master):
    """Reads in the journal which steps the workers have taken, and records them like its own.

    Workers send messages to get batches, when the store is closed, and while a checkpoint is under way. In synchronous
    modes, these messages announce updates, for steps that the master takes itself.
    """

    #: Batches are the only thing that workers have to ask for, so they get several at a time.
    _min_span = 2 * DEPTH

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, observers: Observers) -> None:
        super().__init__(transport, job, context, observers)
        assert context.shared is not None
        self._shared: SharedStoreMemory = context.shared
        self._barrier = context.barrier
        accumulators = job.server.accumulators(torch.empty(0, device="cpu"))
        self._shared.share_optimizer(self._store.state, accumulators, copy_values=True)
        release_freed_memory(self.arena.vector.nbytes)  # the private copies of the optimizer's state
        self._shared.set_counters(self._store.version, self.samples_done, self.batches_done)
        self._unrecorded: list[JournalEntry] = []
        assert isinstance(transport, CollectiveTransport)
        self._doorbell = transport.doorbell(lambda: True)
        self._lock_at_last_check = (-1, 0)  # its holder, and the number of entries in the journal
        # The history counts the bytes of the replies that messages would have needed.
        wire = WireFormat.for_messages(job, context.layout)
        self._reply_bytes = HEADER_BYTES if self.plan.is_in_place else wire.reply_bytes

    async def _wait(self, sources: Sequence[Waitable], began: Mark) -> list[Waitable]:
        deadline = min(self._failure_detector.next_check, self.transport.clock() + JOURNAL_POLL_SECONDS)
        ready = await self.transport.wait(sources, deadline)
        self.transport.trace.add("idle", began)
        await self._drain_journal()
        return ready

    async def _drain_journal(self) -> None:
        """Record the steps that workers have taken."""
        self._unrecorded += self._shared.read_journal()
        while entries := self._pop_step():
            updates = [self._on_journal_entry(entry) for entry in entries]
            lr_samples = self._lr_samples()
            applied = self._admit(updates)
            if applied:
                self._begin_step(lr_samples)
                self._store.version += 1
                self._trace_step(applied, self.transport.trace.now())
            for update in applied:
                self.recorder.record_sent(update.info.sender, self._reply_bytes)
            await self._finish_step(applied, replies={})
        self._flush_replies()

    def _pop_step(self) -> list[JournalEntry]:
        """The next entries that belong to one step; empty if there are none, or not all of them yet."""
        for count, entry in enumerate(self._unrecorded, 1):
            if entry.ends_step or not self.plan.is_synchronous:
                entries = self._unrecorded[:count]
                del self._unrecorded[:count]
                return entries
        return []

    def _on_journal_entry(self, entry: JournalEntry) -> ReceivedUpdate:
        peer, version, _, header, sums = entry
        if peer in self._links:  # it may have been evicted while it was still applying an update
            self._on_message(peer, header)
            self._mark_done(peer, self._pending.pop(peer))
        self.recorder.record_received(peer, header.nbytes)
        info = UpdateInfo(peer, header.version, version - header.version, header.samples)
        return ReceivedUpdate(info, header, self.arena, sums)

    def _apply(
        self, updates: Sequence[ReceivedUpdate], admitted: Sequence[ReceivedUpdate], lr_samples: int
    ) -> dict[int, Reply | None]:
        replies = super()._apply(updates, admitted, lr_samples)
        self._store.finish_step()  # workers read the centre weights as soon as they get their replies
        self._shared.set_counters(self._store.version, self.samples_done, self.batches_done)
        for update in updates:
            self.recorder.record_sent(update.info.sender, self._reply_bytes - HEADER_BYTES)
        return replies

    def _flush_replies(self) -> None:
        # If a sync point is still due, the job is being preempted: workers go on until the checkpoint, and the sync
        # point is passed once the job is resumed.
        samples = batches = NEVER
        if not self._sync_points.is_due(self.samples_done, self.batches_done, self.finished):
            samples, batches = self._sync_points.next_due()
        version = NEVER if self.job.rounds is None else self.job.rounds
        if self.controller.is_stepwise:
            version = min(version, self._store.version + 1)
        due = (version, samples, batches)
        number = self.controller.control.number
        self._shared.set_control(number, self._phase.is_stopping, self._phase.is_collecting, len(self._links), due)
        super()._flush_replies()

    def _remove_worker(self, peer: int) -> None:
        """Also take the worker out of any barrier, and mark as done its batches whose step another one has taken."""
        if self._barrier is None:
            super()._remove_worker(peer)
            return
        with self._shared:
            self._unrecorded += self._shared.read_journal()
            self._barrier.remove_worker(peer)
        while self._unrecorded and not self._unrecorded[-1].ends_step:  # the worker that took this step has died
            self._unrecorded.pop()
        for entry in self._unrecorded:
            if entry.peer == peer:
                self._scheduler.mark_done(peer, BatchSpan(entry.header.epoch, entry.header.first, entry.header.count))
        super()._remove_worker(peer)
        self._doorbell.ring(self._links)

    def _blocked_workers(self) -> set[int]:
        """The workers that are silent only because they wait, for a reply or at the barrier.

        If one worker has held the lock since the last check, all the others count as waiting.
        """
        before = self._lock_at_last_check
        holder = self._shared.read_field(LOCK_HOLDER) - 1
        self._lock_at_last_check = (holder, self._shared.read_field(ENTRIES_WRITTEN))
        if holder in self._links and self._lock_at_last_check == before:
            return self._links.keys() - {holder}
        blocked = super()._blocked_workers()
        if self._barrier:
            return blocked.union(self._barrier.arrived_workers())
        return blocked
