"""The epochs and validations of a checkpoint's history, written at a cost that does not grow with their number.

They are the lines of `history.jsonl`, such as `{"epochs": {...}}`. A checkpoint takes over the file of the last
checkpoint but one by a hard link, and appends what is new. Its manifest has the size and the hash that the file had
then, so whatever is appended later, or torn by a kill, does not concern it. Consecutive checkpoints never share a file:
if one is damaged, the other is intact.
"""

from __future__ import annotations

import hashlib
import json
from collections import deque
from collections.abc import Mapping
from typing import Any

from nnlo.training.checkpoint.store import HISTORY, Draft

#: The lists of a history that grow with every epoch.
LISTS = ("epochs", "validations")


class HistoryLog:
    """Adds the history of one run to its checkpoints.

    Args:
        record: The name of the file of a checkpoint that holds the rest of the history.
        keep: How many of the last checkpoints are kept.
    """

    def __init__(self, record: str, keep: int) -> None:
        self._record = record
        self._lines = bytearray()
        self._digest = hashlib.sha256()
        self._counts = dict.fromkeys(LISTS, 0)
        self._recent: deque[tuple[Draft, int]] = deque(maxlen=min(keep, 2))  # each with the size of its file

    def write(self, draft: Draft, history: Mapping[str, Any]) -> dict[str, Any]:
        """Write the epochs and validations to a checkpoint.

        Args:
            draft: The checkpoint. Those before it must be finished or discarded.
            history: The history so far. Entries that an earlier call has seen are not read again.

        Returns:
            The rest of the history in plain values, for the record.
        """
        for name in LISTS:
            for entry in history[name][self._counts[name] :]:
                line = json.dumps({name: entry}, default=_to_plain).encode() + b"\n"
                self._lines += line
                self._digest.update(line)
            self._counts[name] = len(history[name])
        linked = self._link_earlier(draft)
        about = {"bytes": len(self._lines), "sha256": self._digest.hexdigest(), "part_of": self._record}
        draft.append(HISTORY, bytes(self._lines[linked:]), about)
        self._recent.append((draft, len(self._lines)))
        rest = {name: [] if name in LISTS else value for name, value in history.items()}
        return dict(json.loads(json.dumps(rest, default=_to_plain)))

    def _link_earlier(self, draft: Draft) -> int:
        """Give `draft` the file of an earlier checkpoint; returns its size, or 0 if there is none to take over."""
        folders = [earlier.finished for earlier, _ in self._recent if earlier.finished is not None]
        if len(folders) != self._recent.maxlen:
            return 0
        size = self._recent[0][1]
        return size if draft.link(folders[0] / HISTORY, size) else 0


def _to_plain(value: Any) -> Any:
    """Convert a value that JSON cannot represent: arrays and tensors to lists or numbers, others to text."""
    return value.tolist() if hasattr(value, "tolist") else str(value)
