"""A disk that is nearly full, and what a job has left on one."""

from __future__ import annotations

import errno
import json
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

from nnlo.checkpoint import store


@contextmanager
def small_files(size: int) -> Iterator[None]:
    """No file grows beyond `size` bytes.

    Modules imported meanwhile are not compiled to files: Python 3.11 keeps those that were cut short, and every later
    process fails on them (python/cpython#126606).
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    with mock.patch.object(sys, "dont_write_bytecode", True):
        resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def count_bytes(folder: Path) -> int:
    """The size of the checkpoints in a folder, finished or not. Other ranks may delete files meanwhile."""
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names if parent != str(folder) else ():
            with suppress(FileNotFoundError):
                size += os.path.getsize(os.path.join(parent, name))
    return size


@contextmanager
def quota(folder: Path, room: float, code: int = errno.EDQUOT) -> Iterator[None]:
    """The checkpoints in `folder` have `room` bytes. A write that exceeds them writes what fits, and then fails."""
    write_all = store.write_all

    def write(descriptor: int, data: bytes | memoryview) -> None:
        free = max(0, int(room) - count_bytes(folder))
        write_all(descriptor, data[:free])
        if len(data) > free:
            raise OSError(code, os.strerror(code))

    with mock.patch.object(store, "write_all", write):
        yield


def read_outcome(folder: Path) -> dict[str, Any]:
    """What status.json in a checkpoint folder says of how the job is doing, without names and times."""
    status = json.loads((folder / "status.json").read_text())
    return {name: status[name] for name in ("state", "checkpoint", "exit_code", "cause", "output") if name in status}
