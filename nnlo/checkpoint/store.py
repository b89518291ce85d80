"""Writes and finds checkpoints. Each is a folder of numbers, text and tensors that is complete or does not exist.

A checkpoint folder `cp` has these files:

- `cp/000012/manifest.json`: the format, the job, and the size and the SHA-256 of each file.
- `cp/000012/master.safetensors`: weights, the master's optimizer, the position in the data.
- `cp/000012/worker-1.safetensors`: the state of worker 1; in a custom loop, also its objects and the position of its
  loaders.
- `cp/000012/shard-1.safetensors`: worker 1's part of a sharded model and its optimizer (see `shards`).
- `cp/000012/constants.safetensors`: frozen weights and constant buffers, if any (see `constants`).
- `cp/000012/record.safetensors`: the state of callbacks, and the history without its entries.
- `cp/000012/history.jsonl`: a line for each epoch and each validation (see `history_log`). Other checkpoints share
  the file by a hard link, so it may be longer than the manifest says.
- `cp/000012/result.safetensors`: after fit: the final history, and later changes to the model.
- `cp/best`: with --keep-best: the name of the best checkpoint.
- `cp/status.json`: how the run is doing, or how it ended (see `nnlo.runtime.status`).
- `cp/lock`: reserves the folder for one job (see `nnlo.runtime.reservation`).
- `cp/supervisor.lock`: while nnlo supervise runs: its attempt, and whether that attempt is to save.
- `cp/heartbeats/`: while nnlo supervise runs: a heartbeat of each host, which one of its ranks writes.

A checkpoint is written under a temporary name, and renamed once all of it is on disk. A checkpoint that is to be
deleted gets a temporary name first.

Without SHA instructions, a processor hashes more slowly than it writes. So another thread hashes a long file by reading
it again, usually from the page cache, while training goes on. A CRC, which costs a fraction, shows that the hashed
bytes are the bytes that the training has written or reads.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
import shutil
import tempfile
import uuid
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from nnlo.errors import DataError, StorageError
from nnlo.io_errors import fsync_path, is_file, raise_if_io_error, read_file, retry_io, suppress_bad_file
from nnlo.logs import LOG, warn_once
from nnlo.runtime.status import ATTEMPTS_FILE
from nnlo.storage.io.atomic import (
    TEMPORARY_PREFIX,
    WriteError,
    atomic_write,
    is_disk_full,
    remove_if_possible,
    unwritable_folder_error,
)
from nnlo.storage.serialize import PIECE_BYTES, SerializedTree, Tree, TreeReader

#: The format that is written. Format 1, which is read too, does not name the order of the samples.
FORMAT = 2
#: The format of a checkpoint that has shards, and is otherwise the same.
SHARDED_FORMAT = 3
MANIFEST_FILE = "manifest.json"
MASTER_FILE = "master.safetensors"
RECORD_FILE = "record.safetensors"
BEST_FILE = "best"
_NAME_PATTERN = re.compile(r"\d{6,}")
#: How the names of checkpoints begin while they are written or deleted.
UNFINISHED_PREFIX = ".unfinished-"
HISTORY_FILE = "history.jsonl"
T = TypeVar("T")

#: Files up to this size are hashed at once, which is quicker than opening them again on another thread.
SHORT_BYTES = 1 << 20
_THREADS = 4


class CheckpointDraft:
    """A checkpoint that is being written to a temporary folder in `base`, one file after another.

    On a full disk, a write is repeated as long as `make_room` returns that it has deleted an earlier checkpoint. After
    any other error of the operating system all further writes are ignored, and `finish` raises it.
    """

    def __init__(self, base: Path, make_room: Callable[[], bool] = lambda: False) -> None:
        self._base = base
        self._make_room = make_room
        self.folder = base / f"{UNFINISHED_PREFIX}{uuid.uuid4().hex}"
        self.error: str | None = None  # the message of the error that `finish` will raise
        self.has_met_full_disk = False  # whether any step has found no room, even if it succeeded later
        self.final_folder: Path | None = None  # the folder of the complete checkpoint
        self._files: dict[str, dict[str, Any]] = {}
        self._descriptor: int | None = None  # of the open file
        self._written = _WrittenFile(self.folder)
        self._threads = _HashingThreads()
        self._pending_hashes: dict[str, Callable[[], str]] = {}
        self._attempt(lambda: self.folder.mkdir(parents=True))

    def open_file(self, name: str) -> None:
        def create() -> None:
            self._descriptor = os.open(self.folder / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
            self._written = _WrittenFile(self.folder / name)

        self._attempt(create)

    def write(self, data: bytes | memoryview) -> None:
        """Append to the open file."""

        def write() -> None:
            assert self._descriptor is not None
            if self.has_met_full_disk:  # a failed write may have written a part
                os.lseek(self._descriptor, self._written.nbytes, os.SEEK_SET)
            write_all(self._descriptor, data)
            self._written.note(data)

        self._attempt(write)

    def close_file(self) -> None:
        """Close the open file, which is complete, and begin to hash it."""
        self._attempt(self._close, is_repeatable=False)
        if self.error is None:
            written = self._written
            self._files[written.path.name] = {"bytes": written.nbytes}
            self._pending_hashes[written.path.name] = self._threads.start(written.compute_sha256, written.nbytes)

    def write_tree(self, name: str, tree: Tree) -> None:
        self.open_file(name)
        for piece in SerializedTree(tree):
            self.write(piece)
        self.close_file()

    def _complete_files(self) -> None:
        """Sync the files to disk while they are hashed, and wait for their hashes."""

        def await_hashes() -> None:
            for name, await_hash in self._pending_hashes.items():
                self._files[name]["sha256"] = await_hash()

        self._sync(self.folder / name for name in self._files)
        self._attempt(await_hashes, is_repeatable=False)
        self._threads.close()

    def _close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is not None:
            os.close(descriptor)

    def link(self, source: Path) -> bool:
        """Take over a file of another checkpoint by a hard link, so that it can be continued.

        Returns False if it is gone or read-only, or if the file system has no hard links.
        """
        try:
            if not os.access(source, os.W_OK):
                return False
            os.link(source, self.folder / source.name)
        except OSError:
            return False
        return True

    def share(self, earlier: SavedCheckpoint, name: str) -> bool:
        """Take over a file of an earlier checkpoint as it is; returns False if `link` fails, or its size is wrong."""
        file_info = earlier.manifest["files"][name]
        source = earlier.folder / name
        if not (os.path.isfile(source) and os.path.getsize(source) == file_info["bytes"] and self.link(source)):
            return False
        self._files[name] = file_info
        return True

    def append(self, name: str, data: bytes, file_info: Mapping[str, Any]) -> None:
        """Append to a file, which is created unless it was linked. `file_info` has the whole file's size and hash."""

        def append() -> None:
            with open(self.folder / name, "ab", buffering=0) as file:
                if self.has_met_full_disk:
                    file.truncate(file_info["bytes"] - len(data))
                write_all(file.fileno(), data)
            self._files[name] = dict(file_info)

        self._attempt(append)

    def hand_over(self) -> dict[str, Any]:
        """Sync the files to disk, and describe them for `adopt` of another rank's draft in the same folder."""
        self._complete_files()
        if self.error is not None:
            self.discard()
        return {
            "folder": self.folder.name,
            "files": self._files,
            "error": self.error,
            "lacks_room": self.has_met_full_disk,
        }

    def adopt(self, other: Mapping[str, Any]) -> None:
        """Take over the files or the error of another rank's draft."""
        folder = self._base / other["folder"]
        self.error = self.error or other["error"]
        for name in other["files"]:
            self._attempt(partial(os.rename, folder / name, self.folder / name))
        self._files |= other["files"]
        shutil.rmtree(folder, ignore_errors=True)

    def drop_file(self, name: str) -> None:
        """Close the file if it is open, and delete it."""
        self._attempt(self._close, is_repeatable=False)
        self._attempt(lambda: (self.folder / name).unlink(missing_ok=True))

    def finish(self, metadata: Mapping[str, Any], name: str) -> Path:
        """Write the manifest with `metadata`, sync all files to disk, and return the folder, which now has `name`.

        Raises StorageError if this or an earlier write failed; the unfinished checkpoint is then deleted.
        """
        try:
            self._complete_files()
            text = json.dumps({"format": FORMAT, **metadata, "files": self._files})
            envelope = {"content": text, "sha256": hashlib.sha256(text.encode()).hexdigest()}
            self.open_file(MANIFEST_FILE)
            self.write(json.dumps(envelope).encode())
            self._attempt(self._close, is_repeatable=False)
            self._sync([self.folder / MANIFEST_FILE, self.folder])
            if self.error is None and self.has_met_full_disk:  # on NFS, a write's error may be that of earlier data
                try:
                    _open_verified(self.folder)
                except DataError:
                    self.error = _describe_write_error(self._base, "the full disk has lost a part of the checkpoint")
            self._attempt(partial(os.rename, self.folder, self._base / name))
            self._sync([self._base])
        finally:
            self.discard()
        if self.error is not None:
            raise StorageError(self.error)
        self.final_folder = self._base / name
        return self.final_folder

    def _sync(self, paths: Iterable[Path]) -> None:
        for path in paths:
            self._attempt(partial(fsync_path, path), is_repeatable=False)

    def discard(self) -> None:
        """Delete the checkpoint unless it is finished."""
        self._threads.close()
        with suppress(OSError):  # of a full disk, which has been reported already
            self._close()
        shutil.rmtree(self.folder, ignore_errors=True)

    def _attempt(self, work: Callable[[], object], is_repeatable: bool = True) -> None:
        """Do a step unless one has failed. Closing and syncing are not repeatable: their data are lost by then."""
        while self.error is None:
            try:
                work()
                return
            except OSError as error:
                self.has_met_full_disk |= is_disk_full(error)
                if not (is_repeatable and is_disk_full(error) and self._make_room()):
                    self.error = _describe_write_error(self._base, error.strerror or error)


