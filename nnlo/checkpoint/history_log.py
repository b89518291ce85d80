"""The epochs and validations of a checkpoint's history, written at a cost that does not grow with their number.

They are the lines of `history.jsonl`, such as `{"epochs": {...}}`. A checkpoint takes over the file of the last
checkpoint but one by a hard link, and appends what is new. Its manifest has the size and the hash that the file had
then, so whatever is appended later, or torn by a kill, does not concern it. Consecutive checkpoints share a file only
if just one is kept: so if the last is damaged, the one before is intact. A job continues only files that it wrote.

A callback may keep an entry and change it later. Each checkpoint looks for that in the newest entries, and in a stretch
of the older ones that moves on each time. The last checkpoint of a job compares all entries.
"""

from __future__ import annotations

import hashlib
import json
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from nnlo.checkpoint.store import HISTORY_FILE, RECORD_FILE, CheckpointDraft
from nnlo.storage.io.strict_json import to_json_value

#: The lists of a history that grow with every epoch. Only runs with --log-every have steps.
_GROWING_LISTS = ("epochs", "validations", "steps")
#: The length of both stretches that a checkpoint compares, besides twice the number of new entries.
_COMPARED_ENTRIES = 64

#: The inode, size and modification time of a file; None if it is missing.
_FileStamp = tuple[int, int, int] | None


class HistoryLog:
    """Adds the history of one run to its checkpoints, of which `keep` are kept. The record has the rest."""

    def __init__(self, keep: int) -> None:
        self._recent: deque[tuple[CheckpointDraft, _FileStamp]] = deque(maxlen=min(keep, 2))
        self._lines = bytearray()
        self._digest = hashlib.sha256()
        self._lists = [_LoggedList(name) for name in _GROWING_LISTS]

    def write(self, draft: CheckpointDraft, history: Mapping[str, Any], is_last: bool = False) -> dict[str, Any]:
        """Write the epochs and validations to a checkpoint; if earlier ones have changed, all are written anew.

        The drafts before it must be finished or discarded. `is_last` says that the job ends with this checkpoint.
        Returns the rest of the history in plain values, for the record.
        """
        dropped = [logged.drop_changed(history.get(logged.name, []), is_last) for logged in self._lists]
        if any(dropped):
            self._lines = bytearray().join(b"".join(logged.lines) for logged in self._lists)
            self._digest = hashlib.sha256(self._lines)
            self._recent.clear()
        for logged in self._lists:
            lines = logged.add_new(history.get(logged.name, []))
            self._lines += lines
            self._digest.update(lines)
        linked_bytes = self._link_earlier(draft)
        file_info = {"bytes": len(self._lines), "sha256": self._digest.hexdigest(), "part_of": RECORD_FILE}
        draft.append(HISTORY_FILE, bytes(self._lines[linked_bytes:]), file_info)
        self._recent.append((draft, _stamp(draft.folder / HISTORY_FILE)))
        rest = {name: [] if name in _GROWING_LISTS else value for name, value in history.items()}
        return dict(to_json_value(rest, keep_non_finite=True))

    def _link_earlier(self, draft: CheckpointDraft) -> int:
        """Give `draft` the file of an earlier checkpoint; returns its size, or 0 if there is none to take over."""
        folders = [earlier.final_folder for earlier, _ in self._recent if earlier.final_folder is not None]
        if len(folders) != self._recent.maxlen:
            return 0
        source = folders[0] / HISTORY_FILE
        stamp = self._recent[0][1]
        # If anyone else has written to the file, all later checkpoints would inherit the damage.
        return stamp[1] if stamp is not None and _stamp(source) == stamp and draft.link(source) else 0


class _LoggedList:
    """The entries of one list of the history as they were written, and their `lines`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.lines: list[bytes] = []
        self._entries: list[Any] = []
        self._next_compared = 0

    def add_new(self, entries: list[Any]) -> bytes:
        """Take over the entries that are not logged yet, and return their lines."""
        count = len(self.lines)
        for entry in entries[count:]:
            self._entries.append(to_json_value(entry, keep_non_finite=True))
            self.lines.append(json.dumps({self.name: self._entries[-1]}).encode() + b"\n")
        return b"".join(self.lines[count:])

    def drop_changed(self, entries: list[Any], compares_all: bool) -> bool:
        """Forget the first entry that is found to have changed, and all after it. Returns whether there is one."""
        count = len(self.lines)
        length = count if compares_all else _COMPARED_ENTRIES + 2 * abs(len(entries) - count)
        newest = max(0, count - length)
        oldest = self._next_compared if self._next_compared < newest else 0
        self._next_compared = min(oldest + length, newest)
        for start, stop in ((oldest, self._next_compared), (newest, count)):
            if _is_equal(entries[start:stop], self._entries[start:stop]):
                continue
            for index in range(start, stop):
                if index >= len(entries) or not _is_unchanged(entries[index], self._entries[index]):
                    # If a stretch differs from its start, the entries before it may well have changed too.
                    kept = 0 if index == start else index
                    del self._entries[kept:]
                    del self.lines[kept:]
                    return True
        return False


def _is_equal(value: Any, logged: Any) -> bool:
    with suppress(ValueError, RuntimeError):  # the truth value of an array or a tensor
        return bool(value == logged)
    return False


def _is_unchanged(entry: Any, logged: Any) -> bool:
    """Whether an entry still has the logged values. Most are plain, and compare without being encoded."""
    return _is_equal(entry, logged) or json.dumps(to_json_value(entry, keep_non_finite=True)) == json.dumps(logged)


def _stamp(path: Path) -> _FileStamp:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns
