"""Sets up the roles for a custom loop, in which nnlo can neither try out the step nor read the data itself.

`LoopRoles` is the `TrainingKind` of a custom loop. `set_up` (`manager/setup/steps.py`) calls its `plan_data`, and at
the end its `connect`. Rank 0 then builds its coordinator with the parts from `connect`, and each worker builds its role
by `make_peer_worker` and `make_engine`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, ClassVar, NamedTuple

import torch
from torch.nn.parameter import is_lazy

from nnlo.algos import Pattern
from nnlo.checkpoint.fingerprint import ANY
from nnlo.checkpoint.saved_script import SavedScript
from nnlo.checkpoint.script_states import ScriptStates, load_script_state
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.data.datasets.loader import count_epoch
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.loader import Batch, BatchLoader
from nnlo.data.plan import BatchRange, TrainingDataPlan
from nnlo.data.scheduler import UNBOUNDED, BatchLocator
from nnlo.errors import Finished
from nnlo.loop.data.source import FIRST
from nnlo.loop.distributed.checkpoints import check_shared_folder
from nnlo.loop.handover import OPEN_END, Handover
from nnlo.loop.logs import LOOP_SUMS, LoggedNames
from nnlo.loop.optimizers import OptimizerLink
from nnlo.loop.roles import rank_zero
from nnlo.loop.roles.engine import AllreduceEngine, GuidedEngine, LocalStepEngine, LoopEngine, SendingEngine
from nnlo.loop.roles.peers import AllreduceWorker, EncodingWorker, LoopCollectiveWorker, LoopNode
from nnlo.loop.roles.rank_zero import BatchDispatcher, Claims, LoopProgress
from nnlo.loop.roles.step_log import STEP_LOG_SUMS, LoopStepLog
from nnlo.loop.roles.sync_points import Announcer, Follower, IdleSyncPoints
from nnlo.loop.state import LoopState
from nnlo.manager.data_probe import count_dataset
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import UpdateFilter
from nnlo.roles.coordinator.base import CoordinatorParts, Observers
from nnlo.roles.heartbeats import HeartbeatReceiver, HeartbeatSender
from nnlo.roles.peers.coordinator import PeerCoordinator
from nnlo.roles.peers.worker import PeerWorker
from nnlo.tensors.ownership import ModelTurn
from nnlo.text.formatting import pluralize
from nnlo.training.best_weights import find_saved_best
from nnlo.training.kind import Groups, TrainingKind
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import JobSeeds


class Length(NamedTuple):
    """The requested length of the training; `steps` is None unless the script uses `Run.steps`.

    A loop that counts by a plain range, and not by `Run.epochs` or `Run.steps`, cannot be resumed.
    """

    epochs: int = OPEN_END
    steps: int | None = None
    is_plain_range: bool = False


class _EmptyLoader(BatchLoader):
    """The loader of a custom loop's roles. The script reads its own batches, so this one has none."""

    def __init__(self, dtype: torch.dtype) -> None:
        """Take the argument of a `LoaderFactory`."""

    def read(self, epoch: int, k: int) -> Batch | None:
        return None


