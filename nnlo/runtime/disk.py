"""Syncs and locks files, as far as their file system can."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

#: What a file system without `fsync` answers. Other errors mean that data are lost.
_NO_SYNC = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)
#: Further answers where a folder cannot be opened or synced like a file.
_NO_FOLDER_SYNC = (errno.EACCES, errno.EPERM, errno.EBADF, errno.EISDIR, errno.EROFS)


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
