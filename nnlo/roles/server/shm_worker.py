"""Workers that apply their updates to the centre weights themselves, in shared memory (see `roles.shared_store`)."""

from __future__ import annotations

import torch
from torch import Tensor

from nnlo.algos import UpdateInfo
from nnlo.comm.base import CollectiveTransport, SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.server.replies import low_water_mark, restarts_after_rejection
from nnlo.roles.server.store import SharedParameterStore
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.server.worker import PendingRequest, Worker
from nnlo.roles.shared_store import (
    CONTROL_NUMBER,
    JOURNAL_POLL_SECONDS,
    MASTER_WAITING,
    SAMPLES,
    STOPPING,
    SharedStoreMemory,
    StepBarrier,
)
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.plan.job_plan import JobPlan


class SharedMemoryWorker(Worker):
    """A worker with a `SharedParameterStore`.

    Reading the centre weights needs the lock, unless this worker's update is still missing for the next step.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        super().__init__(transport, job, context)
        assert context.shared is not None
        self._shared: SharedStoreMemory = context.shared
        slots = context.barrier.slots if context.barrier else {}
        self._slots = {peer: self._wire.update_arena(slot) for peer, slot in slots.items()}
        vectors = {peer: self._wire.plain_vector(arena) for peer, arena in self._slots.items()}
        self._store = SharedParameterStore(
            self._algorithm, self._plan, self._centre, self._init, vectors or {transport.id: self._update}
        )
        accumulators = job.server.accumulators(torch.empty(0, device="cpu"))
        self._shared.share_optimizer(self._store.state, accumulators, copy_values=False)
        # A checkpoint may bring the factor of another schedule.
        self._lr_varies = context.resuming or job.has_schedule

    def _adopt_control(self, control: Control) -> None:
        super()._adopt_control(control)
        self._store.configure(control, self._store.lr_factor)
        self._lr_varies = True

    @property
    def _must_ask_master(self) -> bool:
        """Whether the store is closed, or has reopened with settings that this worker does not have yet."""
        return self._shared.is_closed or self._shared.read_field(CONTROL_NUMBER) > self._control.number

    def _apply_reply(self, reply: Header) -> None:
        if reply.kind is Kind.WEIGHTS:
            with self._shared:
                self._restart_from_centre()
                self._adopt_shared_version()
        self._accept_batches(reply)

    def _resume(self, reply: Header) -> None:
        """After a pause, continue from the centre weights as they are now, if that is what the algorithm does."""
        if reply.kind is not Kind.STOP and not self._plan.pulls_first:
            with self._shared:
                if self._plan.refreshes_idle_workers:
                    self._receive_weights(self._centre.vector)
                self._adopt_shared_version()

    def _step_store(self, updates: list[ReceivedUpdate]) -> None:
        if self._lr_varies:
            factor = self._control.factor_at(self._job, self._lr_samples(), self._epoch_samples)
            self._store.configure(self._control, factor * self._control.lr_ratio)
        with self.transport.trace.span("server step"):
            self._store.step(updates, self._shared.workers)

    def _adopt_shared_version(self) -> None:
        if self._lr_varies:
            self._adopt_version(self._shared.version, self._lr_samples())
        else:
            self._version = self._shared.version

    def _lr_samples(self) -> int:
        """The position of the learning-rate schedule after the centre's last step."""
        return self._job.schedule_clock(self._shared.read_field(SAMPLES), self._shared.version, self._epoch_samples)


