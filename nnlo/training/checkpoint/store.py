"""A folder of checkpoints, each of which is a folder that is either complete or does not exist.

    BASE/000012/manifest.json         what the checkpoint holds, with the size and the SHA-256 of each file
    BASE/000012/master.safetensors    one file for each rank that has something to keep
    BASE/000012/worker-1.safetensors
    BASE/000012/history.jsonl         the epochs and validations (see `history_log`); in format 1 the record has them
    BASE/best                         the name of the best checkpoint, if one is to be kept
    BASE/status.json                  how the run is doing, or how it ended
    BASE/lock                         locked while a job writes to the folder (see `claim`)

A checkpoint is written under a temporary name, and renamed once all of it is on disk. One that is to be deleted gets a
temporary name first.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import tempfile
import uuid
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.training.checkpoint.serialize import Tree, deserialize
from nnlo.training.io.atomic import SCRATCH, discard, flush, replacing
from nnlo.training.io.strict_json import dumps

#: The format that is written. Format 1, which is read too, does not name the order of the samples.
FORMAT = 2
MANIFEST, BEST, STATUS = "manifest.json", "best", "status.json"
NAME = re.compile(r"\d{6,}")
#: How the names of checkpoints begin while they are written or deleted.
UNFINISHED = ".unfinished-"
HISTORY = "history.jsonl"


class Draft:
    """A checkpoint that is being written to `folder`, one file after another.

    After an error of the operating system, which is kept as `fault`, all further writes are ignored. `finished` is
    the folder of the complete checkpoint, or None.
    """

    def __init__(self, base: Path) -> None:
        self._base, self.folder = base, base / f"{UNFINISHED}{uuid.uuid4().hex}"
        self.fault: str | None = None
        self.finished: Path | None = None
        self._files: dict[str, dict[str, Any]] = {}
        self._open: tuple[int, str, Any, int] | None = None
        self._attempt(lambda: self.folder.mkdir(parents=True))

    def begin(self, name: str) -> None:
        """Open a new file, to which `add` appends."""

        def begin() -> None:
            descriptor = os.open(self.folder / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
            self._open = (descriptor, name, hashlib.sha256(), 0)

        self._attempt(begin)

    def add(self, data: bytes | memoryview) -> None:
        def add() -> None:
            assert self._open is not None
            descriptor, name, digest, size = self._open
            write_all(descriptor, data)
            digest.update(data)
            self._open = (descriptor, name, digest, size + len(data))

        self._attempt(add)

    def end(self) -> None:
        """Close the file, which is complete."""

        def end() -> None:
            assert self._open is not None
            descriptor, name, digest, size = self._open
            self._open = None
            os.close(descriptor)
            self._files[name] = {"bytes": size, "sha256": digest.hexdigest()}

        self._attempt(end)

    def link(self, source: Path) -> bool:
        """Take over a file of another checkpoint by a hard link, for `append` to continue.

        Args:
            source: The file, which keeps its name.

        Returns:
            False if it is gone or read-only, or if the file system has no hard links.
        """
        try:
            if not os.access(source, os.W_OK):
                return False
            os.link(source, self.folder / source.name)
        except OSError:
            return False
        return True

    def append(self, name: str, data: bytes, about: Mapping[str, Any]) -> None:
        """Append to a file, which is created unless it was linked.

        Args:
            name: The name of the file.
            data: What it lacks.
            about: Its entry in the manifest, with the size and the hash of the whole file.
        """

        def append() -> None:
            with open(self.folder / name, "ab", buffering=0) as file:
                write_all(file.fileno(), data)
            self._files[name] = dict(about)

        self._attempt(append)

    def drop(self, name: str) -> None:
        """Close the file if it is open, and delete it."""

        def drop() -> None:
            if self._open is not None:
                os.close(self._open[0])
                self._open = None
            (self.folder / name).unlink(missing_ok=True)

        self._attempt(drop)

    def finish(self, about: Mapping[str, Any], name: str) -> Path:
        """Write the manifest, sync all files to disk and give the checkpoint its `name`; returns its folder.

        Raises DataError if that or an earlier write failed; the unfinished checkpoint is then deleted.
        """
        try:
            if self.fault is not None:
                raise DataError(self.fault)
            self._write_manifest(about)
            for file in (*self._files, MANIFEST):
                flush(self.folder / file)
            flush(self.folder)
            os.rename(self.folder, self._base / name)
            flush(self._base)
        except OSError as error:
            raise DataError(fault_of(self._base, error)) from error
        finally:
            self.discard()
        self.finished = self._base / name
        return self.finished

    def _write_manifest(self, about: Mapping[str, Any]) -> None:
        content = {"format": FORMAT, **about, "files": self._files}
        text = json.dumps(content)
        whole = {"content": text, "sha256": hashlib.sha256(text.encode()).hexdigest()}
        descriptor = os.open(self.folder / MANIFEST, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
        try:
            write_all(descriptor, json.dumps(whole).encode())
        finally:
            os.close(descriptor)

    def discard(self) -> None:
        """Delete the checkpoint unless it is finished."""
        if self._open is not None:
            descriptor, self._open = self._open[0], None
            with suppress(OSError):  # of a full disk, which has been reported already
                os.close(descriptor)
        shutil.rmtree(self.folder, ignore_errors=True)

    def _attempt(self, work: Any) -> None:
        if self.fault is not None:
            return
        try:
            work()
        except OSError as error:
            self.fault = fault_of(self._base, error)


class Store:
    """The checkpoints in `base`; `clean` keeps the last `keep` and the best one."""

    def __init__(self, base: Path, keep: int = 2) -> None:
        self.base, self._keep = base, keep

    def names(self) -> list[str]:
        """The names of the checkpoints, oldest first. Raises DataError if the folder cannot be read."""
        try:
            found = [entry.name for entry in os.scandir(self.base) if NAME.fullmatch(entry.name)]
        except FileNotFoundError:
            return []
        except OSError as error:
            raise DataError(f"{self.base}: cannot read ({error.strerror}): name a folder of checkpoints") from None
        return sorted(found, key=int)

    def open(self) -> None:
        """Create the folder, and delete what killed processes left in it. Raises OptionsError if it is not writable."""
        try:
            self.base.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=self.base):
                pass
        except OSError as error:
            said = f"cannot write there ({error.strerror}): name another folder"
            raise OptionsError(f"--checkpoint {self.base}: {said}") from None
        for left in self.base.glob(f"{UNFINISHED}*"):
            shutil.rmtree(left, ignore_errors=True)
        for left in self.base.glob(f"{SCRATCH}*"):
            discard(left)
        with suppress(DataError):  # a job may have been killed between finishing its best checkpoint and marking it
            for name in self.names()[-1:]:
                if read_manifest(self.base / name).get("is_best"):
                    self.mark_best(name)

    def following(self) -> str:
        """The name for the next checkpoint."""
        names = self.names()
        return f"{int(names[-1]) + 1 if names else 1:06d}"

    def draft(self) -> Draft:
        return Draft(self.base)

    def clean(self) -> None:
        """Delete all checkpoints but the last ones and the best."""
        best = self.best()
        for name in self.names()[: -self._keep]:
            if name != best:
                self._remove(name)

    def clear(self) -> None:
        """Delete all checkpoints."""
        (self.base / BEST).unlink(missing_ok=True)
        for name in self.names():
            self._remove(name)

    def _remove(self, name: str) -> None:
        unnamed = self.base / f"{UNFINISHED}{uuid.uuid4().hex}"
        try:
            os.rename(self.base / name, unnamed)
        except OSError as error:
            LOG.warning("%s: cannot remove (%s)", self.base / name, error.strerror)
        else:
            shutil.rmtree(unnamed, ignore_errors=True)

    def best(self) -> str | None:
        """The name of the best checkpoint; None if none is marked."""
        try:
            name = (self.base / BEST).read_text(encoding="utf-8").strip()
        except (OSError, UnicodeDecodeError):
            return None
        return name if NAME.fullmatch(name) else None

    def mark_best(self, name: str) -> None:
        with replacing(self.base / BEST) as scratch:
            scratch.write_text(name + "\n", encoding="utf-8")

    def told(self, name: str) -> str | None:
        """The value of this name in status.json; None if there is none."""
        try:
            found: str = json.loads((self.base / STATUS).read_text(encoding="utf-8"))[name]
        except (OSError, ValueError, KeyError, TypeError):
            return None
        return found

    def status(self, **told: Any) -> None:
        """Write status.json. Raises DataError if that fails."""
        with replacing(self.base / STATUS) as scratch:
            scratch.write_text(dumps(told), encoding="utf-8")


class Saved:
    """A checkpoint on disk; `about` is the content of its manifest. Raises DataError if the manifest is damaged."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.about = read_manifest(folder)

    @staticmethod
    def is_at(path: Path) -> bool:
        """Whether `path` is a checkpoint itself, not a folder of checkpoints."""
        return (path / MANIFEST).exists()

    def check(self) -> None:
        """Read all files. Raises DataError if one of them is damaged or missing."""
        for name in self.about["files"]:
            self.data(name)

    def data(self, name: str) -> bytes:
        """The content of a file. Raises DataError if it is damaged or cannot be read."""
        said = self.about["files"][name]
        try:
            data = (self.folder / name).read_bytes()
        except OSError as error:
            raise DataError(f"{self.folder / name}: cannot read ({error.strerror})") from None
        if "part_of" in said:  # later checkpoints may have appended to it
            data = data[: said["bytes"]]
        if len(data) != said["bytes"] or hashlib.sha256(data).hexdigest() != said["sha256"]:
            raise DataError(f"{self.folder / name}: damaged: it is not as it was written")
        return data

    def tree(self, name: str) -> Tree:
        """The state in a file; that of the record includes the whole history. Raises DataError if it is damaged."""
        tree = deserialize(self.data(name), str(self.folder / name))
        if self.about["files"].get(HISTORY, {}).get("part_of") == name:
            for line in self.data(HISTORY).splitlines():
                ((kind, entry),) = json.loads(line).items()
                tree["history"][kind].append(entry)
        return tree


