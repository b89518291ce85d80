"""Runs a whole search on all ranks of a communicator: rank 0 coordinates, the others train trials in blocks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.comm.agreement import raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.errors import NnloError, OptionsError, Preempted, TrainingError
from nnlo.logs import LOG
from nnlo.optimize.block import Block, Trainer
from nnlo.optimize.coordinator import SearchCoordinator, Watcher
from nnlo.optimize.files import SearchFiles
from nnlo.optimize.journal import Record, Recorded, read_record
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.progress import Counts, SearchProgress
from nnlo.optimize.protocol import EpochDecision
from nnlo.optimize.pruners import Pruner
from nnlo.optimize.search import Limits, Search
from nnlo.optimize.searchers import Searcher
from nnlo.optimize.trial import Status, Trial
from nnlo.topology import Blocks
from nnlo.training.signals import Signals

MakeSearch = Callable[[Callable[[], float]], tuple[Search, Watcher]]


async def searched(
    transport: Transport, blocks: Blocks, make: MakeSearch, trainer: Trainer, signals: Signals
) -> Search | None:
    """Run a search; every rank calls this. Returns the search on the coordinator, None elsewhere.

    `make` creates the search; it is called on the coordinator only, with the clock. Raises on every rank what `make`
    raises, TrainingError if too many trials failed or none succeeded, and Preempted if a signal ended the job.
    """
    number = blocks.block(transport.rank)
    made = await run_on_all(transport, (lambda: None) if number else partial(make, transport.clock))
    group = await transport.split(number or None)
    if made is None:
        assert group is not None
        await Block(transport, trainer).run(group)
        await raise_on_all(transport, None)
        return None
    coordinator = SearchCoordinator(transport, blocks, *made, signals)
    try:
        await coordinator.run()
    finally:
        coordinator.search.close()
    await raise_on_all(transport, failure(coordinator))
    return coordinator.search


def failure(coordinator: SearchCoordinator) -> NnloError | None:
    """The error with which the job ends; None if the search succeeded."""
    search = coordinator.search
    if search.gave_up is not None:
        return TrainingError(search.gave_up)
    if coordinator.halted is EpochDecision.LEAVE:
        return Preempted(f"stopped by {coordinator.signalled}: --opt-restore goes on from there")
    if search.best is None:
        reasons = [search.trials[number].reason for number in search.ended]
        return TrainingError(f"no trial ended well, the last one: {reasons[-1] if reasons else 'none began'}")
    return None


class Plan:
    """The description of a search. The coordinator makes the search from it, or resumes the one recorded in `folder`.

    settings: recorded with the search; it can only be resumed with the same ones. files: the files that the search
    writes. shows: whether progress is shown. folds: if above 1, each trial is cross-validated: it is trained this many
    times, each time validated on another part of the data.
    """

    def __init__(
        self,
        searcher: Searcher,
        pruner: Pruner[Any],
        figure: FigureOfMerit,
        *,
        limits: Limits | None = None,
        folder: Path | None = None,
        restore: bool = False,
        overwrite: bool = False,
        settings: Mapping[str, Any] | None = None,
        files: SearchFiles | None = None,
        shows: bool = False,
        folds: int = 1,
    ) -> None:
        self.folds = folds
        self._searcher, self._pruner, self.figure, self._limits = searcher, pruner, figure, limits
        self._folder, self._restore, self._overwrite, self.files = folder, restore, overwrite, files
        self._settings = {"space": searcher.space.recorded(), "figure_of_merit": str(figure), **(settings or {})}
        self._shows = shows

    @property
    def trials(self) -> int:
        """How many trials the search makes."""
        return self._searcher.trials

    def folder_of_checkpoints(self, wanted: bool) -> Path | None:
        """The folder for the trials' checkpoints; None if they are neither `wanted` nor needed.

        Trials that the pruner lets rest need them to go on. Raises OptionsError if there is no folder for them.
        """
        rests = self._pruner.first_leg(0).until < self._pruner.epochs
        if (wanted or rests) and self._folder is None:
            raise OptionsError("trials that rest, or are to be gone on with, need a folder: name one")
        return self._folder if wanted or rests else None

    def make(self, clock: Callable[[], float]) -> tuple[Search, Watcher]:
        """Create the search, or resume it, and create its watcher.

        Raises OptionsError if the folder holds another search, and DataError if the record there is damaged.
        """
        before = read_record(self._folder) if self._folder else None
        record, known = self._record(before), before if self._restore else None
        behind = known.seconds if known else 0.0
        search = Search(
            self._searcher, self._pruner, self.figure, lambda: behind + clock(), record=record, limits=self._limits
        )
        over = search.go_on(known.trials, known.stretches) if known else []
        if self._searcher.warning:
            LOG.warning("%s", self._searcher.warning)
        if self._restore:
            LOG.info("%s: %s", self._folder, f"goes on after {len(search.ended)} trials" if known else "begins anew")
        journal = self._searcher.journal(self._folder, self.figure.mode == "min") if self._folder else None
        reports = Reports(search, self.files, self._shows, journal)
        for trial in over:
            reports.ended(trial, None)
        return search, reports

    def _record(self, before: Recorded | None) -> Record | None:
        """The record to write to: that of the resumed search, or a new one; None if there is no folder."""
        if self._folder is None:
            return None
        if before is not None and self._restore:
            self._check(before)
            return Record.go_on(before)
        if before is not None and not self._overwrite:
            raise OptionsError(f"{before.path}: there is a search: give --opt-restore to go on, or --overwrite")
        if before is not None and self.files is not None:
            self.files.clear()
        return Record.begin(self._folder, self._settings)

    def _check(self, before: Recorded) -> None:
        """Raises OptionsError, which lists the differences, if the record is that of a search with other settings."""
        was = dict(before.search)
        found = self._searcher.space.differences(was.pop("space", []))
        found += changes({name: now for name, now in self._settings.items() if name != "space"}, was)
        if found:
            raise OptionsError(f"--opt-restore: {before.path} is of another search: {'; '.join(found)}")


def changes(now: Mapping[str, Any], was: Mapping[str, Any]) -> list[str]:
    """The differences between two sets of settings, in words; nested settings are compared one by one."""
    found: list[str] = []
    for name in dict.fromkeys([*now, *was]):
        new, old = now.get(name), was.get(name)
        if isinstance(new, Mapping) and isinstance(old, Mapping):
            found += changes(new, old)
        elif new != old:
            found.append(f"{name} is {new} (was {old})")
    return found


class Reports(Watcher):
    """Shows the progress of the search, and keeps its files and the searcher's journal up to date."""

    def __init__(
        self,
        search: Search,
        files: SearchFiles | None,
        shows: bool,
        journal: Callable[[Trial], None] | None = None,
    ) -> None:
        self._search, self._files, self._journal = search, files, journal
        self.keeps = files is not None
        self._written = 0  # how many of the ended trials are in the journal
        self._statuses: Counter[Status] = Counter()  # of the ended trials
        self._progress = SearchProgress(search.searcher.trials, len(search.ended)) if shows else None

    def ended(self, trial: Trial, weights: bytes | None) -> None:
        if trial.status is Status.FAILED:
            LOG.warning("trial %d failed: %s", trial.number, trial.reason)
        if self._files is not None:
            self._files.told(self._search, trial, weights)

    def _keep_journal(self) -> None:
        if self._journal is None:
            return
        for number in self._search.ended[self._written :]:
            try:
                self._journal(self._search.trials[number])
            except OSError as error:
                LOG.warning("the journal of trial %d cannot be written (%s): make room there", number, error.strerror)
        self._written = len(self._search.ended)

    def changed(self) -> None:
        self._keep_journal()
        if self._files is not None:
            self._files.refresh_table(self._search)
        if self._progress is not None and (self._search.running or self._search.ended):
            self._progress.show(self._count())

    def over(self) -> None:
        self._keep_journal()
        if self._progress is not None:
            self._progress.show(self._count())
            self._progress.close()
        if self._files is not None:
            self._files.finish(self._search)

    def _count(self) -> Counts:
        search = self._search
        statuses = self._statuses
        statuses.update(search.trials[number].status for number in search.ended[statuses.total() :])
        best = search.best
        shown = (best.number, best.figure) if best and best.figure is not None else None
        return Counts(len(search.ended), len(search.running), statuses[Status.PRUNED], statuses[Status.FAILED], shown)
