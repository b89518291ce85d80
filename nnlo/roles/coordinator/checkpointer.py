"""Rank 0's checkpoints: decides when one is due, and writes the states of all ranks to disk.

The states are collected while no update is under way, and training continues as soon as that is done. If a validation
is running at that time, the checkpoint waits for its result. It is then completed on a background thread.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.comm.base import Task, Transport
from nnlo.errors import (
    Cause,
    DataError,
    NnloError,
    PeerLost,
    Preempted,
    PreemptedWithoutCheckpoint,
    RanksLost,
    Superseded,
)
from nnlo.logs import LOG
from nnlo.resume.callback_states import save_callback_states
from nnlo.resume.fingerprint import fingerprint
from nnlo.roles.context import RankContext
from nnlo.roles.validation.scheduler import ValidationScheduler
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.checkpoint.history_log import HistoryLog
from nnlo.storage.checkpoint.serialize import SerializedTree, Tree
from nnlo.storage.checkpoint.store import MASTER_FILE, RECORD_FILE, CheckpointDraft, CheckpointStore, worker_file
from nnlo.training.history import History
from nnlo.training.job import Job
from nnlo.training.metric_monitor import MeasuredNames, MetricMonitor, make_monitor
from nnlo.version import __version__

#: The folders whose latest checkpoint this process has failed to write, and why. A preempted search asks for them.
UNSAVED_FOLDERS: dict[Path, str] = {}


@dataclass(eq=False)
class Checkpointer:
    """Saves a checkpoint in three calls: `begin`, `collect` and `commit`.

    Args:
        transport: Runs the writing in the background.
        job: The job.
        context: Rank 0's model and data, and the checkpoint that the run resumes from.
        validation: The validations, whose results belong to a checkpoint.
        owner: The manager, with the callbacks, the output files and any request to stop.
        history: The run's history.
        seconds: Gives the training time.

    Attributes:
        is_enabled: Whether the job saves checkpoints.
        best: The best value so far of the loss or metric that --keep-best names, or NaN.
        last: The name of the latest checkpoint, if there is one.
        newest: The name of the latest checkpoint that this job has written.
        fault: The error of the last attempt to write a checkpoint, if it failed.
    """

    transport: Transport
    job: Job
    context: RankContext
    validation: ValidationScheduler
    owner: Any
    history: History
    seconds: Callable[[], float]
    newest: str | None = None
    fault: DataError | None = None

    def __post_init__(self) -> None:
        options = self.job.config.checkpoints
        self._store = CheckpointStore(options.checkpoint, options.keep) if options.checkpoint else None
        self.is_enabled = self._store is not None
        self._interval_epochs = options.checkpoint_interval
        self._interval_seconds = options.seconds
        self._saved_epochs = 0
        self._saved_seconds = self.seconds()
        self._saved_before = (self._saved_epochs, self._saved_seconds)
        if self.context.restored:
            self._saved_epochs = self.context.restored.master.epochs_closed
            self._saved_seconds = self.context.restored.master.seconds
        self._draft: CheckpointDraft | None = None
        self._log = HistoryLog(RECORD_FILE, options.keep)
        self._about: dict[str, Any] = {}
        self._at_end = False  # whether the checkpoint under way is written at the end of an epoch
        self._is_last = False  # whether the job ends with it
        self._task: Task[None] | None = None
        self.best = math.nan
        self.last = None
        self._newest_samples: int | None = None
        if self._store:
            self.last = next(reversed(self._store.list_names()), None)
        self._monitor = keep_best_monitor(self.job, self.context)
        if self._monitor and self.context.restored:
            # `review_old_scores` forgets this value if it is one of another metric.
            self.best = self.context.restored.record.best_score

    def check(self) -> None:
        """Raise TrainingError now if the state of a callback cannot be saved, and not at the first checkpoint."""
        if self._store is not None:
            save_callback_states(self.owner.callbacks)

    # When to save a checkpoint.

    def is_due(self, over: bool, signalled: bool) -> bool:
        """Whether to save a checkpoint now, given whether training is `over` and whether a signal preempts the job."""
        if self._store is None:
            return False
        interval = self._interval_seconds
        by_time = interval is not None and self.seconds() - self._saved_seconds >= interval
        return over or signalled or self._is_due_by_epoch or by_time

    @property
    def can_save(self) -> bool:
        """Whether a run could resume from the states that the workers send now; otherwise these are discarded."""
        return True

    def on_discarded(self) -> None:
        """The workers have sent their states in vain."""

    @property
    def allows_stop(self) -> bool:
        """Whether a request to stop at once may take effect after any step."""
        return True

    @property
    def _is_due_by_epoch(self) -> bool:
        interval = self._interval_epochs
        return self.validation.sync_points.epochs_closed // interval > self._saved_epochs // interval

    # Writing a checkpoint.

    async def begin(self, samples: int, steps: int, over: bool, preempting: bool) -> None:
        """Begin a checkpoint, while no update is under way, once the one before it is complete.

        Args:
            samples: The samples done.
            steps: The steps taken.
            over: Training ends here.
            preempting: The job ends here. Rather than wait for a validation that can be deferred, this drops the
                checkpoint before.
        """
        if self._draft is not None and preempting and self.validation.can_defer:
            self._discard()
        elif self._draft is not None:
            await self.validation.wait()
        await self._wait_for_write()
        self.owner.guard.verify()
        assert self._store is not None
        closed = self.validation.sync_points.epochs_closed
        self._saved_before = (self._saved_epochs, self._saved_seconds)
        self._at_end = self._is_due_by_epoch or (over and closed > self._saved_epochs)
        self._is_last = over or preempting
        self._saved_epochs = closed
        self._saved_seconds = self.seconds()
        self._draft = self._store.create_draft()
        self._about = {
            "nnlo": __version__,
            "model": self.job.builder.name,
            "samples": samples,
            "epoch": samples / self.validation.epoch_samples,
            "rounds": steps,
            "over": over,
            "job": fingerprint(self.job, self.context.layout, self.context.train_data, self.context.provenance),
        }

    async def collect(self, numbered: Sequence[tuple[int, BlobChannel]], require_all: bool = False) -> bool:
        """Receive the states of workers, each under its number, without those of workers that are lost meanwhile.

        With `require_all`, the checkpoint is dropped if one is missing. Returns whether there still is a checkpoint.
        """
        assert self._draft is not None
        complete = True
        for number, channel in numbered:
            self._draft.open_file(worker_file(number))
            try:
                with self.transport.trace.span("saving"):
                    await channel.receive(self._draft.write)
            except PeerLost:
                self._draft.drop_file(worker_file(number))
                complete = False
            else:
                self._draft.close_file()
        if require_all and not complete:
            self._discard()
            self._saved_epochs, self._saved_seconds = self._saved_before
        return complete or not require_all

    def _discard(self) -> None:
        assert self._draft is not None
        self._draft.discard()
        self._draft = None

    def commit(self, tree: Tree, preempting: bool) -> None:
        """Add `tree`, rank 0's own state. The record follows once the validation under way, if any, has ended.

        When `preempting`, that validation is deferred instead where possible, and starts over when training resumes.
        """
        deferred = self.validation.defer() if preempting else None
        self._at_end &= deferred is None
        self._add(MASTER_FILE, {**tree, "validation": deferred})
        if self.validation.is_running:
            self.validation.on_finished = self._finish
        else:
            self._finish()

    def _add(self, name: str, tree: Tree) -> None:
        assert self._draft is not None
        with self.transport.trace.span("saving"):
            self._draft.open_file(name)
            for piece in SerializedTree(tree):
                self._draft.write(piece)
            self._draft.close_file()

    def _finish(self) -> None:
        """Add the record, now that no validation is under way, and complete the checkpoint in the background."""
        if self._draft is None:
            return
        best = self._is_best()
        with self.transport.trace.span("saving"):
            self._add(RECORD_FILE, self._record(self._log.write(self._draft, self.history, self._is_last)))
        write = partial(self._write, self._draft, {**self._about, "is_best": best}, best, self._saved_seconds)
        self._draft = None
        self._task = self.transport.offload(write, "checkpoint")

    def _record(self, history: History) -> Tree:
        """Build the checkpoint's record: `history` without its entries, the callbacks' states and a request to stop.

        A request to stop at once is left out, since such a run may be resumed later.
        """
        stopping = self.owner.stop_training and not self.owner.stop_at_once
        return {
            "history": history | self.owner.warnings.recorded(),
            **save_callback_states(self.owner.callbacks),
            "stop": self.owner.stop_reason if stopping else None,
            "stopping": stopping,
            "best": self.best,
            "keep_best": self._monitor and self._monitor.name,
            "keep_best_mode": self._monitor and self._monitor.mode,
        }

    def _is_best(self) -> bool:
        """Whether this is the end of an epoch, the best so far by --keep-best; sets `best`."""
        if self._monitor is None or not self._at_end:
            return False
        value = self.history["epochs"][-1].get(self._monitor.name, math.nan)
        better = self._monitor.is_better(value, self.best)
        if better:
            self.best = value
        return better

    def _write(self, draft: CheckpointDraft, about: dict[str, Any], best: bool, seconds: float) -> None:
        """Complete the checkpoint, on a background thread. If that fails, as on a full disk, training goes on."""
        assert self._store is not None
        try:
            name = self._store.next_name()
            self.owner.guard.verify()  # a job that takes over after this removes the draft before it restores
            path = draft.finish(about, name)
            if best:
                self._store.mark_best(name)
            self.last = self.newest = name
            self._newest_samples = about["samples"]
            self.owner.guard.report_checkpoint(name, about["samples"], seconds)
            self._store.prune()
        except Superseded:
            draft.discard()
            raise
        except DataError as error:
            draft.discard()
            self.fault = error
            UNSAVED_FOLDERS[self._store.base] = str(error)
            remark = f"checkpoint {self.last} stays" if self.last else "there is no checkpoint yet"
            LOG.error("%s; %s", error, remark)
        else:
            self.fault = None
            UNSAVED_FOLDERS.pop(self._store.base, None)
            LOG.info("checkpoint %s: epoch %.4g", path, about["epoch"])

    async def wait_until_written(self) -> None:
        """Wait until the last checkpoint is on disk."""
        await self.validation.wait()
        await self._wait_for_write()

    async def _wait_for_write(self) -> None:
        if self._task is not None:
            with self.transport.trace.span("saving"):
                await self.transport.wait([self._task])
            self._task.result()
            self._task = None

    def make_preemption_error(self, signal: str, samples: int, is_stuck: bool = False) -> NnloError:
        """Make the error with which a preempted job ends. Its exit code is 85 only if a checkpoint has all the work.

        Args:
            signal: What has stopped the job.
            samples: The samples that are done.
            is_stuck: Whether a validation that does not end keeps the job from its checkpoint.
        """
        if self.fault is None and self._newest_samples == samples:
            return Preempted(f"stopped by {signal} after checkpoint {self.newest}: --restore auto goes on from there")
        fallback = f"go on from checkpoint {self.last}" if self.last else "begin anew"
        problem = f"stopped by {signal}, and no checkpoint could be written"
        if is_stuck:
            error = PreemptedWithoutCheckpoint(f"{problem} in a stuck validation: give --restore auto to {fallback}")
            error.cause = Cause.STALL
            return error
        if self.fault is None:
            return RanksLost(f"{problem}, as a worker is lost: give --restore auto to {fallback}")
        return PreemptedWithoutCheckpoint(f"{problem}: {self.fault}: make room, and give --restore auto to {fallback}")

    def report_start(self, progress: dict[str, Any]) -> None:
        """Say in status.json that training begins, with the samples and seconds that it has restored."""
        fields = {"state": "running", "checkpoint": self.last, "results": None, **progress}
        if self.owner.files:  # tells a job that starts again before the first checkpoint which files are its own
            fields["output"] = self.owner.files.prefix
        self.owner.guard.report(**fields)


def keep_best_monitor(job: Job, context: RankContext) -> MetricMonitor | None:
    """The monitor of --keep-best, None without it. Raises OptionsError if its loss or metric is not measured."""
    if not job.config.checkpoints.keep_best:
        return None
    name, *direction = job.config.checkpoints.keep_best
    mode = direction[0] if direction else None
    return make_monitor(name, mode, measured_names(job, context), "--keep-best")


def measured_names(job: Job, context: RankContext) -> list[str]:
    """The names of the losses and metrics that are measured, as in histories."""
    if job.kind.monitored is not None:
        return job.kind.monitored
    return MeasuredNames(job.metrics, context.val_data is not None, job.loss.step)
