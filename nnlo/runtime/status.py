"""status.json in a checkpoint folder: how the job is doing, or how it ended and why.

Rank 0 writes it while all goes well. A rank that fails writes the cause itself, since the job is aborted before rank 0
could learn it. Nothing here imports torch: `nnlo supervise` reads the file.

docs/reference/files.md has the keys for users. These further keys are for later jobs and for the supervisor:

- `job`: a unique name of the job.
- `has_saved`: whether the job has written a checkpoint.
- `results`: the checkpoint whose results an earlier job has written.
- `stall_timeout`: the job's `--stall-timeout`.
- `has_started` (until a training takes the folder): rank 0 has started.
- `saves_elsewhere` (until a training takes the folder): rank 0 trains with another checkpoint folder.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import threading
import traceback
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

from nnlo.errors import Cause, FileSystemError, Finished, NnloError, Preempted, describe_with_location
from nnlo.io_errors import find_io_error, fsync_path, read_file
from nnlo.observer import Observer
from nnlo.runtime.forks import exit_code_of, reset_in_children
from nnlo.runtime.launcher import launched_rank
from nnlo.text.redaction import redact_message

STATUS_FILE = "status.json"
#: The log of `nnlo supervise`, with a line for each attempt that has ended.
ATTEMPTS_FILE = "attempts.jsonl"
#: torch has no class for the error of a loader process that has died.
_KILLED_LOADER = re.compile(r"DataLoader worker \(pid.*\) (is killed by signal|exited unexpectedly)")
#: `nnlo supervise` sets all to "ATTEMPT:FOLDER". Open MPI, and Slurm with --export=NONE, pass on only their own prefix.
ATTEMPT_VARIABLES = ("NNLO_ATTEMPT", "OMPI_NNLO_ATTEMPT", "SLURM_NNLO_ATTEMPT")
#: The states of a job whose results are written.
COMPLETE = ("done", "stopped")


class StatusFile:
    """The status file in `folder`, as the job with the unique name `job` writes it. Errors are only logged."""

    #: That of the training that this process takes part in.
    current: StatusFile | None = None
    _lock = threading.RLock()

    def __init__(self, folder: Path, job: str) -> None:
        self.folder = folder
        self.job = job

    def begin(self, **fields: Any) -> None:
        """Take the file over from the job before; call this with the folder reserved."""
        earlier = _note_results(read_status(self.folder))
        names = ["output", "results", "samples", "seconds"]
        kept = {name: earlier[name] for name in names if name in earlier}
        if earlier.get("job") == self.job and "has_saved" in earlier:  # a script may train several times
            kept["has_saved"] = True
        status = {"state": "starting", "checkpoint": earlier.get("checkpoint"), "exit_code": None, "job": self.job}
        self.write(status | kept | fields)

    def update(self, **fields: Any) -> None:
        """Change fields, unless the file is another job's by now, or has a failure, of which the first one counts."""
        with self._lock:
            status = read_status(self.folder)
            if status.get("job") == self.job and status.get("state") != "failed":
                self.write(_note_results(status) | fields)

    def write(self, status: dict[str, Any]) -> None:
        """Replace the file at once."""
        path = Path(os.path.realpath(self.folder / STATUS_FILE))
        temporary = path.with_name(f".nnlo-{uuid.uuid4().hex}")
        if status.get("error"):
            status = status | {"error": redact_message(status["error"])}
        text = json.dumps(status, indent=1)
        try:
            with temporary.open("w", encoding="utf-8") as file:
                with suppress(OSError):  # the first status has no predecessor
                    shutil.copymode(path, temporary)
                file.write(text)
            fsync_path(temporary)
            os.replace(temporary, path)
        except OSError:
            with suppress(OSError):
                temporary.unlink()
            _overwrite(path, text.encode())


def _forget_training() -> None:
    StatusFile.current = None
    StatusFile._lock = threading.RLock()


reset_in_children(_forget_training)


def _note_results(status: dict[str, Any]) -> dict[str, Any]:
    """A status that is about to change, with the checkpoint whose results are written, if it says so now."""
    if status.get("state") in COMPLETE:
        return status | {"results": status.get("checkpoint")}
    return status