class CheckpointStore:
    """The checkpoints in the folder `base`, of which the last `keep` and the best one are to be kept."""

    def __init__(self, base: Path, keep: int = 2) -> None:
        self.base = base
        self._keep = keep
        self._draft: CheckpointDraft | None = None
        self._makes_room_first = False

    def list_names(self) -> list[str]:
        """The names of the checkpoints, oldest first. Raises DataError if the folder cannot be read."""
        try:
            names = retry_io(self.base, lambda: os.listdir(self.base))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise DataError(f"{self.base}: cannot read ({error.strerror}): name a folder of checkpoints") from None
        return sorted(filter(_NAME_PATTERN.fullmatch, names), key=int)

    def open(self) -> None:
        """Create the folder, and clean up after killed processes. Raises OptionsError if it is not writable."""
        try:
            self.base.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=self.base):
                pass
        except OSError as error:
            raise unwritable_folder_error(f"--checkpoint {self.base}", error, "name another folder") from None
        self.remove_unfinished()
        for leftover in self.base.glob(f"{TEMPORARY_PREFIX}*"):
            if leftover.suffix != ".lock":  # the results may be written here too
                remove_if_possible(leftover)
        with suppress_bad_file(self.base):  # a job may have died between finishing its best checkpoint and marking it
            for name in self.list_names()[-1:]:
                if _read_manifest(self.base / name).get("is_best") and self.best_name() != name:
                    self.mark_best(name)

    def list_unfinished(self) -> list[Path]:
        """The checkpoints that are being written or deleted, or were when their job was killed."""
        return list(self.base.glob(f"{UNFINISHED_PREFIX}*"))

    def remove_unfinished(self) -> None:
        """Delete those, once no other job has the folder."""
        for leftover in self.list_unfinished():
            self._remove(leftover.name)  # by renaming it first, so that a job that was cut off cannot commit it

    def next_name(self) -> str:
        names = self.list_names()
        return f"{int(names[-1]) + 1 if names else 1:06d}"

    def create_draft(self) -> CheckpointDraft:
        """Begin a checkpoint, once the one before is finished or discarded.

        A file system may report a full quota only when a file is closed, too late to repeat a write. So once a
        checkpoint has failed for lack of room although there was one to spare, each later one makes room beforehand.
        """
        if self._draft is not None and self._draft.error is not None and self._draft.has_met_full_disk:
            self._makes_room_first = self.make_room() or self._makes_room_first
        elif self._makes_room_first:
            self.make_room()
        self._draft = CheckpointDraft(self.base, self.make_room)
        return self._draft

    def make_room(self) -> bool:
        """Delete the oldest checkpoint that is neither the best nor the last intact one; returns whether it has."""
        try:
            names = self.list_names()
            intact = next(filter(self._is_intact, reversed(names)), None) if len(names) > 1 else None
            spare = [name for name in names if name not in (intact, self.best_name())]
        except DataError:  # an I/O error, after which no checkpoint is known to be intact
            return False
        if intact is None or not spare:
            return False
        warn_once(f"--checkpoint {self.base}: the disk is full, so the oldest checkpoint makes room for the next")
        return self._remove(spare[0])

    def _is_intact(self, name: str) -> bool:
        with suppress_bad_file(self.base / name):
            _open_verified(self.base / name)
            return True
        return False

    def prune(self, damaged: Collection[Path] = ()) -> None:
        """Delete all checkpoints but the last ones and the best. Those that are `damaged` do not count as the last."""
        names = self.list_names()
        kept = [name for name in names if (self.base / name).resolve() not in damaged][-self._keep :]
        best = self.best_name()
        for name in names:
            if name not in (*kept, best):
                self._remove(name)

    def clear(self) -> None:
        """Delete all checkpoints."""
        (self.base / BEST_FILE).unlink(missing_ok=True)
        (self.base / ATTEMPTS_FILE).unlink(missing_ok=True)
        for name in self.list_names():
            self._remove(name)

    def _remove(self, name: str) -> bool:
        doomed = self.base / f"{UNFINISHED_PREFIX}{uuid.uuid4().hex}"
        try:
            os.rename(self.base / name, doomed)
        except FileNotFoundError:  # a worker has made room for its shard meanwhile
            return True
        except OSError as error:
            LOG.warning("%s: cannot remove (%s)", self.base / name, error.strerror)
            return False
        shutil.rmtree(doomed, ignore_errors=True)
        return True

    def best_name(self) -> str | None:
        """The name of the best checkpoint; None if none is marked."""
        try:
            name = read_file(self.base / BEST_FILE).decode().strip()
        except (OSError, UnicodeDecodeError):
            return None
        return name if _NAME_PATTERN.fullmatch(name) else None

    def mark_best(self, name: str) -> None:
        """Note which checkpoint is the best. Raises WriteError."""
        try:
            with atomic_write(self.base / BEST_FILE) as scratch:
                scratch.write_text(name + "\n", encoding="utf-8")
        except WriteError as error:
            if not (is_disk_full(error.__cause__) and self.make_room()):
                raise
            self.mark_best(name)


