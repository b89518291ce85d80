"""Notices that a data file changes, during a run or between runs. HDF5 reads zeros from a file that was cut short."""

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
        """Remember the state of a file, and of the other files that hold its samples; `known` saves look-ups."""
        stamps = self._stamps.setdefault(file, {})  # its training and validation sets may have different sources
        stamps.update({path: known[path] if known else read_stamp(path) for path in (file, *sources)})

    @contextmanager
    def guard(self, file: str, sources: Sequence[str] | None = None) -> Iterator[None]:
        """A context for reading a file. Raises DataError if that has changed, before or meanwhile.

        `sources` are those of its sources that are read; None for all.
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
            if now is None and path == file:  # if it is open, it is intact; if not, opening it fails
                continue
            change = "rewritten"
            if now is None or now[0] < before[0]:
                change = "truncated"
            subject = "it" if path == file else f"its source {path}"
            raise DataError(
                f"{file}: cannot be read: {subject} was {change} during the run: start again with the complete file"
            )


def read_stamp(path: str) -> Stamp:
    """Look up a file. Raises FileSystemError."""
    return make_stamp(stat_file(path))


def make_stamp(status: os.stat_result | None) -> Stamp:
    """The stamp for a result of `stat_file`. A user's class may read something other than a file."""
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
    """Stamp lists of files. Paths count relative to `origin`, so that a project can be moved with its data."""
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
    """What all names and links of a file have in common, given a result of `stat_file`."""
    return None if status is None else (status.st_dev, status.st_ino)
