"""The process that talks to one tracker for a job, so that neither its import nor its delays cost the training.

Its standard input is a file to which the job appends JSON lines (see `nnlo.reporting.tracking.client`):

    ["open", KEY, DESCRIPTION]   ["log", KEY, STEP, TIME, METRICS]   ["end", KEY, TIME, STATE, NOTES, FILES]   ["close"]

It answers on its standard output with lines [KIND, TEXT]. What fails is tried again until the job closes. If the job
dies, the sender delivers the rest, and ends the open runs as killed. It removes its outbox once all is delivered;
otherwise `nnlo send` starts another sender for it.

A job that resumes tells its whole history again. The ledger, a file beside its checkpoints, has the id of each run and
the last step of each metric, so that only what is new is sent. Its lock makes a sender wait for that of the job before.
"""

from __future__ import annotations

import fcntl
import importlib
import json
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nnlo.errors import NnloError, describe_error
from nnlo.reporting.tracking.outbox import Outbox
from nnlo.reporting.tracking.points import AcceptedNames, Point, drop_repeats, shift_steps
from nnlo.reporting.tracking.trackers import BORROWED_RUNS, TRACKERS, RunDescription, TrackedRun
from nnlo.runtime.clock import running_time
from nnlo.runtime.launcher import survive_time_limit
from nnlo.runtime.status import read_json
from nnlo.storage.io.atomic import atomic_write
from nnlo.training.signals import PREEMPTION_SIGNALS

#: The key of a job's own run; all others are trials.
MAIN = "main"
#: Seconds between two looks at the job's file, and between two deliveries.
_POLL_SECONDS = 0.1
_SEND_SECONDS = 5.0
#: Seconds before each attempt at a delivery. One busy reply must not cost the last delivery, which ends the runs.
_ATTEMPT_SECONDS = (0.0, 1.0, 3.0)
#: A tracker is late after so many seconds without an answer, and one more for so many bytes of files.
_PATIENCE_SECONDS = 10.0
_BYTES_PER_SECOND = 1e6
#: Once the job is over, the sender gives up on a tracker that is late by so many seconds; after the second, on any.
_LINGER_SECONDS = 60.0
_MAX_LINGER_SECONDS = 3600.0


@dataclass
class Backlog:
    """What has not been delivered for one run. `ending` holds its state, notes and time, once it has ended."""

    description: RunDescription
    points: list[Point] = field(default_factory=list)
    files: list[str] = field(default_factory=list)
    ending: tuple[str, dict[str, Any], float] | None = None
    run: TrackedRun | None = None
    is_begun: bool = False


