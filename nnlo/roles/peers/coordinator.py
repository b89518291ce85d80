"""Rank 0 when workers exchange among themselves: it follows their rounds from the reports of the first worker.

The workers wait for the coordinator's decision only at a sync point, such as the end of an epoch, for a checkpoint, or
if a callback acts on each step.
"""

from __future__ import annotations

import json
from contextlib import nullcontext, suppress
from typing import Any

from torch import Tensor

from nnlo.algos import UpdateInfo
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.store import worker_file
from nnlo.comm import tags
from nnlo.comm.base import Channel, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.errors import PeerLost, ProtocolError, RanksLost, TrainingError
from nnlo.logs import announce
from nnlo.roles.common_weights import CommonStepper
from nnlo.roles.compute.stats import SIGNALLED, RoundStats
from nnlo.roles.context import RankContext
from nnlo.roles.control import ControlSender
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.coordinator.base import Coordinator, Observers
from nnlo.roles.optimizer_state import OptimizerStateReceiver, has_replicated_optimizer
from nnlo.roles.peers.partition import Spans, split_evenly
from nnlo.roles.peers.recovery import Membership, NewGroup, Position, ReplicaState
from nnlo.roles.peers.shares import SharePolicy
from nnlo.roles.peers.state import MODEL_PARTS, FullReport, has_average_on_worker
from nnlo.roles.peers.step_settings import steps_by_optimizer
from nnlo.roles.peers.window import Round, has_windows, read_rounds
from nnlo.roles.sync_points import RUNAWAY_MESSAGE
from nnlo.runtime.memory import release_freed_memory
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import HEADER_BYTES, Arena
from nnlo.training.plan.job_plan import JobPlan


