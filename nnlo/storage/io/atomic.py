"""Atomic writes: a file is either complete or unchanged.

The name of an unfinished file tells its target, and the host and id of the process that writes it, since jobs may
share a folder. Unfinished files that killed processes have left are removed.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import shutil
import socket
import stat
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from pathlib import Path

import psutil

from nnlo.errors import FileSystemError, NnloError, OptionsError, StorageError
from nnlo.io_errors import find_io_error, fsync_path
from nnlo.logs import LOG

_FULL_DISK = (errno.ENOSPC, errno.EDQUOT)
_OWNER_ONLY = 0o600
#: The files that `try_overwrite` holds in memory, whose successors get their permissions.
_removed: dict[Path, os.stat_result] = {}
#: How the names of unfinished files begin.
TEMPORARY_PREFIX = ".nnlo-"
_NAME_PATTERN = re.compile(r"\.nnlo-(?P<target>[0-9a-f]{12})-(?P<host>[0-9a-f]{12})-(?P<pid>\d{1,9})-")
#: The age in seconds from which an unfinished file cannot be in use.
_STALE_SECONDS = 86400.0


class WriteError(StorageError):
    """Files that could not be written, and the reason for the first of them."""

    def __init__(self, paths: Sequence[Path], reason: object) -> None:
        names = ", ".join(map(str, paths))
        super().__init__(f"{names}: cannot write ({reason}): make room there or name another --output")
        self.paths = tuple(paths)
        self.reason = reason


def is_disk_full(error: BaseException | None) -> bool:
    """Whether an error says that a disk or a quota has no room left."""
    return isinstance(error, OSError) and error.errno in _FULL_DISK


def names_full_disk(message: str) -> bool:
    """As `is_disk_full`, for an error of which only the text is known."""
    return any(os.strerror(code) in message for code in _FULL_DISK)


def unwritable_folder_error(subject: str, error: OSError, advice: str) -> NnloError:
    """The error for a folder that cannot be written before a run begins: wrong use, unless the disk is at fault."""
    if found := find_io_error(error):
        return FileSystemError(f"{subject}: cannot write there ({found}): check the disk or the file server")
    if is_disk_full(error):
        return StorageError(f"{subject}: cannot write there ({error.strerror}): make room, or {advice}")
    return OptionsError(f"{subject}: cannot write there ({error.strerror}): {advice}")


def try_write(write: Callable[[], object]) -> WriteError | None:
    """Write files; returns the error if some could not be written."""
    try:
        write()
    except WriteError as error:
        return error
    return None


def try_side_by_side(first: Callable[[], object], second: Callable[[], object]) -> list[WriteError | None]:
    """Like `try_write` for each of two files, with `first` on another thread.

    A write that fails is repeated alone, since a disk may have room for one unfinished file, but not for two.
    """
    with ThreadPoolExecutor(1, "write") as executor:
        try:
            pending = executor.submit(try_write, first)
        except RuntimeError:  # Python is exiting, and starts no more threads
            return [try_write(first), try_write(second)]
        second_error = try_write(second)
    first_error = pending.result()
    return [first_error and try_write(first), second_error and try_write(second)]


def try_overwrite(write: Callable[[], object]) -> WriteError | None:
    """Like `try_write`, for files that take the place of earlier ones. A warning names those that stay.

    A full disk may have room for only one version. So there is a second attempt, with the earlier files in memory.
    """
    error = try_write(write)
    is_full = error and names_full_disk(str(error.reason))  # safetensors has only text
    if error and is_full and (earlier := list(filter(os.path.isfile, error.paths))):
        with ExitStack() as stack:
            for path in map(_follow_link, earlier):
                with suppress(OSError, MemoryError):
                    _removed[path] = path.stat()
                    stack.callback(_removed.pop, path, None)
                    stack.callback(_put_back, path, path.read_bytes())
                    path.unlink()
            error = try_write(write)
    if error:
        _warn_of_earlier_files(error.paths)
    return error


def _put_back(path: Path, content: bytes) -> None:
    """Restore an earlier file unless it has a successor: in its place, or else in the system's temporary folder."""
    if path.exists():
        return
    temporary = temporary_path(path)
    try:
        temporary.touch(_OWNER_ONLY)
        temporary.write_bytes(content)
        _copy_permissions(_removed[path], temporary)
        os.replace(temporary, path)
    except OSError:
        remove_if_possible(temporary)
        try:
            rescued = Path(tempfile.mkdtemp(prefix="nnlo-")) / path.name
            rescued.write_bytes(content)
            LOG.warning("%s: the disk is full, so the earlier file is now %s", path, rescued)
        except OSError as error:
            LOG.error("%s: the earlier file is lost (%s)", path, error.strerror)


def _warn_of_earlier_files(unwritten: Iterable[Path]) -> None:
    """Name those of the files that exist, since they could be mistaken for this run's results."""
    if earlier := [str(path) for path in unwritten if os.path.isfile(path)]:
        LOG.warning("%s: not replaced, so still from an earlier run", ", ".join(earlier))


