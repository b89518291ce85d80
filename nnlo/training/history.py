"""The history of a run: its setting at the start and its outcome at the end."""

from __future__ import annotations

import platform
import resource
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import torch

from nnlo.data.lists import FileList
from nnlo.errors import NnloError, Preempted
from nnlo.text.redaction import redact, redact_message
from nnlo.version import __version__

History = dict[str, Any]
PREEMPTED = "preempted"


def begin_history(resumed: Mapping[str, Any] | None = None, **details: Any) -> History:
    """A new history with the `details` of this job, and with the epochs of the `resumed` run, if any."""
    return {
        "nnlo": __version__,
        "versions": package_versions(),
        "started": datetime.now(UTC).isoformat(timespec="microseconds"),
        **redact(details),
        "epochs": [],
        "validations": [],
        "lost": [],
        "restored": [],
        **(resumed or {}),
    }


def is_same_run(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Whether two histories, of files or of checkpoints, have a job in common, going by the times of their starts."""

    def list_starts(history: Mapping[str, Any]) -> set[str]:
        return {job["started"] for job in (history, *history.get("restored", ())) if job.get("started")}

    return not list_starts(first).isdisjoint(list_starts(second))


def package_versions() -> dict[str, str]:
    """The versions of Python, of the packages that results depend on, and of the MPI library if one is in use."""
    packages = {"python": platform.python_version(), "torch": torch.__version__, "numpy": np.__version__}
    mpi = sys.modules.get("mpi4py.MPI")
    library = {"mpi": mpi.Get_library_version().splitlines()[0].strip(" \x00")} if mpi else {}
    return {**packages, "h5py": h5py.__version__, **library}


def describe_file_list(files: FileList) -> str | list[str] | None:
    """A file list as the history records it: the path of the list, or the paths themselves."""
    if files is None or isinstance(files, (str, Path)):
        return None if files is None else str(files)
    return [str(file) for file in files]


def describe_outcome(failure: NnloError | None, stopped: bool) -> str:
    """How a run ended, as its history says it: done, stopped, preempted, or failed with the reason."""
    if isinstance(failure, Preempted):
        return PREEMPTED
    if failure is not None:
        return redact_message(f"failed: {failure}")
    return "stopped" if stopped else "done"


def peak_memory() -> int:
    """The peak resident memory of this process, in bytes."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
