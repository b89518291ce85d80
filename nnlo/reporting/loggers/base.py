"""A file that grows during a training, and the base of the loggers that write such a file."""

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
from nnlo.training.callbacks import Logs, OutputCallback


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
                self._write()
        except WriteError as error:
            if not self._failed:
                LOG.error("%s", error)
            self._failed = True
        else:
            self._failed = False

    def _write(self) -> None:
        if self._file is None:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self._file = FileIO(self.path, "a")
        while self._unwritten:
            self._unwritten = self._unwritten[self._file.write(self._unwritten) :]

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