class AsyncSharedMemoryWorker(SharedMemoryWorker):
    """Does with each update what a master would, and asks the master for batches before it runs out of them."""

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        super().__init__(transport, job, context)
        # If `receive` overwrites the update, which the step needs first, it gets a copy of the weights from before.
        self._weights_before = torch.zeros_like(self.x) if self._plan.keeps_update else None
        self._low_water_mark = low_water_mark(self._plan) + context.train_data.preload_batches
        self._request: PendingRequest | None = None
        self._next_poll = 0.0

    def _reply_aliases_weights(self, context: RankContext) -> bool:
        """Whether the model computes with the shared centre weights themselves.

        It does with Hogwild!, and if it is the only worker, which changes them only between its batches.
        """
        plan = self._plan
        is_alone = self._job.topology.workers == 1 and not context.layout.mutated
        return plan.is_in_place or (is_alone and plan.reply_into_weights and plan.weights_stay_fixed)

    async def _train_step(self) -> Header:
        """Compute and apply updates until the master asks for a stop or a checkpoint; returns that reply."""
        while True:
            if self._engine.has_batches:
                header = await self._compute_update()
                if self._plan.has_fused_exchange and self._plan.pulls_first and header.has_payload:
                    header = self._finalize_update(header)  # the fused exchange pulls the weights itself
                header = self._with_signal_flag(header)
                while not self._try_apply(header):
                    reply = await self._await_request(Kind.REQUEST)
                    if reply.kind is Kind.STOP or (reply.flags & Flag.SAVE and self._shared.read_field(STOPPING)):
                        self._settle_at_stop(header)
                        return reply
                    self._accept_batches(reply)
            if news := await self._poll_master():
                if news.kind is Kind.STOP or news.flags & Flag.SAVE:
                    return news
                self._accept_batches(news)

    # Updates.

    def _make_update(self) -> Tensor:
        if self._plan.has_fused_exchange:
            return self._algorithm.brings(self.x, self._state)
        return self._algorithm.send(self.x, self._state)

    def _encode_update(self, update: Tensor) -> bool:
        return self._plan.has_fused_exchange or super()._encode_update(update)

    def _try_apply(self, header: Header) -> bool:
        """Apply an update to the centre weights, and receive the result; False if the store is closed."""
        began = self.transport.trace.now()
        with self._shared:
            if self._must_ask_master:
                return False
            self._apply_locked(header)
        self.transport.trace.add("exchange", began, header.nbytes, header.version, self._version)
        return True

    def _apply_locked(self, header: Header) -> None:
        plan = self._plan
        if plan.pulls_first and header.has_payload:
            self._adopt_shared_version()
            if not plan.has_fused_exchange:
                self._receive_weights(self._centre.vector)
                header = self._finalize_update(header)
        info = UpdateInfo(self.transport.id, header.version, self._shared.version - header.version, header.samples)
        sums = list(self._message.totals)
        applied = header.has_payload and self._store.is_fresh(info)
        restarts = not applied and restarts_after_rejection(plan, header)
        if applied:
            self._exchange_with_store(ReceivedUpdate(info, header, self._send_arena, sums))
        elif restarts:
            self._restart_from_centre()
        self._shared.append_journal(info.sender, header, sums, ends_step=applied)
        if restarts or (applied and not plan.pulls_first):
            self._adopt_shared_version()

    def _exchange_with_store(self, update: ReceivedUpdate) -> None:
        """Take the step, and receive the weights that the master would send: from before the step or from after."""
        plan = self._plan
        weights = self._centre.vector
        if plan.has_fused_exchange:
            self._store.step_fused(update, self._shared.workers, self.x, self._state)
        elif self._weights_before is not None:
            self._weights_before.copy_(weights)
            self._step_store([update])
            self._receive_weights(self._weights_before)
        elif plan.replies_before_step:
            self._receive_weights(weights)
            self._step_store([update])
        else:
            self._step_store([update])
            if not plan.pulls_first:
                self._receive_weights(weights)

    def _settle_at_stop(self, header: Header) -> None:
        """Deal with an update that was under way when training stopped.

        With Hogwild!, its steps are in the centre weights already. So it goes into the journal although the store is
        closed, and the master reads that before this worker's next message.
        Any other update is given up. Its batches stay assigned, so a resumed run trains them.
        """
        if self._plan.is_in_place:
            with self._shared:
                self._apply_locked(header)
        elif restarts_after_rejection(self._plan, header):
            with self._shared:
                self._restart_from_centre()

    # Requests to the master.

    @property
    def _must_wait_for_master(self) -> bool:
        """Whether the master may have news for this worker's next batch: a stop, a checkpoint or new settings."""
        return self._must_ask_master or bool(self._shared.read_field(MASTER_WAITING))

    async def _poll_master(self) -> Header | None:
        """Ask the master for batches before they run out, and return its reply if one has come.

        This waits for the reply only if the worker cannot go on without it.
        """
        spans = self._engine.prefetcher.spans
        if not spans or self._must_wait_for_master:
            asked_earlier = self._request is not None
            reply = await self._await_request(Kind.IDLE)
            if not spans:
                self._resume(reply)
            goes_on = reply.kind is not Kind.STOP and not reply.flags & Flag.SAVE
            if asked_earlier and goes_on and self._must_wait_for_master:
                self._accept_batches(reply)  # the master had not seen yet that this worker has to wait
                return await self._poll_master()
            return reply
        if self._request is None and sum(span.count for span in spans) < self._low_water_mark:
            self._send_request(Kind.IDLE)
        if self._request is None and self.transport.clock() < self._next_poll:
            return None
        self._next_poll = self.transport.clock() + JOURNAL_POLL_SECONDS
        self.transport.progress()
        self.transport.check_liveness()
        if self._channel.ready:
            return await self._await_request(Kind.IDLE)
        return None

    def _send_request(self, kind: Kind) -> PendingRequest:
        began = self.transport.trace.now()
        self._channel.post_recv()
        header = Header(kind, version=self._version)
        self._request = PendingRequest(header, self._start_send(header), began)
        return self._request

    async def _await_request(self, kind: Kind) -> Header:
        """The reply to the request in flight, or else to a new one of this kind."""
        reply = await self._await_reply(self._request or self._send_request(kind))
        self._request = None
        return reply


