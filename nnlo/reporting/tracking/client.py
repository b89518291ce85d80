"""Records a job in the trackers of `--track`: starts a sender for each, and appends to a file that they read.

Nothing here waits for a tracker or fails because of one, except that `close` waits a little for the last delivery.
"""

from __future__ import annotations

import atexit
import json
import math
import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from nnlo.logs import LOG
from nnlo.reporting.files import OutputFiles
from nnlo.reporting.tracking import sender
from nnlo.reporting.tracking.guard import TrackerGuard
from nnlo.reporting.tracking.outbox import Outbox
from nnlo.reporting.tracking.points import AcceptedNames, Point, choose_name, drop_repeats, shift_steps
from nnlo.reporting.tracking.sender import MAIN
from nnlo.reporting.tracking.trackers import RunDescription
from nnlo.reporting.traits import shown_arguments
from nnlo.runtime.status import ATTEMPT_VARIABLES
from nnlo.storage.io.atomic import remove_if_possible
from nnlo.storage.io.strict_json import to_json_value
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.history import History
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import split_metrics

#: At the end, a job waits so many seconds for a tracker that works, and for one that has just been in trouble.
_WAIT_SECONDS = 30.0
_WAIT_SECONDS_IN_TROUBLE = 2.0
#: The outbox of this process's last job in each run of the script.
_LAST_OUTBOXES: dict[str, Outbox] = {}
#: The entry of a run's summary that says which curves are nnlo's, and where they end.
_RECORD = "nnlo.curves"


def start_sender(outbox: Outbox, job: int | None = None, borrowed: str | None = None) -> subprocess.Popen[bytes]:
    """Start the sender of `outbox`; see `Sender` for `job`, and `RunDescription` for `borrowed`."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    for name in ATTEMPT_VARIABLES:  # by which `nnlo supervise` would kill it before it has delivered
        environment.pop(name, None)
    previous = None
    if borrowed is None:
        environment.pop("WANDB_SERVICE", None)  # which would end with this process
    else:
        previous = _LAST_OUTBOXES.get(borrowed)
        _LAST_OUTBOXES[borrowed] = outbox
    arguments = [str(outbox.folder), str(job or ""), str(previous.folder) if previous else ""]
    with outbox.open_messages() as messages:
        return subprocess.Popen(
            [sys.executable, "-P", "-m", sender.__name__, *arguments],
            stdin=messages,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # mpirun would wait for a process that has its own
            env=environment,
            start_new_session=job is not None,  # so that it outlives a job that is killed
        )


class SenderProcess:
    """The sender of one tracker, and the file that it reads. Without `start`, the file stays for `nnlo send`."""

    def __init__(self, tracker: str, ledger: Path | None, guard: TrackerGuard) -> None:
        self.tracker = tracker
        self.guard = guard
        self._is_in_trouble = False
        self._is_warning_current = False
        self._unwritten = b""
        self._outbox = Outbox.create(tracker, ledger)
        self._file = self._outbox.messages.open("ab", buffering=0)
        self._listener = threading.Thread(target=self._listen, name=f"nnlo {tracker}", daemon=True)

    def start(self, borrowed: str | None) -> None:
        """Start the process; see `RunDescription` for `borrowed`."""
        self._process = start_sender(self._outbox, os.getpid(), borrowed)
        if "SLURM_JOB_ID" in os.environ:  # a step that is killed takes the sender along, and can say nothing
            LOG.info("--track %s: if this step is killed, send the rest with: %s", self.tracker, self._outbox.command)
        self._listener.start()

    def send(self, *message: Any) -> None:
        """Append a message; if the disk is full, it goes with a later one."""
        with self.guard:
            self._unwritten += json.dumps(message).encode() + b"\n"
        try:
            while self._unwritten:
                self._unwritten = self._unwritten[self._file.write(self._unwritten) :]
        except OSError as error:
            self.guard.warn(f"cannot write to {self._outbox.folder} ({error.strerror}): make room there")

    def _listen(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as replies:
            for kind, text in map(json.loads, replies):
                self._is_in_trouble = kind == "trouble"
                if kind == "location":
                    LOG.info("--track %s: %s", self.tracker, text)
                elif kind == "trouble":
                    self._is_warning_current |= not self.guard.has_warned
                    self.guard.warn(
                        f"{text}; the job does not wait: send what stays unsent with: {self._outbox.command}"
                    )
                else:
                    self._is_warning_current = False
        if code := self._process.wait():
            self.guard.warn(f"its process has ended with code {code}; the job goes on without it")

    def wait(self, since: float) -> None:
        """Wait for the sender, which was told to close at that time. Warns if anything remains unsent."""
        self._file.close()
        if self._listener.is_alive():
            self._listener.join(since + _WAIT_SECONDS_IN_TROUBLE - time.monotonic())
        while self._listener.is_alive() and not self._is_in_trouble and time.monotonic() < since + _WAIT_SECONDS:
            self._listener.join(0.1)
        if not self._outbox.messages.exists():
            return
        advice = "send the rest with"
        if self._listener.is_alive():
            advice = f"process {self._process.pid} goes on; if it fails, or ends with a Slurm step, {advice}"
        say = LOG.info if self._is_warning_current else LOG.warning
        say("--track %s: part of the run is unsent: %s: %s", self.tracker, advice, self._outbox.command)


class TrackerClient:
    """Records the runs of one job in these trackers. Runs have keys: `sender.MAIN` is the job's own, others are trials.

    Args:
        folder: Where the job keeps what it resumes from; None if it cannot be resumed.
        resumes: Whether the job continues the runs of the last one in that folder.
    """

    def __init__(self, trackers: Sequence[str], folder: Path | None, resumes: bool) -> None:
        self._senders: list[SenderProcess] = []
        self._source = str(folder.resolve()) if folder else ""
        self._resumes = resumes
        self._held: HeldCurves | None = None
        for tracker in dict.fromkeys(trackers):
            ledger = folder and folder.absolute() / f"{tracker}.json"
            if ledger and not resumes:
                remove_if_possible(ledger)
            guard = TrackerGuard(f"--track {tracker}")
            with guard:
                if not _is_disabled(tracker):
                    self._senders.append(SenderProcess(tracker, ledger, guard))

    def open(self, key: str, name: str, role: str, axis: str, params: Mapping[str, Any]) -> None:
        """Begin or continue a run; see `RunDescription`. The job's own run comes first, and starts the senders."""
        flat = flatten(to_json_value(params))
        for process in self._senders:
            borrowed = None
            if key == sender.MAIN:
                with process.guard:
                    borrowed = _find_open_run(process.tracker)
                    if borrowed and process.tracker == "wandb":
                        self._held = HeldCurves(sys.modules["wandb"].run, axis, self._source, self._resumes)
                    process.start(borrowed)
            process.send("open", key, RunDescription(name, flat, axis, time.time(), role, borrowed))

    def log(self, key: str, step: int, metrics: Mapping[str, float]) -> None:
        """Add to the curves of a run; a value is left out if its metric has one at this step or a later one."""
        values = {name: float(value) for name, value in metrics.items()}
        for process in self._senders:
            process.send("log", key, step, time.time(), values)
        if self._held and key == sender.MAIN:
            self._held.add(step, time.time(), values)

    def end(self, key: str, state: str, notes: Mapping[str, Any], files: Iterable[Path] = ()) -> None:
        """End a run, with its files; see `TrackedRun.end`."""
        paths = [str(path.absolute()) for path in files]
        for process in self._senders:
            process.send("end", key, time.time(), state, flatten(to_json_value(notes)), paths)

    def close(self) -> None:
        """Have the senders deliver the rest, and wait for them, but not for long."""
        for process in self._senders:
            process.send("close")
        since = time.monotonic()
        for process in self._senders:
            with process.guard:
                process.wait(since)
        self._senders = []


