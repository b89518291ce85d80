"""The state of a search: its trials so far, and what an idle block is to do next.

A point that was chosen but not yet started is not saved when a job stops. The resumed search chooses again, and may
take another point if more results are known by then.

When a search has nothing else to do, it trains a finalist to its end, so that the winner is a complete trial. A paused
trial continues from its checkpoint, and a pruned trial starts again from the beginning. A trial that `--trial-timeout`
has stopped is not taken up again. After three finalists have failed or timed out, no more are tried. With several
objectives, every paused trial that no trial dominates at its rung is finished, on several blocks at once. After
`--timeout`, the search finishes only a paused trial that is the best at its rung in the first objective.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

from nnlo.logs import LOG
from nnlo.optimize.failures import BrokenDevices, FailureRows
from nnlo.optimize.journal import TrialJournal
from nnlo.optimize.objective import SECONDS, FigureOfMerit, Values
from nnlo.optimize.pareto import pareto_front
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, TrialAssignment, TrialOutcome
from nnlo.optimize.pruners import Pruner
from nnlo.optimize.pruners.base import UNKNOWN_EPOCHS, Curves
from nnlo.optimize.results import costs_of, find_front, has_result
from nnlo.optimize.searchers import Candidate, Observation, Searcher
from nnlo.optimize.trial import TIMED_OUT, BusyInterval, Metrics, Parameters, Status, Trial
from nnlo.storage.io.atomic import WriteError, names_full_disk
from nnlo.text.formatting import pluralize
from nnlo.text.redaction import redact_message

#: A trial whose ranks have died this many times is taken to be the cause, and fails.
#: If only the whole job is known to have died, it fails the next time, and until then trains beside no other suspect.
MAX_DEATHS = 2
#: Trials in a row that may fail; one more ends the search.
MAX_FAILURES = 5
#: The reason of a running trial that should have ended. If its ranks or the job die then, it is the cause.
OVERDUE = "it has exceeded --trial-timeout"
#: When so many finalists have failed or were cut short again, no further one is tried.
_MAX_LOST_FINALISTS = 3


@dataclass(frozen=True)
class Limits:
    """What ends a search before its last trial, or a trial before its last epoch.

    Attributes:
        target: The value of the first objective that is good enough.
        seconds: The time after which no more trials begin.
        failures: How many trials in a row may fail; one more ends the search.
        trial_seconds: The time after which a trial is ended, without its pauses.
    """

    target: float | None = None
    seconds: float = math.inf
    failures: int = MAX_FAILURES
    trial_seconds: float = math.inf


class Search:
    """The state and the decisions of a search: `searcher` chooses the points, `pruner` which trials continue.

    Args:
        figure: The metric to optimize, with any further objectives.
        clock: Returns the seconds that the search has taken, including the time before it was resumed.
        record: The journal, to which every change of a trial's status is written.

    Attributes:
        trials: The latest state of each trial, by number.
        curves: The cost of each trial after each of its epochs.
        last_metrics: The metrics of the epoch that each trial has reported last in this job.
        ended: The trials that have ended, in that order. A pruned trial that is run again keeps its place.
        stretches: When each block worked on which trial.
        closing: Why no more trials begin; None while they do.
        halts: Whether the running trials are to end too.
        gave_up: The error message, if too many trials failed, or trials are ranked by different losses.
        failures: How many trials have failed since the last one that has ended well or paused.
        devices: Knows the blocks that are to get no more work.
    """

    def __init__(
        self,
        searcher: Searcher,
        pruner: Pruner[Any],
        figure: FigureOfMerit,
        clock: Callable[[], float],
        record: TrialJournal | None = None,
        limits: Limits | None = None,
    ) -> None:
        self.searcher = searcher
        searcher.modes = tuple(one.mode for one in figure.all)
        self.pruner = pruner
        self.figure = figure
        self.limits = limits or Limits()
        self.clock = clock
        self._journal = record
        self.trials: dict[int, Trial] = {}
        self.curves = Curves(len(figure.all))
        self.last_metrics: dict[int, Metrics] = {}
        self.ended: list[int] = []
        self.stretches: list[BusyInterval] = []
        self.closing: str | None = None
        self.halts = False
        self.gave_up: str | None = None
        self._first_loss: str | None = None
        self.failures = 0
        self.devices = BrokenDevices()
        self._rows = FailureRows()
        self._used_blocks: set[int] = set()
        self._assigned: dict[int, tuple[int, float]] = {}  # by trial: the block that trains it, and since when
        self._paused: dict[int, int] = {}  # by trial: the epoch after which it is paused
        self._ended_set: set[int] = set()
        self._interrupted: list[int] = []  # interrupted trials, which are to be resumed
        self._finalists: set[int] = set()  # trials that the pruner has no say in any more
        self._file_owners: dict[str, int] = {}  # by path: the first trial whose callbacks have written it
        self._overwriting: set[str] = set()  # the callbacks that the user has been warned of
        self._proposal: Trial | None = None
        self._observations: dict[int, Observation] = {}  # by trial that has ended or is paused: its result
        self._done_front: list[Trial] = []

    # Choosing points.

    @property
    def wanted(self) -> int | None:
        """The number of the next trial to choose a point for; None if it has a point, or no more are needed."""
        if self._proposal is not None or self.closed or len(self.trials) >= self.searcher.trials:
            return None
        return len(self.trials)

    @property
    def closed(self) -> bool:
        """Whether no more trials begin."""
        if self.closing is None and self.clock() >= self.limits.seconds:
            self.closing = f"--timeout {self.limits.seconds:g}"
        return self.closing is not None

    def question(self) -> tuple[int, list[Observation], list[Candidate]]:
        """The arguments of `Searcher.ask` for the next trial."""
        observations = [self._observations[number] for number in [*self.ended, *self._paused]]
        unfinished = (self.trials[number] for number in sorted([*self._assigned, *self._interrupted]))
        running = [Candidate(trial.number, trial.parameters, trial.after) for trial in unfinished]
        return len(self.trials), observations, running

    def propose(self, number: int, after: int, parameters: Parameters) -> None:
        """Take the searcher's point for trial `number`, chosen when the results of `after` other trials were known."""
        self._proposal = Trial(number, parameters, Status.RUNNING, after)

    # Assigning work to blocks.

    def next_work(self, block: int) -> TrialAssignment | None:
        """Choose what an idle block is to do, and note that the block does it; None if there is no work at present."""
        assignment = None if self.closed else self._resume_interrupted() or self._promote_paused() or self._start_new()
        assignment = assignment or self._start_finalist()
        if assignment is None:
            return None
        self._assigned[assignment.number] = block, self.clock()
        self._used_blocks.add(block)
        self._rows.begin(assignment.number)
        return replace(assignment, rank_by=self.figure.rank_by, seconds=self._seconds_left(assignment.number))

    def _seconds_left(self, number: int) -> float:
        """The time that a trial has for its present assignment. A trial that cannot pause begins anew each time."""
        used = self.trials[number].seconds if self.pruner.can_pause else 0.0
        return max(0.0, self.limits.trial_seconds - used)

    def mark_overdue(self) -> None:
        """Record which running trials have used up their time, so that a later job does not repeat a hung trial."""
        for number, (_, began) in self._assigned.items():
            trial = self.trials[number]
            if trial.reason is None and self.clock() - began >= self._seconds_left(number):
                self._store(replace(trial, reason=OVERDUE))

    def _resume_interrupted(self) -> TrialAssignment | None:
        """Resume a trial that was interrupted, by the end of an earlier job or by the death of its ranks."""
        suspect_is_running = any(self._is_suspect(number) for number in self._assigned)
        candidates = [number for number in self._interrupted if not (suspect_is_running and self._is_suspect(number))]
        if not candidates:
            return None
        trial = self._take_up(candidates[0], begins_anew=not self.pruner.can_pause)
        segment = self.pruner.first_leg(trial.number, trial.epochs)
        return TrialAssignment(trial.number, trial.parameters, segment.until, trial.epochs)

    def _take_up(self, number: int, begins_anew: bool = False) -> Trial:
        """Record that a paused, interrupted or pruned trial runs again. If it `begins_anew`, it loses its reports."""
        self._paused.pop(number, None)
        if number in self._interrupted:
            self._interrupted.remove(number)
        trial = self.trials[number]
        if begins_anew:
            trial = replace(trial, metrics={}).with_values(()).with_epochs(())
            self.curves.record_all(number, 1, [])
        return self._store(replace(trial, status=Status.RUNNING, reason=None))

    def _is_suspect(self, number: int) -> bool:
        return self.trials[number].deaths >= MAX_DEATHS

    def _promote_paused(self) -> TrialAssignment | None:
        segment = self.pruner.next_leg(self._paused, self.curves, self._ended_set) if self._paused else None
        if segment is None:
            return None
        trial = self._take_up(segment.number)
        return TrialAssignment(trial.number, trial.parameters, segment.until, trial.epochs)

    def _start_new(self) -> TrialAssignment | None:
        if self._proposal is None:
            return None
        trial = replace(self._proposal, began=round(self.clock(), 3))
        self._proposal = None
        self._store(trial)
        return TrialAssignment(trial.number, trial.parameters, self.pruner.first_leg(trial.number).until)

    @property
    def has_work_left(self) -> bool:
        """Whether another block could have something to do, when no trial is running."""
        is_unfinished = len(self.trials) < self.searcher.trials or bool(self._interrupted or self._paused)
        return (is_unfinished and not self.closed) or self._find_finalist() is not None

    def _find_finalist(self) -> Trial | None:
        """Once all other work is over, also by the time limit, a trial that may win if it is trained to its end."""
        is_over = self.closed or len(self.trials) >= self.searcher.trials
        companions = self._finalists if self.figure.others else set()  # the trials of a front finish side by side
        if self.halts or self._assigned.keys() - companions or not is_over:
            return None
        trials = list(self.trials.values())
        if type(self.pruner) is Pruner:  # which prunes nothing: such trials have ended themselves, and would again
            trials = [trial for trial in trials if trial.status is not Status.PRUNED]
        return _choose_finalist(trials, self._finalists, self.figure, self._assigned, self.closed)

    def _start_finalist(self) -> TrialAssignment | None:
        trial = self._find_finalist()
        if trial is None:
            return None
        self._finalists.add(trial.number)
        lacks_checkpoint = trial.status is Status.PRUNED or not self.pruner.can_pause
        trial = self._take_up(trial.number, begins_anew=lacks_checkpoint)
        return TrialAssignment(trial.number, trial.parameters, self.pruner.epochs, trial.epochs)

    # Reports from blocks.

    def epoch(
        self, number: int, epoch: int, until: int, value: float, metrics: Metrics | None = None, is_ending: bool = False
    ) -> EpochVerdict:
        """Record a trial's metric value after an epoch, and decide how the trial continues.

        Args:
            epoch: The epoch that has ended, counted from 1.
            until: The epoch after which the trial was to pause or end.
            metrics: All numbers that the epoch has measured, including the values of further objectives.
            is_ending: Whether a rule or a callback has stopped the training. It then ends as it would without a pruner.
        """
        metrics = dict(metrics or {})
        return self._record_epoch(number, epoch, until, self._complete_values(value, metrics), metrics, is_ending)

    def _complete_values(self, first: float, metrics: Metrics) -> Values:
        return (first, *(other.value_of(metrics) for other in self.figure.others))

    def _record_epoch(
        self, number: int, epoch: int, until: int, values: Values, metrics: Metrics, is_ending: bool = False
    ) -> EpochVerdict:
        trial = self.trials[number]
        earlier = trial.values_by_epoch[: epoch - 1]
        ranked = trial.values if trial.values and epoch > trial.epochs else self.figure.ranked_values(earlier)
        self.last_metrics[number] = metrics
        if self.figure.replaces(values, ranked) and not self.figure.lacks_validation(metrics):
            trial = replace(trial, metrics=metrics)
            ranked = values
        self.trials[number] = trial.with_epochs([*earlier, values]).with_values(ranked)
        if trial.deaths and self.pruner.can_pause:  # otherwise each attempt reports the same epochs again
            self._store(replace(self.trials[number], deaths=1))
        self.curves.record_all(number, epoch, [self.figure.costs(values)])
        if self.pruner.can_pause or epoch < self.pruner.epochs:  # a function that ends may return another value
            self._halt_if_target_reached(number, values)
        if epoch >= self.pruner.epochs:
            return EpochVerdict(EpochDecision.CONTINUE, until)
        if self._reaches_target(values):
            return EpochVerdict(EpochDecision.STOP, reason=self.closing)
        if is_ending or number in self._finalists:
            return EpochVerdict(EpochDecision.CONTINUE, self.pruner.epochs)
        if reason := self.pruner.stops(number, self.curves):
            return EpochVerdict(EpochDecision.STOP, reason=reason)
        if epoch < until:
            return EpochVerdict(EpochDecision.CONTINUE, until)
        # At a rung, the trial continues at once if the pruner would promote it next.
        paused = {**self._paused, number: epoch}
        segment = None if self.closed else self.pruner.next_leg(paused, self.curves, self._ended_set)
        if segment and segment.number == number:
            return EpochVerdict(EpochDecision.CONTINUE, segment.until)
        return EpochVerdict(EpochDecision.PAUSE)

    def advances(self, number: int) -> None:
        """Record that a trial has finished another epoch of one of its folds, which has no metric value yet."""
        if self.trials[number].deaths > 1:
            self._store(replace(self.trials[number], deaths=1))

    def _halt_if_target_reached(self, number: int, values: Values) -> None:
        if self._reaches_target(values):
            self._halt(f"--target-objective {self.limits.target:g} is reached by trial {number}")

    def _reaches_target(self, values: Values) -> bool:
        target = self.limits.target
        if target is None or not values:
            return False
        return all(map(math.isfinite, values)) and self.figure.reaches(values[0], target)

    def end(self, number: int, outcome: TrialOutcome) -> Trial:
        """Record that a block has finished its work on a trial, which has ended or is paused. Returns the trial."""
        block, began = self._assigned.pop(number)
        self._warn_of_shared_files(number, outcome.files)
        for epoch, values in enumerate(zip(outcome.figures, *outcome.other_figures, strict=True), 1):
            self._record_epoch(number, epoch, self.pruner.epochs, values, {})
        trial = self._with_outcome(self.trials[number], outcome)
        self._halt_if_target_reached(number, trial.values)
        seconds = self.clock() - began
        self._store(replace(trial, block=block, seconds=round(trial.seconds + seconds, 3)))
        self.stretches.append(BusyInterval(block, number, began, began + seconds, trial.status))
        if trial.status is Status.RESTING:
            self._paused[number] = trial.epochs
        else:
            self._mark_ended(number)
        self._count_failures(trial, block)
        self._first_loss = self._first_loss or outcome.loss
        if outcome.loss not in (None, self._first_loss) and self.gave_up is None:
            problem = f"one trial has the loss {self._first_loss}, and another {outcome.loss}"
            self.gave_up = f"{problem}, so the loss cannot compare them: name a metric, as in figure='val_acc'"
            self._halt(problem)
        return self.trials[number]

    def _warn_of_shared_files(self, number: int, files: Mapping[str, str]) -> None:
        """Warn once of each callback that writes the same file in two trials. Its path stays: scripts may read it."""
        for path, callback in files.items():
            owner = self._file_owners.setdefault(path, number)
            if owner != number and callback not in self._overwriting:
                self._overwriting.add(callback)
                LOG.warning(
                    "callback %s: trials %d and %d both use %s, so each overwrites the other's: drop the callback, "
                    "and give it to a training with the best parameters, or give each trial a path of its own",
                    callback,
                    owner,
                    number,
                    path,
                )

    def _with_outcome(self, trial: Trial, outcome: TrialOutcome) -> Trial:
        """The trial with its outcome.

        It has failed if a value is not finite, and is done, not pruned, if it has reached the target.
        """
        status = outcome.status
        reason = outcome.reason and redact_message(outcome.reason)
        values = () if status is Status.FAILED else trial.values
        if outcome.figure is not None:
            values = self._complete_values(outcome.figure, outcome.metrics)
        named = self.figure.name_values(values)
        not_finite = [name for name in self.figure.names if not math.isfinite(named.get(name, math.nan))]
        if status is Status.DONE and not_finite:
            status = Status.FAILED
            # If no epoch has all values, none counts as the best, so only an epoch's own values show which is missing.
            last = self.figure.name_values(trial.values_by_epoch[-1] if trial.epochs else ())
            missing = [name for name in not_finite if not math.isfinite(last.get(name, math.nan))]
            reason = f"its {(missing or not_finite)[0]} is not finite"
            if self.figure.lacks_validation(outcome.metrics):
                reason = "the epoch that counts was not validated: monitor a val_ metric, or validate every epoch"
            values = ()
        elif status is Status.PRUNED and self._reaches_target(values):
            status = Status.DONE
        metrics = {**trial.metrics, **outcome.metrics} if values else {}
        metrics |= {name: value for name, value in named.items() if name in metrics}
        trial = replace(trial.with_values(values), spread=outcome.spread, folds=outcome.folds, metrics=metrics)
        return replace(trial, status=status, reason=reason)

    def _count_failures(self, trial: Trial, block: int) -> None:
        """Give up if too many trials have failed in a row, both by their numbers and in the order of their ends."""
        has_failed = trial.status is Status.FAILED
        if self.devices.record(block, trial.reason if has_failed else None):
            self._rows.end(trial.number, block, has_failed=False)  # the device is to blame, and not the point
            return
        row = self._rows.end(trial.number, block, has_failed)
        self.failures = self.failures + 1 if has_failed else 0
        if min(len(row), self.failures) > self.limits.failures and self.gave_up is None:
            problem = f"{pluralize(len(row), 'trial')} in a row failed, the last one: {trial.reason}"
            advice = f"to go on past such trials, allow more than --max-failures {self.limits.failures}"
            if self.has_journal:
                advice += ", and give --opt-restore to keep the trials so far"
            blocks = set(row)
            # If no block has failed twice, the others may only be slower to fail.
            if self._rows.find_failed_blocks() != self._used_blocks and len(blocks) < len(row):
                names = f"block{'s' * (len(blocks) > 1)} {', '.join(map(str, sorted(blocks)))}"
                advice = f"they ran only on {names}, so a host or a GPU there may be broken; {advice}"
            self.gave_up = f"{problem}; {advice}"
            self._halt(problem)

    def _mark_ended(self, number: int) -> None:
        if number not in self._ended_set:
            self.ended.append(number)
        self._ended_set.add(number)

    def _halt(self, reason: str) -> None:
        self.closing = self.closing or reason
        self.halts = True

    def left(self, number: int, reason: str | None) -> None:
        """Record that a trial was interrupted and is to be resumed, unless its ranks have died too often.

        `reason` is what ended the job; None if ranks died.
        """
        trial = self.trials[number]
        trial = replace(trial, deaths=trial.deaths + (reason is None))
        self.trials[number] = trial
        if reason is None and trial.reason == OVERDUE:
            self.end(number, TrialOutcome(Status.FAILED, reason=f"{OVERDUE}, and its ranks died"))
        elif reason is None and trial.deaths >= MAX_DEATHS:
            self.end(number, TrialOutcome(Status.FAILED, reason=f"ranks that trained it died {trial.deaths} times"))
        else:
            del self._assigned[number]
            self._store(replace(trial, reason=redact_message(reason or "its ranks died")))
            self._interrupted.append(number)

    @property
    def has_journal(self) -> bool:
        """Whether a later job can resume the search."""
        return self._journal is not None

    @property
    def unwritten(self) -> WriteError | None:
        """The error if the journal lacks lines that could not be written."""
        return self._journal.write_error if self._journal is not None else None

    def delay_journal(self) -> AbstractContextManager[None]:
        """A context for ending a trial and saving its weights. If the job is killed within it, the trial runs again."""
        return nullcontext() if self._journal is None else self._journal.delay()

    def close(self) -> None:
        """Close the journal."""
        if self._journal is not None:
            self._journal.close()

    def finish(self) -> None:
        """Prune the trials that are still paused.

        If a time limit or failures ended the search, they stay paused, so that it can be resumed.
        """
        if self.closing is not None and (self.gave_up or not self.halts):
            return
        for number in list(self._paused):
            del self._paused[number]
            self._store(replace(self.trials[number], status=Status.PRUNED, reason="not among the best of its rung"))
            self._mark_ended(number)

    # The state of the search.

    def _store(self, trial: Trial) -> Trial:
        """Store a trial's new state with the present time, write it to the journal, and return it."""
        trial = replace(trial, at=round(self.clock(), 3))
        self.trials[trial.number] = trial
        if self._journal is not None:
            self._journal.append(trial)
        self._index_result(trial)
        return trial

    def _index_result(self, trial: Trial) -> None:
        """Keep what `question` and `best` need of a trial, so that they need not go through all trials each time."""
        if trial.status is Status.RUNNING:
            return
        is_unfinished = trial.status in (Status.PRUNED, Status.RESTING)
        observation = Observation(
            trial.number, trial.parameters, trial.after, None, is_unfinished=is_unfinished, epochs=trial.epochs
        )
        if has_result(trial, self.figure):
            values = self.figure.name_values(trial.values)
            is_cut_short = trial.status is not Status.DONE and 0 < trial.epochs < self.pruner.epochs < UNKNOWN_EPOCHS
            if self.figure.others and SECONDS in values and is_cut_short:  # being pruned must not make it look fast
                values[SECONDS] *= self.pruner.epochs / trial.epochs
            costs = self.figure.costs(tuple(values.values()))
            observation = replace(observation, cost=costs[0], other_costs=costs[1:])
        self._observations[trial.number] = observation
        if trial.status is Status.DONE:
            self._done_front = find_front([*self._done_front, trial], self.figure)

    @property
    def running(self) -> list[int]:
        """The trials that blocks are working on."""
        return list(self._assigned)

    @property
    def best(self) -> Trial | None:
        """The best completed trial; if there is none, the best trial that is pruned, paused or running."""
        return next(iter(self.front), None)

    @property
    def front(self) -> list[Trial]:
        """The Pareto front of the trials from which `best` is chosen, beginning with `best`."""
        return self._done_front or find_front(self.trials.values(), self.figure)

    @property
    def leaders(self) -> list[Trial]:
        """What `front` would be if the running trials came to nothing."""
        at_rest = (trial for trial in self.trials.values() if trial.status is not Status.RUNNING)
        return self._done_front or find_front(at_rest, self.figure)

    def leads(self, trial: Trial) -> bool:
        """Whether a trial that has ended or is paused is among the `leaders`."""
        return any(trial is leader for leader in self.leaders)

    def go_on(self, trials: Sequence[Trial], stretches: Sequence[BusyInterval] = ()) -> list[Trial]:
        """Restore the state that an earlier job has recorded, and queue the trials that were running then.

        A trial that has failed for a full disk is queued too, since its point is not to blame.

        Returns:
            The trials that were running and end now: the target has been reached, they hung, or jobs died whenever
            they ran.
        """
        self.stretches += stretches
        to_repeat = {one.number for one in trials if one.status is Status.FAILED and names_full_disk(one.reason or "")}
        trials = [replace(trial, status=Status.RUNNING) if trial.number in to_repeat else trial for trial in trials]
        for trial in sorted(trials, key=lambda trial: trial.number):
            self.trials[trial.number] = trial
            self._index_result(trial)
            self.curves.record_all(trial.number, 1, list(map(self.figure.costs, trial.values_by_epoch)))
            self._halt_if_target_reached(trial.number, trial.values)
            self._rows.begin(trial.number)
            if trial.status is not Status.RUNNING:  # earlier failures do not count: their cause may have been fixed
                self._rows.end(trial.number, trial.block, has_failed=False)
        running = [trial for trial in trials if trial.status is Status.RUNNING]
        has_cause = any(trial.reason == OVERDUE for trial in running)
        interrupted = [self._store(self._after_restart(trial, has_cause)) for trial in running]
        for trial in [*(trial for trial in trials if trial.status is not Status.RUNNING), *interrupted]:
            if trial.status is Status.RUNNING:
                self._interrupted.append(trial.number)
            elif trial.status is Status.RESTING:
                self._paused[trial.number] = trial.epochs
            else:
                self._mark_ended(trial.number)
        return [trial for trial in interrupted if trial.status is not Status.RUNNING]

    def _after_restart(self, trial: Trial, has_cause: bool) -> Trial:
        """The state of a trial that was running when the earlier job ended; without a reason, that job died.

        If it `has_cause` in a trial that hung, the others are not suspected.
        """
        if trial.reason == OVERDUE:
            reason = "the job died as it hung (--trial-timeout)"
            return replace(trial.with_values(()), status=Status.FAILED, reason=reason)
        if self.halts:
            return replace(trial, status=Status.PRUNED, reason=self.closing)
        if trial.reason is not None:
            return trial
        if has_cause:
            return replace(trial, reason="another trial hung")
        trial = replace(trial, deaths=trial.deaths + 1, reason="the job died")
        if trial.deaths <= MAX_DEATHS:
            return trial
        return replace(trial, status=Status.FAILED, reason=f"the job died {trial.deaths} times while it trained")


