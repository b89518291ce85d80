"""Notices that an open file has changed, and closes the handles of this process that would spoil a new handle.

HDF5 assumes that a file does not change while it is open. All handles of a file in a process share the cached shapes
and chunks, so even a new handle gives the old rows until the older handles are closed.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Protocol
from weakref import WeakValueDictionary

from nnlo.io_errors import find_io_error, stat_file
from nnlo.runtime.forks import reset_in_children

_SECOND_NS = 1_000_000_000
#: Linux before 6.13 gives all writes within one tick of its clock the same time.
_TICK_NS = 10_000_000
#: The longest tick of file systems that store whole seconds, such as Lustre.
_COARSE_TICK_NS = 2 * _SECOND_NS

#: The device and the inode, by which HDF5 recognizes a file that is open already.
FileIdentity = tuple[int, int]


class _HandleOwner(Protocol):
    def drop_handles(self) -> None: ...

    def drop_outdated(self, version: FileVersion, in_use: str | None) -> bool: ...


class Readers:
    """The objects of this process that keep files open. A handle is never closed while it is being read.

    HDF5 gives all handles of a file one descriptor and the same caches. So a bad descriptor is replaced, and a changed
    file is read anew, only once all of them are closed.
    """

    def __init__(self) -> None:
        self._readers: WeakValueDictionary[int, _HandleOwner] = WeakValueDictionary()
        self._uses: dict[int, tuple[int, str]] = {}  # the thread and the file of each reader that is reading
        self._renew_lock()
        reset_in_children(self._renew_lock)  # a child inherits the handles, and so has to close them too

    def _renew_lock(self) -> None:
        self._lock = threading.Lock()

    @contextmanager
    def reading(self, reader: _HandleOwner, file: str) -> Iterator[None]:
        """A context in which `reader` keeps `file` open. After an I/O error, it and all idle readers close theirs."""
        with self._lock:
            self._readers[id(reader)] = reader
            self._uses[id(reader)] = threading.get_ident(), file
        try:
            yield
        except Exception as error:
            if find_io_error(error):
                with self._lock:
                    for key, each in list(self._readers.items()):
                        if each is reader or key not in self._uses:
                            each.drop_handles()
            raise
        finally:
            with self._lock:
                self._uses.pop(id(reader), None)

    def drop_outdated(self, version: FileVersion) -> bool:
        """Close the handles that keep another version of this file open; returns whether there were any."""
        has_dropped = False
        with self._lock:
            for key, reader in list(self._readers.items()):
                thread, file = self._uses.get(key, (None, None))
                if thread in (None, threading.get_ident()):
                    has_dropped |= reader.drop_outdated(version, file)
        return has_dropped


READERS = Readers()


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
        """Return a version that any later write will outdate; call this before the file is read.

        It waits for the end of a short tick. Within a long tick, the result differs from every version that is read.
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
