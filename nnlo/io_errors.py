"""Tells an I/O error, which a file server has now and then, from a missing or damaged file, and tries again after it.

A file system that cannot sync or lock has no error: see `fsync_path` and `take_advisory_lock`.

Open and read a job's files within `retry_io`. If an I/O error lasts, it raises `FileSystemError`. That is a
`DataError`, so code that goes on without a file after a DataError or an OSError must use `suppress_bad_file`, or first
call `raise_if_io_error`. `os.path.isfile` and h5py's `get` take an I/O error for a missing name: use `is_file` and
`find_member`.

Retry only what nnlo opens anew, since after a failed read an open HDF5 dataset returns other rows. Read the user's
objects within `report_io_error`, and probe them within `suppress_unless_io_error`.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import re
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from nnlo.errors import DataError, FileSystemError

T = TypeVar("T")

#: The pause before each further try. Their sum is below the least time after which a rank counts as stalled.
PAUSE_SECONDS = (0.2, 1.0, 2.0, 4.0)
#: What a client gets if its handle has gone bad, or if its server has failed, is out of reach or has evicted it.
_CODES = (
    errno.EIO,
    errno.ESTALE,
    errno.EBADF,
    errno.ETIMEDOUT,
    errno.ENOTCONN,
    errno.ECONNABORTED,
    errno.ESHUTDOWN,
    errno.EHOSTDOWN,
    getattr(errno, "EREMOTEIO", errno.EIO),
)
#: How Python, HDF5 and safetensors write the code. Their exceptions, and those of other processes, may have only text.
_WRITTEN_CODE = re.compile(rf"(?:\[Errno|errno =|\(os error) ({'|'.join(map(str, _CODES))})\b")
#: What a file system without `fsync` answers. Other errors mean that data are lost.
_NO_SYNC = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)
#: Further answers where a folder cannot be opened or synced like a file.
_NO_FOLDER_SYNC = (errno.EACCES, errno.EPERM, errno.EBADF, errno.EISDIR, errno.EROFS)


def find_io_error(error: BaseException | str | None) -> OSError | None:
    """The I/O error that an exception stems from, or that a message names; None if there is none."""
    while error is not None:
        if match := _WRITTEN_CODE.search(str(error)):
            code = int(match[1])
            return OSError(code, os.strerror(code))
        if isinstance(error, str) or not error.__suppress_context__:  # only `raise ... from` shows a connection
            break
        error = error.__cause__ or error.__context__
    return None


def raise_if_io_error(subject: str | Path, error: BaseException | str) -> None:
    """Raises FileSystemError if the error stems from an I/O error; `subject` names the file or the work."""
    if isinstance(error, FileSystemError):
        raise error
    if found := find_io_error(error):
        raise FileSystemError(f"{subject}: {found}: check the disk or the file server, and start the job again")


@contextmanager
def report_io_error(subject: str | Path) -> Iterator[None]:
    """A context for a read that must not be repeated, in which an I/O error raises FileSystemError.

    The user's objects read only once: after a failed read, an open HDF5 dataset returns other rows from its buffer.
    """
    try:
        yield
    except Exception as error:
        raise_if_io_error(subject, error)
        raise


@contextmanager
def suppress_unless_io_error(subject: str | Path) -> Iterator[None]:
    """A context for a probe that reads the user's data, and may fail. Raises FileSystemError for an I/O error."""
    try:
        yield
    except Exception as error:
        raise_if_io_error(subject, error)


@contextmanager
def suppress_bad_file(subject: str | Path) -> Iterator[None]:
    """A context that suppresses the error of a missing or damaged file. Raises FileSystemError for an I/O error."""
    try:
        yield
    except (DataError, OSError) as error:
        raise_if_io_error(subject, error)


def retry_io(subject: str | Path, read: Callable[[], T]) -> T:
    """Call `read`, which has to open its files itself, until it meets no I/O error. Other errors pass at once.

    Raises:
        FileSystemError: If the last try fails too. An enclosing call does not try again.
    """
    pauses = list(PAUSE_SECONDS)
    while True:
        try:
            return read()
        except Exception as error:
            found = find_io_error(error)
            if found is None or not pauses or isinstance(error, FileSystemError):
                raise_if_io_error(subject, error)
                raise
        logging.getLogger("nnlo").warning("%s: %s: trying again in %g s", subject, found.strerror, pauses[0])
        time.sleep(pauses.pop(0))


def read_file(path: Path) -> bytes:
    """The content of a file. Raises FileSystemError after lasting I/O errors, and any other OSError at once."""
    return retry_io(path, path.read_bytes)


def stat_file(path: str | Path) -> os.stat_result | None:
    """The status of a file; None if there is no such file. Raises FileSystemError."""
    with suppress(OSError, ValueError):
        return retry_io(path, lambda: os.stat(path))
    return None


def is_file(path: str | Path) -> bool:
    """Like `os.path.isfile`, which takes an I/O error for a missing file. Raises FileSystemError."""
    status = stat_file(path)
    return status is not None and stat.S_ISREG(status.st_mode)


def fsync_descriptor(descriptor: int) -> None:
    """Force an open file to disk, if the file system can."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _NO_SYNC:
            raise


def fsync_path(path: Path) -> None:
    """Force a file, or the entries of a folder, to disk, if the file system can."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            fsync_descriptor(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in _NO_FOLDER_SYNC or not path.is_dir():
            raise


def take_advisory_lock(descriptor: int, path: Path, waits: bool = False) -> bool:
    """Lock the open file `path`, which others must still be able to read and write.

    Returns:
        False if the file system has no locks, or only mandatory ones, as SMB has. The file is then not locked.

    Raises:
        BlockingIOError: If the file is locked already, unless the call `waits`.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX if waits else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise
    except OSError:
        return False
    try:
        with path.open("rb") as file:
            file.read(1)
    except (PermissionError, BlockingIOError):
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        return False
    except OSError:  # such as a file that was just removed, which says nothing of the lock
        pass
    return True
