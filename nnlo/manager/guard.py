"""What makes a training a job that can be left alone, whether a driver, `fit` or a custom loop runs it.

A `JobGuard` catches signals, runs the watchdog, reserves the output names and writes `status.json`.
"""

from __future__ import annotations

import os
import socket
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

from nnlo.checkpoint.rescue import RescueFolder
from nnlo.comm import excepthook
from nnlo.comm.agreement import all_gather_object, run_and_broadcast, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.comm.shutdown import ULFM_VARIABLE
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import Finished, OptionsError, Preempted, PreemptedWithoutCheckpoint, Superseded
from nnlo.logs import LOG, warn_once
from nnlo.observer import Observer
from nnlo.reporting.files import OutputFiles
from nnlo.roles.coordinator.base import Coordinator
from nnlo.runtime.held_signal import hold_sigusr1, release_sigusr1
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.reservation import LOCK_FILE, Reservation
from nnlo.runtime.status import (
    COMPLETE,
    StatusFile,
    describe_ending,
    read_attempts,
    read_status,
    report_start,
    report_status,
    supervised_status,
)
from nnlo.runtime.supervision import find_supervisor, join_attempt, watch_supervisor
from nnlo.runtime.trial_scope import TrialScope
from nnlo.runtime.watchdog import MIN_SECONDS, VALIDATION, Watchdog
from nnlo.storage.io.atomic import unwritable_folder_error
from nnlo.storage.io.reserved_names import reserve_stem
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.signals import SignalCatcher


