"""The errors that nnlo raises on purpose.

Each message is one line that names the flag or the file and the fix; the drivers print it unchanged.
"""

from __future__ import annotations

import sysconfig
import traceback
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path

_LOAD_NOTE = "raised by load_data() for"


class Cause(StrEnum):
    """Why a job has failed, as status.json says it."""

    USAGE = "usage"
    EXCEPTION = "exception"
    TRAINING = "training"
    STORAGE = "storage"
    IO = "io"
    INTERRUPTED = "interrupted"
    LOST = "lost"
    STALL = "stall"


class NnloError(Exception):
    """Base class of all errors of this library; a driver that ends with such an error exits with its `exit_code`.

    `agreed` is set once every rank is known to raise the same error, so that all can exit in order, without an abort.
    `is_duplicate` is then set on all ranks but the first, which alone prints an uncaught refusal.
    """

    exit_code = 1
    cause = Cause.TRAINING
    agreed = False
    is_duplicate = False


class OptionsError(NnloError):
    """An invalid option, an unknown name, or options that cannot be combined. Drivers exit with 2."""

    exit_code = 2
    cause = Cause.USAGE


class MpiFault(OptionsError):
    """The MPI library does not match the launcher: MPI cannot start, or each process would run alone.

    The driver exits with 2 in the first process and with 0 in the others: if one of those exited with an error, the
    launcher would end the first one before it could print the message.
    """


class DataError(NnloError):
    """A file, a list of files or an array that cannot be used. Drivers exit with 2."""

    exit_code = 2
    cause = Cause.USAGE


class StorageError(DataError):
    """Results or checkpoints cannot be written, as on a full disk. Drivers exit with 1."""

    exit_code = 1
    cause = Cause.STORAGE


class FileSystemError(DataError):
    """A disk or a file server has failed. The file may be sound, and a restart may succeed. Drivers exit with 1."""

    exit_code = 1
    cause = Cause.IO


class ProtocolError(NnloError):
    """An unexpected message from another rank: the ranks run different versions of nnlo, or nnlo has a bug."""


class TrainingError(NnloError):
    """Training cannot continue, for example after ten non-finite gradients in a row. Drivers exit with 1."""


class Stalled(TrainingError):
    """Another rank has been silent for too long. Drivers exit with 1."""

    cause = Cause.STALL


class RanksLost(TrainingError):
    """Ranks have died, and the job cannot go on without them, or was told not to. Drivers exit with 1."""

    cause = Cause.LOST


class LoaderKilled(DataError):
    """A signal has ended a loader process, as when memory runs out. Drivers exit with 1."""

    exit_code = 1
    cause = Cause.LOST


class Superseded(TrainingError):
    """Another job has taken over the checkpoint folder or the names of the results. Drivers exit with 1."""


class Preempted(NnloError):
    """A signal stopped the job after a checkpoint. Drivers exit with 85: run the job again."""

    exit_code = 85


class PreemptedWithoutCheckpoint(Preempted):
    """A signal stopped the job, and it could not write the checkpoint of its latest work. Drivers exit with 1."""

    exit_code = 1
    cause = Cause.STORAGE


class ScriptExit(NnloError):
    """A script has exited within its custom loop, with a code other than 0 and 85. It is recorded, and not raised."""

    cause = Cause.EXCEPTION

    def __init__(self, code: int) -> None:
        super().__init__(f"the script has exited with code {code}")
        self.exit_code = code


class Finished(NnloError):
    """There is nothing left to do: the training to resume has already finished. Drivers exit with 0."""

    exit_code = 0


class LauncherLost(NnloError):
    """The process that launched this rank is gone, and MPI cannot abort the other ranks without it."""

    cause = Cause.LOST

    def __init__(self) -> None:
        super().__init__("the launcher of this job is gone, so the job ends")


class TrialFailed(NnloError):
    """An error on one rank ended this trial on all its ranks, which continue with the next one."""


class TrialAborted(NnloError):
    """Raised on a rank that learns that its trial has ended on another rank."""


class TrialPruned(Exception):
    """Ends the function of a trial as pruned. `trial.report` raises it, and so may the function itself."""


class PeerLost(NnloError):
    """Another rank can no longer be reached."""

    cause = Cause.LOST

    def __init__(self, peer: int, reason: str = "it no longer answers") -> None:
        super().__init__(f"rank {peer} is lost: {reason}")
        self.peer = peer
        self.reason = reason

    def renumber(self, rank_in_job: Callable[[int], int]) -> PeerLost:
        """The error to show to the user, with the launcher's rank in the place of the peer id."""
        return PeerLost(rank_in_job(self.peer), self.reason)


class StrandedError(NnloError):
    """Another rank has died, in a job whose ranks cannot survive the loss of one."""

    cause = Cause.LOST

    def __init__(self, rank: int) -> None:
        super().__init__(f"rank {rank} is lost: its process has ended, and without it this job cannot go on")


def name_loaded_file(error: Exception, file: str) -> None:
    """Add the file to an error of `load_data`. The error keeps its type, which programs may catch."""
    if isinstance(error, DataError) and file not in str(error):  # nnlo prints only the message of its own errors
        error.args = (f"{file}: {error}",)
    elif not isinstance(error, NnloError):
        error.add_note(f"{_LOAD_NOTE} {file}")


def describe_error(error: BaseException) -> str:
    """The type and the first line of an exception, as in "ValueError: no such layer", with the file of `load_data`."""
    lines = str(error).strip().splitlines()
    text = f"{type(error).__name__}: {lines[0].strip()}" if lines else type(error).__name__
    notes = [f" ({note})" for note in getattr(error, "__notes__", ()) if note.startswith(_LOAD_NOTE)]
    return text + "".join(notes[-1:])


def describe_with_location(error: BaseException, known: str | None = None) -> str:
    """Describe an exception with the innermost line of the user's code: "KeyError: 'gain' in layers.py, line 12".

    A line in the file `known`, which the caller's message names already, is left out.
    """
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if is_user_file(frame.filename):
            place = "" if frame.filename == known else f" in {Path(frame.filename).name}, line {frame.lineno}"
            return f"{describe_error(error)}{place}"
    return describe_error(error)


def is_user_file(name: str) -> bool:
    """Whether this file exists, and belongs neither to nnlo, nor to Python or an installed package."""
    libraries = {Path(__file__).parent, *(Path(sysconfig.get_path(key)) for key in ("stdlib", "purelib", "platlib"))}
    return Path(name).is_file() and libraries.isdisjoint(Path(name).parents)
