"""Passes the events of a search to its progress lines, files and trackers, and warns of a doubtful result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.errors import describe_error
from nnlo.logs import EACH_TIME, LOG
from nnlo.optimize.dimensions import Integer, NumericRange, position_of
from nnlo.optimize.dispatcher import SearchObserver
from nnlo.optimize.files import SearchFiles
from nnlo.optimize.objective import LAST
from nnlo.optimize.protocol import PackedWeights
from nnlo.optimize.reporting.progress import SearchProgress, TrialCounts, describe_result, format_duration, format_value
from nnlo.optimize.results import rank_trials
from nnlo.optimize.search import Search
from nnlo.optimize.trial import TIMED_OUT, Status, Trial
from nnlo.reporting.tracking.client import TrackerClient
from nnlo.reporting.tracking.sender import MAIN
from nnlo.runtime.status import describe_ending
from nnlo.text.formatting import pluralize
from nnlo.text.redaction import redact_message

#: The share of a range that counts as its end. Most searchers never draw the very last value.
MARGIN = 0.01

#: Among so few values of a parameter, the best one is often at an end by chance.
FEW_VALUES = 4
#: Settings that serve only to notice changes when a search is resumed.
_FINGERPRINTS = ("provenance", "--train-data", "--val-data")


@dataclass(eq=False)
class SearchReporter(SearchObserver):
    """Shows the progress of the search, updates its files, and passes ended trials to the searcher's `export`.

    Attributes:
        keeps_weights: Whether to fill `weights`.
        weights: The trials of the latest front with their packed weights; with `files`, only the best one.
        tracker: Records the search for --track; None without it.
    """

    search: Search
    files: SearchFiles | None
    verbose: bool
    export: Callable[[Trial], None] | None = None
    keeps_weights: bool = False
    tracker: SearchTracker | None = None

    def __post_init__(self) -> None:
        self.needs_weights = self.files is not None or self.keeps_weights
        self.weights: dict[int, tuple[Trial, PackedWeights]] = {}
        search = self.search
        self._restored = dict(search.trials)
        self._reported: dict[int, Trial] = {}  # the ended trials, as they were counted, shown and exported
        self._statuses: Counter[Status] = Counter()
        total = max(search.searcher.trials, len(search.trials))
        self._progress = SearchProgress(total, len(search.ended)) if self.verbose else None
        self._report_ended()

    def on_weights(self, trial: Trial, weights: PackedWeights) -> None:
        wanted = self.search.leaders
        if self.files is not None:
            self.files.write_weights(self.search, trial, weights)
            wanted = wanted[:1]
        if self.keeps_weights:
            known = {**self.weights, trial.number: (trial, weights)}
            self.weights = {one.number: known[one.number] for one in wanted if one.number in known}

    def on_trial_end(self, trial: Trial) -> None:
        if trial.status is Status.FAILED:
            LOG.warning("trial %d failed: %s", trial.number, trial.reason, extra=EACH_TIME)
        if trial.reason == TIMED_OUT:
            LOG.warning("trial %d: %s", trial.number, trial.reason, extra=EACH_TIME)
        if self.files is not None:
            self.files.on_trial_ended(self.search, trial)
        if self._progress is not None and trial.status is Status.RESTING:
            self._progress.print_trial(trial, self.search.figure.names)
        if self._reported.get(trial.number, trial) is not trial:  # a pruned trial has been run again
            self._statuses[self._reported[trial.number].status] -= 1
            self._report(trial)
        self._report_ended()

    def _report_ended(self) -> None:
        for number in self.search.ended[len(self._reported) :]:
            self._report(self.search.trials[number])

    def _report(self, trial: Trial) -> None:
        """Count, show and export a trial that has ended."""
        self._reported[trial.number] = trial
        self._statuses[trial.status] += 1
        if self._progress is not None and trial is not self._restored.get(trial.number):
            self._progress.print_trial(trial, self.search.figure.names)
        if self.export is None:
            return
        try:
            self.export(trial)
        except OSError as error:
            LOG.warning("the journal of trial %d cannot be written (%s): make room there", trial.number, error.strerror)

    def on_progress(self) -> None:
        if self.tracker is not None:
            self.tracker.update()
        self._report_ended()
        if self.files is not None:
            self.files.refresh_table(self.search)
        if self._progress is not None and (self.search.running or self.search.ended):
            self._progress.show(self._count())

    def on_search_end(self) -> None:
        self._report_ended()
        if self._progress is not None:
            self._progress.show(self._count())
            self._progress.close()
            size = self.search.searcher.space.size
            if size is not None and len(self.search.ended) >= size:
                self._progress.print(f"the space is exhausted: it has {pluralize(size, 'point')}")
            for remark in _describe_range_ends(self.search):
                self._progress.print(remark)
        search = self.search
        has_begun_none = self._restored and len(search.trials) == len(self._restored)
        is_out_of_time = search.closing is not None and not search.halts
        if has_begun_none and is_out_of_time and len(search.ended) < search.searcher.trials:
            LOG.warning(
                "no trial has begun, since --timeout is used up: it counts earlier jobs too, and the search has "
                "taken %s: give a longer time, or drop it",
                format_duration(search.clock()),
            )
        if self.files is not None:
            self.files.finish(self.search)

    def close(self, error: BaseException | None) -> None:
        if self._progress is not None:
            self._progress.close()
        if error is None:
            _warn_of_better_trial(self.search)
        if self.tracker is not None:
            self.tracker.close(error, self.files.paths if self.files else ())

    def _count(self) -> TrialCounts:
        search = self.search
        statuses = self._statuses
        best = search.best
        best_result = (best.number, best.figure) if best and best.figure is not None else None
        return TrialCounts(
            len(search.ended), len(search.running), statuses[Status.PRUNED], statuses[Status.FAILED], best_result
        )


def _warn_of_better_trial(search: Search) -> None:
    """Name the best trial that was cut short, if it is better than the winner, or is the winner."""
    objective = search.figure
    winner = search.best
    cut_short = [trial for trial in search.trials.values() if trial.status is not Status.DONE]
    if winner is None or winner.figure is None or not cut_short:
        return
    trial = rank_trials(cut_short, objective)[0]
    if trial is winner:
        comparison = "and wins since no trial is complete"
    elif trial.status is not Status.FAILED and trial.values and objective.better(trial.values[0], winner.figure):
        comparison = f"better than the {winner.figure:.4g} of the winner, trial {winner.number}"
    else:
        return
    if trial.reason == TIMED_OUT:
        advice = "raise --trial-timeout"
    elif objective.rank_by == LAST and any(objective.better(value, winner.figure) for value in winner.figures):
        advice = "the winner had better epochs too: train fewer, or give --rank-by best"
    else:
        advice = "train it to its end to compare"
    result = describe_result(trial, objective.names)
    epochs = pluralize(trial.epochs, "epoch")
    LOG.warning("trial %d was cut short after %s with %s, %s: %s", trial.number, epochs, result, comparison, advice)


def _describe_range_ends(search: Search) -> Iterator[str]:
    """Yield a line for each range at whose end the best trial lies, since a better value may lie beyond.

    Nothing is said if the search has met its target, or has several objectives, whose front usually spans a range.
    """
    best = search.best
    if best is None or best.status is not Status.DONE or search.halts or search.figure.others:
        return
    trials = search.trials.values()
    winners = [trial for trial in trials if trial.status is Status.DONE and trial.figure == best.figure]
    for name, value in best.parameters.items():
        dimension = search.searcher.space.by_name[name]
        if not isinstance(dimension, NumericRange) or name == "seed":  # the order of seeds means nothing
            continue
        tried = {trial.parameters[name] for trial in trials if name in trial.parameters}
        end = _find_open_end(dimension, value)
        if end is None or len(tried) <= FEW_VALUES:
            continue
        # If another value is just as good, the end is not what makes the trial win.
        if all(_find_open_end(dimension, trial.parameters.get(name, value)) == end for trial in winners):
            yield (
                f"the best {name}, {format_value(value)}, lies at the {end} end of its range, "
                f"{format_value(dimension.low)} to {format_value(dimension.high)}: "
                "a new search with a wider range may find a better one"
            )


def _find_open_end(dimension: NumericRange, value: float) -> str | None:
    """The end at which the value lies, "lower" or "upper"; None if it is inside, or at a natural limit.

    Natural limits are 0, a count of 1, and the 1 that ends the linear range of a fraction.
    """
    position = position_of(value, dimension.low, dimension.high, dimension.log)
    if position <= MARGIN:
        is_natural = dimension.low == 0 or (dimension.low == 1 and isinstance(dimension, Integer))
        return None if is_natural else "lower"
    if position >= 1 - MARGIN:
        is_natural = dimension.high == 0 or (dimension.high == 1 and dimension.low >= 0 and not dimension.log)
        return None if is_natural else "upper"
    return None


class SearchTracker:
    """Records a search in the trackers of `--track`, on rank 0: a run for the search itself, and a run for each trial.

    A trial's curves are its metrics by epoch. The search's curve is the best value so far.
    """

    def __init__(self, client: TrackerClient, search: Search, name: str, settings: Mapping[str, Any]) -> None:
        self._client = client
        self._search = search
        self._reported: dict[int, Trial] = {}
        self._ended = 0
        shown = {key: value for key, value in settings.items() if key not in _FINGERPRINTS}
        shown["space"] = {
            dimension["name"]: ", ".join(f"{key}={value}" for key, value in dimension.items() if key != "name")
            for dimension in settings["space"]
        }
        client.open(MAIN, name, "search", "trials", shown | {"trials": search.searcher.trials})

    def update(self) -> None:
        """Record what has changed since the last call; the first call records all trials of a resumed search."""
        search = self._search
        for number, trial in search.trials.items():
            if trial is not self._reported.get(number):
                self._report(trial, self._reported.get(number))
                self._reported[number] = trial
        if len(search.ended) > self._ended and (front := search.front):
            self._ended = len(search.ended)
            columns = zip(search.figure.all, zip(*(trial.values for trial in front), strict=True), strict=True)
            best = {f"best_{one.name}": min(values, key=one.cost) for one, values in columns}
            self._client.log(MAIN, self._ended, best)

    def _report(self, trial: Trial, before: Trial | None) -> None:
        key = str(trial.number)
        if before is None or before.status is not Status.RUNNING:
            self._client.open(key, f"trial {trial.number}", "trial", "epoch", trial.parameters)
        known = before.epochs if before else 0
        for epoch, values in enumerate(trial.values_by_epoch[known:], known + 1):
            metrics = self._search.last_metrics.get(trial.number, {}) if epoch == trial.epochs else {}
            if not self._search.figure.lacks_validation(metrics):
                metrics = {**metrics, **self._search.figure.name_values(values)}
            self._client.log(key, epoch, metrics)
        if trial.status is Status.RUNNING:
            return
        if (value := trial.figure) is not None:  # log it with the metrics that have no curve
            name = self._search.figure.name
            self._client.log(key, trial.epochs, {**trial.metrics, name: value, "value": value})
            if name == "value" and trial.figures and trial.figures[-1] != value:  # the curve has taken that step
                self._client.log(key, trial.epochs + 1, {name: value})
        notes = {"reason": trial.reason, "spread": trial.spread, "metrics": trial.metrics}
        self._client.end(key, str(trial.status), notes)

    def close(self, error: BaseException | None, files: Iterable[Path]) -> None:
        """End the runs of the search and of its unfinished trials; `error` is what has ended it, if anything."""
        self.update()
        search = self._search
        state = describe_ending(error)["state"] if error else "done"
        for trial in search.trials.values():
            if trial.status is Status.RUNNING:
                self._client.end(str(trial.number), "preempted" if state == "preempted" else "killed", {})
        notes: dict[str, Any] = {"reason": redact_message(describe_error(error)) if error else search.closing}
        if search.best is not None:
            notes |= {"best_trial": search.best.number, "best": search.best.parameters}
        if search.figure.others:
            notes["best_trials"] = [trial.number for trial in search.front]
        self._client.end(MAIN, state, notes, files)
        self._client.close()
