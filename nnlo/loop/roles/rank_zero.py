"""The coordinator (rank 0) for a custom loop, whose scripts decide where epochs end and checkpoints can be saved.

Rank 0 also shows the progress line, and in asynchronous modes balances the load: workers ask it for their next batches
of a pass.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import torch

from nnlo.checkpoint.checkpointer import Checkpointer
from nnlo.checkpoint.store import SHARDED_FORMAT
from nnlo.comm import tags
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.data.scheduler import UNBOUNDED, BatchScheduler
from nnlo.errors import OptionsError, PeerLost, TrainingError
from nnlo.logs import LOG
from nnlo.loop.calls.scores import Scores
from nnlo.loop.handover import OPEN_END, CheckpointStatus
from nnlo.loop.logs import LOOP_SUMS, VALIDATION_PREFIX, merge_logs
from nnlo.loop.roles.sync_points import Announcer, IdleSyncPoints
from nnlo.reporting.loggers.progress import ProgressLogger
from nnlo.roles.compute.stats import RoundStats
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import ReceivedUpdate, StepRecorder, UpdateFilter
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.roles.heartbeats import HeartbeatReceiver
from nnlo.roles.peers.coordinator import PeerCoordinator
from nnlo.roles.peers.gossip_coordinator import GossipCoordinator
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.tensors.named import as_real, find_parameter
from nnlo.text.formatting import format_duration_short
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import EpochRecorder
from nnlo.validation.scheduler import ValidationScheduler

#: More sync points than any run has; a header has 32 bits for their number.
_MOST_SYNC_POINTS = (1 << 31) - 1
#: A request gets 1 / (this number * workers) of the remaining batches, so that fast workers hardly wait for slow ones.
_SPANS_PER_WORKER = 8


@dataclass(eq=False)
class EpochClock:
    """Converts a count of samples to fractional epochs, assuming the current epoch is as long as the previous."""

    length: int  # the samples of the previous epoch; 0 if that is not known yet
    closed: int = 0  # the epochs that have ended
    start: int = 0  # the sample count at which the current epoch began

    def locate(self, samples: int) -> float:
        return self.closed + (min(1.0, (samples - self.start) / self.length) if self.length else 0.0)

    def close_epoch(self, samples: int) -> None:
        self.closed += 1
        self.length = samples - self.start
        self.start = samples


class LoopRecorder(EpochRecorder):
    """An `EpochRecorder` that also counts each worker's samples in `arrived`, even those of rejected updates."""

    def __init__(self, arrived: Counter[int], metric_names: Sequence[str], *arguments: Any) -> None:
        super().__init__(LOOP_SUMS, *arguments)
        self.arrived = arrived

    def record_update(self, worker: int, samples: int, sums: Sequence[float], delay: int, busy_seconds: float) -> None:
        super().record_update(worker, samples, sums, delay, busy_seconds)
        self.arrived[worker] += samples

    def record_refused(self, worker: int, samples: int, counts: bool = True) -> None:
        super().record_refused(worker, samples, counts)
        self.arrived[worker] += samples

    def record_skipped(self, worker: int, samples: int) -> None:
        super().record_skipped(worker, samples)
        self.arrived[worker] += samples

    def record_late(self, worker: int, samples: int, busy_seconds: float) -> None:
        super().record_late(worker, samples, busy_seconds)
        self.arrived[worker] += samples