@dataclass(eq=False)
class LoopRoles(TrainingKind):
    """Builds a custom loop's variants of this process's roles, and keeps the objects that the script calls.

    Each `Stepping` has a subclass, which chooses the classes.

    Args:
        has_dataset: Whether the job's data stand for the first loader; otherwise they are a placeholder.
        logs_steps: Whether the run has `log_every`.

    Attributes:
        sends_settings: Whether the sums of an update end with the optimizer's settings.
        finished_reason: On rank 0, why the checkpoint leaves nothing to train; None if something is left.
        finished_best: On rank 0, the best weights in the checkpoint of such a finished run, if it has any.
        seeds: The seeds of the run, from the set-up on.
        batches: The number of batches in a pass over the first loader; 0 if it is not known.
        epoch_steps: How many of these batches, or slices of them, a worker gets.
        restored: The script's state from a checkpoint, if the run resumes.
        follower: The worker's connection to rank 0.
        claims: Asks rank 0 for batches; None unless workers share them by speed.
        allreduce: The worker, in `allreduce`.
    """

    engine: ClassVar[type[LoopEngine]]
    step_recorder: ClassVar[type[rank_zero.LoopStepRecorder]] = rank_zero.LoopStepRecorder
    update_filter: ClassVar[type[UpdateFilter]] = UpdateFilter
    coordinator: ClassVar[type[PeerCoordinator]] = rank_zero.LoopPeerCoordinator
    encoding_worker: ClassVar[type[LoopCollectiveWorker]] = LoopCollectiveWorker  # the worker with a codec
    sends_settings = False
    is_loop = True
    own_loss = "of the loop"
    absent_data = "left to the custom loop"
    where_to_evaluate = "in on_epoch_end or in the loop itself, since a custom loop has no validate_every"

    handover: Handover
    state: LoopState
    optimizers: OptimizerLink
    length: Length
    has_dataset: bool = True
    logs_steps: bool = False
    monitored: list[str] = field(init=False, default_factory=LoggedNames)
    seeds: JobSeeds = field(init=False)
    finished_reason: str | None = None
    finished_best: dict[str, Any] | None = None
    restored: SavedScript | None = None
    follower: Follower | None = None
    claims: Claims | None = None
    allreduce: AllreduceWorker | None = None

    def __post_init__(self) -> None:
        self.initial_rate = self.optimizers.initial_rate
        self.largest_rate = self.optimizers.settings.largest_rate
        self._lazy_tensors = self.state.objects.lazy_tensors
        self.has_shards = self.state.objects.distributed.mesh is not None
        self.has_wrappers = bool(self.state.objects.distributed.roots)
        self.optimizer = None if self.sends_settings else self.optimizers.stand_in
        further = self.logs_steps * STEP_LOG_SUMS + self.sends_settings * self.optimizers.settings.size
        self.sum_names = (*LOOP_SUMS, *(f"number {index}" for index in range(further)))
        self.batches = self.epoch_steps = 0

    async def plan_data(self, transport: Transport, job: JobPlan) -> TrainingDataPlan:
        """Check that the ranks' first loaders agree, count their samples, and return a data plan that reads nothing."""
        self.seeds = job.seeds
        self.has_dataset = all(await all_gather_object(transport, self.has_dataset))
        data = job.data
        samples = 1
        if self.has_dataset and isinstance(data, DatasetData):
            index = await count_dataset(transport, data, "run.prepare()", may_read=data.indexes_arrays)
            self.batches, samples = count_epoch(data, index.samples)
            if data.sampler:
                self.batches = data.sampler.count_batches(0)
        workers = job.topology.workers
        if (first := self.state.iterators.sources.get(FIRST)) and first.drops_last_step:
            self.batches -= self.batches % workers
        self.epoch_steps = self.batches if job.splits_batches else -(-self.batches // workers)
        return TrainingDataPlan(
            samples=max(1, samples),
            epoch_batches=(UNBOUNDED,),  # the script says when an epoch ends
            batches_per_assignment=1,
            sample=None,
            make_loader=_EmptyLoader,
            accuracy_batches=BatchRange(_EmptyLoader),
            locator=BatchLocator(max(0, job.topology.nodes[transport.rank].worker - 1), workers, self.batches),
            size_gain=first.estimate_size_gain(job.seeds.training) if first else "",
        )

    def describe_length(self) -> str:
        if self.length.steps is not None:
            return "" if self.length.steps == OPEN_END else pluralize(self.length.steps, "step")
        return f"{pluralize(self.epoch_steps, 'step')} an epoch" if self.batches else ""

    def count_epoch(self) -> tuple[int, int | None]:
        """The batches of an epoch, 0 if unknown; and the epochs, None if the loop does not state them."""
        batches = self.batches if self.length.steps is None else 0
        return batches, None if self.length.epochs == OPEN_END else self.length.epochs

    def can_resume(self) -> bool:
        return not self.length.is_plain_range

    def describe_arguments(self) -> dict[str, Any]:
        return {"batch": self.batch_size or None}

    def describe_for_resume(self, workers: int) -> dict[str, Any]:
        # The script's loaders hold their positions themselves.
        free = ("grain", "files") if self.has_dataset else ("grain", "files", "samples", "batch")
        same: dict[str, Any] = {**dict.fromkeys(free, ANY), "loop_workers": workers}
        if self._lazy_tensors:
            same["lazy_shapes"] = [None if is_lazy(one) else list(one.shape) for one in self._lazy_tensors]
        return same

    def has_all_steps(self, step: int) -> bool:
        return self.length.steps is not None and step >= self.length.steps

    def end_finished_run(self, reason: str) -> None:
        """Put the end off until `connect`: the script goes on after its loop, and needs the checkpoint for that."""
        self.finished_reason = reason

    def read_loop_settings(self, sums: Sequence[float]) -> Groups | None:
        return self.optimizers.settings.decode(sums) if self.sends_settings else None

    async def connect(self, transport: Transport, job: JobPlan, context: RankContext) -> RankContext:
        """Connect rank 0 with the workers' scripts, restore them from any checkpoint, and return the adapted context.

        Raises:
            Finished: On every rank, if the run to resume has nothing left to train; the scripts have its state then.
            OptionsError: On every rank, if its checkpoint does not fit the script.
        """
        centre = None if context.plan.pattern is Pattern.COLLECTIVE else context.layout
        is_paced = context.plan.is_synchronous and not context.plan.backup_workers
        shares_by_speed = context.plan.pattern is Pattern.SERVER and not is_paced and job.topology.workers > 1
        announcer = follower = None
        if transport.rank == 0:
            workers = [transport.peers[rank] for rank in job.topology.leads]
            announcer = Announcer(transport, workers, centre)
            dispatcher = BatchDispatcher(transport, workers) if shares_by_speed else None
            context = context.add(loop_parts=self._build_parts(transport, context, announcer, dispatcher))
        elif job.topology.nodes[transport.rank].worker:
            follower = Follower(transport, self.handover, self.state, self.optimizers, centre, context.signals)
            self.follower = follower
            follower.heartbeats = HeartbeatSender(transport, job.config.fault_tolerance.stall_timeout)
            self.claims = Claims(transport) if shares_by_speed else None
            context = context.add(idle_wait=follower.wait)
        if context.resuming:
            context = await self._resume(transport, job, context, announcer, follower)
        await raise_on_all(transport, None)
        return context

    def _build_parts(
        self, transport: Transport, context: RankContext, announcer: Announcer, dispatcher: BatchDispatcher | None
    ) -> CoordinatorParts:
        """Return the parts of a rank 0 that leaves it to the scripts to end epochs, to validate and to pause."""
        sync_points = IdleSyncPoints(self.length.epochs)
        counts_steps = self.length.steps is not None
        clock = rank_zero.EpochClock(context.train_data.samples if self.has_dataset and not counts_steps else 0)
        if context.restored:
            sync_points.step = context.restored.master.loop_step
            for entry in context.restored.history["epochs"]:
                clock.close_epoch(entry["samples"])
        heartbeats = HeartbeatReceiver(transport, list(announcer.channels))
        scores = self.state.scores
        links = rank_zero.ScriptLinks(announcer, dispatcher, heartbeats, sync_points, clock, self.monitored, scores)

        def count_steps() -> int:
            return max(sync_points.step, self.state.step)

        def list_shards() -> Sequence[Any]:
            return self.allreduce.shard_drafts if self.allreduce else ()

        return CoordinatorParts(
            recorder=partial(rank_zero.LoopRecorder, links.arrived),
            step_recorder=partial(self.step_recorder, clock, counts_steps),
            update_filter=self.update_filter,
            step_log=partial(LoopStepLog, transport, list(announcer.channels), clock.locate),
            failure_detector=partial(rank_zero.LoopFailureDetector, links),
            validation=partial(rank_zero.LoopValidation, links),
            checkpointer=partial(rank_zero.LoopCheckpointer, list_shards),
            batch_scheduler=partial(rank_zero.MicroStepScheduler, sync_points),
            progress=partial(LoopProgress, clock, self.length.steps, count_steps),
            script_heartbeats=heartbeats,
        )

    async def _resume(
        self,
        transport: Transport,
        job: JobPlan,
        context: RankContext,
        announcer: Announcer | None,
        follower: Follower | None,
    ) -> RankContext:
        restored = context.restored
        epoch_steps = self.epoch_steps if self.length.steps is None else 0  # else epochs do not set the length
        states = await run_on_all(
            transport, lambda: restored and ScriptStates(restored, job.topology.workers, self.batches, epoch_steps)
        )
        if states and announcer:
            if self.finished_reason:
                self.finished_best = find_saved_best(states.for_roles.record.callbacks)
            for number, channel in enumerate(announcer.channels.values(), 1):
                saved = states.read(number, is_finished=self.finished_reason is not None)
                if number == 1 and transport.shares_process:  # which needs no copy
                    self.restored = saved
                await channel.send_tree(None if saved is self.restored else vars(saved))
            context = context.add(restored=states.for_roles)
            if not context.layout.parameters:
                states.for_roles.master.weights["vector"] = torch.zeros(0, device="cpu")
        if follower and (message := await follower.channel.receive_tree("the checkpoint")):
            self.restored = SavedScript(**message)
        own = self.restored if follower else None
        await run_on_all(transport, lambda: load_script_state(self.state, context, own) if own else None)
        await raise_on_all(transport, Finished(self.finished_reason) if announcer and self.finished_reason else None)
        return context

    def make_peer_coordinator(
        self, transport: Transport, job: JobPlan, context: RankContext, observers: Observers
    ) -> PeerCoordinator:
        role = rank_zero.LoopGossipCoordinator if context.plan.pattern is Pattern.GOSSIP else self.coordinator
        return role(transport, job, context, observers)

    def make_peer_worker(
        self, transport: Transport, workers: CollectiveTransport, job: JobPlan, context: RankContext
    ) -> PeerWorker:
        if context.plan.pattern is Pattern.GOSSIP:
            return LoopNode(self.state, transport, workers, job, context)
        role = self.encoding_worker if job.algorithm.codec else LoopCollectiveWorker
        return role(self.state, transport, workers, job, context)

    def make_engine(self, *arguments: Any) -> LoopEngine:
        assert self.follower is not None
        self.follower.engine = self.engine(self.handover, self.state, self.optimizers, *arguments)
        self.follower.engine.heartbeats = self.follower.heartbeats
        return self.follower.engine

    def release(self) -> None:
        """Drop the references to the roles after they have ended, so that their memory is freed."""
        self.finished_best = None
        self.follower = None
        self.claims = None
        self.allreduce = None


class AllreduceRoles(LoopRoles):
    engine = AllreduceEngine
    step_recorder = rank_zero.MicroStepRecorder
    update_filter = rank_zero.LossFilter
    coordinator = rank_zero.AllreduceCoordinator

    def __post_init__(self) -> None:
        super().__post_init__()
        self.sum_names += ("has stepped",)

    async def connect(self, transport: Transport, job: JobPlan, context: RankContext) -> RankContext:
        if self.has_shards and job.config.checkpoints.checkpoint:
            await check_shared_folder(transport, job.config.checkpoints.checkpoint)
        layout = replace(context.layout, parameters=())
        turn = context.turn and ModelTurn(context.module, layout)
        context = context.add(layout=layout, turn=turn)
        context.local_state.warns = False  # what the scripts change in frozen parameters, they change alike
        context.local_state.is_collected = False
        return await super().connect(transport, job, context)

    def make_peer_worker(self, *arguments: Any) -> PeerWorker:
        self.allreduce = AllreduceWorker(self.handover, self.state, *arguments)
        return self.allreduce


class LocalRoles(LoopRoles):
    engine = LocalStepEngine
    encoding_worker = EncodingWorker


class GuidedRoles(LoopRoles):
    engine = GuidedEngine


class SendingRoles(LoopRoles):
    engine = SendingEngine
    sends_settings = True