def flatten(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Nested values by names such as "optimizer.lr", without those that are empty."""
    flat: dict[str, Any] = {}
    for name, value in values.items():
        if isinstance(value, Mapping):
            flat |= flatten(value, f"{prefix}{name}.")
        elif value is not None and value != []:
            flat[prefix + name] = value
    return flat


def has_open_run(tracker: str) -> bool:
    """Whether the user's script has opened a run that records anything."""
    with TrackerGuard(f"--track {tracker}"):
        return not _is_disabled(tracker) and _find_open_run(tracker) is not None
    return False


def _is_disabled(tracker: str) -> bool:
    """Whether the user's script has opened a W&B run in the mode "disabled"."""
    library = sys.modules.get(tracker)
    return bool(tracker == "wandb" and library and library.run and library.run.disabled)


def _find_open_run(tracker: str) -> str | None:
    """What gives the sender the run that the user's script has opened, if it has."""
    library = sys.modules.get(tracker)
    if library is None:
        return None
    if tracker == "wandb":
        return pickle.dumps(library.run).hex() if library.run else None
    run = library.active_run()
    return str(run.info.run_id) if run else None


class HeldCurves:
    """Holds a job's curves, and adds them to a W&B run of the user's script when the script finishes the run.

    A W&B run has one step counter, which every row advances, and W&B drops what is logged at a lower step. So any row
    that nnlo added earlier could cost the script a later `wandb.log(..., step=n)`.

    Args:
        axis: What the steps count.
        source: Names the folder of the job's checkpoints; empty if it has none.
        resumes: Whether the job continues the curves of the last job with that folder.
    """

    def __init__(self, run: Any, axis: str, source: str, resumes: bool) -> None:
        from wandb.sdk.wandb_run import TeardownHook, TeardownStage

        self._run = run
        self._axis = axis
        self._source = source
        self._resumes = resumes
        self._names = AcceptedNames()
        self._points: list[Point] = []
        self._pid = os.getpid()
        run._teardown_hooks.append(TeardownHook(self.release, TeardownStage.EARLY))
        _HELD.append(self)
        atexit.unregister(_release_all)
        atexit.register(_release_all)  # after W&B's handler, so that it runs first

    def add(self, step: int, time: float, metrics: Mapping[str, float]) -> None:
        """Hold the metrics of a step."""
        self._points.append(self._names.make_point(step, time, metrics))

    def release(self) -> None:
        """Log the curves, only once. A failure is only a warning."""
        if self not in _HELD or os.getpid() != self._pid:
            return
        _HELD.remove(self)
        with TrackerGuard("--track wandb"):
            self._log_points()

    def _log_points(self) -> None:
        run = self._run
        run.log({}, commit=True)  # the script's last row may be open
        record = json.loads(run.summary.get(_RECORD) or "{}")
        own = set(record.get("names", ()))
        taken = set(run.summary.keys()) - own
        ends = record.setdefault("ends", {})
        jobs = record.setdefault("jobs", {})
        if not self._resumes or self._source not in jobs:
            jobs[self._source] = {"offset": ends.get(self._axis, 0), "steps": {}}
        job = jobs[self._source]
        axis = choose_name(self._axis, taken)
        own.add(axis)
        for step, _, metrics in drop_repeats(shift_steps(self._points, job["offset"]), job["steps"]):
            row = {choose_name(name, taken): value for name, value in metrics.items()}
            for name in row.keys() - own:
                run.define_metric(name, step_metric=axis)
                own.add(name)
            run.log({**row, axis: step})
            ends[self._axis] = max(step, ends.get(self._axis, 0))
        run.summary[_RECORD] = json.dumps(record | {"names": sorted(own)})


_HELD: list[HeldCurves] = []


def _release_all() -> None:
    for curves in list(_HELD):
        curves.release()


class TrackingCallback(Callback):
    """Records the options and curves of a training by samples and, when it is closed, its outcome and files.

    A run belongs to its folder of checkpoints: a job that starts from another folder is a new run.
    `rate` is the learning rate before any schedule; NaN if there is none.
    """

    retells = True
    may_stop = False

    def __init__(
        self, job: JobPlan, history: History, provenance: Mapping[str, Any], files: OutputFiles | None, rate: float
    ) -> None:
        self._history = history
        self._files = files
        self._has_staleness = job.has_staleness
        source = job.config.checkpoints.source
        folder = job.config.checkpoints.checkpoint
        resumes = bool(folder and source and source.resolve().is_relative_to(folder.resolve()))
        self._client = TrackerClient(job.config.tracking.track, folder, resumes)
        name = "_".join(filter(None, (history["model"], job.config.output.trial_name)))
        facts = {key: history[key] for key in ("nnlo", "ranks", "parameters", "train_samples", "val_samples")}
        facts |= {key: provenance[key] for key in ("model", "loss")}  # for a user's objects, the options have defaults
        if not math.isnan(rate):  # the options lack the rate of a user's optimizer
            facts["optimizer"] = {"lr": rate, **(history["arguments"].get("optimizer") or {})}
        self._client.open(MAIN, name, "training", "samples", {**shown_arguments(history), **facts})

    def on_steps_logged(self, logs: Logs) -> None:
        values = {**split_metrics(logs)[0], **_pick(logs, "lr", "epoch", "updates")}
        self._client.log(MAIN, logs["samples"], _prefix("steps/", values))

    def on_test_end(self, logs: Logs) -> None:
        values = split_metrics(logs)[1] | _prefix("training_set/", logs.get("training_set", {}))
        self._client.log(MAIN, logs["samples"], values)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        values = split_metrics(logs)[0] | _prefix("training_set/", logs.get("training_set", {}))
        values |= _pick(logs, "epoch", "lr", "samples_per_second")
        if self._has_staleness:
            values["staleness"] = logs["staleness"]["mean"]
        self._client.log(MAIN, logs["samples"], values)

    def close(self) -> None:
        state, _, error = self._history.get("outcome", "failed").partition(": ")
        paths: list[Path] = self._files.existing_paths if self._files else []
        self._client.end(MAIN, state, {"reason": error or self._history.get("stop_reason")}, paths)
        self._client.close()


def _pick(logs: Logs, *names: str) -> dict[str, float]:
    return {name: logs[name] for name in names if logs[name] is not None}


def _prefix(prefix: str, values: Mapping[str, Any]) -> dict[str, float]:
    return {prefix + name: value for name, value in values.items()}
