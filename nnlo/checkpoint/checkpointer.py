"""Rank 0's checkpoints: decides when one is due, and writes the states of all ranks to disk.

The states are collected while no update is under way, and training continues as soon as that is done. If a validation
is running at that time, the checkpoint waits for its result. It is then completed on a background thread.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.checkpoint.constants import ConstantsFile
from nnlo.checkpoint.fingerprint import fingerprint
from nnlo.checkpoint.history_log import HistoryLog
from nnlo.checkpoint.state import save_callback_states
from nnlo.checkpoint.store import MASTER_FILE, RECORD_FILE, CheckpointDraft, CheckpointStore, worker_file
from nnlo.comm.base import Task, Transport
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import (
    Cause,
    DataError,
    NnloError,
    PeerLost,
    Preempted,
    PreemptedWithoutCheckpoint,
    RanksLost,
    Superseded,
    describe_error,
)
from nnlo.logs import LOG, announce, warn_once
from nnlo.roles.context import RankContext
from nnlo.roles.packed_state import read_obstacle
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.serialize import Tree
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.history import History
from nnlo.training.metric_monitor import MeasuredNames, MetricMonitor, make_monitor
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.scheduler import ValidationScheduler
from nnlo.version import __version__

#: The folders whose latest checkpoint this process has failed to write, and why. A preempted search asks for them.
UNSAVED_FOLDERS: dict[Path, str] = {}
#: Unless the user gives an interval, no more training time than this passes between two checkpoints.
DEFAULT_SECONDS = 600.0
#: Unless the user gives an interval in epochs, checkpoints at the ends of epochs take at most this share of the time.
_MOST_SHARE = 0.05
#: Hashing and syncing run in the background, and take about as much of the cores again as training has waited.
_BACKGROUND_FACTOR = 2.0
#: A guess of the first checkpoint's cost, in seconds and in seconds for each byte of weights. Optimizers' states count.
_FIRST_SECONDS = 0.03
_FIRST_SECONDS_PER_BYTE = 1e-8


@dataclass(eq=False)
class Checkpointer:
    """Saves a checkpoint in three calls: `begin`, `collect` and `commit`.

    Attributes:
        is_enabled: Whether the job saves checkpoints, if only rescue checkpoints (see `rescue`).
        has_folder: Whether the user has named a folder for checkpoints.
        best: The best value so far of the loss or metric that --keep-best names, or NaN.
        last: The name of the latest checkpoint, if there is one.
        newest: The name of the latest checkpoint that this job has written.
        fault: The error of the last attempt to write a checkpoint, if it failed.
    """

    transport: Transport
    job: JobPlan
    context: RankContext
    validation: ValidationScheduler
    owner: Any  # the manager, with the callbacks, the output files and any request to stop
    history: History
    seconds: Callable[[], float]  # gives the training time
    newest: str | None = None
    fault: DataError | None = None

    def __post_init__(self) -> None:
        options = self.job.config.checkpoints
        self._rescue = self.context.rescue
        self.has_folder = options.checkpoint is not None
        self._store = CheckpointStore(options.checkpoint, options.keep) if options.checkpoint else None
        if self._rescue:
            self._store = CheckpointStore(self._rescue.path)
        self.is_enabled = self._store is not None
        master = self.context.restored.master if self.context.restored else None
        self._compared_epochs = master.epochs_closed if master else 0  # by --keep-best
        layout = self.context.optimized.layout
        weight_bytes = (layout.numel + self.context.layout.sharded) * layout.dtype.itemsize
        seconds = master.seconds if master else self.seconds()
        self._timing = CheckpointTiming(options, weight_bytes, self._compared_epochs, seconds)
        self._began = seconds  # the training time of the checkpoint under way
        self._collecting_since = seconds
        self._may_be_best = False  # whether an epoch has ended that --keep-best may want
        self._is_asked_for = False  # whether the end of training or a signal has asked for the next checkpoint
        self._is_only_for_best = False  # whether the checkpoint under way is dropped unless it is the best
        self._draft: CheckpointDraft | None = None
        self._log = HistoryLog(options.keep)
        restored = self.context.restored.checkpoint if self.context.restored else None
        self._damaged = restored.skipped if restored else []
        self._constants = ConstantsFile(self.context.module, self.context.layout, restored) if self._store else None
        self._about: dict[str, Any] = {}
        self._at_end = False  # whether the checkpoint under way is written at the end of an epoch
        self._is_last = False  # whether the job ends with it
        self._task: Task[None] | None = None
        self.best = math.nan
        self.last = next(reversed(self._store.list_names()), None) if self._store else None
        self._newest_samples: int | None = None
        self.monitor = keep_best_monitor(self.job, self.context)
        if self.monitor and self.context.restored:
            # `review_old_scores` forgets this value if it is one of another metric.
            self.best = self.context.restored.record.best_score

    def check(self) -> None:
        """Raise TrainingError now if the state of a callback cannot be saved, and not at the first checkpoint."""
        if self.has_folder:
            save_callback_states(self.owner.callbacks)

    # When to save a checkpoint.

    def is_due(self, over: bool, signalled: bool) -> bool:
        """Whether to save a checkpoint now, given whether training is `over` and whether a signal preempts the job."""
        if self._store is None or (over and not self.has_folder):  # the results make a rescue checkpoint needless
            return False
        self._is_asked_for |= over or signalled
        self._note_epoch_end()
        return self._is_periodic_due() or over or signalled or self._may_be_best

    def _is_periodic_due(self) -> bool:
        is_simulated = isinstance(self.transport, VirtualTransport) and not self.transport.is_one_process
        if is_simulated and not self.has_folder:  # a pause that nobody has asked for would change the simulation
            return False
        return self._timing.is_due(self.validation.sync_points.epochs_closed, self.seconds())

    def _note_epoch_end(self) -> None:
        """Note whether a new epoch may be the best. Until its validation has ended, any epoch may be."""
        closed = self.validation.sync_points.epochs_closed
        if self.monitor and closed > self._compared_epochs:
            self._compared_epochs = closed
            self._may_be_best |= self.validation.is_running or self.monitor.is_better(self._last_score(), self.best)

    def _last_score(self) -> float:
        assert self.monitor is not None
        score: float = self.history["epochs"][-1].get(self.monitor.name, math.nan)
        return score

    @property
    def can_save(self) -> bool:
        """Whether a run could resume from the states that the workers send now; otherwise these are discarded."""
        return self.is_enabled

    def on_discarded(self) -> None:
        """The workers have sent their states in vain."""

    @property
    def allows_stop(self) -> bool:
        """Whether a request to stop at once may take effect after any step."""
        return True

    # Writing a checkpoint.

    async def begin(self, samples: int, steps: int, over: bool, preempting: bool) -> None:
        """Begin a checkpoint, while no update is under way, once the one before it is complete.

        With `over`, the training ends here. With `preempting`, the job does: rather than wait for a validation that
        can be deferred, this then drops the checkpoint before.
        """
        if self._draft is not None and preempting and self.validation.can_defer:
            self._discard()
        elif self._draft is not None:
            await self.validation.wait()
        self._collecting_since = self.seconds()
        await self._wait_for_write()
        self.owner.guard.verify()
        assert self._store is not None
        self._note_epoch_end()
        self._at_end = self._may_be_best
        self._is_last = over or preempting
        is_needed = self._is_periodic_due() or self._is_last or self._is_asked_for
        self._is_only_for_best = self.monitor is not None and not is_needed
        self._began = self.seconds()
        self._draft = self._store.create_draft()
        self._about = {
            "nnlo": __version__,
            "model": self.job.builder.name,
            "samples": samples,
            "epoch": samples / self.validation.epoch_samples,
            "rounds": steps,
            "over": over,
            "job": fingerprint(self.job, self.context.layout, self.context.train_data, self.context.provenance),
            **({"rescue": self._rescue.describe()} if self._rescue else {}),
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
                    await self._receive_state(channel)
            except PeerLost:
                self._draft.drop_file(worker_file(number))
                complete = False
            else:
                self._draft.close_file()
        if require_all and not complete:
            self._discard()
        return complete or not require_all

    async def _receive_state(self, channel: BlobChannel) -> None:
        is_first_chunk = True

        def write(chunk: memoryview) -> None:
            nonlocal is_first_chunk
            assert self._draft is not None
            if is_first_chunk and (obstacle := read_obstacle(chunk)):
                self._fail_draft(obstacle)
            is_first_chunk = False
            self._draft.write(chunk)

        await channel.receive(write)

    def _discard(self) -> None:
        assert self._draft is not None
        self._draft.discard()
        self._draft = None

    def commit(self, read_state: Callable[[], Tree], preempting: bool) -> None:
        """Add rank 0's own state. The record follows once the validation under way, if any, has ended.

        When `preempting`, that validation is deferred instead where possible, and starts over when training resumes.
        """
        with self._tolerate_unsavable_state():
            tree = read_state()
            deferred = self.validation.defer() if preempting else None
            self._at_end &= deferred is None
            self._add(MASTER_FILE, {**tree, "validation": deferred})
            assert self._constants is not None and self._draft is not None
            with self.transport.trace.span("saving"):
                self._about |= self._constants.write(self._draft)
        self._may_be_best = False
        self._is_asked_for = False
        if not self._is_only_for_best:
            self._timing.note_saved(self._began)
        if self.validation.is_running:
            self.validation.on_finished = self._finish
        else:
            self._finish()
        self._timing.note_cost(self.seconds() - self._collecting_since)

    @contextmanager
    def _tolerate_unsavable_state(self) -> Iterator[None]:
        """A context whose errors fail a rescue checkpoint, and not the training, which has asked for no checkpoint."""
        try:
            yield
        except Exception as error:
            if self.has_folder:
                raise
            self._fail_draft(describe_error(error))

    def _fail_draft(self, obstacle: str) -> None:
        assert self._draft is not None
        self._draft.error = self._draft.error or f"no checkpoint can hold the state of this training ({obstacle})"

    def _add(self, name: str, tree: Tree) -> None:
        assert self._draft is not None
        with self.transport.trace.span("saving"):
            self._draft.write_tree(name, tree)

    def _finish(self) -> None:
        """Add the record, now that no validation is under way, and complete the checkpoint in the background."""
        if self._draft is None:
            return
        best = self.monitor is not None and self._at_end and self.monitor.is_better(self._last_score(), self.best)
        if best:
            self.best = self._last_score()
        elif self._is_only_for_best:
            self._discard()
            return
        with self.transport.trace.span("saving"), self._tolerate_unsavable_state():
            self._add(RECORD_FILE, self._record(self._log.write(self._draft, self.history, self._is_last)))
        write = partial(self._write, self._draft, {**self._about, "is_best": best}, best, self._began)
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
            "keep_best": self.monitor and self.monitor.name,
            "keep_best_mode": self.monitor and self.monitor.mode,
        }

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
            self._store.prune(self._damaged)
        except Superseded:
            draft.discard()
            raise
        except DataError as error:
            draft.discard()
            self.fault = error
            remark = f"checkpoint {self.last} stays" if self.last else "there is no checkpoint yet"
            if self.has_folder:
                UNSAVED_FOLDERS[self._store.base] = str(error)
                LOG.error("%s; %s", error, remark)
            else:
                warn_once(f"{error}; {remark}")
        else:
            self.fault = None
            UNSAVED_FOLDERS.pop(self._store.base, None)
            if self.has_folder:
                LOG.info("checkpoint %s: epoch %.4g", path, about["epoch"])
            elif not self._is_last:
                advice = f"if this job is cut off, {self._restore_flag} goes on from there"
                announce(f"saved a checkpoint at epoch {about['epoch']:.4g}: {advice}", self.job.config.verbose)

    @property
    def _restore_flag(self) -> str:
        return self._rescue.restore_flag if self._rescue else "--restore auto"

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

        `is_stuck` says that a validation that does not end keeps the job from its checkpoint.
        """
        restore = self._restore_flag
        if self.fault is None and self._newest_samples == samples:
            return Preempted(f"stopped by {signal} after checkpoint {self.newest}: {restore} goes on from there")
        advice = f"give {restore} to begin anew" if self.has_folder else "begin anew"
        if self.last:
            advice = f"give {restore} to go on from checkpoint {self.last}"
        problem = f"stopped by {signal}, and no checkpoint could be written"
        if is_stuck:
            error = PreemptedWithoutCheckpoint(f"{problem} in a stuck validation: {advice}")
            error.cause = Cause.STALL
            return error
        if self.fault is None:
            return RanksLost(f"{problem}, as a worker is lost: {advice}")
        if self.has_folder:
            advice = f"make room, and {advice}"
        return PreemptedWithoutCheckpoint(f"{problem}: {self.fault}: {advice}")

    def report_start(self, progress: dict[str, Any]) -> None:
        """Say in status.json that training begins, with the samples and seconds that it has restored."""
        fields = {"state": "running", "checkpoint": self.last, "results": None, **progress}
        if self.owner.files:  # tells a job that starts again before the first checkpoint which files are its own
            fields["output"] = self.owner.files.prefix
        self.owner.guard.report(**fields)


