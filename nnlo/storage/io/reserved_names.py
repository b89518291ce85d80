"""Reserves the names of output files, so that jobs which share a folder do not replace each other's results.

A training's files all begin alike, so one lock file stands for them. A prediction may write thousands of files into as
many folders, which is too many for a lock and a heartbeat each. It holds one lock file too, and puts a list of its
names into each folder. A list counts for as long as its lock file exists. Each job writes its lists before it reads
those of the others, so of two jobs that want the same name, at least one sees the other.
"""

from __future__ import annotations

import json
import os
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from nnlo.errors import OptionsError
from nnlo.runtime.clock import running_time
from nnlo.runtime.reservation import LOCK_SECONDS, Reservation, describe_holder, remove_abandoned
from nnlo.storage.io.atomic import (
    TEMPORARY_PREFIX,
    atomic_write,
    remove_if_possible,
    remove_stale_files,
    unwritable_folder_error,
)

#: Not `TEMPORARY_PREFIX`, since such files are removed after a day, and a job may take longer.
_LIST_PREFIX = ".nnlo.names-"
_POLL_SECONDS = 0.1


def reserve_stem(folder: Path, stem: str, job: str, advice: str, stack: ExitStack) -> Reservation:
    """Reserve the names in `folder` that begin with `stem`, until `stack` is closed.

    The folder is created if necessary, and removed again if it stays empty. Lock files of dead jobs are removed.
    `job` is the job's unique name, and `advice` what an error advises besides ending the other job.

    Raises:
        OptionsError: If another job has the names, or the folder cannot be written.
    """
    path = _lock_path(folder, stem)
    with _catch_folder_errors(folder):
        _make_folder(folder, stack)
        reservation = Reservation(path, job, f"{folder / stem}_*", advice)
    stack.callback(reservation.release, remove=True)
    if others := [lock.absolute() for lock in folder.glob(f"{TEMPORARY_PREFIX}*.lock") if lock != path]:
        cleaner = threading.Thread(target=remove_abandoned, args=(others,), name="lock cleaner", daemon=True)
        cleaner.start()  # the job does not wait for their leases
        stack.callback(cleaner.join)
    return reservation


def find_reserved_stems(folder: Path, stems: Iterable[str]) -> set[str]:
    """The stems that a living job has reserved. If a job has died on another host, this waits for its lease."""
    locks = {stem: _lock_path(folder, stem) for stem in stems}
    remove_abandoned(locks.values())
    return {stem for stem, lock in locks.items() if describe_holder(lock)}


def reserve_files(paths: Sequence[Path], advice: str, stack: ExitStack) -> None:
    """Reserve the names of any number of files until `stack` is closed, and remove what killed jobs have left of them.

    Raises:
        OptionsError: If another job has one of the names, or a folder cannot be written.
        WriteError: If a list of names cannot be written.
    """
    job = uuid.uuid4().hex
    by_folder: dict[Path, list[Path]] = defaultdict(list)
    for path in paths:
        by_folder[path.parent].append(path)
    for folder in by_folder:
        with _catch_folder_errors(folder):
            _make_folder(folder, stack)
    lock_folder = paths[0].parent
    reserve_stem(lock_folder, job, job, advice, stack)
    stack.callback(lambda: _keep_living(_read_lists(by_folder)))  # which removes the lists of dead jobs
    stack.callback(_remove_lists, job, by_folder)

    _write_lists(job, lock_folder, by_folder)
    deadline = running_time() + LOCK_SECONDS  # the other job may be just ending
    while rivals := _find_rivals(job, by_folder):
        if running_time() > deadline:
            path = min(rivals[0].paths.intersection(paths))
            holder = describe_holder(rivals[0].lock)
            raise OptionsError(f"{path}: another job is writing there{holder}: end it, or {advice}")
        gives_way = any(rival.job < job for rival in rivals)  # so that of two jobs that begin together, one goes on
        if gives_way:
            _remove_lists(job, by_folder)
            while _find_rivals(job, by_folder) and running_time() < deadline:
                time.sleep(_POLL_SECONDS)
            _write_lists(job, lock_folder, by_folder)
        else:
            time.sleep(_POLL_SECONDS)
    for folder, files in by_folder.items():
        remove_stale_files(folder, files)


@dataclass(frozen=True)
class _NameList:
    """The `paths` that a job has reserved in one folder. They are listed in `file`, and held by the file `lock`."""

    job: str
    file: Path
    lock: Path
    paths: frozenset[Path]


def _write_lists(job: str, lock_folder: Path, by_folder: Mapping[Path, Sequence[Path]]) -> None:
    for folder, files in by_folder.items():
        # Relative, since another host may have mounted the folders elsewhere.
        way_to_lock = os.path.relpath(lock_folder.resolve(), folder.resolve())
        content = {"lock_folder": way_to_lock, "names": [file.name for file in files]}
        with atomic_write(folder / f"{_LIST_PREFIX}{job}") as temporary:
            temporary.write_text(json.dumps(content))


def _remove_lists(job: str, folders: Iterable[Path]) -> None:
    for folder in folders:
        remove_if_possible(folder / f"{_LIST_PREFIX}{job}")


def _read_lists(folders: Iterable[Path]) -> list[_NameList]:
    lists = []
    for folder in folders:
        for file in folder.glob(f"{_LIST_PREFIX}*"):
            job = file.name.removeprefix(_LIST_PREFIX)
            with suppress(OSError, ValueError):  # its job may have ended just now
                content = json.loads(file.read_bytes())
                lock = _lock_path(folder / content["lock_folder"], job)
                lists.append(_NameList(job, file, lock, frozenset(folder / name for name in content["names"])))
    return lists


def _find_rivals(job: str, by_folder: Mapping[Path, Sequence[Path]]) -> list[_NameList]:
    """The lists of other living jobs that have one of these files."""
    others = [names for names in _read_lists(by_folder) if names.job != job]
    return _keep_living([names for names in others if not names.paths.isdisjoint(by_folder[names.file.parent])])


def _keep_living(lists: Sequence[_NameList]) -> list[_NameList]:
    """The lists whose jobs live. The files of the others are removed."""
    remove_abandoned({names.job: names.lock for names in lists}.values())
    living = []
    for names in lists:
        if os.path.exists(names.lock):
            living.append(names)
        else:
            remove_if_possible(names.file)
    return living


def _lock_path(folder: Path, stem: str) -> Path:
    return folder / f"{TEMPORARY_PREFIX}{stem}.lock"


@contextmanager
def _catch_folder_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise unwritable_folder_error(f"--output {folder}", error, "name another") from None


def _make_folder(folder: Path, stack: ExitStack) -> None:
    """Create a folder with its parents. Those that are new and still empty are removed when `stack` is closed."""
    for part in reversed([folder, *folder.parents]):
        if not os.path.lexists(part):
            part.mkdir(exist_ok=True)
            stack.callback(_remove_if_empty, part)


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()
