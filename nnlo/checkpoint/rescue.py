"""The folder of the rescue checkpoint, which a run without `--checkpoint` saves beside its output files.

The run saves that checkpoint on a signal and every ten minutes, so a short run never creates the folder. Only a run
that names the folder as `--restore` continues in it, and the run that succeeds removes it.
"""

from __future__ import annotations

import itertools
import os
import shutil
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.checkpoint.store import CheckpointStore, SavedCheckpoint
from nnlo.errors import DataError, OptionsError
from nnlo.reporting.files import OutputFiles
from nnlo.storage.io.reserved_names import reserve_stem

_ENDING = "checkpoint"


@dataclass(frozen=True)
class RescueFolder:
    """Where a run saves its rescue checkpoint.

    Attributes:
        path: The folder, which need not exist.
        stem: How the output names of the run that has begun the folder begin. Reserving them reserves the folder.
        is_unnamed: Whether that run had a time stamp for a name.
    """

    path: Path
    stem: str
    is_unnamed: bool

    @classmethod
    def choose(cls, files: OutputFiles, source: Path | None, job: str, reservations: ExitStack) -> RescueFolder:
        """Return the folder `source` if the run goes on from its own rescue checkpoint, and otherwise a new folder.

        Args:
            files: The run's output files, whose names are reserved.
            source: What the run resumes from, if anything.
            job: The unique name of the job.
            reservations: Releases a further reservation when it is closed.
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
    def _read(cls, folder: Path) -> RescueFolder | None:
        """The folder as its last checkpoint describes it; None if it is a copy, or one of `--checkpoint`."""
        names = CheckpointStore(folder).list_names()
        mark = SavedCheckpoint(folder / names[-1]).rescue if names else None
        if mark is None or mark["folder"] != folder.resolve().name:
            return None
        return cls(folder.resolve(), mark["stem"], mark["is_unnamed"])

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