class SavedCheckpoint:
    """A checkpoint on disk, with the content of its manifest. Raises DataError if the manifest is damaged."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.manifest = _read_manifest(folder)
        self.is_sharded: bool = self.manifest["format"] == SHARDED_FORMAT
        #: The real paths of the later checkpoints that `find_latest_checkpoint` has found damaged.
        self.skipped: list[Path] = []
        self._verified_crcs: dict[str, int] = {}

    @property
    def fingerprint(self) -> dict[str, Any]:
        """What the checkpoint stores to recognise the job that wrote it."""
        return dict(self.manifest["job"])

    @property
    def provenance(self) -> dict[str, Any]:
        return dict(self.fingerprint.get("provenance", {}))

    @property
    def rescue(self) -> dict[str, Any] | None:
        """The folder and the run of a checkpoint that was saved without `--checkpoint`; None for any other."""
        return self.manifest.get("rescue")

    def verify(self) -> None:
        """Read all files. Raises DataError if one of them is damaged or missing."""
        with closing(_HashingThreads()) as threads:
            files = self.manifest["files"].items()
            pending = [threads.start(partial(self._verify_file, name), info["bytes"]) for name, info in files]
            for await_file in pending:
                await_file()

    def _verify_file(self, name: str) -> None:
        digest = hashlib.sha256()
        crc = self._read_pieces(name, digest.update)
        if digest.hexdigest() != self.manifest["files"][name]["sha256"]:
            raise _damage_error(self.folder / name)
        self._verified_crcs[name] = crc

    def read(self, name: str, consume: Callable[[bytes], object]) -> None:
        """Pass the content of a file to `consume` in pieces. Raises DataError if it is damaged or cannot be read."""
        if name not in self._verified_crcs:
            self._verify_file(name)
        if self._read_pieces(name, consume) != self._verified_crcs[name]:
            raise _damage_error(self.folder / name)

    def _read_pieces(self, name: str, consume: Callable[[bytes], object]) -> int:
        """Pass on a file, and return its CRC. Raises DataError if it has another size or cannot be read."""
        file_info = self.manifest["files"][name]
        crc = 0
        left = file_info["bytes"]

        def read_rest() -> bool:
            """Go on where the last try has failed; returns whether the file is too long."""
            nonlocal left, crc
            with open(self.folder / name, "rb") as file:
                file.seek(file_info["bytes"] - left)
                while piece := file.read(min(left, PIECE_BYTES)):
                    crc = zlib.crc32(piece, crc)
                    consume(piece)
                    left -= len(piece)
                return "part_of" not in file_info and bool(file.read(1))  # later checkpoints may append to such a part

        try:
            is_longer = retry_io(self.folder / name, read_rest)
        except OSError as error:
            raise DataError(f"{self.folder / name}: cannot read ({error.strerror})") from None
        if left or is_longer:
            raise _damage_error(self.folder / name)
        return crc

    def read_bytes(self, name: str) -> bytes:
        """The content of a file. Raises DataError if it is damaged or cannot be read."""
        pieces: list[bytes] = []
        self.read(name, pieces.append)
        return b"".join(pieces)

    def read_tree(self, name: str) -> Tree:
        """The state in a file; that of the record includes the whole history. Raises DataError if it is damaged."""
        reader = TreeReader(str(self.folder / name))
        self.read(name, reader.feed)
        tree = reader.result()
        if self.manifest["files"].get(HISTORY_FILE, {}).get("part_of") == name:
            for line in self.read_bytes(HISTORY_FILE).splitlines():
                ((kind, entry),) = json.loads(line).items()
                tree["history"][kind].append(entry)
        return tree


def worker_file(number: int | str) -> str:
    return f"worker-{number}.safetensors"


def _damage_error(path: Path) -> DataError:
    return DataError(f"{path}: damaged: it is not as it was written")


def _read_manifest(folder: Path) -> dict[str, Any]:
    path = folder / MANIFEST_FILE
    try:
        envelope = json.loads(read_file(path))
        text = envelope["content"]
        digest = envelope["sha256"]
        if hashlib.sha256(text.encode()).hexdigest() != digest:
            raise ValueError
        content: dict[str, Any] = json.loads(text)
    except OSError as error:
        raise DataError(f"{path}: cannot read ({error.strerror})") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise _damage_error(path) from None
    if not isinstance(content, dict) or content.get("format") not in (1, FORMAT, SHARDED_FORMAT):
        raise DataError(f"{folder}: a checkpoint of another version: use the nnlo of its run")
    return content


def list_checkpoints(base: Path) -> list[Path]:
    """The checkpoints in the folder `base`, oldest first; only `base` if it is a checkpoint. Raises DataError."""
    if is_file(base / MANIFEST_FILE):
        return [base]
    return [base / name for name in CheckpointStore(base).list_names()]


def find_latest_checkpoint(base: Path) -> SavedCheckpoint | None:
    """The latest intact one of `list_checkpoints`, or None if there are none; damaged ones are skipped with a warning.

    Raises:
        DataError: If all are damaged.
        FileSystemError: After lasting I/O errors, which do not show that a checkpoint is damaged.
    """
    if is_file(base / MANIFEST_FILE):
        return _open_verified(base)
    names = CheckpointStore(base).list_names()
    errors = []
    for name in reversed(names):
        try:
            saved = _open_verified(base / name)
        except DataError as error:
            raise_if_io_error(base / name, error)
            errors.append(str(error))
            continue
        for message in errors:
            LOG.warning("%s; restoring %s, an earlier checkpoint", message, saved.folder)
        saved.skipped = [(base / later).resolve() for later in names[names.index(name) + 1 :]]
        return saved
    if errors:
        raise DataError(
            f"{errors[0]}, and {base} has no other checkpoint: name another folder, or train anew without --restore"
        )
    return None


def _open_verified(folder: Path) -> SavedCheckpoint:
    saved = SavedCheckpoint(folder)
    saved.verify()
    return saved


def write_all(descriptor: int, data: bytes | memoryview) -> None:
    """Write all of `data`; a single call of `os.write` may write only a part of it."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def _describe_write_error(base: Path, reason: object) -> str:
    return f"--checkpoint {base}: cannot write there ({reason})"