class SyncSharedMemoryWorker(SharedMemoryWorker):
    """Leaves each update in its slot of the `StepBarrier`; the last worker to arrive takes the step for all."""

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        super().__init__(transport, job, context)
        assert context.barrier is not None
        self._barrier: StepBarrier = context.barrier
        assert isinstance(transport, CollectiveTransport)
        self._doorbell = transport.doorbell(self._barrier.is_released)
        # The history counts the bytes that a message would have needed.
        self._update_bytes = WireFormat.for_messages(job, context.layout).update_bytes

    def _reply_aliases_weights(self, context: RankContext) -> bool:
        """Whether the model only reads its weights. It then needs no copy.

        If a step is taken while this worker computes, its update is late, and is discarded.
        """
        return self._plan.weights_stay_fixed and not context.layout.mutated

    async def _train_step(self) -> Header:
        """Compute updates until a step falls back to the master; returns the reply to that."""
        while True:
            header = self._with_signal_flag(await self._compute_update())
            if not await self._join_step(header):
                return await self._exchange(header)

    async def _join_step(self, header: Header) -> bool:
        """Wait until a worker has taken the step with this update; False if it falls back to the master."""
        began = self.transport.trace.now()
        barrier = self._barrier
        header.write(self._send_arena.memory)
        # If rank 0 has to see each step, the next batch has to wait for what it decides, which comes with its reply.
        is_routine = header.has_payload and header.flags == Flag.NONE and not self._control.is_stepwise
        updates_left = sum(-(-span.count // self._plan.sync_every) for span in self._engine.prefetcher.spans)
        with self._shared:
            waiting = barrier.arrived_workers()
            joined = barrier.try_join(self.transport.id, updates_left, is_routine and not self._must_ask_master)
            is_last = joined and barrier.is_complete
            stepped = is_last and self._try_step_for_all()
        if joined and not is_last:
            self._engine.prefetcher.assemble_next()
            began = self.transport.trace.now()
            stepped = await self._wait_at_barrier()
        else:
            self._doorbell.ring(waiting)
        if stepped:
            self._adopt_centre()
            self.transport.trace.add("exchange", began, header.nbytes, header.version, self._version)
        else:
            self.transport.trace.add("collective", began)
        return stepped

    async def _wait_at_barrier(self) -> bool:
        """Wait for the other workers; returns whether one of them has taken the step."""
        while not self._doorbell.ready:
            await self.transport.wait([self._doorbell, self._channel])
            if self._channel.ready:
                self._channel.recv_header()  # no message is due, so the master is lost: this raises PeerLost
        # On a weakly ordered processor, the new version may show before the weights and counters do. Taking the lock
        # makes visible all that the step has written under it.
        with self._shared:
            return self._shared.version > self._barrier.joined_version

    def _try_step_for_all(self) -> bool:
        """Take the step with the updates of all workers; False if it reaches a sync point, and so falls back."""
        updates = []
        for peer in self._barrier.arrived_workers():
            arena = self._slots[peer]
            header = Header.read(arena.memory)
            info = UpdateInfo(peer, header.version, 0, header.samples)
            updates.append(ReceivedUpdate(info, header, arena, list(arena.totals)))
        if self._shared.reaches_sync_point([update.header for update in updates], steps=1):
            self._barrier.fall_back_to_master()
            return False
        if (groups := self._job.kind.read_loop_settings(updates[0].sums)) is not None:
            self._follow_loop(groups)
        self._step_store(updates)
        self._barrier.reset()
        for update in updates:
            self._shared.append_journal(update.info.sender, update.header, update.sums, update is updates[-1])
        return True

    def _start_send(self, header: Header) -> SendRequest:
        """Send the header alone: the master reads the update in its slot."""
        self._with_signal_flag(header).write(self._send_arena.memory)
        return self._channel.isend(self._send_arena.header, HEADER_BYTES)

    def _apply_reply(self, reply: Header) -> None:
        if reply.kind is Kind.REPLY and reply.version > self._version:
            self._adopt_centre()
        super()._apply_reply(reply)

    def _adopt_centre(self) -> None:
        """Take over the centre weights, which do not change before this worker has made another update."""
        self._receive_weights(self._centre.vector)
        self._adopt_shared_version()

    def _receive_weights(self, vector: Tensor) -> None:
        """Copy the centre weights. Over messages, some algorithms would repeat the master's step instead."""
        if self._plan.mirrors_centre:
            super()._receive_weights(vector)
            return
        if self.x.data_ptr() != vector.data_ptr():
            self.x.copy_(vector)
        if not self._plan.keeps_own_buffers:
            self._load_buffers(self._reply_arena)
