"""Where the data of a run lie, and whether they have changed. Files count by their paths, sizes and times."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from nnlo.data.lists import FileList, resolve_files
from nnlo.errors import DataError
from nnlo.io_errors import stat_file


class DataStamp(NamedTuple):
    """The state of a run's data.

    Attributes:
        digest: A hash of the files' paths, sizes and times.
        is_complete: Whether the digest covers all data of the run.
    """

    digest: str
    is_complete: bool


@dataclass(frozen=True)
class RunData:
    """The data of a run.

    Attributes:
        lists: Its files, by the option that stands for them, such as "train_data", whoever has named them.
        is_in_files: False if the user's code supplies some data as objects, whose origin nnlo cannot see.
    """

    lists: dict[str, FileList] = field(default_factory=dict)
    is_in_files: bool = False

    def list_files(self, options: Collection[str]) -> list[str]:
        """The files that these options stand for."""
        return [file for option in options for file in _resolve(self.lists.get(option), option)]

    def stamp(self, folder: Path) -> DataStamp:
        """Look at the files. Their paths count relative to `folder`, so that a project can be moved with its data."""
        digest = blake2b(digest_size=8)
        is_complete = self.is_in_files
        origin = folder.resolve()
        for option in self.lists:
            for file in self.list_files([option]):
                status = stat_file(file)
                if status and stat.S_ISREG(status.st_mode):
                    path = os.path.relpath(os.path.realpath(file), origin)
                    state = f"{path} {status.st_size} {status.st_mtime_ns}"
                else:  # an address, a folder, or a name that only the user's reader understands
                    state = file
                    is_complete = False
                digest.update(ascii((option, state)).encode())
        return DataStamp(digest.hexdigest(), is_complete)


def _resolve(files: FileList, option: str) -> list[str]:
    try:
        return resolve_files(files, option)
    except DataError:  # which the run reports, unless the user's reader takes this name
        return [str(files)]
