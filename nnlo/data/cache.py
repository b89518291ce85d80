"""Copies of the listed files in a folder close to the ranks, such as a local disk, for the duration of the run."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shlex
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import raise_if_io_error, retry_io
from nnlo.runtime.forks import ParentOnly
from nnlo.text.redaction import redact_message

#: Environment variables that are used where the options are not given.
_FOLDER_VARIABLE = "DATA_CACHE"
_COMMAND_VARIABLE = "DATA_COPY_COMMAND"
#: How the names of the runs' folders begin.
PREFIX = "nnlo-"
#: The file in such a folder that its run keeps locked.
LOCK = ".lock"
_COPY_FIX = "correct the list or --copy-command"
#: The most characters of a file's own name that its copy keeps; with the number before them they fit any file system.
_MAX_NAME_LENGTH = 60


@dataclass(frozen=True)
class CopyCommand:
    """A command that copies one file, run without a shell: "cp {} {}", with the source before the destination."""

    template: str

    def __post_init__(self) -> None:
        if problem := self._find_problem():
            shown = redact_message(self.template)
            raise OptionsError(f"--copy-command {shown!r} {problem}: write it as in 'cp {{}} {{}}'")

    def _find_problem(self) -> str:
        try:
            words = shlex.split(self.template)
        except ValueError as error:
            return f"cannot be read ({error})"
        if sum(word.count("{}") for word in words) != 2:
            return "must have two {}, for the source and the destination"
        return "" if shutil.which(words[0]) else f"names no program that is here ('{words[0]}')"

    def words(self, source: str, destination: str) -> list[str]:
        """The command line that copies `source` to `destination`."""
        names = iter((source, destination))
        return [re.sub(r"\{\}", lambda _: next(names), word) for word in shlex.split(self.template)]

    def __call__(self, source: str, destination: str) -> None:
        """Copy a file. Raises DataError with the last line that the command wrote to stderr."""
        words = self.words(source, destination)
        process = subprocess.run(words, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        lines = process.stderr.decode(errors="replace").split("\n")
        last = next((line.strip() for line in reversed(lines) if line.strip()), "no error message")
        last = redact_message(last)
        flags = [word for word in words if re.fullmatch(r"-\w|--[a-z-]+", word)]
        arguments = [word if word in flags or source in word or destination in word else "..." for word in words[1:]]
        shown = redact_message(shlex.join([words[0], *arguments]))  # any other argument may be a secret
        if process.returncode:
            raise DataError(f"{source}: `{shown}` failed with {process.returncode} ({last}): {_COPY_FIX}")
        if not os.path.isfile(destination):
            raise DataError(f"{source}: `{shown}` left no file there ({last}): {_COPY_FIX}")


def _copy_file(source: str, destination: str) -> None:
    """Copy a file without a command. Raises DataError."""
    try:
        retry_io(source, lambda: shutil.copyfile(source, destination))
    except OSError as error:
        folder = os.path.dirname(destination)
        reason = error.strerror or str(error)
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        fix = f"{'make room there' if is_full else 'correct the list'} or name another folder"
        raise DataError(f"{source}: cannot be copied to --cache-data {folder} ({reason}): {fix}") from None


@dataclass(frozen=True)
class CacheSettings:
    """The folder in which listed files are cached, and the command that copies them there (None: Python does)."""

    folder: str
    command: CopyCommand | None

    @classmethod
    def of(cls, folder: str | Path | None, command: str | None) -> CacheSettings | None:
        """From the options, or the environment where they are None; None if no folder is set. Raises OptionsError."""
        path = os.fspath(folder) if folder is not None else os.environ.get(_FOLDER_VARIABLE)
        if not path:
            if command is not None:
                raise OptionsError("--copy-command needs --cache-data: name a folder for the copies")
            return None
        template = command if command is not None else os.environ.get(_COMMAND_VARIABLE)
        return cls(os.path.abspath(path), CopyCommand(template) if template else None)

    def paths(self, names: Iterable[str], run: str) -> dict[str, str]:
        """The path of each file's copy in the run named `run`; numbers keep files of the same name apart."""
        endings = {name: name.rstrip("/").rpartition("/")[2][-_MAX_NAME_LENGTH:] for name in names}
        folder = os.path.join(self.folder, PREFIX + run)
        return {name: os.path.join(folder, f"{i:06}-{ending}") for i, (name, ending) in enumerate(endings.items())}


class RunFolder:
    """The folder of one run, for example of its copies. The process that creates it keeps it locked, and removes it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        new_lock = path / (LOCK + ".new")
        try:
            self._lock = new_lock.open("w")
            self._lock.write(socket.gethostname())
            self._lock.flush()
            _try_lock(self._lock)
            os.replace(new_lock, path / LOCK)
        except OSError:  # without its lock, nobody would ever remove the folder
            shutil.rmtree(path, ignore_errors=True)
            raise
        self._parent_only = ParentOnly(self._lock.close)

    @classmethod
    def make(cls, settings: CacheSettings, run: str) -> RunFolder | None:
        """Create the run's folder; None if a rank of another host has done so on a shared disk. Raises DataError."""
        path = Path(settings.folder, PREFIX + run)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            remove_stale_folders(path.parent)
            return cls(path) if _try_mkdir(path) else None
        except OSError as error:
            raise_if_io_error(f"--cache-data {path.parent}", error)
            reason = error.strerror or error
            raise DataError(f"--cache-data {path.parent}: cannot write there ({reason}): name another") from None

    def fill(self, paths: Mapping[str, str], command: CopyCommand | None) -> int:
        """Copy each file to its path; returns their total size in bytes. Raises DataError at the first that fails."""
        copy: Callable[[str, str], None] = command or _copy_file
        for source, destination in paths.items():
            copy(source, destination)
        return sum(os.path.getsize(destination) for destination in paths.values())

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)
        self._parent_only.release()
        self._lock.close()


def _try_mkdir(path: Path) -> bool:
    """Create a folder; False if it already exists."""
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        return False
    return True


def _try_lock(file: IO[str]) -> bool:
    """Lock a file for as long as it is open; False if it is already locked or cannot be locked."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def remove_stale_folders(folder: Path, prefix: str = PREFIX) -> None:
    """Remove the folders, named `prefix`..., that killed runs of this host left behind: those whose locks are free.

    On a shared disk, folders of other hosts are left alone, since their locks may not be visible here.
    """
    for path in folder.glob(f"{prefix}*/{LOCK}"):
        with suppress(OSError), open(path, "r+") as file:
            if file.read() == socket.gethostname() and _try_lock(file):
                shutil.rmtree(path.parent, ignore_errors=True)
