"""Runs a whole search on all ranks of a communicator: rank 0 coordinates, the others train trials in blocks.

In one process, a `_SerialDispatcher` trains the trials one after another, without messages.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.checkpoint.checkpointer import UNSAVED_FOLDERS
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.errors import (
    Cause,
    FileSystemError,
    NnloError,
    OptionsError,
    Preempted,
    PreemptedWithoutCheckpoint,
    RanksLost,
    TrainingError,
)
from nnlo.io_errors import find_io_error
from nnlo.logs import LOG, announce
from nnlo.migrations.search_settings import upgrade_settings
from nnlo.optimize.dispatcher import SearchObserver, TrialDispatcher
from nnlo.optimize.files import SearchFiles, holds_work, trial_folder
from nnlo.optimize.journal import FORMAT, JournalContents, TrialJournal, read_trial_journal
from nnlo.optimize.objective import BEST, LAST, FigureOfMerit
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, TrialAssignment
from nnlo.optimize.pruners import Pruner
from nnlo.optimize.reporting.reporter import SearchReporter, SearchTracker
from nnlo.optimize.search import OVERDUE, Limits, Search
from nnlo.optimize.searchers import Searcher
from nnlo.optimize.training.allocation import Allocation
from nnlo.optimize.training.block import BlockRunner, DispatcherLink, TrialTrainer
from nnlo.optimize.trial import Metrics, Status, Trial
from nnlo.reporting.tracking.client import TrackerClient
from nnlo.runtime.clock import wait_running
from nnlo.runtime.status import STATUS_FILE, read_json, report_status
from nnlo.storage.provenance import Provenance, find_changed_params, has_other_samples
from nnlo.text.formatting import pluralize
from nnlo.text.redaction import equal_but_for_secrets, redact
from nnlo.topology import Blocks, Topology
from nnlo.training.config.core import SPLIT_MODE
from nnlo.training.signals import SignalCatcher
from nnlo.version import __version__

#: The setting with the version of nnlo that has begun a search.
VERSION = "nnlo"

SearchFactory = Callable[[Callable[[], float]], tuple[Search, SearchObserver]]
BLOCK = 1


async def run_search(
    transport: Transport, blocks: Blocks | None, create: SearchFactory, trainer: TrialTrainer, signals: SignalCatcher
) -> Search | None:
    """Run a search, and return it on the dispatcher. Every rank calls this, and all raise the same error.

    Args:
        blocks: The division of the ranks; None if there is only one, which then trains too.
        create: Creates the search and its observer from the clock. It is called on the dispatcher only.

    Raises:
        TrainingError: If too many trials failed, or none succeeded.
        RanksLost: If the devices of all blocks are broken.
        Preempted: If a signal ended the job.
    """
    UNSAVED_FOLDERS.clear()
    block = blocks.block(transport.rank) if blocks else 0
    created = await run_on_all(transport, (lambda: None) if block else partial(create, transport.clock))
    group = await transport.split(block or None)
    if created is None:
        assert group is not None
        await BlockRunner(transport, trainer).run(group)
        await _gather_unsaved(transport)
        await raise_on_all(transport, None)
        return None
    dispatcher: TrialDispatcher | _SerialDispatcher
    if blocks is None:
        dispatcher = _SerialDispatcher(transport, trainer, *created, signals)
    else:
        dispatcher = TrialDispatcher(transport, blocks, *created, signals)
    search, observer = created
    try:
        with closing(search):
            await dispatcher.run()
        await raise_on_all(transport, _final_error(dispatcher, await _gather_unsaved(transport)))
    except BaseException as error:
        observer.close(error)
        raise
    observer.close(None)
    return search


async def _gather_unsaved(transport: Transport) -> list[str]:
    """Gather the errors of the trials whose latest checkpoint is missing. A trial that has ended has no folder."""
    own = [text for folder, text in UNSAVED_FOLDERS.items() if os.path.isdir(folder)]
    return [text for texts in await all_gather_object(transport, own) for text in texts]


def _final_error(dispatcher: TrialDispatcher | _SerialDispatcher, unsaved: Sequence[str]) -> NnloError | None:
    """The error with which the job ends, given the result of `_gather_unsaved`; None if the search succeeded."""
    search = dispatcher.search
    if search.gave_up is not None:
        return TrainingError(search.gave_up)
    if find_io_error(dispatcher.signal_name):
        return FileSystemError(dispatcher.signal_name)
    if dispatcher.lacks_blocks:  # a supervisor restarts a job that has lost its ranks
        reason = list(search.devices.retired.values())[-1]
        fix = "start the job again; --opt-restore goes on from there" if search.has_journal else "start the job again"
        return RanksLost(f"no block with a working device is left ({reason}): {fix}")
    if dispatcher.halt_decision is EpochDecision.INTERRUPT:
        stopped = f"stopped by {dispatcher.signal_name}"
        if search.unwritten:
            unsaved = [f"{search.unwritten.paths[0]}: cannot write ({search.unwritten.reason})"]
        if unsaved:
            fix = "make room, and give --opt-restore to go on from what was saved before"
            return PreemptedWithoutCheckpoint(f"{stopped}, and its latest work could not be saved: {unsaved[0]}: {fix}")
        return Preempted(f"{stopped}: --opt-restore goes on from there")
    if search.best is None:
        reasons = [search.trials[number].reason for number in search.ended]
        return TrainingError(f"no trial ended well, the last one: {reasons[-1] if reasons else 'none began'}")
    return None


@dataclass(eq=False)
class SearchPlan:
    """The description of a search. The dispatcher creates the search from it, or resumes the one in `folder`.

    Args:
        folder: Where the journal is kept; None to keep none.
        restore: Resume the search in `folder`.
        overwrite: Replace the search in `folder`.
        settings: Stored in the journal; the search can only be resumed with the same ones.
        folds: If above 1, the number of folds of cross-validation.
        topology: The roles of a number of ranks, by which a block is divided for its folds.
        allocation: How the search uses its ranks, for its first line and its plot; None in one process.
        rank_by: The user's choice of the epoch that counts; None for that of a resumed search, or of `objective`.
        trackers: Where to record the search, as for `--track`.
        name: Its name there.

    Attributes:
        keeps_weights: Whether the reporter is to keep the best trials' weights in memory.
        reporter: The observer of the search, once `create_search` has been called.
    """

    searcher: Searcher
    pruner: Pruner[Any]
    objective: FigureOfMerit
    _: KW_ONLY
    limits: Limits | None = None
    folder: Path | None = None
    restore: bool = False
    overwrite: bool = False
    settings: Mapping[str, Any] | None = None
    files: SearchFiles | None = None
    verbose: bool = False
    folds: int = 1
    topology: Callable[[int], Topology] = Topology.of
    allocation: Allocation | None = None
    rank_by: str | None = None
    trackers: Sequence[str] = ()
    name: str = "search"
    keeps_weights = False
    reporter: SearchReporter | None = None

    def __post_init__(self) -> None:
        self.searcher.check_objectives(len(self.objective.all))
        self._settings: dict[str, Any] = {"space": self.searcher.space.recorded()}
        if self.objective.others:
            self._settings |= {"format": FORMAT, "objectives": list(map(str, self.objective.all))}
        else:
            self._settings["figure_of_merit"] = str(self.objective)
        for name, value in (self.settings or {}).items():
            self._settings[name] = value if name == "provenance" else redact(value, name)  # see `spell_params`
        self.objective = replace(self.objective, rank_by=self.rank_by or self.objective.rank_by)
        self._limits = self.limits or Limits()
        if self.searcher.first_points:
            self._settings["points_to_evaluate"] = list(self.searcher.first_points)

    @property
    def trials(self) -> int:
        """How many trials the search makes."""
        return self.searcher.trials

    @property
    def pauses_trials(self) -> bool:
        """Whether the pruner pauses trials, which then need checkpoints."""
        return self.pruner.first_leg(0).until < self.pruner.epochs

    def checkpoint_folder(self, is_requested: bool) -> Path | None:
        """The folder for the trials' checkpoints; None if they are not requested or needed. Raises OptionsError."""
        if not (is_requested or self.pauses_trials):
            return None
        if self.folder is None:
            raise OptionsError("trials that are paused or resumed need a folder: name one")
        return self.folder

    def create_search(self, clock: Callable[[], float]) -> tuple[Search, SearchObserver]:
        """Create or resume the search, and create its observer. Raises OptionsError or DataError."""
        stored = read_trial_journal(self.folder) if self.folder else None
        resumed = stored if stored is not None and self._resumes(stored) else None
        journal = TrialJournal.resume(resumed) if resumed else self._create_journal(stored)
        if self.allocation is not None:
            announce(self.allocation.describe(self.trials), self.verbose)
            self.allocation.warn_of_waste()
            if self.files is not None and not (resumed and resumed.busy_intervals):  # earlier jobs had other ranks
                self.files.training_ranks = self.allocation.count_ranks(self.trials)
        elapsed = resumed.seconds if resumed else 0.0
        if resumed:
            self.objective = replace(self.objective, rank_by=resumed.settings.get("rank_by", LAST))
        search = Search(
            self.searcher, self.pruner, self.objective, lambda: elapsed + clock(), record=journal, limits=self._limits
        )
        newly_ended = []
        if resumed:
            space = self.searcher.space
            trials = [
                replace(trial, parameters=space.mask_stored(trial.parameters, resumed.settings["space"]))
                for trial in resumed.trials
            ]
            newly_ended = search.go_on(list(map(self._mark_if_stalled, trials)), resumed.busy_intervals)
        if newly_ended:
            report_status(has_saved=True)  # for a supervisor, this is progress too
        if self.restore:
            start = f"goes on after {pluralize(len(search.ended), 'trial')}" if resumed else "begins anew"
            LOG.info("%s: %s", self.folder, start)
        export = self.searcher.journal(self.folder) if self.folder else None
        reporter = SearchReporter(search, self.files, self.verbose, export, self.keeps_weights)
        if self.trackers:
            client = TrackerClient(self.trackers, self.folder, resumes=resumed is not None)
            reporter.tracker = SearchTracker(client, search, self.name, self._settings)
        self.reporter = reporter
        for trial in newly_ended:
            reporter.on_trial_end(trial)
        return search, reporter

    def _mark_if_stalled(self, trial: Trial) -> Trial:
        """With a time limit, a trial is overdue too if --stall-timeout has ended the job in it before that limit."""
        if self.folder is None or self._limits.trial_seconds == math.inf or trial.status is not Status.RUNNING:
            return trial
        statuses = map(read_json, trial_folder(self.folder, trial.number).rglob(STATUS_FILE))
        if any(status.get("cause") == Cause.STALL for status in statuses):
            return replace(trial, reason=OVERDUE)
        return trial

    def _resumes(self, stored: JournalContents) -> bool:
        """Whether to go on with the stored search. Raises OptionsError if it has other settings, and work to lose."""
        if not self.restore:
            return False
        differences = self._list_differences(stored)
        if differences and holds_work(stored):
            raise OptionsError(f"--opt-restore: {stored.path} is of another search: {'; '.join(differences)}")
        # The user may have mended the code, which the settings do not show.
        statuses = [trial.status for trial in stored.trials]
        have_all_failed = len(statuses) >= self.trials and set(statuses) == {Status.FAILED}
        return not (differences or have_all_failed)

    def _create_journal(self, stored: JournalContents | None) -> TrialJournal | None:
        """The journal of a new search, which replaces the `stored` one; None if there is no folder."""
        if self.folder is None:
            return None
        if stored is not None and not self.overwrite and holds_work(stored):
            raise OptionsError(f"{stored.path}: there is a search: give --opt-restore to go on, or --overwrite")
        if stored is None or self.files is None:
            clear = None
        elif stored.has_result:
            clear = self.files.set_aside
        elif self.overwrite:
            clear = self.files.delete_trial_folders
        else:
            clear = self.files.keep_function_files
        ranking = {"rank_by": BEST} if self.objective.rank_by == BEST else {}
        return TrialJournal.create(self.folder, self._settings | ranking | {VERSION: __version__}, clear)

    def _list_differences(self, stored: JournalContents) -> list[str]:
        """How the settings of this search differ from those in the journal, in words."""
        previous = upgrade_settings(stored.settings, self._settings)
        previous.pop(VERSION, None)
        differences = self.searcher.space.differences(previous.pop("space", []))
        current = {name: value for name, value in self._settings.items() if name != "space"}
        if "objectives" in current or "objectives" in previous:
            for settings in (current, previous):
                settings.pop("format", None)
                settings.setdefault("objectives", [settings.pop("figure_of_merit", None)])
        current["rank_by"] = self.rank_by or previous.get("rank_by", LAST)
        previous.setdefault("rank_by", LAST)
        differences += _compare_provenance(current.pop("provenance", {}), previous.pop("provenance", {}))
        _drop_free_options(current, previous)
        return differences + _describe_changes(current, previous)


