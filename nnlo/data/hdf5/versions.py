"""Tells whether a file is still as it was when it was opened.

HDF5 assumes that a file does not change while it is open. All handles of it in a process share the cached shapes and
chunks, so even a new handle gives the old rows until the older handles are closed.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass, field, replace

from nnlo.io_errors import stat_file

_SECOND_NS = 1_000_000_000
#: Linux before 6.13 gives all writes within one tick of its clock the same time.
_TICK_NS = 10_000_000
#: The longest tick of file systems that store whole seconds, such as Lustre.
_COARSE_TICK_NS = 2 * _SECOND_NS

#: The device and the inode, by which HDF5 recognizes a file that is open already.
FileIdentity = tuple[int, int]


@dataclass(frozen=True)
class FileVersion:
    """The state of the file at `path`. It has the time of the last change, which `cp -p` and `touch` cannot set."""

    path: str = field(compare=False)
    identity: FileIdentity
    size: int
    changed_ns: int | None

    @classmethod
    def of(cls, path: str, status: os.stat_result) -> FileVersion:
        return cls(path, (status.st_dev, status.st_ino), status.st_size, status.st_ctime_ns)

    def settle(self) -> FileVersion:
        """A version that differs from those after any later write; call this before the file is read.

        It waits for the end of a short tick. Within a long one, the result differs from every version that is read.
        """
        assert self.changed_ns is not None
        age = time.time_ns() - self.changed_ns
        if self.changed_ns % _SECOND_NS == 0 and abs(age) < _COARSE_TICK_NS:
            return replace(self, changed_ns=None)
        if 0 <= age < _TICK_NS:
            time.sleep((_TICK_NS - age) / _SECOND_NS)
        return self

    def is_outdated(self) -> bool:
        """Whether the path now has other contents. A file that was removed is intact for as long as it is open."""
        return read_version(self.path) not in (self, None)


def read_version(path: str) -> FileVersion | None:
    """Look up a file or folder; None if there is none. Raises FileSystemError."""
    status = stat_file(path)
    return None if status is None else FileVersion.of(path, status)
