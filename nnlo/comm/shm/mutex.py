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
SHARED = ROBUST = 1


@cache
def pthread(quick: bool) -> Any:
    """The C library. `quick` calls keep Python's other threads waiting, which is faster if they return at once."""
    return ctypes.PyDLL(None) if quick else ctypes.CDLL(None)


def called(name: str, *arguments: Any) -> None:
    """Call a function that sets up a mutex. Raises OSError."""
    if code := getattr(pthread(quick=True), name)(*arguments):
        raise OSError(code, os.strerror(code))


class Mutex:
    """A context manager that holds the lock in `memory`, uint8 of at least MUTEX_BYTES.

    creates: whether this process sets it up, before any other uses it.
    """

    def __init__(self, memory: Tensor, creates: bool) -> None:
        self._memory = memory  # kept from being reused
        self._at = ctypes.c_void_p(memory.data_ptr())
        if creates:
            how = ctypes.create_string_buffer(MUTEX_BYTES)
            called("pthread_mutexattr_init", how)
            called("pthread_mutexattr_setpshared", how, SHARED)
            called("pthread_mutexattr_setrobust", how, ROBUST)
            called("pthread_mutex_init", self._at, how)
        self._try, self._unlock = pthread(quick=True).pthread_mutex_trylock, pthread(quick=True).pthread_mutex_unlock

    def __enter__(self) -> None:
        code = self._try(self._at)
        if code == errno.EBUSY:
            code = pthread(quick=False).pthread_mutex_lock(self._at)
        if code == errno.EOWNERDEAD:
            called("pthread_mutex_consistent", self._at)
        elif code:
            raise OSError(code, os.strerror(code))

    def __exit__(self, *error: object) -> None:
        self._unlock(self._at)