def _overwrite(path: Path, text: bytes) -> None:
    """Write into the space that the file has already, which works on a full disk too."""
    try:
        with open(path, "r+b") as file:
            file.write(text)
            file.truncate()
    except OSError as error:
        logging.getLogger("nnlo").error("%s: cannot write (%s)", path, error.strerror)


def read_json(path: Path, retries: bool = False) -> dict[str, Any]:
    """The JSON object in a file; empty if there is none. With `retries`, it is read again after an I/O error."""
    try:
        content = json.loads(read_file(path) if retries else path.read_bytes())
    except (OSError, FileSystemError, ValueError):
        return {}
    return content if isinstance(content, dict) else {}


def read_status(folder: Path) -> dict[str, Any]:
    """The status in a checkpoint folder; empty if there is none."""
    return read_json(folder / STATUS_FILE, retries=True)


def read_attempts(folder: Path) -> list[dict[str, Any]]:
    """The attempts that `nnlo supervise` has logged in a checkpoint folder, without lines that were cut short."""
    attempts = []
    with suppress(OSError):
        for line in (folder / ATTEMPTS_FILE).read_bytes().splitlines():
            with suppress(ValueError):
                attempts.append(json.loads(line))
    return attempts


def supervised_status() -> StatusFile | None:
    """The status file that the supervisor of this process reads; None if there is no supervisor."""
    for name in ATTEMPT_VARIABLES:
        job, _, folder = os.environ.get(name, "").partition(":")
        if folder:
            return StatusFile(Path(folder), job)
    return None


def has_begun(status: dict[str, Any]) -> bool:
    """Whether a training or a search of the job has taken the folder of this status."""
    return "stall_timeout" in status


def report_start(**fields: Any) -> None:
    """Tell the supervisor, if there is one, that the launcher has started rank 0, unless the status shows that."""
    status = supervised_status()
    if status is not None and launched_rank() == 0 and not has_begun(read_status(status.folder)):
        status.update(has_started=True, **fields)


def report_status(**fields: Any) -> None:
    """Tell how this process ends, in the status files of its training and of its supervisor, as far as it has them."""
    for status in (StatusFile.current, supervised_status()):
        if status is not None:
            status.update(**fields)


def report_error(error: BaseException) -> None:
    """Like `report_status`, for the exception that ends this process; for one of all ranks, the first one reports."""
    if Observer.current:
        Observer.current.see_error(error)
    if launched_rank() == 0 or not getattr(error, "agreed", False):
        report_status(**describe_ending(error))


def report_success() -> None:
    """Tell the supervisor, if there is one, that a command has done its work, which need not be a training."""
    status = supervised_status()
    if status is not None and read_status(status.folder).get("state") not in COMPLETE:
        status.update(state="done", exit_code=0)


def describe_ending(error: BaseException) -> dict[str, Any]:
    """The fields of the status of a job that ends with this exception."""
    if isinstance(error, Finished):
        return {"state": "done", "exit_code": 0}
    if isinstance(error, Preempted) and error.exit_code == Preempted.exit_code:
        return {"state": "preempted", "exit_code": error.exit_code}
    if not isinstance(error, NnloError):
        text = describe_with_location(error)
        return {"state": "failed", "exit_code": choose_failure_code(error), "cause": _find_cause(error), "error": text}
    state = "preempted" if isinstance(error, Preempted) else "failed"
    return {"state": state, "exit_code": error.exit_code, "cause": error.cause, "error": str(error)}


def choose_failure_code(error: BaseException) -> int:
    """The exit code of a job that this exception aborts: the code that the script has given to `sys.exit`, or 1."""
    return (exit_code_of(error.code) or 1) if isinstance(error, SystemExit) else 1


def _find_cause(error: BaseException) -> Cause:
    """The cause of an exception that is not nnlo's. Libraries that communicate raise theirs when a peer has died."""
    if isinstance(error, KeyboardInterrupt):
        return Cause.INTERRUPTED
    if isinstance(error, RuntimeError) and _KILLED_LOADER.match(str(error)):
        return Cause.LOST
    modules = [type(error).__module__]
    if isinstance(error, (RuntimeError, OSError)):
        modules += [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)][-1:]
    if any(module.startswith(("mpi4py", "torch.distributed", "nnlo.comm.")) for module in modules):
        return Cause.LOST
    return Cause.IO if find_io_error(error) else Cause.EXCEPTION
