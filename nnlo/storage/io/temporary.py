"""Names unfinished files, and removes those that killed processes have left.

A name tells the file's target, and the host and id of the process that writes it, since jobs may share a folder.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import socket
import time
import uuid
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil

#: How the names of unfinished files begin.
TEMPORARY_PREFIX = ".nnlo-"
_NAME_PATTERN = re.compile(r"\.nnlo-(?P<target>[0-9a-f]{12})-(?P<host>[0-9a-f]{12})-(?P<pid>\d{1,9})-")
#: The age in seconds from which an unfinished file cannot be in use.
_STALE_SECONDS = 86400.0


def temporary_path(target: Path) -> Path:
    """A new name beside `target`, with the same suffix."""
    writer = f"{_identify_host()}-{os.getpid()}-{uuid.uuid4().hex[:12]}"
    return target.with_name(f"{TEMPORARY_PREFIX}{_digest(target.name)}-{writer}{target.suffix}")


def remove_stale_files(folder: Path, reserved: Iterable[Path] = ()) -> None:
    """Remove the unfinished files of a folder that are a day old, or whose process on this host has ended.

    Args:
        folder: The folder, which need not exist.
        reserved: Files that no other job writes now. Their unfinished versions are removed, whichever host left them.
    """
    targets = {_digest(path.name) for path in reserved}
    for path in folder.glob(f"{TEMPORARY_PREFIX}*"):
        name = _NAME_PATTERN.match(path.name)
        is_abandoned = name is not None and (name["target"] in targets or _has_writer_ended(name))
        with suppress(OSError):
            if not is_abandoned and time.time() - path.stat().st_mtime <= _STALE_SECONDS:
                continue
            if name and path.is_dir():  # other folders hold unsent metrics
                shutil.rmtree(path)
            else:
                path.unlink()


def _has_writer_ended(name: re.Match[str]) -> bool:
    return name["host"] == _identify_host() and not psutil.pid_exists(int(name["pid"]))


def _identify_host() -> str:
    """The same for processes that see each other's ids. Containers may share a host name, but not their ids."""
    namespace = ""
    with suppress(OSError):
        namespace = os.readlink("/proc/self/ns/pid")
    return _digest(socket.gethostname() + namespace)


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:12]