class Sender:
    """Delivers the messages in `outbox`, which the process `job` writes; `job` is None for `nnlo send`."""

    def __init__(self, outbox: Outbox, job: int | None) -> None:
        described = outbox.read_job()
        self._outbox = outbox
        self._tracker = described["tracker"]
        self._job = job
        self._path = Path(described["ledger"]) if described["ledger"] else None
        self._ledger: dict[str, Any] = {}
        self._backlogs: dict[str, Backlog] = {}
        self._offset = 0
        self._deadline = math.inf
        self._is_over = False
        self._replies = os.fdopen(os.dup(1), "wb", buffering=0)
        os.dup2(2, 1)  # the libraries print, and start processes that would keep the pipe open

    def run(self) -> None:
        importlib.import_module(self._tracker)
        are_paths = TRACKERS[self._tracker].may_store_names_as_paths()
        self._metric_names = AcceptedNames(are_paths)
        self._names = AcceptedNames(are_paths)
        threading.Thread(target=self._watch, daemon=True).start()
        if self._path is not None:
            with suppress(OSError):  # a file system without locks
                lock = os.open(self._path.with_suffix(".lock"), os.O_WRONLY | os.O_CREAT, 0o666)
                fcntl.flock(lock, fcntl.LOCK_EX)
            self._ledger = read_json(self._path)
        if self._job is None:
            self._take_over()
        while True:
            self._read()
            is_last = self._is_over
            try:
                self._deliver_with_retries()
            except Exception as error:
                self.reply("trouble", describe_error(error))
            else:
                self.reply("delivered")
                if is_last:
                    self._outbox.messages.unlink(missing_ok=True)
                    os.dup2(2, 0)  # NFS keeps the folder of an open file
                    self._outbox.remove()
            if is_last:
                break
            due = time.monotonic() + _SEND_SECONDS
            while time.monotonic() < due and not self._is_over:
                time.sleep(_POLL_SECONDS)
                self._read()
        self._deadline = running_time() + _PATIENCE_SECONDS  # for the library's handlers at exit

    def _take_over(self) -> None:
        """Continue where the sender of a job that is over has stopped."""
        self._read()
        backlog = self._backlogs.get(MAIN)
        if backlog is None:
            return
        own = read_json(self._outbox.ledger)
        latest = self._ledger.get(MAIN, {})
        if not latest or latest.get("time", 0) > backlog.description.time:
            if latest:
                self._path = None  # it belongs to a later job
                if latest["id"] == own.get(MAIN, {}).get("id") and not backlog.description.borrowed:
                    self._backlogs.clear()  # that job has resumed the run, and told its history again
            self._ledger = own
        if self._tracker == "wandb" and backlog.description.borrowed:  # W&B adds to a run only by reopening it
            backlog.description = backlog.description._replace(borrowed=None)
            self._path = None
            os.environ.pop("WANDB_RUN_ID", None)

    # The job.

    def _read(self) -> None:
        """Add the job's new messages to the backlogs."""
        has_died = os.getppid() != self._job
        text = os.pread(0, os.fstat(0).st_size - self._offset, self._offset)
        text = text[: text.rfind(b"\n") + 1]
        self._offset += len(text)
        for line in text.splitlines():
            match json.loads(line):
                case ["open", key, fields]:
                    self._backlogs.setdefault(key, Backlog(RunDescription(*fields))).ending = None
                case ["log", key, step, moment, metrics]:
                    self._backlogs[key].points.append(self._metric_names.make_point(step, moment, metrics))
                case ["end", key, moment, state, notes, files]:
                    self._backlogs[key].ending = (state, self._names.rename(notes), moment)
                    self._backlogs[key].files = files
                case ["close"]:
                    self._is_over = True
        self._is_over |= has_died
        if self._is_over:
            for backlog in self._backlogs.values():
                backlog.ending = backlog.ending or ("killed", {}, time.time())

    def reply(self, kind: str, text: str = "") -> None:
        """Tell the job the "location" of its run, that all is "delivered", or of "trouble"."""
        with suppress(OSError):  # the job is gone
            self._replies.write(json.dumps([kind, text]).encode() + b"\n")

    # The tracker.

    def _deliver_with_retries(self) -> None:
        errors = []
        for seconds in _ATTEMPT_SECONDS:
            time.sleep(seconds)
            try:
                return self._deliver()
            except Exception as error:
                errors.append(error)
        raise errors[0]  # which may have caused the later errors

    def _deliver(self) -> None:
        """Deliver all backlogs; a search is opened before its trials, and ends after them."""
        if MAIN not in self._backlogs:
            return
        search = self._open(MAIN, None)
        for key in [key for key in self._backlogs if key != MAIN]:
            if self._has_news(key):
                self._send(key, self._open(key, search))
            else:
                del self._backlogs[key]
        self._send(MAIN, search)

    def _has_news(self, key: str) -> bool:
        """Whether the tracker lacks anything of a trial, which may have ended in an earlier job."""
        backlog = self._backlogs[key]
        entry = self._ledger.get(key)
        if entry is None or backlog.ending is None or backlog.ending[0] != entry["state"]:
            return True
        return bool(drop_repeats(backlog.points, dict(entry["steps"])))

    def _open(self, key: str, search: TrackedRun | None) -> TrackedRun:
        backlog = self._backlogs[key]
        if backlog.run is None:
            earlier = self._ledger.get(key, {}).get("id")
            is_borrowed = backlog.description.borrowed is not None
            if not is_borrowed and self._ledger.get(key, {}).get("is_borrowed"):
                earlier = None  # the script of an earlier job has closed that run
            kind = (BORROWED_RUNS if is_borrowed else TRACKERS)[self._tracker]
            with self._expect_answer():
                run = kind(backlog.description, earlier, search)
                offset = run.read_offset() if run.id != earlier else 0
            backlog.run = run
            if backlog.run.id != earlier:
                if key == MAIN:  # the trials in the ledger belong to another search
                    self._ledger.clear()
                self._ledger[key] = {
                    "id": run.id,
                    "steps": {},
                    "state": None,
                    "offset": offset,
                    "is_borrowed": is_borrowed,
                }
                self._save_ledger()
            if key == MAIN:
                self.reply("location", backlog.run.location)
        if not backlog.is_begun:
            entry = self._ledger[key]
            with self._expect_answer():
                if entry["state"] is not None:
                    entry["steps"] = backlog.run.read_last_steps() or entry["steps"]
                entry["state"] = "running"
                entry["time"] = backlog.description.time
                self._save_ledger()
                backlog.run.begin(self._names.rename(backlog.description.params))
            backlog.is_begun = True
        return backlog.run

    def _send(self, key: str, run: TrackedRun) -> None:
        backlog = self._backlogs[key]
        entry = self._ledger[key]
        steps = dict(entry["steps"])
        if points := drop_repeats(shift_steps(backlog.points, entry.get("offset", 0)), steps):
            with self._expect_answer():
                run.log(points)
            entry["steps"] = steps
            self._save_ledger()
        backlog.points.clear()
        if backlog.ending is None:
            return
        sizes = {path: os.path.getsize(path) for path in self._list_own_files(backlog)}
        with self._expect_answer(sum(sizes.values())):
            try:
                for path in sorted(sizes, key=sizes.__getitem__):
                    run.upload(path)
            finally:  # a store that takes no files does not leave the run open
                run.end(*backlog.ending)
        entry["state"] = backlog.ending[0]
        self._save_ledger()
        del self._backlogs[key]

    def _list_own_files(self, backlog: Backlog) -> list[str]:
        """The run's files that still exist. By the time of `nnlo send`, a later run may have replaced them."""
        paths = list(filter(os.path.isfile, backlog.files))
        job_end = self._outbox.messages.stat().st_mtime if self._job is None else math.inf
        if replaced := [path for path in paths if os.path.getmtime(path) > job_end]:
            self.reply("replaced", ", ".join(replaced))
        return [path for path in paths if path not in replaced]

    @contextmanager
    def _expect_answer(self, file_bytes: int = 0) -> Iterator[None]:
        self._deadline = running_time() + _PATIENCE_SECONDS + file_bytes / _BYTES_PER_SECOND
        try:
            yield
        finally:
            self._deadline = math.inf

    def _watch(self) -> None:
        """Tell the job when the tracker is late. It is not while this process computes, as to create a local store."""
        seconds_alone = 0
        while True:
            computed = time.process_time()
            time.sleep(1.0)
            if time.process_time() - computed > 0.02:
                self._deadline += 1.0
            late = running_time() - self._deadline
            if self._is_over or os.getppid() != self._job:
                seconds_alone += 1
                if late > _LINGER_SECONDS or seconds_alone > _MAX_LINGER_SECONDS:
                    os._exit(1)
            if late > 0:
                self.reply("trouble", f"no answer within {_PATIENCE_SECONDS:g} s")

    def _save_ledger(self) -> None:
        for path in filter(None, (self._path, self._outbox.ledger)):
            with suppress(NnloError), atomic_write(path) as scratch:  # on a full disk, the tracker still works
                scratch.write_text(json.dumps(self._ledger), encoding="utf-8")


def main() -> None:
    sys.excepthook = sys.__excepthook__  # nnlo's is for the ranks of a job
    for number in PREEMPTION_SIGNALS:  # a scheduler may signal every process of a job
        signal.signal(number, signal.SIG_IGN)
    survive_time_limit()
    folder, job, previous = sys.argv[1:]
    outbox = Outbox(Path(folder))
    sys.argv = [outbox.read_job()["program"]]  # where the libraries look for the source of a run, and its commit
    if previous:  # the steps of this job follow those of the previous job in the run
        with suppress(OSError):
            Outbox(Path(previous)).open_messages().close()
    sender = Sender(outbox, int(job) if job else None)
    try:
        sender.run()
    except Exception as error:
        sender.reply("trouble", describe_error(error))


if __name__ == "__main__":
    main()
