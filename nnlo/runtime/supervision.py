"""How `nnlo supervise` and its job talk through the checkpoint folder, since wrappers drop signals and variables.

The supervisor's reservation has the name of the current attempt as "attempt", and "save" once that attempt is to save a
checkpoint and end. The file exists before the job starts, so no NFS client remembers it as missing.

On each host, a thread of one rank reads the reservation and writes the host's heartbeat. Only when that rank has seen
the request to save do the other ranks read the file, once.
"""

from __future__ import annotations

import errno
import hashlib
import os
import socket
import threading
import time
import uuid
from contextlib import suppress
from functools import cache
from pathlib import Path

from nnlo.runtime.forks import reset_in_children
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.reservation import HEARTBEAT_SECONDS, LEASE_SECONDS, LOCK_FILE
from nnlo.runtime.status import ATTEMPT_VARIABLES, read_json, read_status, supervised_status

SUPERVISOR_FILE = "supervisor.lock"
#: Has a subfolder for the current attempt, with a file for each host, which a rank there keeps rewriting.
HEARTBEATS_FOLDER = "heartbeats"
_POLL_SECONDS = 0.05
#: The attempts that this process knows to be asked to save, with their folders.
_requests: set[tuple[Path, str]] = set()
#: A holder that has not renewed its lease for this long has lost it.
_LEASE_SECONDS = 3
_FLAG = "flag"


def find_supervisor(folder: Path | None) -> None:
    """Join the attempt of a live supervisor that waits for its job in `folder`, unless this process has a supervisor.

    Call this before rank 0 reserves the folder. A process that finds the folder reserved belongs to another job.
    """
    if folder is None or supervised_status() is not None:
        return
    job = read_status(folder).get("job", "")
    record = read_json(folder / SUPERVISOR_FILE)
    if record.get("job") != job.partition("-")[0] or "beat" in read_json(folder / LOCK_FILE):
        return
    for _ in range(round(LEASE_SECONDS / _POLL_SECONDS)):  # a supervisor that was killed leaves its file behind
        time.sleep(_POLL_SECONDS)
        latest = read_json(folder / SUPERVISOR_FILE)
        if latest != record and latest.get("attempt") == job:
            join_attempt(folder, job)
            return


def join_attempt(folder: Path, job: str) -> None:
    """Make this process a part of the attempt named `job`, as if it had inherited the supervisor's variables."""
    os.environ[ATTEMPT_VARIABLES[0]] = f"{job}:{folder.absolute()}"


def is_save_requested() -> bool:
    """Whether `watch_supervisor` has seen the request to save a checkpoint and end. This opens no file."""
    status = supervised_status() if _requests else None
    return status is not None and (status.folder, status.job) in _requests


def watch_supervisor() -> None:
    """Until this process ends, show its supervisor, if it has one, that this host lives, and look for its request."""
    status = supervised_status()
    if status is not None:
        _start_watching(status.folder, status.job)


@cache
def _start_watching(folder: Path, job: str) -> None:
    is_first = launched_rank() == 0  # which keeps opening the folder's lock anyway
    lease = HostLease(f"{job}/{socket.gethostname()}", is_preferred=is_first)

    def watch() -> None:
        while True:
            time.sleep(HEARTBEAT_SECONDS)
            _poll(folder, job, lease)

    if is_first:
        _poll(folder, job, lease)
    threading.Thread(target=watch, name="host heartbeat", daemon=True).start()


reset_in_children(_start_watching.cache_clear)


def _poll(folder: Path, job: str, lease: HostLease) -> None:
    holds_lease = lease.renew()
    if holds_lease:
        path = folder / HEARTBEATS_FOLDER / job / socket.gethostname()
        with suppress(OSError), open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            file.write(uuid.uuid4().hex.encode())
    if (folder, job) not in _requests and (holds_lease or lease.is_flag_set()):
        record = read_json(folder / SUPERVISOR_FILE)
        if record.get("attempt") == job and record.get("save"):
            _requests.add((folder, job))
            lease.set_flag()


class HostLease:
    """Chooses one process of a host for a task, and replaces the process if it dies or hangs, without any files.

    Only one socket of a host can have a given name in Linux's abstract namespace, and the name ends with its process.
    Each second has such a name, and the holder of the lease keeps the names of the next few seconds. The sockets carry
    no data. One more name serves as a flag, which all processes that claim the task can see.

    Args:
        name: The task's name: the same in all processes that claim the task, and unknown to others.
        is_preferred: Whether this process takes the lease from a live holder, which takes a few seconds.
    """

    def __init__(self, name: str, is_preferred: bool) -> None:
        self._name = name
        self._is_preferred = is_preferred
        self._sockets: dict[int | str, socket.socket] = {}
        reset_in_children(self.close)

    def renew(self) -> bool:
        """Take or extend the lease; returns whether this process holds it. Where sockets fail, all processes do."""
        now = int(time.monotonic())
        for past in [key for key in self._sockets if isinstance(key, int) and key < now]:
            self._sockets.pop(past).close()
        if self._is_preferred:
            self._claim(now + _LEASE_SECONDS)
        if not self._claim(now):
            return False
        for second in range(now + 1, now + _LEASE_SECONDS):
            self._claim(second)
        return True

    def set_flag(self) -> None:
        self._claim(_FLAG)

    def is_flag_set(self) -> bool:
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            probe.connect(self._address(_FLAG))
            return True
        return False

    def _claim(self, key: int | str) -> bool:
        """Take a name; False if another process has it."""
        if key in self._sockets:
            return True
        try:
            self._sockets[key] = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._sockets[key].bind(self._address(key))
        except OSError as error:
            if key in self._sockets:
                self._sockets.pop(key).close()
            return error.errno != errno.EADDRINUSE
        return True

    def _address(self, key: int | str) -> str:
        """All users can list the addresses, but cannot derive the next one from a hash."""
        return "\0nnlo-" + hashlib.sha256(f"{self._name}/{key}".encode()).hexdigest()

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()