def earlier_path(path: Path) -> Path:
    """The name that `set_aside` gives to a file."""
    return Path(f"{path}.earlier")


def set_aside(unwritten: Iterable[Path]) -> list[Path]:
    """Rename those of the files that exist, so that no script takes them for this run's. Returns the new paths."""
    paths = [path for path in unwritten if os.path.isfile(path)]
    renamed = []
    for path in paths:
        with suppress(OSError):
            renamed.append(path.replace(earlier_path(path)))
    _warn_of_earlier_files(paths)
    return renamed


def merge_write_errors(errors: Iterable[WriteError | None]) -> WriteError | None:
    """One error that names all files of these; None if there is none."""
    failures = [error for error in errors if error]
    return WriteError([path for error in failures for path in error.paths], failures[0].reason) if failures else None


@contextmanager
def atomic_write(path: Path) -> Iterator[Path]:
    """Yield an empty temporary file next to `path`, which is synced to disk and replaces `path` at the end.

    If the body raises or leaves the file empty, `path` is unchanged and the temporary file is removed. Creates the
    folder if necessary. A file that is replaced keeps its permissions, and a symbolic link is written through.
    Raises WriteError if the file cannot be written.
    """
    target = _follow_link(path)
    temporary = temporary_path(target.with_name(path.name))  # writers choose the format by the suffix
    try:
        with catch_write_errors(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            _clean_once(target.parent)
            earlier = target.stat() if target.is_file() else _removed.get(target)
            temporary.touch(_OWNER_ONLY if earlier else 0o666)
            permissions = earlier or temporary.stat()  # safetensors makes its files for the owner, whatever the umask
            yield temporary
            if temporary.stat().st_size:
                fsync_path(temporary)
                _copy_permissions(permissions, temporary)
                os.replace(temporary, target)
    finally:
        remove_if_possible(temporary)


def _follow_link(path: Path) -> Path:
    """The file that a write to `path` replaces. A link to a device or a folder is not followed, so that these stay."""
    is_followed = os.path.islink(path) and (os.path.isfile(path) or not os.path.exists(path))
    return Path(os.path.realpath(path)) if is_followed else path


def _copy_permissions(source: os.stat_result, path: Path) -> None:
    """Give a file the group and the mode of `source`. If it cannot have that group, its own group gets no access."""
    mode = stat.S_IMODE(source.st_mode)
    if path.stat().st_gid != source.st_gid:
        try:
            os.chown(path, -1, source.st_gid)
        except OSError:
            mode &= ~stat.S_IRWXG
    with suppress(OSError):  # shares and buckets have fixed modes
        path.chmod(mode)


@contextmanager
def catch_write_errors(path: Path) -> Iterator[None]:
    """Turn an OSError into an error that names `path`."""
    try:
        yield
    except OSError as error:
        failure = WriteError([path], error.strerror or error)
        if isinstance(error, (FileExistsError, NotADirectoryError, IsADirectoryError, PermissionError)):
            failure.exit_code = OptionsError.exit_code  # the path is wrong, and not the disk full
        raise failure from error


@lru_cache
def _clean_once(folder: Path) -> None:
    """Scripts and callbacks also write to folders that no check at the start has seen."""
    with suppress(OSError):
        remove_stale_files(folder)


def remove_if_possible(path: Path) -> None:
    with suppress(OSError):
        path.unlink()


def temporary_path(target: Path) -> Path:
    """A new name beside `target`, with the same suffix."""
    writer = f"{_identify_host()}-{os.getpid()}-{uuid.uuid4().hex[:12]}"
    return target.with_name(f"{TEMPORARY_PREFIX}{_digest(target.name)}-{writer}{target.suffix}")


def remove_stale_files(folder: Path, reserved: Iterable[Path] = ()) -> None:
    """Remove the unfinished files of a folder that are a day old, or whose process on this host has ended.

    The folder need not exist. No other job writes the `reserved` files now, so their unfinished versions are removed,
    whichever host left them.
    """
    targets = {_digest(path.name) for path in reserved}
    for path in folder.glob(f"{TEMPORARY_PREFIX}*"):
        name = _NAME_PATTERN.match(path.name)
        has_ended = name and name["host"] == _identify_host() and not psutil.pid_exists(int(name["pid"]))
        is_abandoned = has_ended or (name and name["target"] in targets)
        with suppress(OSError):
            if not is_abandoned and time.time() - path.stat().st_mtime <= _STALE_SECONDS:
                continue
            if name and path.is_dir():  # other folders hold unsent metrics
                shutil.rmtree(path)
            else:
                path.unlink()


def _identify_host() -> str:
    """A name that only processes which see each other's ids have in common. Containers may share a host name."""
    namespace = ""
    with suppress(OSError):
        namespace = os.readlink("/proc/self/ns/pid")
    return _digest(socket.gethostname() + namespace)


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:12]