def _choose_finalist(
    trials: Collection[Trial], tried: Collection[int], objective: FigureOfMerit, busy: Collection[int], is_late: bool
) -> Trial | None:
    """The trial to train to its end next, without pruning; None if there is none at present.

    While no trial is complete, the best of the trials that got furthest is chosen. Later, a paused or interrupted
    trial qualifies only if it is on the front of all trials at its last epoch.

    Args:
        tried: The numbers of earlier finalists.
        busy: The finalists that blocks are working on.
        is_late: Whether the search's time is up. A trial then has to lead in the first objective.
    """
    lost = {one.number for one in trials if one.number in tried and one.status in (Status.FAILED, Status.PRUNED)}
    if len(lost) >= _MAX_LOST_FINALISTS:
        return None
    viable = [trial for trial in trials if trial.number not in lost and _is_viable(trial, objective)]
    candidates = viable
    if any(trial.status is Status.DONE for trial in viable):
        waiting = [trial for trial in viable if trial.status in (Status.RESTING, Status.RUNNING) and trial.epochs]
        epochs = {trial.epochs for trial in waiting}
        leaders = {epoch: _find_leaders(viable, epoch, objective)[: 1 if is_late else None] for epoch in epochs}
        candidates = [trial for trial in waiting if trial.number in leaders[trial.epochs] and trial.number not in busy]
    elif busy:
        return None
    return min(candidates, key=lambda trial: (-trial.epochs, costs_of(trial, objective), trial.number), default=None)


def _is_viable(trial: Trial, objective: FigureOfMerit) -> bool:
    """Whether a trial is complete or could become so: it has not failed, diverged or used up its time."""
    if trial.status is Status.RUNNING and not trial.epochs:
        return True
    return trial.reason != TIMED_OUT and has_result(trial, objective)


def _find_leaders(trials: Collection[Trial], epoch: int, objective: FigureOfMerit) -> list[int]:
    """The front if all trials had ended after `epoch`, best first; of equal trials, the furthest trained."""
    by_costs: dict[Values, int] = {}
    for trial in sorted(trials, key=lambda trial: (-trial.epochs, trial.number)):
        if trial.epochs >= epoch:
            by_costs.setdefault(objective.costs(objective.ranked_values(trial.values_by_epoch[:epoch])), trial.number)
    costs = list(by_costs)
    return [by_costs[leading] for leading in sorted(costs[index] for index in pareto_front(costs))]
