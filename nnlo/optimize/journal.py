"""The journal of a search, in JSON Lines: its settings, then a line each time that the status of a trial changes.

    {"search": {"space": [...], "seed": 0, ...}}
    {"number": 0, "status": "done", "figure": 0.25, "figures": [0.5, 0.25], ..., "parameters": {"lr": 0.01}}

Fields that are None are left out. Numbers that are not finite are written as null, as in histories, and read as NaN; a
search treats them all alike. The last line of a trial is the valid one.
"""

from __future__ import annotations

import json
import math
import os
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from nnlo.checkpoint.store import write_all
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import fsync_descriptor, fsync_path, read_file
from nnlo.logs import LOG
from nnlo.optimize.trial import BusyInterval, Status, Trial
from nnlo.runtime.reservation import Reservation
from nnlo.runtime.status import supervised_status
from nnlo.storage.io.atomic import WriteError, catch_write_errors
from nnlo.storage.io.history_reader import NUMBER, matches_schema
from nnlo.storage.io.strict_json import to_json_value
from nnlo.text.formatting import pluralize

NAME = "trials.jsonl"
_LOCK_FILE = ".nnlo-trials.lock"
HEADER = "search"
#: The `format` in the settings of a search with several objectives. Those of other searches have no number.
FORMAT = 4
NUMBERS = [NUMBER]
CURVES = [NUMBERS]
NAMED_NUMBERS = {"*": NUMBER}
#: The fields that a trial's line may have, and their types.
FIELD_TYPES: dict[str, Any] = {
    **dict.fromkeys(("number", "after", "block", "deaths"), int),
    **dict.fromkeys(("status", "reason"), str),
    **dict.fromkeys(("figure", "spread", "began", "at", "seconds"), NUMBER),
    **dict.fromkeys(("figures", "folds", "other_values"), NUMBERS),
    "other_figures": CURVES,
    "parameters": {},
    "metrics": NAMED_NUMBERS,
}


