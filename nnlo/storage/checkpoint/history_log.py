"""The epochs and validations of a checkpoint's history, written at a cost that does not grow with their number.

They are the lines of `history.jsonl`, such as `{"epochs": {...}}`. A checkpoint takes over the file of the last
checkpoint but one by a hard link, and appends what is new. Its manifest has the size and the hash that the file had
then, so whatever is appended later, or torn by a kill, does not concern it. Consecutive checkpoints share a file only
if just one is kept: so if the last is damaged, the one before is intact. A job continues only files that it wrote.
"""

from __future__ import annotations

import hashlib
import json
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from nnlo.storage.checkpoint.store import HISTORY_FILE, CheckpointDraft
from nnlo.storage.io.strict_json import to_json_value

#: The lists of a history that grow with every epoch. Only runs with --log-every have steps.
_GROWING_LISTS = ("epochs", "validations", "steps")

#: The inode, size and modification time of a file; None if it is missing.
_FileStamp = tuple[int, int, int] | None


class HistoryLog:
    """Adds the history of one run to its checkpoints.

    Args:
        record: The name of the file of a checkpoint that holds the rest of the history.
        keep: How many of the last checkpoints are kept.
    """

    def __init__(self, record: str, keep: int) -> None:
        self._record = record
        self._recent: deque[tuple[CheckpointDraft, _FileStamp]] = deque(maxlen=min(keep, 2))
        self._reset()

    def _reset(self) -> None:
        self._lines = bytearray()
        self._digest = hashlib.sha256()
        self._logged: dict[str, list[Any]] = {name: [] for name in _GROWING_LISTS}
        self._recent.clear()

    def write(self, draft: CheckpointDraft, history: Mapping[str, Any], append_only: bool = False) -> dict[str, Any]:
        """Write the epochs and validations to a checkpoint; if earlier ones have changed, all are written anew.

        Args:
            draft: The checkpoint. Those before it must be finished or discarded.
            history: The history so far.
            append_only: No entry has been changed or removed since the last call, so they need not be compared.

        Returns:
            The rest of the history in plain values, for the record.
        """
        if not append_only and self._has_changed(history):
            self._reset()
        for name, logged in self._logged.items():
            for entry in history.get(name, ())[len(logged) :]:
                logged.append(to_json_value(entry, keep_non_finite=True))
                line = json.dumps({name: logged[-1]}).encode() + b"\n"
                self._lines += line
                self._digest.update(line)
        linked_bytes = self._link_earlier(draft)
        file_info = {"bytes": len(self._lines), "sha256": self._digest.hexdigest(), "part_of": self._record}
        draft.append(HISTORY_FILE, bytes(self._lines[linked_bytes:]), file_info)
        self._recent.append((draft, _stamp(draft.folder / HISTORY_FILE)))
        rest = {name: [] if name in _GROWING_LISTS else value for name, value in history.items()}
        return dict(to_json_value(rest, keep_non_finite=True))

    def _has_changed(self, history: Mapping[str, Any]) -> bool:
        for name, logged in self._logged.items():
            entries = history.get(name, ())
            if len(entries) < len(logged) or not all(map(_is_unchanged, entries, logged)):
                return True
        return False

    def _link_earlier(self, draft: CheckpointDraft) -> int:
        """Give `draft` the file of an earlier checkpoint; returns its size, or 0 if there is none to take over."""
        folders = [earlier.final_folder for earlier, _ in self._recent if earlier.final_folder is not None]
        if len(folders) != self._recent.maxlen:
            return 0
        source = folders[0] / HISTORY_FILE
        stamp = self._recent[0][1]
        # If anyone else has written to the file, all later checkpoints would inherit the damage.
        return stamp[1] if stamp is not None and _stamp(source) == stamp and draft.link(source) else 0


def _is_unchanged(entry: Any, logged: Any) -> bool:
    """Whether an entry still has the logged values. Most are plain, and compare without being encoded."""
    with suppress(ValueError, RuntimeError):  # the truth value of an array or a tensor
        if entry == logged:
            return True
    return json.dumps(to_json_value(entry, keep_non_finite=True)) == json.dumps(logged)


def _stamp(path: Path) -> _FileStamp:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns
