"""Names output files, checks that they can be written, and writes a history."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from nnlo.errors import OptionsError
from nnlo.storage.io.atomic import (
    atomic_write,
    remove_stale_files,
    unwritable_folder_error,
)
from nnlo.storage.io.strict_json import dumps


def time_stamp(seconds: float | None = None) -> str:
    """The default trial name, such as 20260131-235959-123: the local time now, or at `seconds` since 1970.

    The milliseconds distinguish jobs that a scheduler starts together.
    """
    moment = time.time() if seconds is None else seconds
    return time.strftime("%Y%m%d-%H%M%S", time.localtime(moment)) + f"-{int(moment % 1 * 1000):03d}"


def file_stem(model_name: str, trial_name: str | None) -> str:
    """The common beginning of the names of a run's files; the default trial name is a time stamp."""
    return f"{model_name.replace('/', '_')}_{time_stamp() if trial_name is None else trial_name}"


def check_writable(folder: Path, paths: Iterable[Path], overwrite: bool, subject: str, advice: str) -> None:
    """Check that files could be written, and remove what killed runs have left in their folder.

    Args:
        folder: The folder, which is not created.
        paths: The files.
        overwrite: Whether they may exist.
        subject: What an error message begins with, such as the flag.
        advice: What the message advises if they exist.

    Raises:
        OptionsError: If they could not be written.
    """
    existing = folder.absolute()
    try:
        while not os.path.lexists(existing):
            existing = existing.parent
        with tempfile.TemporaryFile(dir=existing):
            pass
        remove_stale_files(folder)
        taken = [path.name for path in paths if os.path.lexists(path)]
    except OSError as error:
        raise unwritable_folder_error(subject, error, "name another") from None
    if taken and not overwrite:
        raise OptionsError(f"{subject}: {', '.join(taken)} already there: {advice}, or --overwrite")


def write_history(path: Path, history: Mapping[str, Any]) -> None:
    """Write the history as strict JSON: NaN and infinities are null, which pandas reads as NaN. Raises DataError."""
    with atomic_write(path) as temporary:
        temporary.write_text(dumps(history), encoding="utf-8")
