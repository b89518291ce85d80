"""Reserves a checkpoint folder, or the names of a run's results, for one job at a time.

The holder locks a file, writes its name into it, and rewrites it twice a second. The lock ends with the process. Where
locks do not work, or do not reach other hosts, the rewriting shows that the holder lives. A file server keeps the lock
of a dead host, so a locked file that is no longer rewritten is replaced. A mandatory lock would hide the file from
other jobs and from the supervisor, so it is given back at once.
"""

from __future__ import annotations

import fcntl
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from nnlo.errors import OptionsError, Superseded
from nnlo.io_errors import take_advisory_lock
from nnlo.runtime.clock import running_time
from nnlo.runtime.forks import ParentOnly

#: The name of that file in a checkpoint folder.
LOCK_FILE = "lock"
HEARTBEAT_SECONDS = 0.5
#: A holder whose file has not changed for this long is dead, unless it is a process of this host with the lock.
LEASE_SECONDS = 5.0
#: How long to wait for a lock, whose holder may be just ending.
LOCK_SECONDS = 2.0
_POLL_SECONDS = 0.05
#: A read fails for a moment while another job finds out that locks are mandatory.
_READ_ATTEMPTS = 5
#: The file is padded to this size, so that a single write replaces all of it.
_RECORD_BYTES = 512


class Reservation:
    """The exclusive right to write somewhere, from its creation until `release`.

    Args:
        path: The file that stands for it, in a folder that exists.
        job: The unique name of the job. The attempts of a supervisor are named "SUPERVISOR-NUMBER", and a later one
            takes the reservation from an earlier one at once.
        subject: What error messages begin with, such as the flag.
        advice: What they advise besides ending the other job.
        has_heartbeat: False within a folder that the job has reserved already, whose heartbeat keeps other jobs out.

    Raises:
        OptionsError: If another job has it.
        OSError: If the file cannot be written.
    """

    def __init__(self, path: Path, job: str, subject: str, advice: str, has_heartbeat: bool = True) -> None:
        self._path = path
        self._subject = subject
        self._holder = {"job": job, "host": socket.gethostname(), "pid": os.getpid()}
        self.progress: Callable[[], dict[str, Any]] = dict  # further fields of the file, on how far the job has come
        self._released = threading.Event()
        self._has_broken_lock = False
        if _is_earlier_attempt(_read_record(path).get("job", ""), job):
            path.unlink(missing_ok=True)  # its process may live on, cut off, and keep the lock on the old file
        first_seen = _read_record(path)
        began = running_time()
        while not self._try_to_take():
            if running_time() > began + LOCK_SECONDS and not self._break_stale_lock(first_seen, began):
                raise OptionsError(
                    f"{subject}: another job is writing there{describe_holder(path)}: end it, or {advice}"
                )
            time.sleep(_POLL_SECONDS)
        self._parent_only = ParentOnly(self._close)
        self._heartbeat = threading.Thread(target=self._beat, name="heartbeat", daemon=True)
        if has_heartbeat:
            self._heartbeat.start()

    def _try_to_take(self) -> bool:
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o666)
        is_taken = False
        try:
            if not os.fstat(self._file).st_size:  # reading an empty file may not show that a lock is mandatory
                os.pwrite(self._file, b" ", _RECORD_BYTES - 1)
            self._has_lock = take_advisory_lock(self._file, self._path)
            if self._is_holder_alive():
                return False
            self._write(0)
            if not self._has_lock or self._has_broken_lock:
                time.sleep(HEARTBEAT_SECONDS)  # of two jobs that begin together, the last to write stays
            is_taken = _read_record(self._path).get("job") == self._holder["job"]
        except (BlockingIOError, PermissionError):  # another job has the lock, which may be mandatory
            return False
        finally:
            if not is_taken:
                os.close(self._file)
        return is_taken

    def _is_holder_alive(self) -> bool:
        """Whether the file names a holder that keeps rewriting it."""
        other = _read_record(self._path)
        if "pid" not in other or (self._has_lock and _is_local(other)):
            return False
        latest = _wait_for_change(self._path, other, running_time())
        return latest != other and "pid" in latest

    def _break_stale_lock(self, other: dict[str, Any], since: float) -> bool:
        """Remove the file if its holder is dead; returns whether it was. `other` was its content at `since`."""
        if self._has_broken_lock or not _has_lease_expired(self._path, other, since):
            return False
        self._path.unlink(missing_ok=True)
        self._has_broken_lock = True
        return True

    def _write(self, beat: int) -> None:
        self._write_record({**self._holder, "beat": beat, **self.progress()})

    def _write_record(self, record: dict[str, Any]) -> None:
        content = json.dumps(record).ljust(_RECORD_BYTES).encode()
        try:
            self._send(content)
        except OSError:
            self._reopen()
            if not self.is_held():
                raise
            self._send(content)

    def _reopen(self) -> None:
        """Once NFS has lost a lock, all writes fail until the file is opened again."""
        fresh = os.open(self._path, os.O_RDWR)
        with suppress(OSError):
            fcntl.flock(self._file, fcntl.LOCK_UN)
        stale = self._file
        self._file = fresh
        with suppress(OSError):
            os.close(stale)
        with suppress(BlockingIOError):  # a job that has locked it meanwhile gives way when it sees the heartbeat
            if self._has_lock:
                take_advisory_lock(fresh, self._path)

    def _send(self, content: bytes) -> None:
        os.pwrite(self._file, content, 0)
        os.close(os.dup(self._file))  # on closing, a network file system sends what was written

    def _beat(self) -> None:
        beat = 0
        while not self._released.wait(HEARTBEAT_SECONDS) and self.is_held():
            beat += 1
            with suppress(OSError):
                self._write(beat)

    def is_held(self) -> bool:
        """Whether no other job has taken the reservation since."""
        return bool(_read_record(self._path).get("job", self._holder["job"]) == self._holder["job"])

    def verify(self) -> None:
        """Raises Superseded if another job has taken the reservation."""
        if not self.is_held():
            raise Superseded(f"{self._subject}: another job has taken over, so this job ends and writes nothing more")

    def release(self, remove: bool = False) -> None:
        """Let other jobs have it. A file that stays keeps the job's name, as a sign to earlier holders."""
        self._released.set()
        if self._heartbeat.is_alive():
            self._heartbeat.join()
        with suppress(OSError):
            if self.is_held():
                self._write_record({"job": self._holder["job"], **self.progress()})
                if remove and not self._has_broken_lock:  # the lock's holder may have been suspended
                    self._path.unlink()
        with suppress(OSError):
            fcntl.flock(self._file, fcntl.LOCK_UN)  # a child that was just forked may still share the lock
        self._parent_only.release()
        self._close()

    def _close(self) -> None:
        with suppress(OSError):  # NFS reports failed writes here
            os.close(self._file)