class TrialJournal:
    """The journal, open for appending. A line that cannot be written is kept and written with the next one."""

    write_error: WriteError | None = None  # if lines are missing from the file
    _is_delayed = False

    def __init__(self, path: Path, size: int, pending: bytes = b"", clear: Callable[[], None] | None = None) -> None:
        """Truncate the file to its first `size` bytes, and append the lines in `pending`; see `create` for `clear`."""
        self.path = path
        self._size = size
        self._pending = pending
        with catch_write_errors(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            self._reservation = _reserve(path)
            try:
                if clear is not None:
                    clear()
                path.touch()
                os.truncate(path, size)
                self._write()
                fsync_path(path.parent)
            except OSError:
                self._reservation.release(remove=True)
                raise

    @classmethod
    def create(cls, folder: Path, settings: Mapping[str, Any], clear: Callable[[], None] | None = None) -> TrialJournal:
        """Start the journal of a new search with these settings; it replaces any other journal in `folder`.

        `clear` takes away the files of the search that is replaced, once that is known not to be running.
        Raises OptionsError if another search is writing to the file, and DataError if it cannot be written.
        """
        return cls(folder / NAME, 0, encode_line({HEADER: settings}), clear)

    @classmethod
    def resume(cls, contents: JournalContents) -> TrialJournal:
        """Continue a journal that was read, without its torn last line, if any. Raises as for a new journal."""
        return cls(contents.path, contents.size)

    def append(self, trial: Trial) -> None:
        """Write the trial's status to disk. If that fails, a warning is logged and the search continues.

        Raises Superseded if another search has taken over the journal.
        """
        self._reservation.verify()
        self._pending += encode_line(trial_to_json(trial))
        if not self._is_delayed:
            self._try_write()

    @contextmanager
    def delay(self) -> Iterator[None]:
        """A context whose lines are written at its end or, after an exception, by `close`."""
        self._is_delayed = True
        try:
            yield
        finally:
            self._is_delayed = False
        self._reservation.verify()
        self._try_write()

    def close(self) -> None:
        if self._pending and self._reservation.is_held():
            self._try_write()
        self._reservation.release(remove=True)

    def _try_write(self) -> None:
        self.write_error = None
        try:
            self._write()
        except OSError as error:
            self.write_error = WriteError([self.path], error.strerror)
            missing = pluralize(self._pending.count(b"\n"), "line")
            LOG.warning("%s: cannot write (%s): %s missing: make room there", self.path, error.strerror, missing)

    def _write(self) -> None:
        """Write the pending lines after the last complete one, over what a failed attempt may have left there."""
        file = os.open(self.path, os.O_WRONLY)  # each time, since a file that stays open may go stale on NFS
        try:
            os.lseek(file, self._size, os.SEEK_SET)
            write_all(file, self._pending)
            fsync_descriptor(file)
        finally:
            os.close(file)
        self._size += len(self._pending)
        self._pending = b""


def _reserve(path: Path) -> Reservation:
    """Become the only writer of a journal. Raises OptionsError if it has another."""
    status = supervised_status()
    job = status.job if status else uuid.uuid4().hex
    advice = "name another --output"
    try:
        return Reservation(path.with_name(_LOCK_FILE), job, str(path), advice)
    except OptionsError:
        raise OptionsError(f"{path}: another search is writing it: {advice}") from None


@dataclass(frozen=True)
class JournalContents:
    """The contents of a journal."""

    path: Path
    settings: dict[str, Any]
    lines: tuple[Trial, ...]  # the state of a trial for each line after the first
    size: int  # the bytes in all intact lines

    @property
    def trials(self) -> list[Trial]:
        """The latest state of each trial, in the order of their last lines."""
        last: dict[int, Trial] = {}
        for trial in self.lines:
            last.pop(trial.number, None)
            last[trial.number] = trial
        return list(last.values())

    @property
    def has_result(self) -> bool:
        """Whether a trial has ended or was paused with a finite value, and has not failed since."""
        failed = {trial.number for trial in self.trials if trial.status is Status.FAILED}
        at_rest = (trial for trial in self.lines if trial.status is not Status.RUNNING and trial.number not in failed)
        return any(trial.values and all(map(math.isfinite, trial.values)) for trial in at_rest)

    @property
    def seconds(self) -> float:
        """How long the search had taken when the last line was written."""
        return max((trial.at for trial in self.lines), default=0.0)

    @property
    def busy_intervals(self) -> list[BusyInterval]:
        """When each block worked on which trial, without work that was interrupted before it was recorded."""
        intervals = []
        seconds_so_far: dict[int, float] = {}
        for trial in self.lines:
            duration = trial.seconds - seconds_so_far.get(trial.number, 0.0)
            seconds_so_far[trial.number] = trial.seconds
            if duration > 0:
                intervals.append(BusyInterval(trial.block, trial.number, trial.at - duration, trial.at, trial.status))
        return intervals


def read_trial_journal(folder: Path) -> JournalContents | None:
    """Read the journal in `folder`; None if there is none. A torn last line is dropped with a warning.

    Raises:
        DataError: If the journal is damaged in any other way. The message names the file and the line.
    """
    path = folder / NAME
    try:
        content = read_file(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise DataError(f"{path}: cannot read ({error.strerror}): name the --output of a search") from None
    size = _intact_size(content)
    if not size and encode_line({HEADER: {}}).startswith(content[: len(HEADER) + 4]):
        return None
    header, *rest = content[:size].split(b"\n")
    document = _parse_json(header)
    settings = document[HEADER] if isinstance(document, dict) and list(document) == [HEADER] else None
    if isinstance(settings, dict) and settings.get("format", FORMAT) != FORMAT:
        raise DataError(f"{path}: a search of another version: use the nnlo that began it")
    if not isinstance(settings, dict) or not isinstance(settings.get("objectives", []), list):
        raise DataError(f"{path}: not the record of a search: name another --output")
    others = len(settings.get("objectives", [])[1:])
    trials = tuple(parse_trial(path, number, text, others) for number, text in enumerate(rest[:-1], 2))
    if size < len(content):
        LOG.warning("%s: the last line is torn, and dropped", path)
    return JournalContents(path, settings, trials, size)


def _intact_size(content: bytes) -> int:
    """The size without a torn last line, which lacks its end or, after a power failure, may have a hole in it."""
    size = content.rfind(b"\n") + 1
    start = content.rfind(b"\n", 0, max(0, size - 1)) + 1
    return size if size < len(content) or isinstance(_parse_json(content[start:size]), dict) else start


def _parse_json(text: bytes) -> Any:
    """The JSON document; None if the text is not JSON."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None


def parse_trial(path: Path, number: int, text: bytes, others: int = 0) -> Trial:
    """The trial on line `number`, with `others` objectives after the first. Raises DataError for any other line."""
    document = _parse_json(text)
    try:
        if not isinstance(document, dict) or not matches_schema(document, FIELD_TYPES):
            raise ValueError
        values = {name: _parse_field(FIELD_TYPES[name], value) for name, value in document.items()}
        trial = Trial(**{**values, "status": Status(values["status"])})
        if any(len(row) not in (0, 1 + others) for row in (trial.values, *trial.values_by_epoch)):
            raise ValueError
        return trial
    except (KeyError, TypeError, ValueError):
        raise DataError(f"{path}, line {number}: not a trial: mend the line, or remove it") from None


def _parse_field(kind: Any, value: Any) -> Any:
    """The value of a trial's field, read from JSON; null is NaN. Raises TypeError or ValueError for any other null."""
    if kind is NUMBERS or kind is CURVES:
        return tuple(_parse_field(kind[0], item) for item in value)
    if kind is NAMED_NUMBERS:
        return {name: _parse_field(NUMBER, item) for name, item in dict(value).items()}
    if kind is NUMBER:
        return math.nan if value is None else float(value)
    if value is None:
        raise ValueError
    return value


def trial_to_json(trial: Trial) -> dict[str, Any]:
    """The JSON object of a trial. Its parameters are plain values already, and are left as they are."""
    values = {field.name: getattr(trial, field.name) for field in fields(trial)}
    for name in ("metrics", "other_values", "other_figures"):
        values[name] = values[name] or None
    present = {name: value for name, value in values.items() if value is not None}
    return {**to_json_value(present), "parameters": dict(trial.parameters)}


def encode_line(document: Mapping[str, Any]) -> bytes:
    """The document as a line of ASCII, which preserves text that is not valid Unicode, such as a file name."""
    return json.dumps(document, allow_nan=False).encode() + b"\n"