def _drop_free_options(current: dict[str, Any], previous: dict[str, Any]) -> None:
    """Take the options that may change out of both settings: how files are read, and the way past a damaged one."""
    if "training" not in current or "training" not in previous:
        return
    free = {"cache_data", "read_threads"}
    if current["training"].get("on_bad_file") == "skip":
        free.add("on_bad_file")
    modes = {settings["training"].get("mode") for settings in (current, previous)}
    if modes <= {None, SPLIT_MODE} and "mode" not in current.get("of the model", {}):  # the default, named or not
        free.add("mode")
    for flag, name in (("--train-data", "train_data"), ("--val-data", "val_data")):
        has_summary = not previous.get(flag, "0 files").startswith("0 files")
        if has_summary and not current["training"].get("copy_command"):  # a summary has only the names of remote files
            free.add(name)
    for settings in (current, previous):
        settings["training"] = {name: value for name, value in settings["training"].items() if name not in free}


def _compare_provenance(current: Provenance, previous: Provenance) -> list[str]:
    """The differences in the defaults of get_model() and in the data of get_datasets(), if the journal has those."""
    if not current or not previous:
        return []
    old, new = previous["model_params"], current["model_params"]
    differences = [f"{name} of get_model() is {new[name]} (was {old[name]})" for name in find_changed_params(old, new)]
    for name, (samples, numbers) in current["data"].items():
        old_samples, old_numbers = previous["data"].get(name, (samples, None))
        if samples != old_samples or has_other_samples(old_numbers, numbers):
            differences.append(f"get_datasets() returns other {name} data")
    return differences


