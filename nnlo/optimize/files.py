"""The files that a search writes to its folder and keeps up to date while it runs."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from shlex import quote

from nnlo.checkpoint.store import MANIFEST_FILE
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.optimize.journal import NAME as JOURNAL_FILE
from nnlo.optimize.journal import JournalContents, read_trial_journal
from nnlo.optimize.plots import View, draw
from nnlo.optimize.protocol import PackedWeights
from nnlo.optimize.reporting.weights import FrontWeights, StoredWeights
from nnlo.optimize.results import NAME as TABLE_FILE
from nnlo.optimize.results import write_results
from nnlo.optimize.search import Search
from nnlo.optimize.trial import Status, Trial
from nnlo.storage.io.atomic import (
    WriteError,
    atomic_write,
    catch_write_errors,
    earlier_path,
    merge_write_errors,
    remove_if_possible,
    set_aside,
    try_overwrite,
    try_write,
)

COMMAND_FILE = "best_command.sh"
TEST_FILE = "best_test.json"
CHECKPOINT_PATTERN = "trial-[0-9][0-9][0-9][0-9]*"
FUNCTION_FILES = "trial-files"
#: A table of up to SHORT_TABLE rows is written after every trial. A longer one is written at most once in
#: SECONDS_PER_ROW times its rows, which keeps its share of the time constant.
SHORT_TABLE = 100
SECONDS_PER_ROW = 0.01


def trial_folder(folder: Path, number: int) -> Path:
    """The folder of a trial's checkpoints."""
    return folder / f"trial-{number:04d}"


def holds_work(stored: JournalContents) -> bool:
    """Whether a search has a result, or an interrupted trial with an epoch or a file. Any other may be replaced."""
    folder = stored.path.parent

    def has_progress(trial: Trial) -> bool:
        checkpoints = trial_folder(folder, trial.number).rglob(MANIFEST_FILE)
        own_files = function_folder(folder, trial.number).glob("*")
        return bool(trial.epochs) or any(checkpoints) or any(own_files)

    return stored.has_result or any(has_progress(trial) for trial in stored.trials if trial.status is Status.RUNNING)


def read_search_to_resume(folder: Path) -> JournalContents | None:
    """The journal whose rules and seed a resume has to keep. Raises DataError.

    It is None also for a search that has nothing but failures: the mended command must not inherit from it.
    """
    stored = read_trial_journal(folder)
    if stored is None or holds_work(stored):
        return stored
    return None if any(trial.status is Status.FAILED for trial in stored.trials) else stored


def function_folder(folder: Path, number: int) -> Path:
    """The folder in which the function of a trial keeps its own files."""
    return folder / FUNCTION_FILES / f"{number:04d}"


