"""A file that grows during a training, and the loggers that write such a file, as CSV or as JSON lines."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import ClassVar

from nnlo.logs import LOG
from nnlo.runtime.trial_scope import note_trial_file
from nnlo.storage.io.atomic import WriteError, catch_write_errors
from nnlo.storage.io.csv_rows import csv_row
from nnlo.storage.io.strict_json import encode, to_json_value
from nnlo.training.callbacks import Logs, OutputCallback
from nnlo.training.metric_monitor import MeasuredNames
from nnlo.training.recorder import split_metrics

#: The values that a row takes from the history entry unchanged.
_COPIED_KEYS = ("epoch", "seconds", "samples", "updates", "lr", "samples_per_second")


class LogFile:
    """A file that grows during a training. It is created with the first data, so that it is never empty.

    If data cannot be written, as on a full disk, an error is logged, and they are written with the next ones.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._unwritten = b""
        self._file: FileIO | None = None
        self._failed = False

    def write(self, data: bytes) -> None:
        self._unwritten += data
        try:
            with catch_write_errors(self.path):
                if self._file is None:
                    self.path.parent.mkdir(parents=True, exist_ok=True)
                    self._file = FileIO(self.path, "a")
                while self._unwritten:
                    self._unwritten = self._unwritten[self._file.write(self._unwritten) :]
        except WriteError as error:
            if not self._failed:
                LOG.error("%s", error)
            self._failed = True
        else:
            self._failed = False

    def close(self) -> None:
        """Close the file; if data are still missing, try to write them, and log an error if that fails again."""
        self._failed = False
        if self._unwritten:
            self.write(b"")
        if self._file is not None:
            self._file.close()


class LineLogger(OutputCallback):
    """Base of callbacks that write a text file line by line; each line can be read as soon as it is written.

    Args:
        filename: None for the run's file with the class's `ending`.
    """

    ending: ClassVar[str]
    retells = True

    def __init__(self, filename: str | os.PathLike[str] | None = None) -> None:
        self.filename = filename
        self.path = Path()
        self._log: LogFile | None = None

    def check(self, measured: Collection[str]) -> None:
        if self.filename is None:
            self.path = self.reserve_output(self.ending)
        else:
            self.path = Path(self.filename)
            self.reserve_path(self.path, f"{type(self).__name__} {self.path.parent}", "name another file")

    def on_train_begin(self, logs: Logs) -> None:
        """Empty an earlier run's file, which keeps its mode and any link to it."""
        with catch_write_errors(self.path):
            if self.path.is_file():  # never a pipe, or a device such as /dev/stdout
                self.path.write_bytes(b"")
        if self.path.is_file() or not self.path.exists():
            note_trial_file(self, self.path)
        self._log = LogFile(self.path)

    def write(self, text: str) -> None:
        """Add `text`, which ends with a newline."""
        assert self._log is not None
        self._log.write(text.encode(errors="backslashreplace"))

    def close(self) -> None:
        if self._log is not None:
            self._log.close()
            self._log = None
            with suppress(OSError):
                if self.path.is_file() and not self.path.is_symlink() and not self.path.stat().st_size:
                    self.path.unlink()  # an earlier run's file, to which this run has added nothing


class CSVLogger(LineLogger):
    """Writes a CSV file with one row per epoch, as the epochs end.

    A row has the epoch's number and time in seconds, counts, learning rate, speed, staleness, bytes sent, loss, metrics
    and val_ metrics. The columns are fixed with the first row. Missing and unknown values (NaN) are empty cells.

    Args:
        filename: By default `<output>/<model>_<trial>_metrics.csv`.
    """

    ending = "metrics.csv"
    _val_names: tuple[str, ...] = ()

    def check(self, measured: Collection[str]) -> None:
        super().check(measured)
        if isinstance(measured, MeasuredNames):
            self._val_names = tuple(name for name in measured if name.startswith("val_"))

    def on_train_begin(self, logs: Logs) -> None:
        super().on_train_begin(logs)
        self._columns: tuple[str, ...] = ()

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        train_metrics, val_metrics = split_metrics(logs)
        row = {name: logs[name] for name in _COPIED_KEYS}
        row |= {f"staleness_{name}": logs["staleness"][name] for name in ("mean", "max")}
        row |= {"bytes_up": logs["bytes_up"], "bytes_down": logs["bytes_down"], **train_metrics, **val_metrics}
        if not self._columns:
            # The first epoch need not be validated.
            self._columns = tuple(dict.fromkeys([*row, *self._val_names]))
            self.write(csv_row(self._columns))
        self.write(csv_row(row.get(name) for name in self._columns))


class JSONLinesLogger(LineLogger):
    """Writes a line of JSON for each validation and each epoch as it ends: its history entry, with its kind as `event`.

        {"event": "steps", "updates": 50, "samples": ..., "epoch": 0.1, "seconds": ..., "lr": ..., "loss": ...}
        {"event": "validation", "samples": ..., "epoch": 0.5, "seconds": ..., "val_loss": ...}
        {"event": "epoch", "epoch": 1, "seconds": ..., "loss": ..., "ranks": {...}, "val_loss": ...}

    Lines of steps come with `--log-every`. The JSON is strict: NaN and infinities are null.

    Args:
        filename: By default `<output>/<model>_<trial>_metrics.jsonl`.
    """

    ending = "metrics.jsonl"

    def on_steps_logged(self, logs: Logs) -> None:
        self._write("steps", logs)

    def on_test_end(self, logs: Logs) -> None:
        self._write("validation", logs)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        self._write("epoch", logs)

    def _write(self, event: str, logs: Logs) -> None:
        self.write(encode(to_json_value({"event": event, **logs})) + "\n")