def read_manifest(folder: Path) -> dict[str, Any]:
    path = folder / MANIFEST
    try:
        whole = json.loads(path.read_bytes())
        text, digest = whole["content"], whole["sha256"]
        if hashlib.sha256(text.encode()).hexdigest() != digest:
            raise ValueError
        content: dict[str, Any] = json.loads(text)
    except OSError as error:
        raise DataError(f"{path}: cannot read ({error.strerror})") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise DataError(f"{path}: damaged: it is not as it was written") from None
    if not isinstance(content, dict) or content.get("format") not in (1, FORMAT):
        raise DataError(f"{folder}: a checkpoint of another version: use the nnlo of its run")
    return content


def newest(base: Path) -> Saved | None:
    """The latest intact checkpoint in `base`, or `base` itself if it is a checkpoint; None if there are no checkpoints.

    Damaged ones are skipped with a warning. Raises DataError if all are damaged.
    """
    if Saved.is_at(base):
        return whole(base)
    names = Store(base).names()
    faults = []
    for name in reversed(names):
        try:
            found = whole(base / name)
        except DataError as error:
            faults.append(str(error))
            continue
        for fault in faults:
            LOG.warning("%s; restoring %s, the one before", fault, found.folder)
        return found
    if faults:
        raise DataError(f"{faults[0]}, and {base} has no other: name another folder, or train anew without --restore")
    return None


def whole(folder: Path) -> Saved:
    saved = Saved(folder)
    saved.check()
    return saved


def write_all(descriptor: int, data: bytes | memoryview) -> None:
    """Write all of `data`; a single call of `os.write` may write only a part of it."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def fault_of(base: Path, error: OSError) -> str:
    return f"--checkpoint {base}: cannot write there ({error.strerror or error})"
