"""The parameter server: it assigns batches to workers, applies their updates to the centre weights, and replies."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.comm.trace import Mark
from nnlo.data.datasets.order_digest import OrderComparison
from nnlo.data.scheduler import BatchSpan
from nnlo.data.share_scheduler import ShareScheduler
from nnlo.errors import PeerLost, ProtocolError, RanksLost, TrainingError
from nnlo.logs import LOG
from nnlo.roles.context import RankContext
from nnlo.roles.control import ControlSender
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.coordinator.base import Coordinator, Observers, find_parts
from nnlo.roles.server.links import WorkerLink, open_links
from nnlo.roles.server.phase import MasterPhase
from nnlo.roles.server.replies import Reply, ReplyQueue
from nnlo.roles.server.store import MasterStore
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.sync_points import NEVER, RUNAWAY_MESSAGE
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.serialize import Tree, split_replicated
from nnlo.tensors.flat import Arena
from nnlo.tensors.placement import HOST
from nnlo.training.plan.job_plan import JobPlan


class Master(Coordinator):
    """The event loop of the parameter server: it turns the workers' messages into steps and replies.

    The master holds at most one update of each worker. Once a step has applied the update, the reply is queued, and is
    sent as soon as the worker has batches to compute. A worker that expects no reply may send its next message before
    its update is applied; the message is deferred until then.

    `MasterPhase` knows whether updates still count, and whether the workers are pausing for a checkpoint.
    """

    #: The fewest batches to assign at a time, other than at the end of an epoch.
    _min_span = 1

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, observers: Observers) -> None:
        plan = context.plan
        tree = job.topology.exchange_group
        self._store = self._make_store(transport, job, context)
        self._links = open_links(transport, tree, self._store.wire, context.barrier.slots if context.barrier else {})
        self._all_links = dict(self._links)  # the update of a worker that is gone may still be pending
        self._survivors = len(self._links)  # also those that have left, since a loss may be noticed after that
        self._link_of: dict[Waitable, WorkerLink] = {link.channel: link for link in self._links.values()}
        self._channels = list(dict.fromkeys(link.channel for link in self._links.values()))
        workers = list(self._links)
        super().__init__(transport, job, context, observers)
        if not context.slices:
            self.controller.idle.find_stepper = self._store.find_stepper

        make_scheduler = find_parts(context).batch_scheduler
        if context.train_data.locator.share and len(workers) > 1:
            make_scheduler = partial(ShareScheduler, window=context.train_data.window_batches)
        self._scheduler = make_scheduler(
            context.train_data.epoch_batches,
            workers,
            job.epochs if job.rounds is None else NEVER,  # rejected updates do not count towards --rounds
            grain=max(context.train_data.batches_per_assignment, context.train_data.longest_assignment),
            unit=plan.sync_every,
            synchronous=plan.is_synchronous,
            evenly=not plan.backup_workers,
            most_ahead=context.train_data.preload_batches,
            least=self._min_span,
            count_batches=context.train_data.locator.count_batches,
        )
        self._orders = OrderComparison()
        sender = ControlSender(transport)
        self._phase = phase = MasterPhase(context.signals)
        self._numbers = {peer: number for number, peer in enumerate(workers, 1)}  # by which checkpoints know them
        self._state_channels = {
            peer: BlobChannel(transport, peer, self._failure_detector) for peer in workers if context.sends_states
        }
        self._replies = ReplyQueue(
            plan, phase, self._scheduler, self._store, self.recorder, self._links, self.controller, sender
        )
        self._pending: dict[int, Header] = {}
        self._deferred: dict[int, Header] = {}
        self._unregistered = set(workers)  # the workers that have not said hello yet
        self._needs_weights: set[int] = set()  # the workers that were idle when the restored checkpoint was saved
        self._holds_at_sync_points = self._must_hold_at_sync_points(context)
        self._restore()

    def _must_hold_at_sync_points(self, context: RankContext) -> bool:
        """Whether a worker whose update gets no reply has to learn the outcome of a sync point before its next batch.

        That outcome may be a new learning rate, or a stop with a checkpoint. Records fix the order of messages, so
        recorded runs send no further ones.
        """
        replay = self.job.config.replay
        if not self.plan.pulls_first or context.shared or self.job.kind.is_loop or replay.record or replay.replay:
            return False
        return self.controller.awaits_validation or bool(self.controller.schedulers) or self.checkpointer.has_folder

    def _make_store(self, transport: Transport, job: JobPlan, context: RankContext) -> MasterStore:
        plan = context.plan
        if behind := job.topology.behind:
            wire = WireFormat.for_aggregator(job, plan, context.layout, behind)
        else:
            wire = WireFormat.for_worker(job, plan, context.layout)
        init = job.init_context(0, job.topology.workers, context.layout, context.optimized)
        shared_weights = context.shared.weights if context.shared else None
        device = context.device if job.config.devices.master_gpu and not context.shared else HOST
        return MasterStore(job.server, plan, wire, init, transport.alloc, shared_weights, device)

    @property
    def arena(self) -> Arena:
        return self._store.arena

    @property
    def finished(self) -> bool:
        return self._scheduler.is_finished or self.job.is_last_step(self._rounds)

    @property
    def _rounds(self) -> int:
        """The steps so far, as --rounds and schedules count them."""
        return self._store.version

    def _scheduled_rate(self) -> float:
        return self._store.learning_rate

    def algorithm_report(self) -> dict[str, Any]:
        return self.job.algorithm.report(self._store.state)

    def _lr_samples(self) -> int:
        return self.job.schedule_clock(self.samples_done, self._rounds, self._epoch_samples)

    def _begin_step(self, lr_samples: int, updates: Sequence[ReceivedUpdate] = ()) -> None:
        if updates and (groups := self.job.kind.read_loop_settings(updates[0].sums)) is not None:
            self.controller.follow_loop(groups)
        if not self._phase.is_stopping:  # in shared memory, a step may be reported after the stop
            self.controller.check_step()
        self._store.configure(self.controller.control, self.controller.begin_step(lr_samples))

    # The event loop.

    async def _serve(self) -> None:
        if self._restored:
            await self._resume(self._restored)
        for channel in self._channels:
            channel.post_recv()
        while self._links:
            began = self.transport.trace.now()
            channels = self._message_order.select(self._channels, self._blocked_workers)
            ready = await self._wait([*channels, *self.validation.sources(), *self._heartbeats.channels], began)
            # A worker within a long step is not silent, nor are those whose aggregator waits for it.
            for sender in self._heartbeats.receive():
                for peer in self._links[sender].workers if sender in self._links else ():
                    self._failure_detector.on_message(peer)
            for source in ready:
                link = self._link_of.get(source)
                if link is None:
                    self.validation.collect()
                elif link.workers:  # another server may have reported their loss meanwhile
                    self._receive(link)
                    await self._step_and_reply()
                    link.stash()
            if self.transport.clock() >= self._failure_detector.next_check:
                self._check_timeouts(channels)
        if not (self.finished or self._phase.is_stopping):
            self._fail("every worker is lost", RanksLost)
        elif not self._phase.is_preempted:
            if self.finished:  # perhaps by the loss of a worker, without a step
                self._store.flush()
            await self._run_sync_point()

    async def _wait(self, sources: Sequence[Waitable], began: Mark) -> list[Waitable]:
        """Wait for a message, the end of a validation or the next check of timeouts."""
        ready = await self.transport.wait(sources, self._failure_detector.next_check)
        self.transport.trace.add("idle", began)
        return ready

    async def _step_and_reply(self) -> None:
        """Take the steps and send the replies that the last message allows."""
        while self._pending and (senders := self._next_step()):
            await self._take_step(senders)
            if self._deferred:
                for peer in self._deferred.keys() - self._pending.keys():
                    self._on_message(peer, self._deferred.pop(peer))
        if self._phase.is_collecting and self._links and not self._pending and self._phase.paused == self._links.keys():
            await self._complete_checkpoint()
            for peer in self._links:
                self._replies.on_state_received(peer)
        # A loop's sync point may have had to wait for a checkpoint, or for the workers of a resumed run.
        may_pass = self.plan.idles_at_sync_points and not (self._pending or self._phase.is_stopping)
        if may_pass and (self.finished or self._sync_points.is_due(self.samples_done, self.batches_done, False)):
            await self._run_sync_point()
            self._begin_checkpoint_if_due()
        self._flush_replies()

    def _receive(self, link: WorkerLink) -> None:
        """Receive a message, or the loss of its sender."""
        try:
            message = link.channel.recv_header()
        except PeerLost as lost:
            self._message_order.on_peer_lost(link.channel)
            self._on_workers_lost(list(link.workers), lost)
            return
        self._message_order.on_message(link.channel)
        headers = link.unpack(message)
        for peer, header in headers.items():
            if header.kind is not Kind.BYE:  # the bytes of a combined message count for its first worker
                self.recorder.record_received(peer, message.nbytes)
                break
        for peer, header in headers.items():
            self._on_message(peer, header)

    def _on_message(self, peer: int, header: Header) -> None:
        self._failure_detector.on_message(peer)
        if header.flags & Flag.SIGNALLED:
            self._phase.on_worker_signal()
        if peer in self._pending:
            self._links[peer].release(peer)
            self._deferred[peer] = header
        elif header.kind is Kind.UPDATE:
            self._on_update(peer, header)
        elif header.kind is Kind.STATE:
            self._links[peer].release(peer)
            self._phase.on_worker_paused(peer)
        elif header.kind is Kind.BYE:
            LOG.debug("worker %d leaves", peer)
            if header.flags & Flag.LOST:
                self._on_workers_lost([peer], PeerLost(peer))
            else:
                self._remove_worker(peer)
        elif reply := self._replies.for_request.get(header.kind):
            self._unregistered.discard(peer)
            self._links[peer].release(peer)
            deltas = self._store.deltas
            if header.kind is Kind.HELLO and peer in self._needs_weights and deltas and peer in deltas.restored:
                reply = self._replies.after_step
            elif header.kind is Kind.REQUEST and self._holds_at_sync_points and self._may_reach_sync_point(header):
                reply = self._replies.before_sync_point
            self._replies.awaiting_reply[peer] = reply
        else:
            raise ProtocolError(f"the master got {header.kind.name} from peer {peer}")

    def _may_reach_sync_point(self, request: Header) -> bool:
        """Whether a sync point may follow the update for which a worker requests the weights.

        All workers of a synchronous step must get the same answer, or some would pause for a checkpoint while the next
        step waits for them. Samples do not count there, since all workers run out of batches at the end of an epoch.
        """
        samples, batches = request.samples, request.count
        if self.plan.is_synchronous:
            samples, batches = 0, self.job.topology.workers * self.plan.sync_every
        is_last = self.job.is_last_step(self._rounds + 1)
        return self._sync_points.is_due(self.samples_done + samples, self.batches_done + batches, is_last)

    def _on_update(self, peer: int, header: Header) -> None:
        self._pending[peer] = header
        if self.plan.is_synchronous and header.has_payload:
            self._store.decode_ahead(peer, self._links[peer].arena(peer))
        if self._sync_points.is_runaway(self.samples_done):
            self._fail(RUNAWAY_MESSAGE)

    def _mark_done(self, peer: int, header: Header) -> None:
        """Count the batches of an update that is applied, or refused for its own values or age."""
        if peer not in self._links:  # `_remove_worker` has counted them
            return
        if header.count:
            self._scheduler.mark_done(peer, BatchSpan(header.epoch, header.first, header.count))
        if header.flags & Flag.EXHAUSTED:
            self._scheduler.mark_exhausted(peer, header.epoch)
            self._orders.add(header.epoch, header.order_digest)

    # Steps.

    def _next_step(self) -> list[int]:
        """Choose the updates of the next step, and return their senders; empty if the step has to wait.

        An asynchronous step takes the oldest update. A synchronous step waits for all workers that have batches (in
        lockstep, for all workers), except for as many as there are backup workers.
        """
        plan = self.plan
        senders: list[int] = []
        if self._phase.is_stopping:  # these updates are dropped, so they wait for no others
            return sorted(self._pending)
        if plan.backup_workers:  # stale updates come first: they are rejected without waiting for others
            infos = [self._store.describe(peer, header) for peer, header in self._pending.items()]
            senders = [info.sender for info in infos if not self._store.is_fresh(info)]
        if not senders and not plan.is_synchronous:
            senders = [next(iter(self._pending))]
        elif not senders and not self._unregistered:
            absent = self._links.keys() - self._pending.keys()
            awaited = [peer for peer in absent if plan.is_lockstep or self._scheduler.outstanding(peer)]
            if len(awaited) <= plan.backup_workers:
                senders = sorted(self._pending)
        if not senders or len(senders) == len(self._pending):
            return senders
        # Updates that an aggregator has combined can only be applied together.
        arenas = {id(self._all_links[peer].arena(peer)) for peer in senders}
        others = (peer for peer in self._pending if peer not in senders)
        return senders + [peer for peer in others if id(self._all_links[peer].arena(peer)) in arenas]

    async def _take_step(self, senders: Sequence[int]) -> None:
        """Apply the pending updates of these workers, as far as they are admitted, and reply."""
        if self._phase.is_stopping:
            # The updates come too late for this run. Their batches stay assigned, so a resumed run trains them.
            headers = {peer: self._pending.pop(peer) for peer in senders}
            if self.plan.idles_at_sync_points:  # a custom loop takes its batches itself, and has moved on
                for peer, header in headers.items():
                    self._mark_done(peer, header)
            self._queue_replies({peer: self._replies.reply_for_rejected(header) for peer, header in headers.items()})
            return
        for peer in senders:
            self._mark_done(peer, self._pending[peer])
        updates = [self._as_update(peer, self._pending.pop(peer)) for peer in senders]
        lr_samples = self._lr_samples()
        admitted = self._admit(updates)
        await self._finish_step(admitted, self._apply(updates, admitted, lr_samples))

    def _as_update(self, peer: int, header: Header) -> ReceivedUpdate:
        link = self._all_links[peer]
        return ReceivedUpdate(self._store.describe(peer, header), header, link.arena(peer), link.sums(peer))

    def _admit(self, updates: Sequence[ReceivedUpdate]) -> list[ReceivedUpdate]:
        """Count the samples of all updates, and return those that are finite and fresh."""
        admitted = []
        for update in updates:
            self.samples_done += update.header.samples
            self.batches_done += update.header.count
            if self._update_filter.admit(update, self._store.is_fresh):
                admitted.append(update)
        if self._update_filter.failure:
            self._fail(self._update_filter.failure)
        return admitted

    def _apply(
        self, updates: Sequence[ReceivedUpdate], admitted: Sequence[ReceivedUpdate], lr_samples: int
    ) -> dict[int, Reply | None]:
        """Step the store with the admitted updates; returns the replies to the senders of all."""
        replies: dict[int, Reply | None] = {}
        if admitted:
            began = self.transport.trace.now()
            self._begin_step(lr_samples, admitted)
            receiving = updates if self.plan.is_lockstep else admitted
            receivers = [update.info.sender for update in receiving]
            buffer = self._store.apply(admitted, len(self._links), len(self._links.keys() & receivers))
            self._trace_step(admitted, began)
            replies = dict.fromkeys(receivers, self._replies.reply_for_applied(buffer, lr_samples))
        if len(replies) == len(updates):
            return replies
        rejected = self._replies.reply_for_rejected
        return {info.sender: replies.get(info.sender, rejected(header)) for info, header, _, _ in updates}

    async def _finish_step(self, applied: Sequence[ReceivedUpdate], replies: Mapping[int, Reply | None]) -> None:
        """Record a step. Its replies are sent before that, unless training may then change or stop."""
        at_sync_point = self._sync_points.is_due(self.samples_done, self.batches_done, self.finished)
        is_stepwise = self.controller.is_stepwise
        if not (at_sync_point or is_stepwise):
            self._reply_to_step(replies)
        self._store.finish_step()
        if at_sync_point and self._sync_points.may_be_last(self.finished):
            self._store.flush()
        if applied:
            self._step_recorder.record(applied, self._store.version - 1, self.samples_done)
        if is_stepwise:
            self._end_step(is_applied=bool(applied))
        if at_sync_point:
            await self._run_sync_point()
            self._begin_checkpoint_if_due()
            self._queue_replies(replies)
        elif is_stepwise:
            self._reply_to_step(replies)

    def _reply_to_step(self, replies: Mapping[int, Reply | None]) -> None:
        self._begin_checkpoint_if_due()
        if self.stops_at_once and not self._phase.is_collecting:
            self._phase.finish()
        self._queue_replies(replies)

    def _trace_step(self, applied: Sequence[ReceivedUpdate], began: Mark) -> None:
        trace = self.transport.trace
        if not trace.is_recording:
            trace.add("step", began)
            return
        samples = sum(update.info.samples for update in applied)
        staleness = max(update.info.delay for update in applied)
        trace.add("step", began, self._store.version, len(applied), samples, staleness)

    async def _run_sync_point(self) -> None:
        """Pass a sync point if one is due, perhaps left over from a checkpoint; training may stop there."""
        phase = self._phase
        if self.plan.idles_at_sync_points and (phase.is_collecting or phase.is_stopping or self._unregistered):
            return  # not all loops could take part in it
        if self._sync_points.is_due(self.samples_done, self.batches_done, self.finished):
            await self._gather_centre()
            can_preempt = self.checkpointer.is_enabled and self.job.config.replay.replay is None
            if await self.validation.run_sync_point(self, phase.has_signal if can_preempt else None) or self.finished:
                phase.finish()

    async def _gather_centre(self, for_checkpoint: bool = False) -> None:
        """In a `ShardedMaster`, collect the other servers' slices into `arena`, and `for_checkpoint` their state."""

    def _queue_replies(self, replies: Mapping[int, Reply | None]) -> None:
        """Accept the next messages of these workers, and reply to those that expect it."""
        for peer, reply in replies.items():
            if link := self._links.get(peer):
                link.release(peer)
                if reply:
                    self._replies.awaiting_reply[peer] = reply
        if replies:
            self._flush_replies()

    def _flush_replies(self) -> None:
        """Send the replies that need not wait longer; in a synchronous mode, none before all have registered."""
        if self._replies.awaiting_reply and not (self._unregistered and self.plan.is_synchronous):
            self._replies.flush(self._lr_samples(), self._pending)

    # Failures.

    def _fail(self, reason: str, kind: type[TrainingError] = TrainingError) -> None:
        """Stop training; every rank raises a TrainingError with this reason."""
        self.failure = kind(reason)
        self._phase.fail()

    def _check_timeouts(self, channels: Collection[Waitable]) -> None:
        """Evict workers that hang, together with all others behind the same aggregator."""
        blocked = self._blocked_workers()
        awaited = [peer for peer, link in self._links.items() if link.channel in channels and peer not in blocked]
        for link in dict.fromkeys(self._links[peer] for peer in self._failure_detector.find_silent(awaited)):
            self._failure_detector.evict(list(dict.fromkeys([link.channel.peer, *link.workers])))

    def _blocked_workers(self) -> set[int]:
        """The workers that cannot go on by themselves, so that their silence is no fault."""
        return self._replies.awaiting_reply.keys() | self._pending.keys() | self._phase.paused

    def _on_workers_lost(self, workers: Sequence[int], lost: PeerLost) -> None:
        was_finished = self.finished
        for peer in workers:
            self._remove_worker(peer)
        self._survivors -= len(workers)
        reason = self._failure_detector.record_lost(workers, lost, self._survivors, self.samples_done)
        if reason and not was_finished:
            self._fail(reason, RanksLost)

    def _remove_worker(self, peer: int) -> None:
        """Remove a worker that is done or lost; its unfinished batches are assigned to others."""
        if peer in self._pending and not self._phase.is_stopping:  # its last update will still be applied
            self._mark_done(peer, self._pending[peer])
        self._links.pop(peer).remove_worker(peer)
        self._channels = list(dict.fromkeys(link.channel for link in self._links.values()))
        self._unregistered.discard(peer)
        self._deferred.pop(peer, None)
        self._replies.remove_worker(peer)
        self._phase.remove_worker(peer)
        self._scheduler.remove_worker(peer)

    # Checkpoints.

    @property
    def _is_training_over(self) -> bool:
        return self._phase.is_stopping or self.finished or self.stops_at_once

    def _begin_checkpoint_if_due(self) -> None:
        """If a checkpoint is due, have the replies ask all workers for their states."""
        phase = self._phase
        # A replay pauses wherever the recorded run has saved, even if it saves nothing itself.
        may_pause = self.checkpointer.is_enabled or self.job.config.replay.replay
        if may_pause and phase.may_save and not phase.is_collecting:
            is_due = self.is_checkpoint_due(self._is_training_over, phase.has_signal())
            if self._message_order.decide_checkpoint(is_due):
                phase.begin_checkpoint()

    async def _complete_checkpoint(self) -> None:
        """Save the checkpoint, now that all workers have paused."""
        phase = self._phase
        checkpointer = self.checkpointer
        if phase.may_save and checkpointer.can_save:
            over = self._is_training_over
            preempting = phase.checkpoint_preempts and not over
            await checkpointer.begin(self.samples_done, self._store.version, over, preempting)
            await checkpointer.collect([(self._numbers[peer], self._state_channels[peer]) for peer in self._links])
            with self.transport.trace.span("saving"):
                await self._gather_centre(for_checkpoint=True)
                checkpointer.commit(self.state_dict, preempting)
            if preempting:
                await self.preempt()
                phase.preempt()
            elif self.stops_at_once:
                phase.finish()
        else:
            for peer in self._links:  # or the worker would be stuck sending its state
                await self._state_channels[peer].discard()
            checkpointer.on_discarded()
        phase.end_checkpoint()

    def state_dict(self) -> Tree:
        return {
            **super().state_dict(),
            "stepper": self._store.state_dict(self._numbers),
            "dealer": self._scheduler.state_dict(),
            "owed": [self._numbers[peer] for peer in self._replies.pending_weights],
        }

    def _load_pattern_state(self, restored: RestoredCheckpoint) -> bool:
        state = restored.master
        # A worker goes on with its batches if its state was saved and the number of workers is unchanged. All other
        # batches are assigned anew.
        peers: dict[int, int] = {}
        if state.workers == len(self._numbers):
            peers = {number: peer for peer, number in self._numbers.items() if restored.has_worker(number)}
        self._needs_weights = {peers[number] for number in state.awaiting_weights if number in peers}
        self.controller.control.configure(self._store.state)  # its settings decide which state an optimizer has
        self._store.load_state_dict(state.store, peers)
        # Only what the workers need is kept, since the rest may now be copied once more, into shared memory.
        state.store = None
        state.weights.clear()
        state.algorithm = split_replicated(state.algorithm, self.job.algorithm.alike)[1]
        epoch_restarts = self._scheduler.load_state_dict(state.scheduler, peers, self._sync_points.epochs_closed)
        if epoch_restarts:
            self.samples_done = self._scheduler.epoch * self._epoch_samples
        return not epoch_restarts

    async def _resume(self, restored: RestoredCheckpoint) -> None:
        """Send the workers their saved states, and catch up on what was left open when the checkpoint was saved."""
        state = restored.master
        # Replies are differences to each worker's weights, and the checkpoint has these weights.
        has_deltas = self._store.deltas is not None and state.has_deltas and state.workers == len(self._numbers)
        spans = self._scheduler.assigned  # the batches that each worker still has to compute
        for peer, number in self._numbers.items():
            has_own = restored.has_worker(number)
            preamble = {
                "own": has_own,
                "ranges": [[span.epoch, span.first, span.count] for span in spans[peer]],
                "alike": state.algorithm,  # the master has kept only what all ranks share
                "delta": has_deltas and has_own,
                "local": {} if has_own else restored.read_inherited_state(),
            }
            await self._state_channels[peer].send_tree(preamble)
            if has_own:
                await self._state_channels[peer].send_tree(restored.read_worker(number).tree)
        del preamble  # whose tensors are to be freed with those of the checkpoint
        await self.validation.resume(state.deferred_validation)
        restored.drop_tensors()
        await self._run_sync_point()
