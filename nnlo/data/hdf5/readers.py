"""Closes the files that other readers of this process keep open, where their handles would spoil a new one."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol
from weakref import WeakValueDictionary

from nnlo.data.hdf5.versions import FileVersion
from nnlo.io_errors import find_io_error
from nnlo.runtime.forks import reset_in_children


class _HandleOwner(Protocol):
    def drop_handles(self) -> None: ...

    def drop_outdated(self, version: FileVersion, in_use: str | None) -> bool: ...


class _Use(NamedTuple):
    thread: int
    file: str


class Readers:
    """The objects of this process that keep files open. A handle is never closed while it is being read.

    HDF5 gives all handles of a file one descriptor and the same caches. So a bad descriptor is replaced, and a changed
    file is read anew, only once all of them are closed.
    """

    def __init__(self) -> None:
        self._readers: WeakValueDictionary[int, _HandleOwner] = WeakValueDictionary()
        self._uses: dict[int, _Use] = {}
        self._renew_lock()
        reset_in_children(self._renew_lock)  # a child inherits the handles, and so has to close them too

    def _renew_lock(self) -> None:
        self._lock = threading.Lock()

    @contextmanager
    def reading(self, reader: _HandleOwner, file: str) -> Iterator[None]:
        """A context in which `reader` keeps `file` open. After an I/O error, it and all idle readers close theirs."""
        with self._lock:
            self._readers[id(reader)] = reader
            self._uses[id(reader)] = _Use(threading.get_ident(), file)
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
                use = self._uses.get(key)
                if use is None or use.thread == threading.get_ident():
                    has_dropped |= reader.drop_outdated(version, use.file if use else None)
        return has_dropped


READERS = Readers()
