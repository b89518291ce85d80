"""A lock in memory that processes of one host share: a POSIX mutex, which the kernel frees if its holder dies."""

from __future__ import annotations

import ctypes
import errno
import os
from functools import cache
from typing import Any

from torch import Tensor

#: More than pthread_mutex_t takes on any processor (40 or 48 bytes).
MUTEX_BYTES = 64
#: PTHREAD_PROCESS_SHARED and PTHREAD_MUTEX_ROBUST, which are the same number in glibc and musl.
SHARED = 1
ROBUST = 1


@cache
def _libc(holds_gil: bool) -> Any:
    """The C library. `holds_gil` calls keep Python's other threads waiting, which is faster if they return at once."""
    return ctypes.PyDLL(None) if holds_gil else ctypes.CDLL(None)


def _call(name: str, *arguments: Any) -> None:
    """Call a function that sets up a mutex. Raises OSError."""
    if code := getattr(_libc(holds_gil=True), name)(*arguments):
        raise OSError(code, os.strerror(code))


class Mutex:
    """A context manager that holds the lock in `memory`, uint8 of at least MUTEX_BYTES.

    creates: whether this process sets it up, before any other uses it.
    """

    def __init__(self, memory: Tensor, creates: bool) -> None:
        self._memory = memory  # kept from being reused
        self._address = ctypes.c_void_p(memory.data_ptr())
        if creates:
            attributes = ctypes.create_string_buffer(MUTEX_BYTES)
            _call("pthread_mutexattr_init", attributes)
            _call("pthread_mutexattr_setpshared", attributes, SHARED)
            _call("pthread_mutexattr_setrobust", attributes, ROBUST)
            _call("pthread_mutex_init", self._address, attributes)
        self._try = _libc(holds_gil=True).pthread_mutex_trylock
        self._unlock = _libc(holds_gil=True).pthread_mutex_unlock

    def __enter__(self) -> None:
        code = self._try(self._address)
        if code == errno.EBUSY:
            code = _libc(holds_gil=False).pthread_mutex_lock(self._address)
        if code == errno.EOWNERDEAD:
            _call("pthread_mutex_consistent", self._address)
        elif code:
            raise OSError(code, os.strerror(code))

    def __exit__(self, *error: object) -> None:
        self._unlock(self._address)
