"""Where prepared data sets live, and which ones are there."""

from __future__ import annotations

import os
import stat
import tempfile
from pathlib import Path

from nnlo.data.lists import read_list_lines
from nnlo.errors import DataError
from nnlo.text.decoding import TextError


def data_home() -> Path:
    """`$NNLO_DATA`, or else `nnlo` in the user's cache folder (`$XDG_CACHE_HOME`, `~/.cache`); it may not exist yet.

    A user without a home folder gets a folder among the temporary files.
    """
    try:
        if folder := os.environ.get("NNLO_DATA"):
            return Path(folder).expanduser().absolute()
        cache = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
        return (Path(cache).expanduser() / "nnlo").absolute()
    except RuntimeError:
        if spare := make_spare_home():
            return spare
        raise DataError("no home folder to keep data in: set NNLO_DATA to a folder") from None


def make_spare_home() -> Path | None:
    """Make the user's folder among the temporary files, for data that the home folder cannot take.

    Returns None if `$NNLO_DATA` names a folder, which nothing may replace, or if the user cannot have such a folder.
    """
    if os.environ.get("NNLO_DATA"):
        return None
    try:
        folder = Path(tempfile.gettempdir()) / f"nnlo_data_{os.getuid()}"
        folder.mkdir(mode=0o700, exist_ok=True)
        found = folder.lstat()
    except OSError:
        return None
    is_own = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid()  # any user can take the name first
    return folder if is_own else None


def list_paths(name: str, folder: Path) -> tuple[Path, Path]:
    """The paths of the training and the test list of data set `name` under `folder`."""
    return folder / f"train_{name}.list", folder / f"test_{name}.list"


def listed_files(path: Path) -> list[Path]:
    """The files that the list of a prepared set names, relative to its folder; none if it is not a text file.

    Raises DataError if it cannot be read.
    """
    try:
        return [path.parent / name for name in read_list_lines(path)]
    except TextError as error:
        if isinstance(error.__cause__, OSError):
            raise DataError(f"{path}: cannot be read ({error.__cause__.strerror})") from None
        return []


def prepared(name: str, folder: Path | None = None) -> tuple[Path, Path] | None:
    """The training and test list of data set `name`; None unless both lists and all files in them exist.

    `folder` defaults to `data_home()`.
    """
    lists = list_paths(name, data_home() if folder is None else folder)
    for path in lists:
        pieces = listed_files(path) if os.path.isfile(path) else []  # Path.is_file raises in a closed folder
        if not (pieces and all(piece.is_file() for piece in pieces)):
            return None
    return lists