def keep_best_monitor(job: JobPlan, context: RankContext) -> MetricMonitor | None:
    """The monitor of --keep-best, None without it. Raises OptionsError if its loss or metric is not measured."""
    if not job.config.checkpoints.keep_best:
        return None
    name, *direction = job.config.checkpoints.keep_best
    mode = direction[0] if direction else None
    return make_monitor(name, mode, measured_names(job, context), "--keep-best")


def measured_names(job: JobPlan, context: RankContext) -> list[str]:
    """The names of the losses and metrics that are measured, as in histories."""
    if job.kind.monitored is not None:
        return job.kind.monitored
    return MeasuredNames(job.metrics, context.val_data is not None, job.loss.step)


class CheckpointTiming:
    """Decides when a periodic checkpoint is due: at the user's interval, or else as often as its cost allows.

    Args:
        options: The options for checkpoints. Without a folder, checkpoints go by time alone.
        weight_bytes: The size of the model's parameters.
        epochs: The epochs that are done when this job begins.
        seconds: The training time then.
    """

    def __init__(self, options: CheckpointArguments, weight_bytes: int, epochs: int, seconds: float) -> None:
        self._follows_epochs = options.checkpoint is not None
        self._interval_epochs = options.checkpoint_interval if self._follows_epochs else None
        self._interval_seconds = options.seconds or (None if self._interval_epochs else DEFAULT_SECONDS)
        self._epochs = epochs
        self._began = seconds
        self._saved_at = seconds
        self._is_epoch_due = False
        self._total_cost = 0.0
        self._next_cost = _FIRST_SECONDS + _FIRST_SECONDS_PER_BYTE * weight_bytes

    def is_due(self, epochs: int, seconds: float) -> bool:
        """Whether a checkpoint is due after so many epochs and seconds. It then stays due until `note_saved`."""
        if epochs > self._epochs:
            if interval := self._interval_epochs:
                self._is_epoch_due |= epochs // interval > self._epochs // interval
            elif self._follows_epochs:
                self._is_epoch_due |= self._total_cost + self._next_cost <= _MOST_SHARE * (seconds - self._began)
            self._epochs = epochs
        is_time_up = self._interval_seconds is not None and seconds - self._saved_at >= self._interval_seconds
        return self._is_epoch_due or is_time_up

    def note_saved(self, seconds: float) -> None:
        """Note that a checkpoint has the state at this training time."""
        self._saved_at = seconds
        self._is_epoch_due = False

    def note_cost(self, seconds: float) -> None:
        """Note how long training has waited for a checkpoint."""
        self._next_cost = _BACKGROUND_FACTOR * seconds
        self._total_cost += self._next_cost
