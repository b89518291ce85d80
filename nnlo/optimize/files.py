"""The files that a search writes to its folder and keeps up to date while it runs."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Any

from nnlo.io_errors import read_file
from nnlo.logs import LOG
from nnlo.optimize.plots import View, draw
from nnlo.optimize.protocol import write_packed_weights
from nnlo.optimize.results import write_results
from nnlo.optimize.search import Search
from nnlo.optimize.trial import Status, Trial
from nnlo.storage.io.atomic import (
    WriteError,
    atomic_write,
    merge_write_errors,
    remove_if_possible,
    try_overwrite,
    try_write,
)
from nnlo.storage.io.weights import WeightFiles
from nnlo.text.redaction import equal_but_for_secrets

COMMAND_FILE = "best_command.sh"
CHECKPOINT_PATTERN = "trial-[0-9][0-9][0-9][0-9]*"
FUNCTION_FILES = "trial-files"
#: A table of up to SHORT_TABLE rows is written after every trial. A longer one is written at most once in
#: SECONDS_PER_ROW times its rows, which keeps its share of the time constant.
SHORT_TABLE = 100
SECONDS_PER_ROW = 0.01


def trial_folder(folder: Path, number: int) -> Path:
    """The folder of a trial's checkpoints."""
    return folder / f"trial-{number:04d}"


def function_folder(folder: Path, number: int) -> Path:
    """The folder in which the function of a trial keeps its own files."""
    return folder / FUNCTION_FILES / f"{number:04d}"


def _weights_origin(trial: Trial) -> dict[str, Any]:
    """The description of the trial that the weights come from, as it reads back from JSON."""
    origin = {"trial": trial.number, "epochs": trial.epochs, "figure": trial.figure, "parameters": trial.parameters}
    return dict(json.loads(json.dumps(origin)))


class SearchFiles:
    """Writes the results table, the plots, and the best trial's weights and command.

    If a file cannot be written, a warning is logged and the search continues.

    Args:
        folder: The output folder of the search.
        name: The name of the search, for the titles of the plots.
        command: Returns the command line that repeats a trial; None if there is none.

    Attributes:
        paths: The files that were written.
        write_error: The error, if files are still missing at the end.
    """

    write_error: WriteError | None = None
    _weights_error: WriteError | None = None  # the error if the best trial's weights could not be written

    def __init__(self, folder: Path, name: str, command: Callable[[Trial], str] | None = None) -> None:
        self.folder = folder
        self._name = name
        self._command = command
        self.weights = WeightFiles(folder / "best_weights.safetensors", folder / "best_weights.pt")
        self.origin = folder / "best_weights.json"
        self.paths: list[Path] = []
        self._table_is_stale = False
        self._table_written_at = 0.0

    def clear(self) -> None:
        """Delete the checkpoints, weights and command of an earlier search, which could be mistaken for this one's."""
        for folder in [*self.folder.glob(CHECKPOINT_PATTERN), self.folder / FUNCTION_FILES]:
            shutil.rmtree(folder, ignore_errors=True)
        for path in (self.origin, *self.weights, self.weights.keras, self.folder / COMMAND_FILE):
            remove_if_possible(path)

    def on_trial_ended(self, search: Search, trial: Trial, weights: bytes | None) -> None:
        """Update the files when a trial has ended or is paused. `weights` are given if it is the best so far."""
        if trial.status is not Status.RESTING:
            shutil.rmtree(trial_folder(self.folder, trial.number), ignore_errors=True)
        if weights is not None:
            self._weights_error = _log_error(try_write(partial(self._write_weights, trial, weights)))
        self._table_is_stale = True
        self.refresh_table(search)

    def refresh_table(self, search: Search) -> None:
        """Write the results table if it lacks a result, unless it is long and was written a moment ago."""
        rows = len(search.trials)
        is_due = rows <= SHORT_TABLE or search.clock() >= self._table_written_at + rows * SECONDS_PER_ROW
        if self._table_is_stale and is_due:
            self._table_is_stale = False
            _log_error(try_write(partial(self._write_table, search)))
            self._table_written_at = search.clock()

    def _write_weights(self, trial: Trial, weights: bytes) -> None:
        """Write a trial's weights, and only then their origin: a job may die or run out of disk space in between."""
        remove_if_possible(self.origin)
        write_packed_weights(self.weights, weights)
        with atomic_write(self.origin) as scratch:
            scratch.write_text(json.dumps(_weights_origin(trial), indent=1) + "\n", encoding="utf-8")

    def finish(self, search: Search) -> None:
        """Write the final files; only trials that can be resumed keep their checkpoints."""
        for number in search.ended:
            shutil.rmtree(trial_folder(self.folder, number), ignore_errors=True)
        writers = [partial(write, search) for write in (self._write_table, self._write_command, self._write_plots)]
        self.write_error = merge_write_errors(
            [self._weights_error, *(_log_error(try_overwrite(write)) for write in writers)]
        )
        if not self._has_weights_of(search.best):
            if any(path.exists() for path in self.weights):
                LOG.warning("%s: deleted, as no weights of the best trial were kept", self.weights.pt)
            for path in (self.origin, *self.weights, self.weights.keras):
                remove_if_possible(path)
        self.paths = [path for path in (*self.paths, *self.weights, self.weights.keras, self.origin) if path.is_file()]

    def read_weights(self, best: Trial) -> bytes:
        """The content of the best trial's .pt file; empty if the file is unreadable, or of another trial."""
        try:
            return read_file(self.weights.pt) if self._has_weights_of(best) else b""
        except OSError:
            return b""

    def _has_weights_of(self, best: Trial | None) -> bool:
        """Whether the weights on disk are those of the best trial.

        They are not if they could not be written, or if no trial was completed and the best one has since got worse.
        """
        try:
            stored = json.loads(read_file(self.origin))
            return best is not None and equal_but_for_secrets(stored, _weights_origin(best))
        except (OSError, ValueError):
            return False

    def _write_table(self, search: Search) -> None:
        path = write_results(self.folder, search.trials.values(), search.searcher.space.names, search.figure)
        self.paths = list(dict.fromkeys([*self.paths, path]))

    def _write_command(self, search: Search) -> None:
        if search.best is None or self._command is None:
            return
        path = self.folder / COMMAND_FILE
        with atomic_write(path) as scratch:
            scratch.write_text(f"cd {quote(os.getcwd())}\n{self._command(search.best)}\n", encoding="utf-8")
        self.paths.append(path)

    def _write_plots(self, search: Search) -> None:
        space = {dimension.pop("name"): dimension for dimension in search.searcher.space.recorded()}
        view = View(list(search.trials.values()), search.stretches, space, search.figure, self._name)
        self.paths += draw(self.folder, view)


def _log_error(error: WriteError | None) -> WriteError | None:
    """Log the error as a warning, if there is one, and return it."""
    if error is not None:
        LOG.warning("%s", error)
    return error
