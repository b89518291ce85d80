"""The rounds of workers that exchange among themselves: each computes an update, then all updates are combined.

All workers take part in every round, even without a batch. They exchange statistics of what each has done, so they
agree on the sync points at which rank 0 validates, saves checkpoints and decides whether to go on. The first worker
reports to rank 0, once for a `window` of rounds. If a worker is lost, the others continue from the last round that any
of them has completed. In gossip, the nodes do all this without waiting for each other; see `node_mail`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor

from nnlo.algos import InitContext
from nnlo.comm import tags
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.messages import Flag, Kind
from nnlo.comm.torch_group import count_group_ranks
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import PeerLost
from nnlo.model.global_batch.terms.shares import ANY_DIGEST
from nnlo.model.sync_norm.layers import list_norms, without_process_group
from nnlo.roles.attributes import AttributeFollower
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.reducers import PeerTraffic, barrier, broadcast_in_pieces, share_tree, wait_for
from nnlo.roles.compute.stats import NO_FULL_REPORT, REQUESTED, SIGNALLED, RoundStats
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control, ControlReceiver
from nnlo.roles.optimizer_state import OptimizerStateSender
from nnlo.roles.packed_state import pack_state
from nnlo.roles.peers.partition import SplitPartition, StaticPartition
from nnlo.roles.peers.recovery import NewGroup, Position, ReplicaState, await_new_group
from nnlo.roles.peers.reporting import Decision, StatsReporter, broadcast_decision
from nnlo.roles.peers.shares import SharePolicy
from nnlo.roles.peers.state import MODEL_PARTS, LocalModel, RoundState
from nnlo.roles.peers.step_settings import StepSettings
from nnlo.roles.peers.window import Round, WindowPacer, has_windows
from nnlo.roles.plan import StepKind
from nnlo.roles.sync_points import schedule_sync_points
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.serialize import load_algorithm_state
from nnlo.tensors.flat import Arena
from nnlo.training.kind import Groups
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.collective import ValidationHelper
from nnlo.validation.sharing import list_helpers


class PeerWorker(ABC):
    """The training loop that the collective and gossip patterns share.

    `transport` is the group of rank 0 and the workers, and `workers` that of the workers alone.
    """

    def __init__(self, transport: Transport, workers: CollectiveTransport, job: JobPlan, context: RankContext) -> None:
        self.transport = transport
        self._workers = workers
        self._job = job
        self._context = context
        self._plan = context.plan
        self._epoch_samples = context.train_data.samples
        self.model = LocalModel(transport, job, context, self._init_context())
        self._engine = self.model.engine
        self._is_on_device = not self.model.x.is_cpu
        sync_points = schedule_sync_points(job, self._epoch_samples)
        self.progress = RoundState(sync_points)
        self._cut = None if job.has_teams else context.train_data.cut  # in a team, the engine cuts the batches
        self._lone_norms = list_norms(context.module, includes_plain=False) if job.whole_reason else []
        ranks = job.config.ranks
        self.share_policy = SharePolicy(ranks.first_shares(workers.size), ranks.has_automatic_shares)
        partition = SplitPartition if self._cut else StaticPartition
        self._partition = partition(
            context.train_data.epoch_batches, workers.rank, workers.size, context.train_data.locator.count_batches
        )
        self._begin_group()
        self._blobs = BlobChannel(transport, transport.peers[tags.MASTER])
        self._reporter: StatsReporter | None = None
        self._optimizer_state = OptimizerStateSender(transport, job, context, self.model.state)
        self._control = Control()
        self._attributes = AttributeFollower(job, context)
        self._control_receiver = ControlReceiver(transport)
        self._step_settings = StepSettings(transport, context, self._control_receiver)
        self._exchange_began = transport.trace.now()
        self._window: list[Round] = []
        self._pacer = WindowPacer(job, transport)
        self._idle_wait = context.idle_wait
        if transport.id in list_helpers(transport, job, context):
            spare = None if context.plan.step is StepKind.MANUAL else self.model.gradient  # which may outlast a round
            self._idle_wait = ValidationHelper(transport, job, context, self._engine.flat, spare, self._attributes).wait
        self._engine.pass_settings_to(self._follow_loop)

    def _init_context(self) -> InitContext:
        """This worker's place among the current workers."""
        return self._job.init_context(
            self._workers.rank + 1, self._workers.size, self._context.layout, self._context.optimized
        )

    def _begin_group(self) -> None:
        """Begin to train with the present `_workers`; the state of reductions and codecs is reset."""
        self._reducer = self._make_traffic()
        self._partition.resize(self._workers.rank, self._workers.size)

    def _open_reporter(self) -> None:
        if self._workers.rank == 0 and self._reporter is None:
            self._reporter = StatsReporter(self.transport, self.model.full_report)

    @property
    def _finished(self) -> bool:
        return self.progress.epoch == self._job.epochs or self._job.is_last_step(self.progress.version)

    async def run(self) -> None:
        """Train until the run ends. If a worker is lost, go on with those that are left.

        Raises:
            PeerLost: If rank 0 is lost.
        """
        began = self.transport.trace.now()
        self._open_reporter()
        needs_recovery = False
        try:
            await self._receive_initial_weights()
        except PeerLost as lost:
            if lost.peer not in self._workers.peers:
                raise
            needs_recovery = True
        if self._context.resuming:
            await self._receive_saved_state()
            await self._let_coordinator_finish()
        else:
            self._assign_batches(0)
        self.transport.trace.add("setup", began)
        while True:
            try:
                if not needs_recovery or await self._recover():
                    await self._train()
                break
            except PeerLost as lost:
                if lost.peer not in self._workers.peers:
                    raise
                needs_recovery = True
        await self._close()

    async def _close(self) -> None:
        self._reducer.close()
        await self._blobs.send(b"", Kind.BYE)
        await self._engine.close()

    async def _receive_initial_weights(self) -> None:
        """Start from the weights and the settings of rank 0, which the first worker broadcasts."""
        model = self.model
        arena = model.host_arena
        # One byte behind the weights says whether settings follow.
        sums = len(arena.sums)
        message = arena.storage[Arena.sums_end(sums) : Arena.nbytes(arena.layout, sums) + 1]
        average = None
        if self._workers.rank == 0:
            parts = await self._blobs.receive_tree("rank 0")
            self._control = Control(**parts.pop("control"))
            average = parts.pop("average", None)
            message[-1] = bool(self._control.number)
            for name, values in parts.items():
                getattr(arena, name).copy_(values)
        await broadcast_in_pieces(self._workers, message, root=0)
        model.staging.upload(model.arena.body, arena.body)
        if message[-1]:
            self._adopt_control(await self._control_receiver.broadcast(self._workers, self._control))
        if average is not None:  # only now, since the average may use the memory of the message's last byte
            model.begin_average(average)
        if self._context.torch_group:  # a step that blocks in torch.distributed would keep the broadcast from leaving
            await barrier(self._workers)
        model.start()
        self.progress.rounds = 0

    def _adopt_control(self, control: Control) -> None:
        self._control = control
        self._attributes.adopt(control.attributes)
        control.configure(self.model.state)

    def _follow_loop(self, groups: Groups) -> None:
        """Take over the settings that a custom loop has given its optimizer."""
        if groups is not self._control.groups:
            self._adopt_control(self._control.with_loop_settings(self._job, groups))
            self._set_lr_factor(self._control.lr_ratio)

    async def _train(self) -> None:
        """Run all remaining rounds, unless rank 0 says stop."""
        keep_training = True
        self._pacer.begin()
        while keep_training and not self._finished:
            epoch = self.progress.epoch
            self._assign_batches(epoch + 1)
            while keep_training and self.progress.epoch == epoch:
                await self.train_step()
                keep_training = await self._report_round()

    # Batches: the worker's share of each epoch, unless it cycles through its data or a custom loop fetches them.

    def _assign_batches(self, epoch: int) -> None:
        """Add this worker's batches of an epoch to those that are read ahead, unless they are there already."""
        first, stop = self._partition.own_share(epoch)
        assigned = any(span.epoch == epoch for span in self._engine.prefetcher.spans)
        if stop > first and epoch < self._job.epochs and not assigned:
            self._engine.assign(BatchSpan(epoch, first, stop - first))

    @property
    def _has_batches(self) -> bool:
        """Whether this worker has a batch for the next round, as far as it knows."""
        spans = self._engine.prefetcher.spans
        return bool(spans) and spans[0].epoch == self.progress.epoch

    def _remaining_spans(self) -> list[BatchSpan]:
        """The batches assigned to this worker that it has not computed yet, for a checkpoint."""
        return [span for span in self._engine.prefetcher.spans if span.epoch == self.progress.epoch]

    # One round.

    def _begin_round(self) -> None:
        self.progress.in_round = True
        if not self._step_settings.are_due:
            self._follow_schedule()

    def _locate_schedule(self) -> int:
        """The position of the learning-rate schedule, in samples."""
        return self._job.schedule_clock(self.progress.samples_done, self.progress.version, self._epoch_samples)

    def _follow_schedule(self) -> None:
        control = self._control
        factor = control.factor_at(self._job, self._locate_schedule(), self._epoch_samples)
        self._set_lr_factor(factor * control.lr_ratio)

    async def _compute_alone(self) -> ComputeResult:
        """Compute whole batches, in which a `SyncBatchNorm` must not wait for the workers of torch's process group."""
        with ExitStack() as contexts:
            for layer in self._lone_norms:
                contexts.enter_context(without_process_group(layer))
            return await self._compute()

    def _prepare_next_batch(self) -> None:
        """Assemble the next batch while the update is under way. The span of the exchange begins only afterwards."""
        trace = self.transport.trace
        trace.add("encoding", self._exchange_began)
        self._engine.prefetcher.assemble_next()
        self._exchange_began = trace.now()

    def _record_exchange(self) -> None:
        version = self.progress.version
        self.transport.trace.add("exchange", self._exchange_began, self._reducer.bytes_up, version, version)

    def _before_batch(self, samples: int) -> None:
        if samples:
            self._job.algorithm.probe(self.model.x, self.model.state)
        self._reducer.before_batch(samples)

    def _after_batch(self, samples: int) -> None:
        with self.transport.trace.span("optimizer"):
            self._job.algorithm.local(self.model.x, self.model.gradient, samples, self.model.state)

    def _submit_from_device(self, result: ComputeResult) -> bool:
        """Submit the update; the sums of loss and metrics travel with whatever the reducer downloads."""
        self.model.staging.start_download(self.model.host_sums, self.model.metric_sums)
        is_finite = self._submit_update(result)
        self.model.staging.finish_downloads()
        return is_finite

    def _submit_round(self, result: ComputeResult) -> RoundStats:
        """Submit the update to the reducer; returns this worker's statistics."""
        model = self.model
        self._exchange_began = self.transport.trace.now()
        if self._is_on_device:
            is_finite, seconds = self._engine.wait_for_device(partial(self._submit_from_device, result))
            result.busy += seconds
        else:
            is_finite = self._submit_update(result)
        samples = result.samples if is_finite else 0
        if self._context.signals.caught:
            report_reason = SIGNALLED
        elif self._reporter and self._reporter.poll_full_report_request():
            report_reason = REQUESTED
        else:
            report_reason = NO_FULL_REPORT
        order = None if self._has_batches else self._context.train_data.digest_order(self.progress.epoch)
        return RoundStats(
            samples=samples,
            non_finite=result.samples - samples,
            batches=result.count,
            has_batches=self._has_batches,
            busy=result.busy,
            bytes_up=self._reducer.bytes_up,
            bytes_down=self._reducer.bytes_down,
            poisoned_sum=self._reducer.poisoned_sum,
            report_reason=report_reason,
            unread=result.unread,
            order=-1 if order is None else order,
            loss_digest=self._engine.loss_digest if result.count else ANY_DIGEST,
            ends_window=self._reporter is not None and self._pacer.is_last(len(self._window) + 1),
            sums=model.host_sums.tolist(),
        )

    def _commit_round(self, stats: list[RoundStats], merged: Tensor | None) -> None:
        """Apply the outcome of a round. This never awaits, so a lost worker cannot leave it half done."""
        progress = self.progress
        bad_updates = 0
        for worker in stats:
            progress.samples_done += worker.samples + worker.non_finite + worker.unread
            progress.batches_done += worker.batches
            bad_updates += worker.non_finite > 0
        progress.flags = Flag.NONE
        self._count_bad_updates(bad_updates)
        with self.transport.trace.span("optimizer"):
            if self._control.frozen:
                with self._control.keep_frozen(self.model.x):
                    self._apply(stats, merged, bad_updates)
            else:
                self._apply(stats, merged, bad_updates)
        self._advance_epoch(stats)
        if self._cut and self.share_policy.observe(stats):  # new shares begin with a batch that nobody has requested
            epoch, k = self._engine.prefetcher.locate(self._context.read_ahead)
            self._cut.change(epoch, k, self.share_policy.shares)
        progress.stats = stats
        progress.in_round = False
        progress.rounds += 1

    def _count_bad_updates(self, count: int) -> None:
        self.progress.bad_in_a_row += count
        self.progress.too_many_bad_updates |= self.progress.bad_in_a_row >= self._job.config.training.max_bad_updates

    def _set_lr_factor(self, factor: float) -> None:
        if factor != self.progress.lr_factor:
            if self._plan.sends_gradient:
                self._reducer.set_lr_factor(factor)
            self._job.algorithm.scale(factor, self.model.state)
            self.progress.lr_factor = factor

    # After a round.

    def _is_sync_point(self) -> bool:
        """Whether rank 0 has to validate, to close an epoch, or to end the training."""
        progress = self.progress
        is_failing = progress.too_many_bad_updates or progress.sync_points.is_runaway(progress.samples_done)
        return is_failing or progress.sync_points.is_due(progress.samples_done, progress.batches_done, self._finished)

    async def _report_round(self) -> bool:
        """Add the round to the window, and report the window if it ends here; returns whether to go on."""
        stats = self.progress.stats
        self._window.append(Round(stats, self.progress.flags))
        has_reason = any(worker.report_reason for worker in stats)
        is_stepwise = self._control.is_stepwise
        if not (stats[0].ends_window or has_reason or is_stepwise or self._is_sync_point()):
            return True
        await self._read_results()
        is_sync_point = self._is_sync_point()
        if is_sync_point or has_reason or is_stepwise:
            return await self._follow_rank_zero(is_sync_point, needs_weights=is_sync_point or has_reason)
        await self._report_window()
        return True

    async def _read_results(self) -> None:  # noqa: B027
        """Add the results that only the devices know to the rounds of the window."""

    def _take_window(self) -> list[Round]:
        window, self._window = self._window, []
        self._pacer.end(len(window))
        self._pacer.begin()
        return window

    async def _report_window(self) -> None:
        window = self._take_window()
        if self._reporter:
            await self._reporter.report(window, self.progress.rounds)

    async def _ask_rank_zero(self, reporter: StatsReporter, window: list[Round], needs_weights: bool) -> Decision:
        """Report a window, and wait for the decision. The weights leave the device only if rank 0 needs them."""
        with self._optimizer_state.offer():
            if not needs_weights:
                await reporter.send_step_report(window)
                if decision := await reporter.receive_decision(self._idle_wait, self._optimizer_state):
                    return decision
                window = []
            self.model.fill_full_report()
            flags = (Flag.FINISHED if self._finished else 0) | (0 if self.model.average is None else Flag.AVERAGE)
            await reporter.send_full_report(window, self.progress.report, flags)
            decision = await reporter.receive_decision(self._idle_wait, self._optimizer_state)
        assert decision is not None
        return decision

    async def _follow_rank_zero(self, is_sync_point: bool, needs_weights: bool) -> bool:
        """Report the window, and do what rank 0 decides; returns whether to go on."""
        progress = self.progress
        finished = self._finished
        window = self._take_window()
        if self._step_settings.are_due:
            self._adopt_control(await self._step_settings.receive(self._workers))
        counters = (progress.samples_done, progress.batches_done, finished)
        epoch_ended = is_sync_point and progress.sync_points.advance_all(*counters)
        progress.report = self._job.algorithm.report(self.model.state) if epoch_ended else {}
        if is_sync_point and self._cut and self._cut.has_resting_workers:
            await self._update_resting_models()
        needs_weights |= self._job.kind.is_loop or not has_windows(self._job, self.transport)
        if needs_weights:  # rank 0 counts the last round at once, so all workers must have completed it
            await barrier(self._workers)
        received = await self._ask_rank_zero(self._reporter, window, needs_weights) if self._reporter else None
        if received and received.has_control:
            self._control = await self._control_receiver.receive()
        decision = await broadcast_decision(self._workers, received, self._idle_wait)
        if decision.has_control:
            self._adopt_control(await self._control_receiver.broadcast(self._workers, self._control))
        if decision.send_state:
            with self.transport.trace.span("saving"):
                state = await pack_state(self._job, self._state_dict())
            await self._blobs.send(state)
            if self._context.common_weights:
                await wait_for(self.transport, self._context.common_weights)
            await self._let_coordinator_finish()
        self._pacer.begin()
        return decision.keep_training and not finished

    async def _update_resting_models(self) -> None:
        """Give resting workers the state of the model that no round carries, such as its extra state."""
        samples = [worker.samples for worker in self.progress.stats]
        root = samples.index(max(samples))
        local_state = self._context.local_state
        own = local_state.state_dict() if self._workers.rank == root else None
        changes = await share_tree(self._workers, own, root)
        if changes and not samples[self._workers.rank]:
            local_state.load_state_dict(changes)

    # Checkpoints.

    async def _let_coordinator_finish(self) -> None:
        """Wait for all workers by the transport, so that a coordinator in the first worker's process can run.

        The next collective of torch.distributed could block that worker, and the coordinator with it.
        """
        if count_group_ranks() and self._job.config.ranks.master_trains:
            await barrier(self._workers)

    async def _state_dict(self) -> dict[str, Any]:
        """This worker's part of a checkpoint: all that the next round depends on, except rank 0's weights.

        What is replicated on all workers is saved only by the first. The keys are part of the file format.
        """
        self.model.gather_int_buffers()
        algorithm_own, algorithm_replicated = self.model.split_state()
        reducer_own, reducer_replicated = self._reducer.state_dict()
        replicated = {**self.progress.state_dict(), "algorithm": algorithm_replicated, "reducing": reducer_replicated}
        return {
            "algorithm": algorithm_own,
            "reducing": reducer_own,
            "counters": self.model.arena.counters,
            "computing": await self._engine.state_dict(),
            "epoch": self.progress.epoch,
            "ranges": [[span.epoch, span.first, span.count] for span in self._remaining_spans()],
            "weights": self._private_weights(),
            "alike": replicated if self._init_context().index == 1 else None,
            **self._context.warnings.recorded(),
        }

    async def _receive_saved_state(self) -> None:
        """Receive this worker's part of a checkpoint from rank 0, and load it."""
        model = self.model
        preamble = await self._blobs.receive_tree("the checkpoint")
        assigned = preamble["spans"]
        replicated = preamble["alike"]
        self.progress.epoch = preamble["epoch"]
        self._partition.begin_epoch(assigned)
        if assigned is None:
            self._assign_batches(self.progress.epoch)
        else:
            for span in self._partition.own_spans(assigned):
                self._engine.assign(BatchSpan(*span))
        self._load_replicated(replicated)
        self._reducer.load_state_dict({}, replicated["reducing"])
        if not preamble["own"]:
            if preamble["local"] and not self._job.kind.is_loop:  # a script restores its own models
                self._context.local_state.load_state_dict(preamble["local"])
            return
        saved = await self._blobs.receive_tree("the checkpoint")
        algorithm = self._job.algorithm
        if saved["weights"]:
            model.load_weights(saved["weights"])
            self._engine.complete_own_weights()
            algorithm.start(model.x, model.x, model.state)  # for what lies in the update's memory, and is not saved
        load_algorithm_state(model.state, saved["algorithm"])
        algorithm.scale(self.progress.lr_factor, model.state)  # again, as it may depend on what was restored
        self._reducer.load_state_dict(saved["reducing"], replicated["reducing"])
        self._engine.flat.write_counters(saved["counters"])
        await self._engine.load_state_dict(saved["computing"])

    def _load_replicated(self, state: Mapping[str, Any]) -> None:
        """Adopt the counters, and the part of the algorithm's state that is the same on all workers."""
        self._set_lr_factor(state["factor"])
        self.progress.load_state_dict(state)
        load_algorithm_state(self.model.state, state["algorithm"])

    # After another worker is lost.

    async def _recover(self) -> bool:
        """Stop, then continue as rank 0 says; returns False if the run is over. Raises PeerLost after another loss."""
        progress = self.progress
        if progress.in_round:
            self._roll_back()
        remaining = [] if self._partition.has_private_data else self._partition.remaining(progress.epoch)
        reported = self._reporter.last_round if self._reporter else 0
        position = Position(progress.rounds, reported, progress.epoch, remaining)
        wait = partial(self._idle_wait, self.transport)
        group = await await_new_group(self._blobs, position, self._replica_state, wait)
        if group is not None:
            await self._join(group)
        return group is not None

    def _replica_state(self) -> ReplicaState:
        progress = self.progress
        if progress.in_round:
            self._engine.take_back_update()
        self.model.gather_int_buffers()
        return {
            "alike": {**progress.state_dict(), "algorithm": self.model.split_state()[1]},
            "vector": self.model.x,
            "buffers": self.model.arena.buffers,
            "counters": self.model.arena.counters,
            "variables": self._engine.variables.encode_for_idle() if self._cut else {},
            "rows": [worker.to_row() for worker in progress.stats],
            "flags": progress.flags,
            "summary": progress.report,
        }

    async def _join(self, group: NewGroup) -> None:
        progress = self.progress
        self._reducer.close()
        self._workers = await self._workers.shrink(tuple(group.peers))
        if progress.in_round:
            self._engine.take_back_update()
        self._adopt_control(Control(**group.control))
        if group.state is not None:  # another worker has completed a round more, or this one has no weights yet
            self._adopt_weights({name: group.state[name] for name in MODEL_PARTS})
            self._engine.variables.load(group.state.get("variables", {}))
            if group.state["alike"]:
                self._load_replicated(group.state["alike"])
            progress.too_many_bad_updates = progress.bad_in_a_row >= self._job.config.training.max_bad_updates
            progress.rounds = group.rounds
            progress.epoch = group.epoch
        progress.in_round = False
        self.share_policy.restart(group.shares)
        self._begin_group()
        if self._plan.sends_gradient:
            self._reducer.set_lr_factor(progress.lr_factor)
        self._partition.begin_epoch(group.spans)
        if group.spans is not None:
            await self._engine.reassign([BatchSpan(*span) for span in self._partition.own_spans(group.spans)])
        self._open_reporter()

    def _adopt_weights(self, parts: Mapping[str, Tensor]) -> None:
        self.model.load_weights(parts)
        self.model.start()

    # What each exchange pattern defines.

    @abstractmethod
    async def train_step(self) -> None:
        """Run a round: compute an update, exchange it, and apply the result."""

    @abstractmethod
    def _make_traffic(self) -> PeerTraffic:
        """How updates are combined among the current workers."""

    @abstractmethod
    def _compute(self) -> Awaitable[ComputeResult]:
        """Compute the gradients of this round's batches."""

    @abstractmethod
    def _submit_update(self, result: ComputeResult) -> bool:
        """Have the algorithm make the update, for the reducer; returns whether a finite update exists."""

    @abstractmethod
    def _apply(self, stats: list[RoundStats], merged: Tensor | None, bad_updates: int) -> None:
        """Take a step with the merged update; `bad_updates` of the workers' updates were not finite."""

    @abstractmethod
    def _advance_epoch(self, stats: list[RoundStats]) -> None:
        """Go on to the next epoch if this one is done."""

    def _roll_back(self) -> None:  # noqa: B027
        """Return to the weights before this round, whose updates are dropped."""

    def _private_weights(self) -> dict[str, Tensor]:
        """Weights and buffers that no other worker has, for a checkpoint."""
        return {}
