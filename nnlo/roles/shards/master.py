"""Rank 0 among several servers: the master of the first slice, which also leads the servers of the others."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Header
from nnlo.comm.trace import Mark
from nnlo.errors import PeerLost
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.server.master import Master
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.lead_store import LeadStore
from nnlo.roles.shards.orders import OrderKind
from nnlo.roles.shards.partition import norm_limit, sends_norm
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import Arena
from nnlo.training.plan.job_plan import JobPlan


class ShardedMaster(Master):
    """A `Master` whose store is a `LeadStore`.

    An asynchronous update counts once its first slice has arrived here. A synchronous one reaches all slices or none:
    if its worker is lost before the step, its batches are assigned to others.
    """

    _store: LeadStore

    def _make_store(self, transport: Transport, job: JobPlan, context: RankContext) -> LeadStore:
        store = LeadStore(transport, job, context)
        self._sends_norm = sends_norm(job)
        self._prepares = context.plan.is_synchronous and (transport.is_fault_tolerant or norm_limit(job) is not None)
        further_headers = (len(context.slices) - 1) * Arena.sums_end(store.wire.sums)
        self._update_bytes = WireFormat.for_messages(job, context.layout).update_bytes + further_headers
        return store

    @property
    def arena(self) -> Arena:
        return self._store.whole

    async def _serve(self) -> None:
        store = self._store
        average = self.validation.model.average
        await store.start(self.controller.control, average, self._failure_detector, self.recorder.record_sent)
        await super()._serve()
        await self._gather_centre()
        store.order(OrderKind.STOP)
        store.send_orders()

    async def _wait(self, sources: Sequence[Waitable], began: Mark) -> list[Waitable]:
        self._store.send_orders()
        return await super()._wait(sources, began)

    async def _gather_centre(self, for_checkpoint: bool = False) -> None:
        await self._store.gather(for_checkpoint)
        if self._store.whole_average is not None:
            self.validation.model.average = self._store.whole_average

    def _update_average(self, decay: float) -> None:
        self._store.update_average(decay)

    # Steps.

    def _on_update(self, peer: int, header: Header) -> None:
        if header.has_payload:
            self.recorder.record_received(peer, self._update_bytes - header.nbytes)  # the other slices
        super()._on_update(peer, header)

    async def _take_step(self, senders: Sequence[int]) -> None:
        store = self._store
        sent = [self._as_update(peer, self._pending[peer]) for peer in senders if self._pending[peer].has_payload]
        fresh = [update for update in sent if store.is_fresh(update.info) and not self._phase.is_stopping]
        if fresh and self._prepares:
            store.configure(self.controller.control, store.lr_factor)  # what is frozen does not count for the norm
            if missing := await store.prepare(fresh):
                for peer in sorted(missing):
                    self.transport.evict(peer)  # it may only hang
                    self._on_workers_lost([peer], PeerLost(peer))
                return
        if len(fresh) < len(sent):
            applied = {update.info.sender for update in fresh}
            store.order(OrderKind.DISCARD, [update.info.sender for update in sent if update.info.sender not in applied])
        await super()._take_step(senders)

    def _admit(self, updates: Sequence[ReceivedUpdate]) -> list[ReceivedUpdate]:
        admitted = super()._admit(updates)
        if self._sends_norm and admitted:
            self._store.norm = admitted[0].sums.pop()
        return admitted

    def _on_workers_lost(self, workers: Sequence[int], lost: PeerLost) -> None:
        self._store.order(OrderKind.FORGET, workers)
        if self.plan.is_synchronous:
            for peer in workers:
                self._pending.pop(peer, None)
        super()._on_workers_lost(workers, lost)

    # Checkpoints know workers by the ranks that they have with one server.

    def state_dict(self) -> Tree:
        state = super().state_dict()
        return {**state, "recorder": _shift_ranks(state["recorder"], 1 - self.job.topology.servers)}

    def _load_pattern_state(self, restored: RestoredCheckpoint) -> bool:
        restored.master.recorder = _shift_ranks(restored.master.recorder, self.job.topology.servers - 1)
        return super()._load_pattern_state(restored)


def _shift_ranks(recorder_state: Tree, by: int) -> Tree:
    return {**recorder_state, "tallies": {rank + by: tally for rank, tally in recorder_state["tallies"].items()}}
