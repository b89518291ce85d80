"""Notices that a data file has changed, during a run or between runs, by its size and its modification time.

HDF5 reports no error for an open file that was cut short, and reads zeros instead. So `FileStamps` checks a file around
each read. Between runs, `stamp_files` tells whether the files are still the same.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from nnlo.errors import DataError
from nnlo.io_errors import is_file, stat_file

#: The size and the modification time of a file, as plain JSON; None if there is no such file.
Stamp = list[int] | None


class FileStamps:
    """The sizes and modification times that files had when they were inspected, on this host."""

    def __init__(self) -> None:
        self._stamps: dict[str, dict[str, Stamp]] = {}

    def add(self, file: str, sources: Sequence[str] = (), known: Mapping[str, Stamp] | None = None) -> None:
        """Remember the present stamps of `file` and of its `sources`, for `guard` to compare with.

        Args:
            sources: The other files that hold the samples of `file`, such as the files behind a virtual dataset.
            known: The stamps of all these paths, if the caller has read them already.
        """
        stamps = self._stamps.setdefault(file, {})  # its training and validation sets may have different sources
        stamps.update({path: known[path] if known else read_stamp(path) for path in (file, *sources)})

    @contextmanager
    def guard(self, file: str, sources: Sequence[str] | None = None) -> Iterator[None]:
        """A context for reading `file`, which checks the file and its sources on entry and on exit.

        Args:
            sources: The sources that will be read; None for all sources that `add` has got.

        Raises:
            DataError: If the file or one of these sources has changed since `add`.
        """
        stamps = self._stamps.get(file, {})
        if sources is not None:
            stamps = {path: stamps[path] for path in (file, *sources) if path in stamps}
        self._check(file, stamps)
        yield
        self._check(file, stamps)

    def _check(self, file: str, stamps: Mapping[str, Stamp]) -> None:
        for path, before in stamps.items():
            now = read_stamp(path)
            if before is None or now == before:
                continue
            if now is None and path == file:  # a deleted file stays intact while it is open, and else fails to open
                continue
            change = "rewritten"
            if now is None or now[0] < before[0]:
                change = "truncated"
            subject = "it" if path == file else f"its source {path}"
            raise DataError(
                f"{file}: cannot be read: {subject} was {change} during the run: start again with the complete file"
            )


def read_stamp(path: str) -> Stamp:
    """Return the present stamp of the file `path`. Raises FileSystemError if the file system fails."""
    return make_stamp(stat_file(path))


def make_stamp(status: os.stat_result | None) -> Stamp:
    """Return the stamp for a result of `stat_file`; None for a name that is no file, as a user's class may read."""
    return None if status is None else [status.st_size, status.st_mtime_ns]


class DataStamp(NamedTuple):
    """The state of many files, short enough to store.

    Attributes:
        digest: A hash of the files' paths, sizes and modification times.
        is_complete: Whether every change of the data would change the digest.
    """

    digest: str
    is_complete: bool


def stamp_files(file_lists: Sequence[Sequence[str]], origin: Path) -> DataStamp:
    """Return one stamp for all the files. Paths count relative to `origin`, so a project can move with its data."""
    digest = blake2b(digest_size=8)
    is_complete = True
    origin = origin.resolve()
    for number, files in enumerate(file_lists):
        for file in files:
            if is_file(file):
                state = f"{os.path.relpath(os.path.realpath(file), origin)} {read_stamp(file)}"
            else:  # an address, a folder, or a name that only the user's reader understands
                state = file
                is_complete = False
            digest.update(ascii((number, state)).encode())
    return DataStamp(digest.hexdigest(), is_complete)


def find_inode(status: os.stat_result | None) -> tuple[int, int] | None:
    """Return the device and the inode in a result of `stat_file`, which all names and links of a file share."""
    return None if status is None else (status.st_dev, status.st_ino)