class SearchFiles:
    """Writes the results table, the plots, the weights of the front, and the best trial's command.

    If a file cannot be written, a warning is logged and the search continues. The results of a search that this one
    replaces stay as `<name>.earlier`, until this one has saved a result.

    Args:
        name: The name of the search, for the titles of the plots.
        command: Returns the command line that repeats a trial, given the search's `rank_by`; None if there is none.

    Attributes:
        write_error: The error, if files are still missing at the end.
        training_ranks: That of `View`.
    """

    training_ranks: tuple[int, int] | None = None
    write_error: WriteError | None = None

    def __init__(self, folder: Path, name: str, command: Callable[[Trial, str], str] | None = None) -> None:
        self.folder = folder
        self._name = name
        self._command = command
        self.best_weights = StoredWeights(folder / "best_weights")
        self._front_weights = FrontWeights(folder)
        self._weights_errors: dict[int, WriteError | None] = {}  # by trial
        self.paths: list[Path] = []  # the files that were written
        self._table_is_stale = False
        self._table_written_at = 0.0
        self._may_hold_earlier = True

    def set_aside(self) -> None:
        """Rename the results of an earlier search, which could be mistaken for this one's. Delete its checkpoints."""
        self._delete_earlier()
        set_aside([*self._list_results(), *self._front_weights.list_files()])
        function_files = self.folder / FUNCTION_FILES
        with suppress(OSError):
            function_files.rename(earlier_path(function_files))
        self.delete_trial_folders()

    def delete_trial_folders(self) -> None:
        """Delete the folders of an earlier search's trials, from which this one's would go on."""
        for folder in self._list_trial_folders():
            shutil.rmtree(folder, ignore_errors=True)

    def keep_function_files(self) -> None:
        """Delete the checkpoints of a search without a result, but rename the files that its function has written.

        Raises WriteError.
        """
        folder = self.folder / FUNCTION_FILES
        if any(path.is_file() for path in folder.rglob("*")):
            names = (folder.with_name(f"earlier{number}_{folder.name}") for number in count(1))
            kept = next(name for name in names if not name.exists())
            with catch_write_errors(kept):
                folder.rename(kept)
            LOG.info("the files of the failed trials of an earlier search are kept in %s", kept)
        self.delete_trial_folders()

    def _list_trial_folders(self) -> list[Path]:
        return [*self.folder.glob(CHECKPOINT_PATTERN), self.folder / FUNCTION_FILES]

    def _list_results(self) -> list[Path]:
        """The journal is first: if a job dies between two renames, the next must not set the rest aside anew."""
        names = (JOURNAL_FILE, TABLE_FILE, COMMAND_FILE, TEST_FILE)
        return [*(self.folder / name for name in names), *self.best_weights.paths]

    def _list_earlier(self) -> list[Path]:
        """What `set_aside` has renamed, in this job or another."""
        paths = [*self._list_results(), self.folder / FUNCTION_FILES, *self._front_weights.list_files()]
        return list(filter(os.path.exists, map(earlier_path, paths)))

    def _delete_earlier(self) -> None:
        for path in self._list_earlier():
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                remove_if_possible(path)

    def _release_earlier(self, search: Search) -> None:
        """Delete what was set aside, as soon as this search has a result whose line and weights are on the disk."""
        if not self._may_hold_earlier or search.unwritten:
            return
        leaders = search.leaders
        if leaders and not self._weights_errors.get(leaders[0].number):
            self._delete_earlier()
            self._may_hold_earlier = False

    def check_start(self, weights: Path, overwrites: bool) -> None:
        """Raises OptionsError if each trial is to start from a file that the search deletes or replaces.

        `overwrites`: whether the search replaces another. What was set aside is deleted in any case.
        """
        lost = self._list_earlier()
        if overwrites:
            lost += [*self.best_weights.paths, *self._front_weights.list_files(), *self._list_trial_folders()]
        if any(weights.resolve().is_relative_to(path.resolve()) for path in lost):
            raise OptionsError(
                f"--weights {weights}: --overwrite would delete this file, which every trial needs: copy it to "
                "another folder, or give another --trial-name"
            )

    def write_weights(self, search: Search, trial: Trial, weights: PackedWeights) -> None:
        """Save the weights of a trial that has joined the front."""
        places = [self._front_weights.of(trial)] if search.figure.others else []
        if trial is search.leaders[0]:
            places.append(self.best_weights)
            remove_if_possible(self.folder / TEST_FILE)  # which an earlier job has written for another trial
        errors = [_log_error(try_write(partial(place.write, trial, weights))) for place in places]
        self._weights_errors[trial.number] = merge_write_errors(errors)

    def on_trial_ended(self, search: Search, trial: Trial) -> None:
        """Update the files when the journal says that a trial has ended or is paused."""
        if trial.status is not Status.RESTING:
            shutil.rmtree(trial_folder(self.folder, trial.number), ignore_errors=True)
        if search.figure.others:
            self._front_weights.keep_only(search.leaders)
        self._release_earlier(search)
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

    def finish(self, search: Search) -> None:
        """Write the final files; only trials that can be resumed keep their checkpoints."""
        for number in search.ended:
            shutil.rmtree(trial_folder(self.folder, number), ignore_errors=True)
        writers = (self._write_table, self._write_command, self._write_plots, self._finish_front)
        errors = [self._weights_errors.get(trial.number) for trial in search.leaders]
        errors += [_log_error(try_overwrite(partial(write, search))) for write in writers]
        self.write_error = merge_write_errors(errors)
        best = self.best_weights
        if not best.belongs_to(search.best):  # a write has failed, or no trial is complete and the best has got worse
            if any(path.exists() for path in best.files):
                LOG.warning("%s: deleted, as no weights of the best trial were kept", best.files.pt)
            best.remove()
        self.paths = [path for path in (*self.paths, *best.paths) if path.is_file()]
        self._release_earlier(search)
        if self._may_hold_earlier and (earlier := self._list_earlier()):
            LOG.warning("the files of an earlier search are kept as %s", ", ".join(map(str, earlier)))

    def _finish_front(self, search: Search) -> None:
        """Set right what a killed job has left: weights of dominated trials, or best weights of an unrecorded one."""
        if not search.figure.others:
            return
        self._front_weights.keep_only(search.leaders)
        best = search.best
        if best and not self.best_weights.belongs_to(best) and self._front_weights.of(best).belongs_to(best):
            self.best_weights.copy_from(self._front_weights.of(best))

    def _write_table(self, search: Search) -> None:
        path = write_results(self.folder, search.trials.values(), search.searcher.space.names, search.figure)
        self.paths = list(dict.fromkeys([*self.paths, path]))

    def _write_command(self, search: Search) -> None:
        if search.best is None or self._command is None:
            return
        path = self.folder / COMMAND_FILE
        with atomic_write(path) as scratch:
            command = self._command(search.best, search.figure.rank_by)
            scratch.write_text(f"cd {quote(os.getcwd())}\n{command}\n", encoding="utf-8")
        self.paths.append(path)

    def _write_plots(self, search: Search) -> None:
        space = {dimension.pop("name"): dimension for dimension in search.searcher.space.recorded()}
        trials = list(search.trials.values())
        view = View(trials, search.stretches, space, search.figure, self._name, self.training_ranks)
        self.paths += draw(self.folder, view)


def _log_error(error: WriteError | None) -> WriteError | None:
    """Log the error as a warning, if there is one, and return it."""
    if error is not None:
        LOG.warning("%s", error)
    return error
