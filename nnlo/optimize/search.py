"""The state of a search: its trials so far, and what an idle block is to do next."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from nnlo.optimize.journal import Record
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.protocol import EpochDecision, Outcome, Verdict, Work
from nnlo.optimize.pruners import Pruner
from nnlo.optimize.results import cost_of
from nnlo.optimize.searchers import Asked, Searcher, Told
from nnlo.optimize.trial import BusyInterval, Parameters, Status, Trial
from nnlo.training.io.atomic import WriteError

DEATHS = 2
"""A trial whose ranks have died this many times is taken to be the cause, and fails.

If only the whole job is known to have died, it fails the next time, and until then trains beside no other suspect.
"""
MAX_FAILURES = 5
"""Trials in a row that may fail; one more ends the search."""


@dataclass(frozen=True)
class Limits:
    """What ends a search before its last trial: the `target` is reached, `seconds` are over, or too many trials fail.

    failures: how many trials in a row may fail; one more ends the search.
    """

    target: float | None = None
    seconds: float = math.inf
    failures: int = MAX_FAILURES


class Search:
    """Lets `searcher` choose the points, and `pruner` decide which trials are worth continuing.

    trials: the latest state of each trial, by number. ended: the trials that will not go on, in the order in which they
    ended. clock: the seconds that the search has taken, including those before it was resumed. closing: why no more
    trials begin; None while they do. halts: whether the running trials are to end too. gave_up: if too many trials
    failed, how many did and why the last one.
    """

    def __init__(
        self,
        searcher: Searcher,
        pruner: Pruner[Any],
        figure: FigureOfMerit,
        clock: Callable[[], float],
        record: Record | None = None,
        limits: Limits | None = None,
    ) -> None:
        self.searcher, self.pruner, self.figure, self.limits = searcher, pruner, figure, limits or Limits()
        self.clock, self._record = clock, record
        self.trials: dict[int, Trial] = {}
        self.curves: dict[int, list[float]] = {}  # by trial: its cost after each epoch
        self.ended: list[int] = []
        self.stretches: list[BusyInterval] = []
        self.closing: str | None = None
        self.halts = False
        self.gave_up: str | None = None
        self.failures = 0
        self._given: dict[int, tuple[int, float]] = {}  # by trial: the block that trains it, and since when
        self._resting: dict[int, int] = {}
        self._left: list[int] = []  # interrupted trials, which are to be resumed
        self._proposal: Trial | None = None
        self._told: dict[int, Told] = {}  # by trial that has ended or rests: its result, for the searcher
        self._best_done: Trial | None = None

    # Choosing points.

    @property
    def wanted(self) -> int | None:
        """The number of the next trial to choose a point for; None if one is chosen already, or no more are wanted."""
        if self._proposal is not None or self.closed or len(self.trials) >= self.searcher.trials:
            return None
        return len(self.trials)

    @property
    def closed(self) -> bool:
        """Whether no more trials begin."""
        if self.closing is None and self.clock() >= self.limits.seconds:
            self.closing = f"--timeout {self.limits.seconds:g}"
        return self.closing is not None

    def question(self) -> tuple[int, list[Told], list[Asked]]:
        """The arguments of `Searcher.ask` for the next trial."""
        told = [self._told[number] for number in [*self.ended, *self._resting]]
        begun = (self.trials[number] for number in sorted([*self._given, *self._left]))
        running = [Asked(one.number, one.parameters, one.after) for one in begun]
        return len(self.trials), told, running

    def propose(self, number: int, after: int, parameters: Parameters) -> None:
        """Take the searcher's point for trial `number`, chosen when the results of `after` other trials were known."""
        self._proposal = Trial(number, parameters, Status.RUNNING, after)

    def _cost(self, trial: Trial) -> float | None:
        cost = cost_of(trial, self.figure)
        return None if math.isnan(cost) else cost

    # Assigning work to blocks.

    def next_work(self, block: int) -> Work | None:
        """Choose what an idle block is to do, and note that the block does it; None if there is no work at present."""
        work = self._gone_on() or (None if self.closed else self._promoted() or self._begun())
        if work:
            self._given[work.number] = block, self.clock()
        return work

    def _gone_on(self) -> Work | None:
        """Resume a trial that was interrupted, by the end of an earlier job or by the death of its ranks."""
        suspected = any(self._suspect(number) for number in self._given)
        left = [] if self.closed else [one for one in self._left if not (suspected and self._suspect(one))]
        if not left:
            return None
        self._left.remove(left[0])
        trial = self._put(replace(self.trials[left[0]], reason=None))
        leg = self.pruner.first_leg(trial.number, trial.epochs)
        return Work(trial.number, trial.parameters, leg.until, trial.epochs)

    def _suspect(self, number: int) -> bool:
        return self.trials[number].deaths >= DEATHS

    def _promoted(self) -> Work | None:
        leg = self.pruner.next_leg(self._resting, self.curves, set(self.ended)) if self._resting else None
        if leg is None:
            return None
        del self._resting[leg.number]
        trial = self._put(replace(self.trials[leg.number], status=Status.RUNNING, reason=None))
        return Work(trial.number, trial.parameters, leg.until, trial.epochs)

    def _begun(self) -> Work | None:
        if self._proposal is None:
            return None
        trial, self._proposal = replace(self._proposal, began=round(self.clock(), 3)), None
        self._put(trial)
        return Work(trial.number, trial.parameters, self.pruner.first_leg(trial.number).until)

    # Reports from blocks.

    def epoch(self, number: int, epoch: int, until: int, value: float) -> Verdict:
        """Note a trial's figure of merit after an epoch, and decide how it goes on.

        until: the epoch after which the trial was to pause or end.
        """
        trial = self.trials[number]
        figures = (*trial.figures[: epoch - 1], value)
        self.trials[number] = replace(trial, figures=figures, figure=value)
        if trial.deaths:
            self._put(replace(self.trials[number], deaths=1))
        self.curves.setdefault(number, [])[epoch - 1 :] = [self.figure.cost(value)]
        self._look(number, value)
        if epoch >= self.pruner.epochs:
            return Verdict(EpochDecision.ON, until)
        if self._reached(value):
            return Verdict(EpochDecision.STOP, reason=self.closing)
        if reason := self.pruner.stops(number, self.curves):
            return Verdict(EpochDecision.STOP, reason=reason)
        return Verdict(EpochDecision.ON, until) if epoch < until else self._rests(number, epoch)

    def advances(self, number: int) -> None:
        """Note that a trial has finished another epoch of one of its folds, which has no figure of merit yet."""
        if self.trials[number].deaths > 1:
            self._put(replace(self.trials[number], deaths=1))

    def _look(self, number: int, figure: float | None) -> None:
        """End the search if this trial's figure has reached the target."""
        if self._reached(figure):
            self._halt(f"--target-objective {self.limits.target:g} is reached by trial {number}")

    def _reached(self, figure: float | None) -> bool:
        """Whether this figure is as good as the search's target."""
        target = self.limits.target
        return figure is not None and target is not None and self.figure.reaches(figure, target)

    def _rests(self, number: int, epoch: int) -> Verdict:
        """The verdict at a rung: the trial goes on at once if the pruner would choose it next, and rests otherwise."""
        resting = {**self._resting, number: epoch}
        leg = None if self.closed else self.pruner.next_leg(resting, self.curves, set(self.ended))
        return Verdict(EpochDecision.ON, leg.until) if leg and leg.number == number else Verdict(EpochDecision.REST)

    def end(self, number: int, outcome: Outcome) -> Trial:
        """Note that a block has finished its work on a trial, which has ended or rests. Returns the trial."""
        block, began = self._given.pop(number)
        for epoch, value in enumerate(outcome.figures, 1):
            self.epoch(number, epoch, self.pruner.epochs, value)
        trial, seconds = self._judged(self.trials[number], outcome), self.clock() - began
        self._put(replace(trial, block=block, seconds=round(trial.seconds + seconds, 3)))
        self.stretches.append(BusyInterval(block, number, began, began + seconds, trial.status))
        if trial.status is Status.RESTING:
            self._resting[number] = trial.epochs
            self.failures = 0
        else:
            self._ended(self.trials[number])
        return self.trials[number]

    def _judged(self, trial: Trial, outcome: Outcome) -> Trial:
        """The trial with its outcome.

        It has failed if its figure is not finite, and is done, not pruned, if it has reached the target.
        """
        status, reason = outcome.status, outcome.reason
        figure = trial.figure if outcome.figure is None and status is not Status.FAILED else outcome.figure
        if status is Status.DONE and (figure is None or math.isnan(self.figure.cost(figure))):
            status, reason, figure = Status.FAILED, f"its {self.figure.name} is not finite", None
        elif status is Status.PRUNED and self._reached(figure):
            status = Status.DONE
        return replace(trial, status=status, figure=figure, spread=outcome.spread, folds=outcome.folds, reason=reason)

    def _ended(self, trial: Trial) -> None:
        self.ended.append(trial.number)
        self.failures = self.failures + 1 if trial.status is Status.FAILED else 0
        if self.failures > self.limits.failures:
            self.gave_up = self.gave_up or f"{self.failures} trials in a row failed, the last one: {trial.reason}"
            self._halt(self.gave_up)

    def _halt(self, reason: str) -> None:
        self.closing, self.halts = self.closing or reason, True

    def left(self, number: int, reason: str | None) -> None:
        """Note that a trial was interrupted and is to be resumed. reason: what ended the job; None if ranks died.

        A trial whose ranks have died DEATHS times has failed.
        """
        trial = self.trials[number]
        trial = self.trials[number] = replace(trial, deaths=trial.deaths + (reason is None))
        if reason is None and trial.deaths >= DEATHS:
            self.end(number, Outcome(Status.FAILED, reason=f"ranks that trained it died {trial.deaths} times"))
        else:
            del self._given[number]
            self._put(replace(trial, reason=reason or "its ranks died"))
            self._left.append(number)

    @property
    def unwritten(self) -> WriteError | None:
        """The error if the record lacks lines that could not be written."""
        return self._record.unwritten if self._record is not None else None

    def close(self) -> None:
        """Close the record."""
        if self._record is not None:
            self._record.close()

    def finish(self) -> None:
        """Prune the trials that still rest.

        If a time limit or failures ended the search, they keep resting, so that it can be resumed.
        """
        if self.closing is not None and (self.gave_up or not self.halts):
            return
        for number in list(self._resting):
            del self._resting[number]
            self._put(replace(self.trials[number], status=Status.PRUNED, reason="not among the best of its rung"))
            self.ended.append(number)

    # The state of the search.

    def _put(self, trial: Trial) -> Trial:
        trial = self.trials[trial.number] = replace(trial, at=round(self.clock(), 3))
        if self._record is not None:
            self._record.add(trial)
        self._note_result(trial)
        return trial

    def _note_result(self, trial: Trial) -> None:
        """Keep what `question` and `best` need of a trial, so that they need not go through all trials each time."""
        if trial.status is Status.RUNNING:
            return
        self._told[trial.number] = Told(trial.number, trial.parameters, trial.after, self._cost(trial))
        if trial.status is Status.DONE:
            self._best_done = self._best_of([self._best_done or trial, trial])

    def _best_of(self, trials: Iterable[Trial]) -> Trial | None:
        tried = (one for one in trials if self._cost(one) is not None)
        return min(tried, key=lambda one: (self._cost(one), one.number), default=None)

    @property
    def running(self) -> list[int]:
        """The trials that blocks are working on."""
        return list(self._given)

    @property
    def best(self) -> Trial | None:
        """The best trial that was trained to its end; if there is none, the best that was pruned, rests or goes on."""
        return self._best_done or self._best_of(self.trials.values())

    def go_on(self, trials: Sequence[Trial], stretches: Sequence[BusyInterval] = ()) -> list[Trial]:
        """Restore the state that an earlier job has recorded; trials that were running then are to be resumed.

        They are not if one of them has reached the target, since the search is over then, or if jobs died whenever they
        ran. Returns those.
        """
        self.stretches += stretches
        for trial in sorted(trials, key=lambda one: one.number):
            self.trials[trial.number] = trial
            self._note_result(trial)
            self.curves[trial.number] = [self.figure.cost(value) for value in trial.figures]
            self._look(trial.number, trial.figure)
        found = [self._put(self._found(trial)) for trial in trials if trial.status is Status.RUNNING]
        for trial in [*(trial for trial in trials if trial.status is not Status.RUNNING), *found]:
            if trial.status is Status.RUNNING:
                self._left.append(trial.number)
            elif trial.status is Status.RESTING:
                self._resting[trial.number] = trial.epochs
            else:
                self.ended.append(trial.number)
        return [trial for trial in found if trial.status is not Status.RUNNING]

    def _found(self, trial: Trial) -> Trial:
        """The state of a trial that was running when the earlier job ended; without a reason, that job died."""
        if self.halts:
            return replace(trial, status=Status.PRUNED, reason=self.closing)
        if trial.reason is not None:
            return trial
        trial = replace(trial, deaths=trial.deaths + 1, reason="the job died")
        if trial.deaths <= DEATHS:
            return trial
        return replace(trial, status=Status.FAILED, reason=f"the job died {trial.deaths} times while it trained")
