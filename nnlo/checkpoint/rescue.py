"""The folder of the rescue checkpoint, which a run without `--checkpoint` saves beside its output files.

The run saves that checkpoint on a signal and every ten minutes, so a short run never creates the folder. Only a run
that names the folder as `--restore` continues in it, and the run that succeeds removes it. Other runs of that name only
tell the user about the folder, and remove what a kill within a save has left there.
"""

from __future__ import annotations

import itertools
import os
import re
import shlex
import shutil
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.checkpoint.store import CheckpointStore, SavedCheckpoint
from nnlo.errors import DataError, OptionsError
from nnlo.reporting.files import OutputFiles
from nnlo.runtime.reservation import LOCK_FILE
from nnlo.storage.io.reserved_names import find_reserved_stems, reserve_stem

_ENDING = "checkpoint"
_FOLDER_NAME = re.compile(rf"(?P<stem>.+)_{_ENDING}\d*")


@dataclass(frozen=True)
class RescueFolder:
    """Where a run saves its rescue checkpoint."""

    path: Path  # the folder, which need not exist
    #: The start of the output names of the run that has begun the folder. Reserving these names reserves the folder.
    stem: str
    is_unnamed: bool  # whether the run that has begun the folder had a time stamp for a name

    @classmethod
    def choose(cls, files: OutputFiles, source: Path | None, job: str, reservations: ExitStack) -> RescueFolder:
        """Return the folder `source` if the run goes on from its own rescue checkpoint, and otherwise a new folder.

        The names of `files` are reserved for `job` already. `reservations` releases any further reservation.
        """
        # The reservation fails if the earlier job is still running. Its folder then stays its own.
        with suppress(DataError, OptionsError, OSError):
            if source and (earlier := cls._read(source)) and source.resolve().parent.samefile(files.folder):
                if earlier.stem == files.stem:
                    return earlier
                if earlier.is_unnamed and files.is_unnamed:
                    reserve_stem(files.folder, earlier.stem, job, "wait for its end", reservations)
                    return earlier
        endings = itertools.chain([_ENDING], (f"{_ENDING}{number}" for number in itertools.count(2)))
        path = next(path for path in map(files.path_for, endings) if not os.path.lexists(path))
        return cls(path.absolute(), files.stem, files.is_unnamed)

    @classmethod
    def list_interrupted(cls, files: OutputFiles) -> list[RescueFolder]:
        """The folders that interrupted runs with the name of `files` have left, the latest last.

        For an unnamed run, these are the folders of all unnamed runs of its model.
        """
        name_start = files.stem.removesuffix(files.trial_name)

        def has_same_name(path: Path) -> bool:
            earlier = cls._read(path) if path.name.startswith(name_start) else None
            if earlier and earlier.is_unnamed and files.is_unnamed:
                return earlier.stem.rpartition("_")[0] == files.stem.rpartition("_")[0]
            return earlier is not None and earlier.stem == files.stem

        return list(filter(None, map(cls._read, sorted(_list_idle_folders(files, has_same_name), key=_changed_at))))

    @classmethod
    def _read(cls, folder: Path) -> RescueFolder | None:
        """The folder as its last readable manifest describes it; None if it is a copy, or one of `--checkpoint`."""
        names = []
        with suppress(DataError):  # as for another user's folder
            names = CheckpointStore(folder).list_names()
        for name in reversed(names):
            with suppress(DataError):
                mark = SavedCheckpoint(folder / name).rescue
                if mark is None or mark["folder"] != folder.resolve().name:
                    return None
                return cls(folder.resolve(), mark["stem"], mark["is_unnamed"])
        return None

    @property
    def restore_flag(self) -> str:
        """The option that goes on from the folder, quoted for a shell."""
        return f"--restore {shlex.quote(str(self.path))}"

    def describe(self) -> dict[str, Any]:
        """The entry "rescue" of a checkpoint's manifest. The keys are part of the file format."""
        return {"folder": self.path.name, "stem": self.stem, "is_unnamed": self.is_unnamed}

    def remove(self) -> None:
        """Delete the folder, once the run's results are written."""
        with suppress(DataError, OSError):
            CheckpointStore(self.path).clear()  # which never leaves a part of a checkpoint under its name
        shutil.rmtree(self.path, ignore_errors=True)

    def remove_if_empty(self) -> None:
        with suppress(OSError):
            self.path.rmdir()


def remove_unfinished_saves(files: OutputFiles) -> None:
    """Delete what jobs that were killed within a save have left in the rescue folders beside `files`."""
    for path in _list_idle_folders(files, lambda path: bool(CheckpointStore(path).list_unfinished())):
        CheckpointStore(path).remove_unfinished()
        with suppress(OSError):
            path.rmdir()  # if that save was the first


def _list_idle_folders(files: OutputFiles, is_wanted: Callable[[Path], bool]) -> list[Path]:
    """The wanted folders beside `files` that are named like a rescue folder, and in which no other job is saving."""
    stems = {}
    for path in files.folder.glob(f"*_{_ENDING}*"):
        name = _FOLDER_NAME.fullmatch(path.name)
        is_named_by_user = os.path.lexists(path / LOCK_FILE)  # as `--checkpoint`
        if name and os.path.isdir(path) and not is_named_by_user and is_wanted(path):
            stems[path] = name["stem"]
    running = find_reserved_stems(files.folder, set(stems.values()) - {files.stem})
    return [path for path, stem in stems.items() if stem not in running]


def _changed_at(folder: Path) -> float:
    """The time of the last save; 0 if another job has removed the folder meanwhile."""
    with suppress(OSError):
        return folder.stat().st_mtime
    return 0.0
