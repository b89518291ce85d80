"""How `nnlo supervise` and its job talk through the checkpoint folder, since wrappers drop signals and variables.

The supervisor's reservation has the name of the current attempt as "attempt", and "save" once that attempt is to save a
checkpoint and end. The file exists before the job starts, so no NFS client remembers it as missing.
"""

from __future__ import annotations

import os
import socket
import threading
import time
import uuid
from contextlib import suppress
from functools import cache
from pathlib import Path

from nnlo.runtime.reservation import HEARTBEAT_SECONDS, LEASE_SECONDS, LOCK_FILE
from nnlo.runtime.status import ATTEMPT_VARIABLES, read_json, read_status, supervised_status

SUPERVISOR_FILE = "supervisor.lock"
#: Has a subfolder for the current attempt, with a file for each host, which the ranks there keep rewriting.
HEARTBEATS_FOLDER = "heartbeats"
_POLL_SECONDS = 0.05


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
    """Whether the supervisor of this process asks its attempt to save a checkpoint and end."""
    status = supervised_status()
    if status is None:
        return False
    record = read_json(status.folder / SUPERVISOR_FILE)
    return record.get("attempt") == status.job and bool(record.get("save"))


def start_host_heartbeat() -> None:
    """Show the supervisor, if there is one, that this host lives, until this process ends."""
    status = supervised_status()
    if status is not None:
        _start_once(status.folder / HEARTBEATS_FOLDER / status.job / socket.gethostname())


@cache
def _start_once(path: Path) -> None:
    threading.Thread(target=_beat, args=(path,), name="host heartbeat", daemon=True).start()


def _beat(path: Path) -> None:
    seen = b""
    while True:
        with suppress(OSError), open(os.open(path, os.O_RDWR | os.O_CREAT, 0o666), "r+b") as file:
            latest = file.read()
            if latest == seen:  # else another rank of this host does the writing
                latest = uuid.uuid4().hex.encode()
                file.seek(0)
                file.write(latest)
            seen = latest
        time.sleep(HEARTBEAT_SECONDS)