def describe_holder(path: Path) -> str:
    """The process that holds a reservation, in brackets after a space; empty if its file names none."""
    record = _read_record(path)
    return f" (process {record['pid']} on {record['host']})" if "pid" in record else ""


def remove_abandoned(paths: Iterable[Path]) -> None:
    """Remove the files of reservations whose holders are dead. Takes up to one lease, for all files together.

    A file that names no process stays: a job is just taking it, or has left it as a sign to an earlier holder.
    """
    records = {path: record for path in paths if "pid" in (record := _read_record(path))}
    since = running_time()
    for path, record in records.items():
        with suppress(OSError), path.open("r+b") as file:
            has_ended = False
            with suppress(BlockingIOError):
                has_ended = (
                    _is_local(record) and take_advisory_lock(file.fileno(), path) and _read_record(path) == record
                )
            if has_ended or _has_lease_expired(path, record, since):
                path.unlink()


def _is_local(record: dict[str, Any]) -> bool:
    return record.get("host") == socket.gethostname()


def _has_lease_expired(path: Path, record: dict[str, Any], since: float) -> bool:
    """Whether the holder has stopped rewriting its file for good. `record` was the file's content at `since`."""
    may_be_suspended = _is_local(record) and psutil.pid_exists(record["pid"])
    return not may_be_suspended and _wait_for_change(path, record, since) == record


def _wait_for_change(path: Path, record: dict[str, Any], since: float) -> dict[str, Any]:
    """The file's content, once it differs from `record` or the lease that began at `since` has ended."""
    while (latest := _read_record(path)) == record and running_time() < since + LEASE_SECONDS:
        time.sleep(_POLL_SECONDS)
    return latest


def _read_record(path: Path) -> dict[str, Any]:
    """The content of a reservation's file; empty if there is none."""
    for _ in range(_READ_ATTEMPTS):
        try:
            record = json.loads(path.read_bytes())
        except PermissionError:
            time.sleep(_POLL_SECONDS)
        except (OSError, ValueError):
            break
        else:
            return record if isinstance(record, dict) else {}
    return {}


def _is_earlier_attempt(other: str, own: str) -> bool:
    other_supervisor, _, other_number = other.partition("-")
    supervisor, _, number = own.partition("-")
    return bool(number) and other_supervisor == supervisor and int(other_number) < int(number)
