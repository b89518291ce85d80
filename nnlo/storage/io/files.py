"""Names output files, checks that they can be written, and writes a history."""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from nnlo.errors import OptionsError
from nnlo.storage.io.atomic import (
    WriteError,
    atomic_write,
    remove_if_possible,
    remove_stale_files,
    temporary_path,
    unwritable_folder_error,
)
from nnlo.storage.io.strict_json import dumps


def time_stamp(seconds: float | None = None) -> str:
    """The default trial name, such as 20260131-235959-123-9f3c2a: the local time now, or at `seconds` since 1970.

    The random ending distinguishes jobs that a scheduler starts in the same millisecond, whatever their seeds.
    """
    moment = time.time() if seconds is None else seconds
    clock = time.strftime("%Y%m%d-%H%M%S", time.localtime(moment))
    return f"{clock}-{int(moment % 1 * 1000):03d}-{secrets.token_hex(3)}"


def file_stem(model_name: str, trial_name: str | None) -> str:
    """The common beginning of the names of a run's files; the default trial name is a time stamp."""
    return f"{model_name.replace('/', '_')}_{time_stamp() if trial_name is None else trial_name}"


def check_writable(folder: Path, paths: Iterable[Path], overwrite: bool, subject: str, advice: str) -> None:
    """Raise OptionsError unless the files could be written, and remove what killed runs have left in their folder.

    The folder is not created. A message begins with `subject`, such as the flag. It has the `advice` if files exist
    that the caller may not `overwrite`.
    """
    existing = folder.absolute()
    try:
        while not os.path.lexists(existing):
            existing = existing.parent
        remove_stale_files(folder)
        _write_probe(existing)
        taken = [path.name for path in paths if os.path.lexists(path)]
    except OSError as error:
        raise unwritable_folder_error(subject, error, "name another") from None
    if taken and not overwrite:
        raise OptionsError(f"{subject}: {', '.join(taken)} already there: {advice}, or --overwrite")


def _write_probe(folder: Path) -> None:
    """Write a file in the way that results are written, and remove it. Raises OSError."""
    probe = temporary_path(folder / "probe")
    os.stat(f"{folder}/")  # tells a file or a broken link from a folder
    try:
        with atomic_write(probe) as temporary:
            temporary.write_bytes(b"nnlo")
    except WriteError as error:
        raise OSError(*(error.__cause__ or error).args) from None
    finally:
        remove_if_possible(probe)


def write_history(path: Path, history: Mapping[str, Any]) -> None:
    """Write the history as strict JSON: NaN and infinities are null, which pandas reads as NaN. Raises DataError."""
    with atomic_write(path) as temporary:
        temporary.write_text(dumps(history), encoding="utf-8")