class PeerCoordinator(Coordinator):
    """Rank 0 of a collective. It counts steps and runs callbacks as the first worker reports the rounds.

    That worker reports each window of rounds, and at each sync point it sends a full report, by which rank 0 has the
    weights. The last round of a window is counted once all workers are known to have completed it: with the next
    report, or at once if they wait for a decision.
    """

    finished = False

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, observers: Observers) -> None:
        self._workers = list(transport.peers[1:])  # those of the current rounds, some of them perhaps lost
        self._context = context
        self._common_weights = context.common_weights
        self._pools = context.train_data.epoch_batches
        self._open_reports(transport, job)
        self._base_lr = self._learning_rate = job.base_rate(context.layout, context.optimized)
        super().__init__(transport, job, context, observers)
        self._callbacks = observers.callbacks
        self._optimizer_state = OptimizerStateReceiver(transport, self._failure_detector)
        if stepper := context.common_stepper:
            self.controller.idle.find_stepper = lambda: stepper.optimizer
        elif has_replicated_optimizer(job, context):
            self.controller.idle.fetch_state = self._optimizer_state.read

        # With `rounds`, a skipped step is repeated, and a scheduler of that length would run out if it counted both.
        self._schedules_skipped_steps = steps_by_optimizer(job, context.plan) and job.rounds is None
        self.controller.keeps_average &= not has_average_on_worker(job, transport)
        self._setting_requests: list[Channel] = []
        may_run_ahead = self._schedules_skipped_steps and not observers.callbacks.may_read_step_rates
        if self.controller.has_step_schedule and may_run_ahead and has_windows(job, transport):
            self.controller.runs_ahead = True
            self._setting_requests.append(transport.channel(self._workers[0], tags.STEP_SETTINGS, HEADER_BYTES))
            self._setting_requests[0].post_recv()

        self._membership = Membership(transport, self._workers, self._failure_detector)
        self._report_requests = transport.channel(self._workers[0], tags.FULL_REPORT_REQUESTS, HEADER_BYTES)
        self._has_requested_report = False
        self._control_sender = ControlSender(transport)
        self._rounds = 0
        self._steps = 0
        self._held_round: Round | None = None
        self._algorithm_report: dict[str, Any] = {}
        self._expects_rounds = True  # until training has finished, is stopped or preempted, or has failed
        ranks = job.config.ranks
        self._share_policy = SharePolicy(ranks.first_shares(len(self._workers)), ranks.has_automatic_shares)
        self._restore()

    def _open_reports(self, transport: Transport, job: JobPlan) -> None:
        def open_channel(nbytes: int) -> Tensor:
            self._reports = transport.channel(self._workers[0], tags.REPORTS, nbytes)
            return self._reports.incoming

        self._full_report = FullReport(job, self._context, transport, len(transport.peers) - 1, open_channel)
        self._expects_reports = True

    @property
    def arena(self) -> Arena:
        return self._full_report.arena

    def _scheduled_rate(self) -> float:
        return self._learning_rate

    def _lr_samples(self) -> int:
        return self.job.schedule_clock(self.samples_done, self._steps, self._epoch_samples)

    def algorithm_report(self) -> dict[str, Any]:
        return self._algorithm_report

    def _model_parts(self) -> dict[str, Tensor]:
        """The latest weights and buffers that rank 0 has."""
        return {name: getattr(self.arena, name) for name in MODEL_PARTS}

    # The event loop.

    async def _serve(self) -> None:
        membership = self._membership
        await self.transport.split(None)  # the workers form a group of their own
        if self._restored:
            await self.validation.resume(self._restored.master.deferred_validation)
        start = {**self._model_parts(), "control": vars(self.controller.control)}
        if self._common_weights:
            del start["vector"]
        if not self.controller.keeps_average and self.validation.model.average is not None:
            start["average"] = self.validation.model.average
        with suppress(PeerLost):
            await membership.channels[self._workers[0]].send_tree(start)
        if self._restored:
            await self.send_states(self._restored, self.job.data.is_full_batch)
            release_freed_memory(self.arena.vector.nbytes)
        self._reports.post_recv()
        while membership.present:
            await self._wait()
            self._answer_setting_request()
            await self._receive_report()
            for peer in membership.running:
                if membership.channels[peer].listen().ready:
                    await self._receive_status(peer)
            if membership.stopped and not membership.running:
                await self._regroup()

    async def _wait(self) -> None:
        """Wait for a message or the end of a validation. Raises TrainingError if workers are silent for too long."""
        began = self.transport.trace.now()
        reports = [self._reports] if self._expects_reports else []
        statuses = [self._membership.channels[peer].listen() for peer in self._membership.running]
        sources = [*reports, *statuses, *self.validation.sources(), *self._heartbeats.channels]
        common = self._context.common_stepper or CommonStepper()
        common.run_ahead = self.controller.run_ahead
        try:
            ready = await self.transport.wait([*sources, *self._setting_requests], self._failure_detector.deadline())
        finally:
            common.run_ahead = None
        self.transport.trace.add("idle", began)
        if not ready:
            raise self._failure_detector.timeout_error(self._membership.running)
        self._heartbeats.receive()
        self.validation.collect()

    def _answer_setting_request(self) -> None:
        """Send the first worker the settings of its next step, if it has asked for them; see `StepSettings`."""
        if not (self._setting_requests and self._setting_requests[0].ready):
            return
        channel = self._setting_requests[0]
        try:
            request = channel.recv_header()
        except PeerLost:  # `_receive_status` deals with that
            self._setting_requests.clear()
            return
        channel.post_recv()
        self._control_sender.send(channel.peer, self.controller.run_ahead(bool(request.count), request.samples))

    async def _receive_report(self) -> None:
        """Process the first worker's report or full report, if one has arrived."""
        if not (self._expects_reports and self._reports.ready):
            return
        try:
            header = self._reports.recv_header()
        except PeerLost:  # `_receive_status` deals with that
            self._expects_reports = False
            return
        if header.kind not in (Kind.REPORT, Kind.STEP_REPORT, Kind.FULL_REPORT):
            raise ProtocolError(f"peer 0 got {header.kind.name} from peer {self._reports.peer}")
        window = read_rounds(self.arena.sums, header.count, len(self._workers), len(self.job.sum_names))
        self._commit_held_round()
        if header.kind is Kind.REPORT:
            self._held_round = window.pop()
        else:
            self._optimizer_state.begin_wait(self._reports)
        for each in window:
            self._record_round(each.stats, each.flags)
            if self._update_filter.failure:  # of which the workers have learnt only at the end of the window
                break
        if header.kind is Kind.FULL_REPORT:
            is_signalled = any(worker.report_reason == SIGNALLED for each in window[-1:] for worker in each.stats)
            await self._on_full_report(header, is_signalled)
        elif header.kind is Kind.STEP_REPORT:
            self._on_step_report()
        elif self._needs_weights and not self._has_requested_report:
            self._report_requests.send_header(Header(Kind.FULL_REPORT_REQUEST))
            self._has_requested_report = True
        self._expects_reports = self._expects_rounds
        if self._expects_reports:
            self._reports.post_recv()

    async def _receive_status(self, peer: int) -> bool:
        """As `Membership.receive_status`, or find that the worker is lost."""
        if peer not in self._membership.running:
            return True
        try:
            return await self._membership.receive_status(peer)
        except PeerLost as lost:
            self._on_worker_lost(peer, lost)
            return True

    # Rounds.

    def _commit_held_round(self) -> None:
        if held := self._held_round:
            self._held_round = None
            self._record_round(held.stats, held.flags)

    def _record_round(self, stats: list[RoundStats], flags: int) -> None:
        by_peer = dict(zip(self._workers, stats, strict=True))
        lr_samples = self._lr_samples()
        if self.job.config.ranks.batch_shares:
            self._record_shares(stats)
        self._rounds += 1
        self.samples_done += sum(worker.samples + worker.non_finite + worker.unread for worker in stats)
        self.batches_done += sum(worker.batches for worker in stats)

        for peer, worker in by_peer.items():
            if worker.non_finite:
                self._update_filter.record_non_finite(peer, worker.non_finite)
        for peer, worker in by_peer.items():
            if worker.unread:
                self.recorder.record_skipped(peer, worker.unread)
        samples = {peer: worker.samples for peer, worker in by_peer.items() if worker.samples}
        dropped = bool(flags & Flag.NON_FINITE)
        if dropped:
            counts = not any(worker.non_finite for worker in stats)
            self._update_filter.record_non_finite_sum(samples, counts, is_one_batch=self.job.splits_batches)
        if samples:
            for peer, worker in by_peer.items():
                self.recorder.record_received(peer, worker.bytes_up)
                self.recorder.record_sent(peer, worker.bytes_down)
        if samples and not dropped:
            self.controller.check_step()
            self._learning_rate = self._base_lr * self.controller.begin_step(lr_samples)
            self._update_filter.record_finite()
            updates = [self._as_update(peer, by_peer[peer]) for peer in samples]
            self._step_recorder.record(updates, self._steps, self.samples_done)
            self._steps += 1
            trace = self.transport.trace
            trace.add("step", trace.now(), self._steps, len(updates), sum(samples.values()))
            if self.controller.keeps_average and (decay := self.job.config.ema) is not None:
                self._update_average(decay)
        has_computed = any(worker.samples or worker.non_finite for worker in stats)
        self.controller.end_step(has_computed if self._schedules_skipped_steps else bool(samples and not dropped))

        ends_by_samples = self.job.cycles_data  # one such round may be longer than the run
        if not ends_by_samples and self._sync_points.is_runaway(self.samples_done):
            self.failure = TrainingError(RUNAWAY_MESSAGE)
        elif self._update_filter.failure:
            self.failure = TrainingError(self._update_filter.failure)

    def _record_shares(self, stats: list[RoundStats]) -> None:
        """Put the shares of a round into the history and the log, if they are new."""
        self._share_policy.observe(stats)
        shares = list(self._share_policy.in_effect)
        entries = self._history.setdefault("batch_shares", [])
        if not entries or entries[-1]["shares"] != shares:
            entries.append({"samples": self.samples_done, "shares": shares})
            text = ",".join(map(str, shares)) if len(set(shares)) > 1 else "equal"
            announce(f"batch shares after {self.samples_done:,} samples: {text}", self.job.config.verbose)

    def _as_update(self, peer: int, stats: RoundStats) -> ReceivedUpdate:
        header = Header(Kind.UPDATE, samples=stats.samples, count=stats.batches, busy_us=round(1e6 * stats.busy))
        return ReceivedUpdate(UpdateInfo(peer, self._steps, 0, stats.samples), header, self.arena, stats.sums)

    @property
    def _needs_weights(self) -> bool:
        """Whether training has to stop or to save a checkpoint before the next sync point."""
        return bool(self.failure or self.stops_at_once or self.checkpointer.is_due(False, bool(self._signals.caught)))

    def _on_step_report(self) -> None:
        """Tell the workers what the callbacks have changed, unless a decision needs the weights."""
        self._keep_optimizer_state(is_sync_point=False, stop_requested=False)
        if self._needs_weights:
            self._reports.send_header(Header(Kind.FULL_REPORT_REQUEST))
        else:
            flags = self._control_sender.send(self._reports.peer, self.controller.control)
            self._reports.send_header(Header(Kind.CONTINUE, flags))

    async def _on_full_report(self, header: Header, worker_signalled: bool) -> None:
        """Pass a sync point if one is due, then tell the workers how to go on."""
        self._has_requested_report = False
        if header.flags & Flag.AVERAGE:
            self.validation.model.average = self._full_report.average
        text = self.arena.storage[self._full_report.text_start : header.nbytes]
        self._algorithm_report = json.loads(text.numpy().tobytes())
        finished = bool(header.flags & Flag.FINISHED)
        is_sync_point = self._sync_points.is_due(self.samples_done, self.batches_done, finished)
        stop_requested = await self._run_sync_point(finished)
        signalled = worker_signalled or self._signals.caught is not None
        save, preempting = self._plan_continuation(stop_requested, signalled)
        self._keep_optimizer_state(is_sync_point, stop_requested)
        kind = Kind.STOP if stop_requested or preempting else Kind.CONTINUE
        flags = self._control_sender.send(self._reports.peer, self.controller.control)
        if save:
            flags |= Flag.SAVE
        self._reports.send_header(Header(kind, flags))
        if save:
            with self._common_weights.hold() if self._common_weights else nullcontext():
                await self._save_checkpoint(preempting)
        if preempting:
            await self.preempt()

    def _plan_continuation(self, stop_requested: bool, signalled: bool) -> tuple[bool, bool]:
        """Settle whether more rounds follow; returns whether to save a checkpoint, and whether it preempts the run."""
        training_over = stop_requested or self.finished
        save = self.failure is None and self.is_checkpoint_due(training_over, signalled)
        preempting = save and signalled and not training_over and self.checkpointer.can_save
        self._expects_rounds = not (training_over or preempting)
        return save, preempting

    def _keep_optimizer_state(self, is_sync_point: bool, stop_requested: bool) -> None:
        """Before the first worker goes on, fetch its optimizer's state if hooks that are yet to run may read it."""
        is_over = not self._expects_rounds
        has_epoch_hooks_left = self.validation.is_running or stop_requested  # a stop may close a partial epoch
        is_needed = (has_epoch_hooks_left and self._callbacks.may_save_epochs) or (
            is_over and self._callbacks.may_save_result
        )
        if is_needed and (is_sync_point or is_over):
            self.controller.idle.fetch_state()
        self._optimizer_state.end_wait(keeps_state=is_needed)

    async def _run_sync_point(self, finished: bool) -> bool:
        """Pass a sync point if one is due, with the weights in the arena; returns whether training stops here."""
        self.finished = finished
        if self.failure:
            return True
        if not self._sync_points.is_due(self.samples_done, self.batches_done, finished):
            return self.stops_at_once
        common = self._common_weights if self.validation.validates_centre else None
        with common.preserve() if common else nullcontext():
            return await self.validation.run_sync_point(self) or self.stops_at_once

    # Checkpoints.

    async def _save_checkpoint(self, preempting: bool) -> None:
        """Receive the workers' states and save them with the full report, unless a worker is lost."""
        channels = self._membership.channels
        sending = [peer for peer in self._workers if not await self._receive_status(peer)]
        if sending != self._workers or not self.checkpointer.can_save:
            for peer in sending:
                await channels[peer].discard()
            self.checkpointer.on_discarded()
            return
        training_over = not (self._expects_rounds or preempting)
        await self.checkpointer.begin(self.samples_done, self._steps, training_over, preempting)
        numbered = [(number, channels[peer]) for number, peer in enumerate(self._workers, 1)]
        if await self.checkpointer.collect(numbered, require_all=True):
            self.checkpointer.commit(self.state_dict, preempting)

    def state_dict(self) -> Tree:
        return {**super().state_dict(), **self._model_parts(), "workers": len(self._workers), "steps": self._steps}

    def _load_pattern_state(self, restored: RestoredCheckpoint) -> bool:
        """Restore the weights and the steps; returns False if the current epoch has to start over.

        It does if the workers have data of their own, which they do not cycle through, and their number has changed.
        """
        state = restored.master
        for number in range(1, state.workers + 1):
            if not restored.has_worker(number):
                raise KeyError(worker_file(number))
        for name, memory in self._model_parts().items():
            memory.copy_(state.weights[name])
        self._steps = state.peer_steps
        resized = state.workers != len(self._workers)
        if resized and len(self._pools) > 1 and not self.job.cycles_data:
            self.samples_done -= self.samples_done % self._epoch_samples
            return False
        return True

    async def send_states(self, restored: RestoredCheckpoint, is_full_batch: bool) -> None:
        """Resume the workers from a checkpoint, which another number of workers may have saved.

        Each worker is sent its saved state. A worker without a saved state gets what is replicated on all workers, and
        the extra state of the first. With `is_full_batch`, a step is a whole epoch. It is divided anew, as
        `micro_batch` may have changed.
        """
        restored.drop_master_tensors()
        first = restored.read_worker(1)
        saved_workers = restored.master.workers
        is_resized = saved_workers != len(self._workers)
        ranges = [first.spans, *(restored.read_worker(number).spans for number in range(2, saved_workers + 1))]
        if is_full_batch or (self.job.cycles_data and is_resized):  # each begins its new shard, within the run's epoch
            assigned: list[Spans] = []
        elif not is_resized:
            assigned = ranges
        elif len(self._pools) > 1:  # each worker has its own pool, so the epoch starts over
            assigned = [[[first.epoch, 0, batches]] if batches else [] for batches in self._pools]
        else:  # for split batches, `SplitPartition` joins these shares again
            assigned = split_evenly(sorted(span for spans in ranges for span in spans), len(self._workers))
        spans = assigned if any(assigned) else None  # a whole epoch, as when the saved run ended just before it
        replicated = {**first.replicated, "clock": self.samples_done}
        if first.has_own_weights and is_resized:  # each had weights of its own: all start from the mean
            saved_workers = 0
        # The first worker comes last: in this process, it would begin to train while the saved state is still held.
        for number, peer in reversed(list(enumerate(self._workers, 1))):
            channel = self._membership.channels[peer]
            has_own = number <= saved_workers
            preamble = {"own": has_own, "alike": replicated, "epoch": first.epoch, "spans": spans}
            await channel.send_tree(preamble | {"local": {} if has_own else first.inherited})
            if has_own and number == 1:
                await channel.send_tree({**first.tree, "alike": None})
            elif has_own:
                await channel.send_tree(restored.read_worker(number).tree)
        restored.drop_tensors()

    # After a worker is lost (see `recovery`).

    def _on_worker_lost(self, peer: int, lost: PeerLost) -> None:
        """Remove a worker. Unless training is over anyway, the loss is recorded and may end the job."""
        self._membership.remove(peer)
        if not self._expects_rounds:
            return
        remaining = len(self._membership.present)
        reason = self._failure_detector.record_lost([peer], lost, remaining, self.samples_done)
        if reason or not remaining:
            self.failure = RanksLost(reason or "every worker is lost")
            self._expects_rounds = False

    async def _regroup(self) -> None:
        """Once all workers have stopped after a loss, have them continue from where the furthest of them is."""
        stopped = self._membership.stopped
        while self._expects_rounds:
            furthest = max(stopped.values(), key=lambda position: position.rounds)
            reported = (position.reported for position in stopped.values())  # reports may still be on their way
            awaited = max(furthest.rounds - 1, *reported)
            while self._expects_reports and not self._has_round(awaited):
                if not await self.transport.wait([self._reports], self._failure_detector.deadline()):
                    self._failure_detector.evict([self._reports.peer])
                await self._receive_report()
            try:
                state = await self._fetch_state(furthest.rounds)
                await self._fast_forward(furthest, state)
                break
            except PeerLost as lost:
                self._on_worker_lost(lost.peer, lost)
        if not self._expects_rounds:
            await self._membership.announce(None)
            return
        peers = list(self._membership.present)
        assigned = None if len(self._pools) > 1 else split_evenly(furthest.left, len(peers))
        control = vars(self.controller.control)
        self._share_policy.keep_workers([self._workers.index(peer) for peer in peers])
        shares = list(self._share_policy.shares)
        await self._membership.announce(NewGroup(peers, self._rounds, furthest.epoch, assigned, state, control, shares))

        self._workers = peers
        self._has_requested_report = False
        if peers[0] != self._reports.peer:  # the first worker is lost, so another one reports
            before = self.arena
            self._open_reports(self.transport, self.job)
            self.arena.copy_body(before)
            self._reports.post_recv()
            self._report_requests = self.transport.channel(peers[0], tags.FULL_REPORT_REQUESTS, HEADER_BYTES)

    def _has_round(self, rounds: int) -> bool:
        """Whether at least `rounds` rounds have been reported."""
        return self._rounds + (self._held_round is not None) >= rounds

    async def _fetch_state(self, rounds: int) -> ReplicaState | None:
        """Fetch the state of a worker that has completed `rounds`; None if nobody needs it. Raises PeerLost."""
        if rounds < self._rounds:  # no worker has its initial weights yet
            return {**self._model_parts(), "alike": None}
        stopped = self._membership.stopped
        furthest = [peer for peer, position in stopped.items() if position.rounds == rounds]
        if self._has_round(rounds) and len(furthest) == len(stopped):
            return None
        return await self._membership.fetch_state(furthest[0])

    async def _fast_forward(self, position: Position, state: ReplicaState | None) -> None:
        """Catch up with the worker that has completed the most rounds.

        If the first worker was lost before it could report the last of them, that is taken from `state`. A round that
        is held back is dropped if no remaining worker has completed it.
        """
        if self._rounds < position.rounds:
            self._commit_held_round()
        self._held_round = None
        if self._rounds >= position.rounds or state is None:
            return
        for name, memory in self._model_parts().items():
            memory.copy_(state[name])
        self._record_round([RoundStats.from_row(row) for row in state["rows"]], state["flags"])
        counters = state["alike"]
        self._rounds = position.rounds
        self.samples_done = counters["clock"]
        self.batches_done = counters["batches"]
        self._algorithm_report = state["summary"]
        finished = position.epoch == self.job.epochs or self.job.is_last_step(counters["version"])
        stop_requested = await self._run_sync_point(finished)
        self._expects_rounds = not (stop_requested or finished)