class _HashingThreads:
    """Runs the hashing of several files side by side. No thread is started for short files."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(_THREADS, "checksum")

    def start(self, work: Callable[[], T], nbytes: int) -> Callable[[], T]:
        """Start `work` on a file of that size; returns a function that waits for its result, or raises its error."""
        if nbytes <= SHORT_BYTES:
            return work
        try:
            return self._executor.submit(work).result
        except RuntimeError:  # Python is exiting, and starts no more threads
            return work

    def close(self) -> None:
        """Drop the work that has not begun."""
        self._executor.shutdown(wait=False, cancel_futures=True)


class _WrittenFile:
    """Follows what is written to the file `path`, and gives its SHA-256 once the file is closed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.nbytes = 0
        self._crc = 0
        self._short_digest = hashlib.sha256()

    def note(self, data: bytes | memoryview) -> None:
        self.nbytes += len(data)
        self._crc = zlib.crc32(data, self._crc)
        if self.nbytes <= SHORT_BYTES:
            self._short_digest.update(data)

    def compute_sha256(self) -> str:
        """Raises OSError if the file cannot be read, or does not hold what was written."""
        if self.nbytes <= SHORT_BYTES:
            return self._short_digest.hexdigest()
        digest = hashlib.sha256()
        crc = 0
        with open(self.path, "rb") as file:
            while piece := file.read(PIECE_BYTES):
                digest.update(piece)
                crc = zlib.crc32(piece, crc)
        if crc != self._crc:
            raise OSError(errno.EIO, "the disk has lost a part of the checkpoint")
        return digest.hexdigest()
