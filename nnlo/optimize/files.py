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

from nnlo.logs import LOG
from nnlo.optimize.plots import View, draw
from nnlo.optimize.protocol import write_packed
from nnlo.optimize.results import write_results
from nnlo.optimize.search import Search
from nnlo.optimize.trial import Status, Trial
from nnlo.training.io.atomic import WriteError, attempted, discard, joined, replacing, superseding
from nnlo.training.io.weights import WeightFiles

COMMAND = "best_command.sh"
CHECKPOINTS = "trial-[0-9][0-9][0-9][0-9]*"
#: A table of up to so many rows is written after every trial. A longer one waits so many seconds for each of its rows
#: after it was last written, which keeps its share of the time constant.
SHORT_TABLE = 100
SECONDS_PER_ROW = 0.01


def folder_of(folder: Path, number: int) -> Path:
    """The folder of a trial's checkpoints."""
    return folder / f"trial-{number:04d}"


def origin_of(trial: Trial) -> dict[str, Any]:
    """What is recorded about the trial that weights are from, as JSON gives it back."""
    told = {"trial": trial.number, "epochs": trial.epochs, "figure": trial.figure, "parameters": trial.parameters}
    return dict(json.loads(json.dumps(told)))


class SearchFiles:
    """Writes the results table, the plots, and the best trial's weights and command; `left` lists the files written.

    name: shown in the plots' titles. command: returns the command line that repeats a trial; None if there is none. If
    a file cannot be written, a warning is logged and the search goes on; `unwritten` is the error if it is still
    missing at the end.
    """

    unwritten: WriteError | None = None
    _unkept: WriteError | None = None  # the error if the best trial's weights could not be written

    def __init__(self, folder: Path, name: str, command: Callable[[Trial], str] | None = None) -> None:
        self.folder, self._name, self._command = folder, name, command
        self.weights = WeightFiles(folder / "best_weights.safetensors", folder / "best_weights.pt")
        self.origin = folder / "best_weights.json"
        self.left: list[Path] = []
        self._table_is_stale = False
        self._table_written_at = 0.0

    def clear(self) -> None:
        """Delete the checkpoints, weights and command of an earlier search, which could be mistaken for this one's."""
        for folder in self.folder.glob(CHECKPOINTS):
            shutil.rmtree(folder, ignore_errors=True)
        for path in (self.origin, *self.weights, self.folder / COMMAND):
            discard(path)

    def told(self, search: Search, trial: Trial, weights: bytes | None) -> None:
        """Update the files when a trial has ended or rests. weights: serialised, if it is the best so far."""
        if trial.status is not Status.RESTING:
            shutil.rmtree(folder_of(self.folder, trial.number), ignore_errors=True)
        if weights is not None:
            self._unkept = warned(attempted(partial(self._keep, trial, weights)))
        self._table_is_stale = True
        self.refresh_table(search)

    def refresh_table(self, search: Search) -> None:
        """Write the results table if it lacks a result, unless it is long and was written a moment ago."""
        rows = len(search.trials)
        is_due = rows <= SHORT_TABLE or search.clock() >= self._table_written_at + rows * SECONDS_PER_ROW
        if self._table_is_stale and is_due:
            self._table_is_stale = False
            warned(attempted(partial(self._table, search)))
            self._table_written_at = search.clock()

    def _keep(self, trial: Trial, weights: bytes) -> None:
        """Write a trial's weights, and then whose they are: a job may die or run out of disk space in between."""
        discard(self.origin)
        write_packed(self.weights, weights)
        with replacing(self.origin) as scratch:
            scratch.write_text(json.dumps(origin_of(trial), indent=1) + "\n", encoding="utf-8")

    def finish(self, search: Search) -> None:
        """Write the final files; only trials that can be resumed keep their checkpoints."""
        for number in search.ended:
            shutil.rmtree(folder_of(self.folder, number), ignore_errors=True)
        parts = [partial(part, search) for part in (self._table, self._best, self._pictures)]
        self.unwritten = joined([self._unkept, *(warned(superseding(part)) for part in parts)])
        if not self._fits(search.best):
            if any(path.exists() for path in self.weights):
                LOG.warning("%s: deleted, as no weights of the best trial were kept", self.weights.pt)
            for path in (self.origin, *self.weights):
                discard(path)
        self.left = [path for path in (*self.left, *self.weights, self.origin) if path.is_file()]

    def _fits(self, best: Trial | None) -> bool:
        """Whether the weights are those of the best trial.

        They are not if they could not be written, or if none was trained to its end, and the one that was the best has
        got worse since.
        """
        try:
            return best is not None and json.loads(self.origin.read_text(encoding="utf-8")) == origin_of(best)
        except (OSError, ValueError):
            return False

    def _table(self, search: Search) -> None:
        path = write_results(self.folder, search.trials.values(), search.searcher.space.names, search.figure)
        self.left = list(dict.fromkeys([*self.left, path]))

    def _best(self, search: Search) -> None:
        if search.best is None or self._command is None:
            return
        path = self.folder / COMMAND
        with replacing(path) as scratch:
            scratch.write_text(f"cd {quote(os.getcwd())}\n{self._command(search.best)}\n", encoding="utf-8")
        self.left.append(path)

    def _pictures(self, search: Search) -> None:
        space = {one.pop("name"): one for one in search.searcher.space.recorded()}
        view = View(list(search.trials.values()), search.stretches, space, search.figure, self._name)
        self.left += draw(self.folder, view)


def warned(error: WriteError | None) -> WriteError | None:
    """The same error, if there is one, after a warning."""
    if error is not None:
        LOG.warning("%s", error)
    return error