class JobGuard:
    """A context around one training, which each process enters once.

    It catches the signals that preempt the job, ends work that hangs, reserves the checkpoint folder and the names of
    the results, and tells status.json about an exception. After an uncaught `Preempted`, a script exits with 85.

    Args:
        stall_timeout: The limit of the watchdog in seconds; 0 for none.
        signals: Catches the signals, if there is a checkpoint folder or a rescue checkpoint.
        is_trial: Whether the training is a trial, whose checkpoints lie in a folder that the search has reserved.

    Attributes:
        watchdog: Ends this process if its work hangs.
        has_test: Whether a test follows the training. status.json then says "running" until the context ends.
    """

    def __init__(
        self, checkpoints: CheckpointArguments, stall_timeout: float, signals: SignalCatcher, is_trial: bool
    ) -> None:
        self._options = checkpoints
        self._stall_timeout = stall_timeout
        self._signals = signals
        self._is_trial = is_trial or TrialScope.current is not None
        if launched_rank() == 0:
            find_supervisor(checkpoints.checkpoint)
        self._supervised = None if TrialScope.current else supervised_status()  # no job resumes a function
        self._job = self._supervised.job if self._supervised else uuid.uuid4().hex
        self._status: StatusFile | None = None
        self._outer_status = StatusFile.current  # that of a training whose callback has started this one
        self._earlier_status: dict[str, Any] = {}
        self._files: OutputFiles | None = None  # on rank 0
        self._reservations: list[Reservation] = []
        self._contexts = ExitStack()
        self._ending: dict[str, Any] = {}  # how the training has ended, while the test is still to come
        self._rescue: RescueFolder | None = None
        self._signal_handling = ExitStack()  # is closed last, so that no signal leaves a lock file behind
        self._has_results = False  # on rank 0, whether the training is complete and has written its files
        self.has_test = False
        self.watchdog = Watchdog(stall_timeout, f"rank {launched_rank()} on {socket.gethostname()}")

    def __enter__(self) -> JobGuard:
        if self._options.checkpoint is not None:
            excepthook.install()
            self._signal_handling.enter_context(self._signals)
        else:
            self._signal_handling.enter_context(hold_sigusr1())
        self.watchdog.start()
        self._contexts.callback(self.watchdog.stop)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        self._signals.note_ending(error)
        has_succeeded = error is None or isinstance(error, Finished)
        with ExitStack() as last, self._signal_handling, self._contexts:
            if has_succeeded:
                last.callback(self._signals.pass_on)
            self.end_rescue(error)
            if has_succeeded and self._files is not None and self.is_writer():
                self._files.finish()
            if self._status is None:
                return
            StatusFile.current = self._outer_status
            if self._ending and has_succeeded:
                self._status.update(**self._ending)
            if error is None or (getattr(error, "agreed", False) and not self._reservations):
                return
            state = read_status(self._status.folder).get("state")
            has_done_nothing = isinstance(error, OptionsError) and state == "starting"
            if has_done_nothing and self._earlier_status.get("state") in COMPLETE:
                self._status.write(self._earlier_status | {"job": self._job})
            elif not (isinstance(error, Finished) and state in COMPLETE):
                self._status.update(**describe_ending(error))
            if self._supervised and not self._is_trial and isinstance(error, PreemptedWithoutCheckpoint):
                self._supervised.update(**describe_ending(error))  # which may be the status of a folder above

    async def begin(self, transport: Transport, files: OutputFiles | None) -> None:
        """Reserve the checkpoint folder and the names of `files`; every rank calls this.

        Raises:
            OptionsError: On every rank, if another job has reserved them, or if they cannot be written.
        """
        await run_on_rank_zero(transport, lambda: self._reserve(files))
        if transport.rank > 0 and not transport.shares_process:
            self.watchdog.ends_job = ULFM_VARIABLE not in os.environ
        if self._options.checkpoint is not None:
            job, is_supervised = (await all_gather_object(transport, (self._job, self._is_supervised())))[0]
            if is_supervised and self._supervised is None:
                join_attempt(self._options.checkpoint, job)
                self._supervised = supervised_status()
            watch_supervisor()
            self._status = StatusFile.current = StatusFile(self._options.checkpoint, job)

    async def begin_rescue(self, transport: Transport, job: JobPlan) -> RescueFolder | None:
        """Catch signals from now on if the run saves a rescue checkpoint, and return its folder; every rank calls this.

        Call this at the end of the set-up. Until then there is no work to save, so SIGTERM and Ctrl-C end the job at
        once. SIGUSR1, which leaves the job some time, has been held until now.
        """
        if self._options.checkpoint is not None:
            return None

        def choose() -> tuple[str, str, bool] | None:
            is_repeated = Observer.current or job.config.replay.replay  # as by `nnlo check`; a replay cannot pause
            if self._files is None or self._is_trial or is_repeated or not job.kind.can_resume():
                return None
            rescue = self._rescue or RescueFolder.choose(self._files, self._options.source, self._job, self._contexts)
            return str(rescue.path), rescue.stem, rescue.is_unnamed

        # Ranks in one process share this guard, and a message would shift the times of a simulation.
        chosen = choose() if isinstance(transport, VirtualTransport) else await run_and_broadcast(transport, choose)
        if chosen and self._rescue is None:
            path, stem, is_unnamed = chosen
            self._rescue = RescueFolder(Path(path), stem, is_unnamed)
            self._signals.keeps_handlers = True
            self._signal_handling.enter_context(self._signals)
        elif not chosen:
            self._signal_handling.enter_context(release_sigusr1())
        return self._rescue

    def end_rescue(self, error: BaseException | None = None) -> None:
        """Remove the rescue checkpoint if the training has written its results, and otherwise say where it is."""
        rescue = self._rescue
        self._rescue = None
        if rescue is None:
            return
        if isinstance(error, Preempted):
            excepthook.install()
        if self._files is None or not self.is_writer():
            return
        if error is None and self._has_results:
            rescue.remove()
            return
        rescue.remove_if_empty()
        if rescue.path.exists() and not isinstance(error, Preempted):
            LOG.warning("a checkpoint of this training is kept: %s goes on from there", rescue.restore_flag)

    def _reserve(self, files: OutputFiles | None) -> None:
        folder = self._options.checkpoint
        if files is not None:
            names = reserve_stem(files.folder, files.stem, self._job, "give another --trial-name", self._contexts)
            self._reservations.append(names)
            self._files = files
            files.remove_unfinished(files.prefix)
        if self._supervised and not (folder and folder.resolve().is_relative_to(self._supervised.folder.resolve())):
            warn_once(
                f"nnlo supervise watches {self._supervised.folder}: give this training the same folder as --checkpoint"
            )
        if folder is None:
            return
        subject = f"--checkpoint {folder}"
        if self._is_supervised():
            source = self._options.source
            if source is None or source.resolve() != folder.resolve():
                raise OptionsError(
                    "nnlo supervise starts the same command again after a failure: give it --restore auto"
                )
            if read_status(folder).get("job", self._job) != self._job:
                raise Superseded(f"{subject}: another job has taken over while this job was starting")
        else:
            report_start(saves_elsewhere=True)
        try:
            folder.mkdir(parents=True, exist_ok=True)
            reservation = Reservation(
                folder / LOCK_FILE, self._job, subject, "name another folder", has_heartbeat=not self._is_trial
            )
        except OSError as error:
            raise unwritable_folder_error(subject, error, "name another folder") from None
        self._contexts.callback(reservation.release)
        self._reservations.append(reservation)
        watch_supervisor()  # before the other ranks of this host, so that none of them polls
        self._earlier_status = read_status(folder)
        if files is not None and files.is_unnamed and (prefix := self._earlier_status.get("output")):
            files.remove_unfinished(prefix)
        StatusFile(folder, self._job).begin(stall_timeout=self._stall_timeout)

    def _is_supervised(self) -> bool:
        """Whether a supervisor watches this training's checkpoint folder."""
        folder = self._options.checkpoint
        return bool(self._supervised and folder and folder.resolve() == self._supervised.folder.resolve())

    # On rank 0.

    def verify(self) -> None:
        """Raises Superseded if another job has taken over; call this before anything is committed."""
        for reservation in self._reservations:
            reservation.verify()

    def is_writer(self) -> bool:
        """Whether no other job has taken over."""
        return all(reservation.is_held() for reservation in self._reservations)

    def report(self, **fields: Any) -> None:
        """Change fields of status.json, if there is a checkpoint folder."""
        if "state" in fields:
            self._has_results = fields["state"] in COMPLETE
        if self._status is None:
            return
        if self.has_test and fields.get("state") in COMPLETE:
            self._ending = fields
            checkpoint = fields.get("checkpoint") or read_status(self._status.folder).get("checkpoint")
            fields = fields | {"state": "running", "exit_code": None, "results": checkpoint}
        self._status.update(**fields)

    def report_checkpoint(self, name: str, samples: int, seconds: float) -> None:
        """Say that a checkpoint is complete; for a supervisor, that of a trial in a subfolder is progress too."""
        self.report(checkpoint=name, samples=samples, seconds=seconds, has_saved=True)
        if self._supervised and not self._rescue and not read_status(self._supervised.folder).get("has_saved"):
            self._supervised.update(has_saved=True)

    @contextmanager
    def follow(self, coordinator: Coordinator) -> Iterator[None]:
        """A context in which the reservations' heartbeats report the progress, so a supervisor knows the lost work."""
        for reservation in self._reservations:
            reservation.progress = coordinator.describe_progress
        self.watchdog.on_check = partial(self._leave_stuck_validation, coordinator)
        try:
            yield
        finally:  # nothing may keep the coordinator, which has the training's memory
            self.watchdog.on_check = None
            for reservation in self._reservations:
                reservation.progress = coordinator.describe_progress().copy

    def _leave_stuck_validation(self, coordinator: Coordinator, activity: str, seconds: float) -> None:
        """On the watchdog's thread: end a preempted job that a stuck validation keeps from its checkpoint."""
        is_stuck = activity == VALIDATION and seconds > MIN_SECONDS and coordinator.validation.is_awaited
        if self._signals.caught is None or not is_stuck:
            return
        error = coordinator.checkpointer.make_preemption_error(self._signals.caught, coordinator.samples_done, is_stuck)
        report_status(**describe_ending(error))
        print(f"nnlo: {error}", file=sys.stderr, flush=True)
        os._exit(error.exit_code)

    def list_attempts(self) -> list[dict[str, Any]]:
        """The supervisor's attempts, the last of which is this one; empty if there is no supervisor."""
        if self._supervised is None or not self._is_supervised():
            return []
        earlier = read_attempts(self._supervised.folder)
        return [*earlier, {"attempt": len(earlier) + 1, "cause": None, "lost_samples": 0, "lost_seconds": 0.0}]


@contextmanager
def watch_for_hangs(stall_timeout: float) -> Iterator[None]:
    """A context with a watchdog, for work outside of a training."""
    watchdog = Watchdog(stall_timeout, f"rank {launched_rank()}")
    watchdog.start()
    try:
        yield
    finally:
        watchdog.stop()