class LoopStepRecorder(StepRecorder):
    """A `StepRecorder` that takes the epoch from `clock`. With `counts_steps`, a callback's stop is immediate."""

    def __init__(self, clock: EpochClock, counts_steps: bool, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._clock = clock
        self._counts_steps = counts_steps
        self._manager = next((callback.manager for callback in self._callbacks.callbacks if callback.manager), None)

    def record(self, updates: Sequence[ReceivedUpdate], step: int, samples_done: int) -> None:
        super().record(updates, step, samples_done)
        if self._counts_steps and self._manager:
            self._manager.stop_at_once |= self._manager.stop_training

    def _logs(self, updates: Sequence[ReceivedUpdate], samples_done: int) -> dict[str, Any]:
        logs = super()._logs(updates, samples_done)
        logs["epoch"] = self._clock.locate(samples_done)
        return logs


class MicroStepRecorder(LoopStepRecorder):
    """Counts optimizer steps in `allreduce`, where with gradient accumulation only some batches end in a step."""

    steps = 0

    def _count_step(self, step: int) -> None:
        """Count nothing at the end of a round; `count_script_step` counts the script's optimizer steps instead."""

    def count_script_step(self) -> None:
        super()._count_step(self.steps)
        self.steps += 1


class LossFilter(UpdateFilter):
    """Counts and reports inf or nan losses in `allreduce`. It cannot reject them: the script has already stepped."""

    def _describe_one(self, peer: int) -> str:
        return f"a loss of worker {peer - 1} is inf or nan"

    def _describe_row(self, peer: int) -> str:
        return f"{self._in_a_row} losses of the workers in a row were inf or nan: lower the learning rate"


class LoopFailureDetector(FailureDetector):
    """A `FailureDetector` that pauses its timeouts from a sync point to the next update, as while scripts validate."""

    def __init__(self, links: ScriptLinks, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._arrived = links.arrived
        self._heartbeats = links.heartbeats

    def deadline(self) -> float | None:
        return super().deadline() if self._arrived else None

    def find_silent(self, awaited: Iterable[int]) -> list[int]:
        # One heartbeat excuses all workers, since the others may be waiting for the worker that validates.
        expects_updates = self._arrived and not self._heartbeats.has_heard
        self._heartbeats.has_heard = False
        return super().find_silent(awaited if expects_updates else ())


class MicroStepScheduler(BatchScheduler):
    """A parameter server's `BatchScheduler` for a custom loop: its "epoch" lasts until all workers run out of work."""

    def __init__(self, sync_points: IdleSyncPoints, _: object, workers: Sequence[int], *__: Any, **___: Any) -> None:
        super().__init__([UNBOUNDED] * len(workers), workers, _MOST_SYNC_POINTS, grain=1, unit=1, synchronous=True)
        self._sync_points = sync_points

    def mark_exhausted(self, worker: int, epoch: int) -> None:
        before = self.epoch
        super().mark_exhausted(worker, epoch)
        self._sync_points.are_idle |= self.epoch > before

    def remove_worker(self, worker: int) -> None:
        before = self.epoch
        super().remove_worker(worker)
        self._sync_points.are_idle |= self.epoch > before

    def state_dict(self) -> dict[str, Any]:
        """Return a state without batch positions, since the scripts save their own."""
        return {"workers": len(self.workers), "pools": [], "granted": {}}

    def load_state_dict(self, state: dict[str, Any], kept: Collection[int], closed: int = 0) -> bool:
        return False


class LoopCheckpointer(Checkpointer):
    """A `Checkpointer` that saves only while all scripts are paused at a place from which they can resume.

    A checkpoint that falls due elsewhere is discarded, and tells all workers to pause at the next such place.
    """

    validation: LoopValidation
    _status = CheckpointStatus.NONE

    def __init__(self, list_shards: Callable[[], Sequence[Any]], *arguments: Any) -> None:
        """Take `list_shards`, which returns the files of FSDP shards that the workers have written themselves."""
        super().__init__(*arguments)
        self._list_shards = list_shards
        self._weights: Tree = {}

    @property
    def can_save(self) -> bool:
        return self._status is CheckpointStatus.SAVING and not self.validation.has_updates

    @property
    def allows_stop(self) -> bool:
        return not self.has_folder

    def plan(self, is_resumable: bool, over: bool, signalled: bool) -> CheckpointStatus:
        """Decide, while all workers are paused, whether a checkpoint is saved now, is still wanted, or is not due."""
        self._status = CheckpointStatus.NONE
        if super().is_due(over or self.owner.stop_at_once, signalled):
            self._status = CheckpointStatus.SAVING if is_resumable else CheckpointStatus.WANTED
        # The first worker's script goes on once its state is sent, which may be long before `commit`.
        with self.transport.trace.span("saving"):
            self._weights = self._copy_weights() if self._status is CheckpointStatus.SAVING else {}
        return self._status

    def _copy_weights(self) -> Tree:
        """Return the "vector" of the first worker's model in `allreduce`, where no message carries the weights."""
        if self.context.layout.parameters:
            return {}
        layout = self.context.optimized.layout
        vector = torch.zeros(layout.numel, dtype=layout.dtype, device="cpu")
        for slot in layout.parameters:
            with suppress(AttributeError):  # `LocalState` records a parameter that the script has removed or resized
                weights = as_real(find_parameter(self.context.module, slot.name).detach())
                if weights.shape == slot.view(vector).shape:
                    slot.view(vector).copy_(weights)
        return {"vector": vector}

    def is_due(self, over: bool, signalled: bool) -> bool:
        if self.can_save or over or self._status is CheckpointStatus.WANTED:
            return self.can_save
        return super().is_due(self.owner.stop_at_once, signalled)

    def on_discarded(self) -> None:
        if not self.can_save:
            self._status = CheckpointStatus.WANTED

    async def begin(self, samples: int, steps: int, over: bool, preempting: bool) -> None:
        await super().begin(samples, steps, over, preempting)
        self._status = CheckpointStatus.NONE
        self._about["epoch"] = self.validation.clock.locate(samples)

    def commit(self, read_state: Callable[[], Tree], preempting: bool) -> None:
        """Complete the checkpoint, adding the weights of `plan` and any FSDP shards that the workers have written."""
        weights = self._weights
        self._weights = {}
        assert self._draft is not None
        for shard in self._list_shards():
            self._draft.adopt(shard)
            self._about["format"] = SHARDED_FORMAT
        super().commit(lambda: read_state() | weights, preempting)


@dataclass(eq=False)
class ScriptLinks:
    """The objects through which the coordinator on rank 0 follows the workers' scripts.

    Attributes:
        dispatcher: Hands out batches on demand; None in a synchronous mode.
        heartbeats: Hears from the scripts that validate between two steps, or evaluate a closure.
        monitored: The metric names that callbacks and options follow.
        scores: Those of the script in this process, through which the callbacks get the validated weights.
        arrived: The samples of each worker that have arrived since the last sync point.
    """

    announcer: Announcer
    dispatcher: BatchDispatcher | None
    heartbeats: HeartbeatReceiver
    sync_points: IdleSyncPoints
    clock: EpochClock
    monitored: list[str]
    scores: Scores
    arrived: Counter[int] = field(default_factory=Counter)


class LoopValidation(ValidationScheduler):
    """Replaces rank 0's validation: it waits for the scripts, and records their `val_` logs as the validation."""

    sync_points: IdleSyncPoints

    def __init__(
        self, links: ScriptLinks, transport: Transport, job: JobPlan, context: RankContext, *arguments: Any
    ) -> None:
        super().__init__(transport, job, context, *arguments)
        self._links = links
        self._keep_best = job.config.checkpoints.keep_best
        self.sync_points = links.sync_points
        self.clock = links.clock
        self._controller.awaits_validation = True
        self._algorithm_report: dict[str, Any] = {}

    @property
    def has_updates(self) -> bool:
        """Whether any worker's update has reached rank 0 since the workers last paused at a sync point."""
        return bool(self._links.arrived)

    def sources(self) -> list[Waitable]:
        claims = self._links.dispatcher.channels if self._links.dispatcher else []
        return [*claims, *self._links.heartbeats.channels]

    def collect(self) -> None:
        self._links.heartbeats.receive()
        if self._links.dispatcher:
            self._links.dispatcher.answer()

    async def run_sync_point(self, progress: Any, is_preempted: Callable[[], bool] | None = None) -> bool:
        """Collect the paused scripts' reports, close the epoch if one has ended, and return whether training stops.

        `progress` is the coordinator.
        """
        announcer = self._links.announcer
        self.sync_points.are_idle = False
        if self.has_updates:
            self._algorithm_report = progress.algorithm_report()
        entry_time = self._recorder.seconds()
        reports = await announcer.announce(progress.arena, progress.finished, dict(self._links.arrived))
        self._links.arrived.clear()
        if not reports:
            return bool(progress.finished)
        first = reports[0]
        progress.exit_code = first["exit_code"]
        progress.unseen_outcome = first["unseen_outcome"]
        if first["has_stepped"]:
            progress.count_script_step()
        request = self._stop_request
        self.sync_points.step = min(report["step"] for report in reports)
        stops: bool = progress.finished or first["stops"] or (request.stop_at_once and first["is_resumable"])
        if first["logs"] is not None:
            scored = self._links.scores.for_rank_zero
            scored.update(first["scored_weights"])
            self._check_scored_weights({name for report in reports for name in report["outdated_scores"]})
            self._end_epoch(progress, reports, entry_time, stops)
            scored.clear()
            stops |= request.stop_training
        if first["is_complete"]:  # a request to stop comes too late
            request.stop_training = False
        is_signalled = self._signals.caught is not None or any(report["is_signalled"] for report in reports)
        announcer.send(int(progress.checkpointer.plan(first["is_resumable"], stops or first["saves"], is_signalled)))
        return stops

    def _check_scored_weights(self, outdated: set[str]) -> None:
        """Raise OptionsError if the best weights follow one of the `outdated` metrics, and its weights are gone."""
        scores = self._links.scores
        if self._keep_best and (name := self._keep_best[0]) in outdated:
            raise OptionsError(
                f"keep_best: the loop trains on after it has logged {name}, so no checkpoint has the validated "
                "weights: validate last in the loop's body, or give save_best instead"
            )
        if lost := (outdated & scores.followed) - scores.for_rank_zero.keys():
            raise OptionsError(
                f"the best weights are copied when the first worker logs {min(lost)}, which only other workers have "
                "logged: log it on the first worker too"
            )

    def _end_epoch(self, progress: Any, reports: list[Tree], seconds: float, is_last: bool) -> None:
        self.sync_points.epochs_closed += 1
        number = self.sync_points.epochs_closed
        if is_last:
            self.sync_points.epochs = number
        self.clock.close_epoch(progress.samples_done)
        self._history["train_samples"] = self._history["train_samples"] or self.clock.length
        entry = self._recorder.close_epoch(number, progress.samples_done, reports[0]["lr"], seconds)
        entry |= self._algorithm_report | merge_logs(report["logs"] for report in reports)
        results = {name: value for name, value in entry.items() if name.startswith(VALIDATION_PREFIX)}
        if unlogged := [name for name in self._links.monitored if name not in entry]:
            fault = f"an option or a callback follows '{unlogged[0]}', which the loop has not logged"
            if not reports[0]["is_remainder"]:
                raise TrainingError(f"{fault} in epoch {number}: call run.log({unlogged[0]}=...) in every epoch")
            if number == 1:
                LOG.warning("%s: call run.log(%s=...)", fault, unlogged[0])
        if self._callbacks.callbacks:
            self.model.copy_from(progress.arena)
        before = self._describe_training()
        with self._controller.follow_callbacks():
            if results:
                validation = {name: entry[name] for name in ("samples", "epoch", "seconds")} | results
                self._history["validations"].append(validation)
                self._callbacks.on_test_end(validation)
            self._publish_epoch(entry)
        if self._describe_training() != before:
            raise TrainingError("a callback has changed the optimizer or frozen parameters: do that in your loop")

    def _describe_training(self) -> list[object]:
        return [
            self._controller.control.groups,
            *(parameter.requires_grad for parameter in self.model.module.parameters()),
        ]


class LoopPeerCoordinator(PeerCoordinator):
    """The coordinator of a custom loop without a server. A round in which no worker has a batch is a sync point."""

    _sync_points: IdleSyncPoints

    def _record_round(self, stats: list[RoundStats], flags: int) -> None:
        super()._record_round(stats, flags)
        self._sync_points.are_idle = not any(worker.batches for worker in stats)


class AllreduceCoordinator(LoopPeerCoordinator):
    """The coordinator for `allreduce`, which counts the optimizer steps that the scripts report.

    A step after the last batch of a pass is reported only at the following sync point.
    """

    _step_recorder: MicroStepRecorder

    def _record_round(self, stats: list[RoundStats], flags: int) -> None:
        super()._record_round(stats, flags)
        if any(worker.sums[-1] and not worker.non_finite for worker in stats):
            self.count_script_step()

    def count_script_step(self) -> None:
        self._step_recorder.count_script_step()

    def state_dict(self) -> Tree:
        return {**super().state_dict(), "script_steps": self._step_recorder.steps}

    def _restore(self) -> None:
        super()._restore()
        if self._restored:
            self._step_recorder.steps = self._restored.master.script_steps


class LoopGossipCoordinator(LoopPeerCoordinator, GossipCoordinator):
    """The coordinator of a custom loop in a gossip mode. A round in which no worker has a batch is a sync point."""


class LoopProgress(ProgressLogger):
    """Shows a custom loop's progress in epochs, or in steps from `count_steps` if a total of `steps` is given.

    The epochs need not have a known length or number.
    """

    def __init__(
        self, clock: EpochClock, steps: int | None, count_steps: Callable[[], int], *arguments: Any, **keywords: Any
    ) -> None:
        super().__init__(*arguments, **keywords)
        self._epoch_clock = clock
        self._steps = steps
        self._count_steps = count_steps
        self._done_at_start = self._share_done(clock.start)

    def _locate(self, samples: int) -> tuple[int, float]:
        clock = self._epoch_clock
        if self._steps is not None:
            return clock.closed + 1, self._share_done(samples)
        return clock.closed + 1, clock.locate(samples) - clock.closed if clock.length else math.nan

    def _share_done(self, samples: int) -> float:
        if self._steps is None:
            return math.nan if self.epochs == OPEN_END else self._epoch_clock.locate(samples) / self.epochs
        return math.nan if self._steps == OPEN_END else self._count_steps() / self._steps

    def _fill_bar(self, samples: int) -> int:
        done = self._share_done(samples)
        return 0 if math.isnan(done) else round(done * self.epochs * self.samples_per_epoch)

    def _count_samples(self, epochs: int) -> int:
        return self._epoch_clock.start

    def _eta(self, samples: int, rate: float) -> str:
        done = self._share_done(samples)
        if not self._done_at_start < done < 1:
            return ""
        seconds = (self._clock() - self._start_time) * (1 - done) / (done - self._done_at_start)
        return f"ETA {format_duration_short(seconds):>5}"

    def _epoch_label(self, epoch: int) -> str:
        unit, number, total = ("epoch", epoch, self.epochs)
        if self._steps is not None:
            unit, number, total = ("step", self._count_steps(), self._steps)
        return f"{unit} {number}" if total == OPEN_END else f"{unit} {number:>{len(str(total))}}/{total}"


class BatchDispatcher:
    """On rank 0, hands out batch indices to the workers as they ask; `workers` are peer ids in `transport`."""

    def __init__(self, transport: Transport, workers: Sequence[int]) -> None:
        self.channels = [transport.channel(peer, tags.BATCH_CLAIMS, HEADER_BYTES) for peer in workers]
        for channel in self.channels:
            channel.post_recv()
        self._passes: dict[tuple[int, int], tuple[int, int]] = {}  # the batches assigned in turn, and the next one

    def answer(self) -> None:
        """Answer each request that has arrived with the next range of unassigned batches. Does not block."""
        for channel in [channel for channel in self.channels if channel.ready]:
            try:
                request = channel.recv_header()
            except PeerLost:  # the master finds that out on its own channels
                self.channels.remove(channel)
                continue
            key = (request.version, request.epoch)
            in_turn, first = self._passes.get(key, (request.first, request.first))
            count = max(0, -(-(request.count - first) // (_SPANS_PER_WORKER * len(self.channels))))
            self._passes[key] = (in_turn, first + count)
            channel.post_recv()
            channel.send_header(Header(Kind.REPLY, samples=in_turn, first=first, count=count))


class Claims:
    """On a worker, asks rank 0's `BatchDispatcher` for the next batches to train on."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._channel = transport.channel(transport.peers[tags.MASTER], tags.BATCH_CLAIMS, HEADER_BYTES)

    async def claim(self, loader: int, number: int, in_turn: int, batches: int) -> tuple[int, range]:
        """Ask rank 0 for further batches of pass `number` of a loader, which has `batches` in all.

        Return how many batches are assigned round-robin, which is the `in_turn` of the first worker to ask, and the
        positions of the granted batches.
        """
        self._channel.post_recv()
        self._channel.send_header(Header(Kind.IDLE, version=loader, epoch=number, first=in_turn, count=batches))
        await self._transport.wait([self._channel])
        reply = self._channel.recv_header()
        return reply.samples, range(reply.first, reply.first + reply.count)
