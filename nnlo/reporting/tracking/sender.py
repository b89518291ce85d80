"""The process that talks to one tracker for a job, so that neither its import nor its delays cost the training.

Its standard input is a file to which the job appends JSON lines (see `nnlo.reporting.tracking.client`):

    ["open", KEY, DESCRIPTION]   ["log", KEY, STEP, TIME, METRICS]   ["end", KEY, TIME, STATE, NOTES, FILES]   ["close"]

It answers on its standard output with lines [KIND, TEXT]. What fails is tried again until the job closes. If the job
dies, the sender delivers the rest, and ends the open runs as killed.

A job that resumes tells its whole history again. The ledger, a file beside its checkpoints, has the id of each run and
the last step of each metric, so that only what is new is sent. Its lock makes a sender wait for that of the job before.
"""

from __future__ import annotations

import fcntl
import importlib
import json
import math
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nnlo.errors import NnloError, describe_error
from nnlo.reporting.tracking.trackers import TRACKERS, Point, RunDescription, TrackedRun
from nnlo.runtime.status import read_json
from nnlo.storage.io.atomic import atomic_write
from nnlo.training.signals import PREEMPTION_SIGNALS

#: The key of a job's own run; all others are trials.
MAIN = "main"
#: Seconds between two looks at the job's file, and between two deliveries.
_POLL_SECONDS = 0.1
_SEND_SECONDS = 5.0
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
    """Delivers the messages of the process `job` to a tracker; without a `ledger`, no run is resumed."""

    def __init__(self, tracker: str, job: int, ledger: Path | None) -> None:
        self._tracker = tracker
        self._job = job
        self._path = ledger
        self._ledger: dict[str, Any] = {}
        self._backlogs: dict[str, Backlog] = {}
        self._names: dict[str, str] = {}
        self._offset = 0
        self._deadline = math.inf
        self._is_over = False
        self._replies = os.fdopen(os.dup(1), "wb", buffering=0)
        os.dup2(2, 1)  # the libraries print, and start processes that would keep the pipe open

    def run(self) -> None:
        importlib.import_module(self._tracker)
        threading.Thread(target=self._watch, daemon=True).start()
        self._load_ledger()
        while True:
            self._read()
            is_last = self._is_over
            try:
                self._deliver()
            except Exception as error:
                self.reply("trouble", describe_error(error))
            else:
                self.reply("delivered")
            if is_last:
                break
            due = time.monotonic() + _SEND_SECONDS
            while time.monotonic() < due and not self._is_over:
                time.sleep(_POLL_SECONDS)
                self._read()
        self._deadline = time.monotonic() + _PATIENCE_SECONDS  # for the library's handlers at exit

    # The job.

    def _read(self) -> None:
        """Add the job's new messages to the backlogs."""
        has_died = os.getppid() != self._job
        text = os.pread(0, os.fstat(0).st_size - self._offset, self._offset)
        text = text[: text.rfind(b"\n") + 1]
        self._offset += len(text)
        for line in text.splitlines():
            self._take(json.loads(line))
        self._is_over |= has_died
        if self._is_over:
            for backlog in self._backlogs.values():
                backlog.ending = backlog.ending or ("killed", {}, time.time())

    def _take(self, message: list[Any]) -> None:
        match message:
            case ["open", key, fields]:
                self._backlogs.setdefault(key, Backlog(RunDescription(*fields))).ending = None
            case ["log", key, step, moment, metrics]:
                values = {name: value if math.isfinite(value) else math.nan for name, value in metrics.items()}
                self._backlogs[key].points.append(Point(step, moment, self._rename(values)))
            case ["end", key, moment, state, notes, files]:
                self._backlogs[key].ending = (state, self._rename(notes), moment)
                self._backlogs[key].files = files
            case ["close"]:
                self._is_over = True

    def _rename(self, values: dict[str, Any]) -> dict[str, Any]:
        """The values by names that trackers accept; different names stay different."""
        for name in values:
            if name not in self._names:
                parts = [re.sub(r"[^\w.\- ]", "_", part).strip("_. ") or "_" for part in name.split("/")]
                accepted = "/".join(parts)[:200]
                while accepted in self._names.values():
                    accepted += "_"
                self._names[name] = accepted
        return {self._names[name]: value for name, value in values.items()}

    def reply(self, kind: str, text: str = "") -> None:
        """Tell the job the "location" of its run, that all is "delivered", or of "trouble"."""
        with suppress(OSError):  # the job is gone
            self._replies.write(json.dumps([kind, text]).encode() + b"\n")

    # The tracker.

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
        return bool(_drop_repeats(backlog.points, dict(entry["steps"])))

    def _open(self, key: str, search: TrackedRun | None) -> TrackedRun:
        backlog = self._backlogs[key]
        if backlog.run is None:
            earlier = self._ledger.get(key, {}).get("id")
            with self._expect_answer():
                backlog.run = TRACKERS[self._tracker](backlog.description, earlier, search)
            if backlog.run.id != earlier:
                if key == MAIN:  # the trials in the ledger belong to another search
                    self._ledger.clear()
                self._ledger[key] = {"id": backlog.run.id, "steps": {}, "state": None}
                self._save_ledger()
            if key == MAIN:
                self.reply("location", backlog.run.location)
        if not backlog.is_begun:
            entry = self._ledger[key]
            with self._expect_answer():
                if entry["state"] is not None:
                    entry["steps"] = backlog.run.read_last_steps() or entry["steps"]
                entry["state"] = "running"
                self._save_ledger()
                backlog.run.begin(self._rename(backlog.description.params))
            backlog.is_begun = True
        return backlog.run

    def _send(self, key: str, run: TrackedRun) -> None:
        backlog = self._backlogs[key]
        entry = self._ledger[key]
        steps = dict(entry["steps"])
        if points := _drop_repeats(backlog.points, steps):
            with self._expect_answer():
                run.log(points)
            entry["steps"] = steps
            self._save_ledger()
        backlog.points.clear()
        if backlog.ending is None:
            return
        sizes = {path: os.path.getsize(path) for path in backlog.files if os.path.isfile(path)}
        with self._expect_answer(sum(sizes.values())):
            try:
                for path in sorted(sizes, key=sizes.__getitem__):
                    run.upload(path)
            finally:  # a store that takes no files does not leave the run open
                run.end(*backlog.ending)
        entry["state"] = backlog.ending[0]
        self._save_ledger()
        del self._backlogs[key]

    @contextmanager
    def _expect_answer(self, file_bytes: int = 0) -> Iterator[None]:
        self._deadline = time.monotonic() + _PATIENCE_SECONDS + file_bytes / _BYTES_PER_SECOND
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
            late = time.monotonic() - self._deadline
            if self._is_over or os.getppid() != self._job:
                seconds_alone += 1
                if late > _LINGER_SECONDS or seconds_alone > _MAX_LINGER_SECONDS:
                    os._exit(1)
            if late > 0:
                self.reply("trouble", f"no answer within {_PATIENCE_SECONDS:g} s")

    # The ledger.

    def _load_ledger(self) -> None:
        if self._path is None:
            return
        with suppress(OSError):  # a file system without locks
            lock = os.open(self._path.with_suffix(".lock"), os.O_WRONLY | os.O_CREAT, 0o666)
            fcntl.flock(lock, fcntl.LOCK_EX)
        self._ledger = read_json(self._path)

    def _save_ledger(self) -> None:
        if self._path is not None:
            with suppress(NnloError), atomic_write(self._path) as scratch:  # on a full disk, the tracker still works
                scratch.write_text(json.dumps(self._ledger), encoding="utf-8")


def _drop_repeats(points: Iterable[Point], last_steps: dict[str, int]) -> list[Point]:
    """The values that come after the last step of their metric; brings `last_steps` up to date."""
    kept = []
    for point in points:
        metrics = {name: value for name, value in point.metrics.items() if point.step > last_steps.get(name, -1)}
        last_steps.update(dict.fromkeys(metrics, point.step))
        if metrics:
            kept.append(point._replace(metrics=metrics))
    return kept


def main() -> None:
    sys.excepthook = sys.__excepthook__  # nnlo's is for the ranks of a job
    for number in PREEMPTION_SIGNALS:  # a scheduler may signal every process of a job
        signal.signal(number, signal.SIG_IGN)
    tracker, job, ledger, program = sys.argv[1:]
    sys.argv = [program]  # where the libraries look for the source of a run, and its commit
    sender = Sender(tracker, int(job), Path(ledger) if ledger else None)
    try:
        sender.run()
    except Exception as error:
        sender.reply("trouble", describe_error(error))


if __name__ == "__main__":
    main()