def _describe_changes(current: Mapping[str, Any], previous: Mapping[str, Any]) -> list[str]:
    """The differences between two sets of settings, in words; nested settings are compared one by one."""
    differences: list[str] = []
    for name in dict.fromkeys([*current, *previous]):
        new = current.get(name)
        old = previous.get(name)
        if isinstance(new, Mapping) and isinstance(old, Mapping):
            differences += _describe_changes(new, old)
        elif not equal_but_for_secrets(new, old):
            differences.append(f"{name} is {new} (was {redact(old, name)})")
    return differences


@dataclass(eq=False)
class _SerialDispatcher(DispatcherLink):
    """The main loop of a process that searches alone, and also the link by which its trials report.

    It has the attributes of a `TrialDispatcher`, with this process as its only block.
    """

    transport: Transport
    trainer: TrialTrainer
    search: Search
    observer: SearchObserver
    signals: SignalCatcher

    def __post_init__(self) -> None:
        self._lock = threading.Lock()  # for `search`, which a timer's thread uses too while a trial runs
        self.halt_decision: EpochDecision | None = None
        self.signal_name: str | None = None
        self.lacks_blocks = False

    async def run(self) -> None:
        """Search until there is nothing left to do."""
        search = self.search
        while not (search.halts or self.signals.caught or self.signal_name or search.devices.retired):
            if assignment := search.next_work(BLOCK):
                with self.trainer.free_afterwards():
                    await self._run_trial(assignment)
            elif search.wanted is not None:
                number, ended, running = search.question()
                search.propose(number, len(ended), search.searcher.choose(number, ended, running))
            else:
                break
        self.signal_name = self.signals.caught or self.signal_name
        self.lacks_blocks = bool(search.devices.retired) and not self.signal_name and search.has_work_left
        if self.signal_name or search.gave_up or self.lacks_blocks:
            self.halt_decision = EpochDecision.INTERRUPT
        else:
            search.finish()
        self.observer.on_search_end()

    async def _run_trial(self, assignment: TrialAssignment) -> None:
        self._number = assignment.number
        self.begin_trial(assignment.until)
        self.observer.on_progress()
        with self._mark_if_overdue(assignment.seconds):
            outcome, weights = await self.trainer.run_trial(self.transport, assignment, self)
        assert outcome is not None
        if outcome.is_interrupted:
            self.signal_name = outcome.reason
            self.search.left(assignment.number, outcome.reason)
            return
        with self.search.delay_journal():
            trial = self.search.end(assignment.number, outcome)
            if weights and self.observer.needs_weights and self.search.leads(trial):
                self.observer.on_weights(trial, weights())
        self.observer.on_trial_end(trial)

    @contextmanager
    def _mark_if_overdue(self, seconds: float) -> Iterator[None]:
        """If the body takes longer, the journal says so before the process can be ended for hanging."""
        has_ended = threading.Event()

        def mark() -> None:
            if not wait_running(has_ended.wait, seconds):
                with self._lock:
                    self.search.mark_overdue()

        if seconds == math.inf:
            yield
            return
        timer = threading.Thread(target=mark)
        timer.start()
        try:
            yield
        finally:
            has_ended.set()
            timer.join()

    async def report_epoch(
        self, epoch: int, value: float, metrics: Metrics | None = None, is_ending: bool = False
    ) -> EpochVerdict:
        if self.verdict.decision is EpochDecision.CONTINUE:
            with self._lock:
                self.verdict = self.search.epoch(self._number, epoch, self.verdict.until, value, metrics, is_ending)
                self.observer.on_progress()
        return self.verdict

    async def report_fold_epoch(self) -> None:
        with self._lock:
            self.search.advances(self._number)

    async def poll_verdict(self) -> EpochVerdict:
        if self.verdict.decision is EpochDecision.CONTINUE and self.signals.caught:
            self.verdict = EpochVerdict(EpochDecision.INTERRUPT, reason=self.signals.caught)
        return self.verdict
