"""Records a search in the trackers of `--track`: a run for the search itself, and one for each trial."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from nnlo.errors import describe_error
from nnlo.optimize.search import Search
from nnlo.optimize.trial import Status, Trial
from nnlo.reporting.tracking.client import TrackerClient
from nnlo.reporting.tracking.sender import MAIN
from nnlo.runtime.status import describe_ending
from nnlo.text.redaction import redact_message

#: Settings that serve only to notice changes when a search is resumed.
_FINGERPRINTS = ("provenance", "--train-data", "--val-data")


class SearchTracker:
    """Follows `search` on its rank 0. A trial's curves are its metrics by epoch; the search's is the best so far."""

    def __init__(self, client: TrackerClient, search: Search, name: str, settings: Mapping[str, Any]) -> None:
        self._client = client
        self._search = search
        self._reported: dict[int, Trial] = {}
        self._ended = 0
        shown = {key: value for key, value in settings.items() if key not in _FINGERPRINTS}
        shown["space"] = {one["name"]: _describe_dimension(one) for one in settings["space"]}
        client.open(MAIN, name, "search", "trials", shown | {"trials": search.searcher.trials})

    def update(self) -> None:
        """Record what has changed since the last call; the first one has all trials of a resumed search."""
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
        if trial.figure is not None:
            self._log_result(key, trial, trial.figure)
        notes = {"reason": trial.reason, "spread": trial.spread, "metrics": trial.metrics}
        self._client.end(key, str(trial.status), notes)

    def _log_result(self, key: str, trial: Trial, value: float) -> None:
        """Log the value that counts, and the metrics that have no curve."""
        name = self._search.figure.name
        self._client.log(key, trial.epochs, {**trial.metrics, name: value, "value": value})
        if name == "value" and trial.figures and trial.figures[-1] != value:  # the curve has taken that step
            self._client.log(key, trial.epochs + 1, {name: value})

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


def _describe_dimension(dimension: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value}" for key, value in dimension.items() if key != "name")
