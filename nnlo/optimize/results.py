"""The results table of a search: one row per trial, the best one first."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.trial import Status, Trial
from nnlo.storage.io.atomic import atomic_write
from nnlo.storage.io.csv_rows import csv_row

NAME = "results.csv"
COLUMNS = ("trial", "status", "figure", "spread", "epochs", "seconds")


def cost_of(trial: Trial, objective: FigureOfMerit) -> float:
    """The trial's metric value as a cost, where less is better; NaN if it failed or the value is not finite."""
    if trial.status is Status.FAILED or trial.figure is None:
        return math.nan
    return objective.cost(trial.figure)


def rank_trials(trials: Iterable[Trial], objective: FigureOfMerit) -> list[Trial]:
    """Sort the trials from best to worst: first the completed ones by their metric, then the others likewise.

    Trials without a finite value follow, and failed ones come last. Ties are ordered by number.
    """

    def key(trial: Trial) -> tuple[bool, bool, bool, float, int]:
        cost = cost_of(trial, objective)
        is_unknown = math.isnan(cost)
        is_incomplete = trial.status is not Status.DONE
        return trial.status is Status.FAILED, is_unknown, is_incomplete, 0.0 if is_unknown else cost, trial.number

    return sorted(trials, key=key)


def write_results(folder: Path, trials: Iterable[Trial], names: Sequence[str], objective: FigureOfMerit) -> Path:
    """Write results.csv: COLUMNS, the parameters `names` and the metrics; unknown or unused values are empty.

    Parameters are written as by Python's str: 1, 1.0, True, None. Returns the path. Raises DataError if the file cannot
    be written.
    """
    path = folder / NAME
    ranked = rank_trials(trials, objective)
    metrics = list_metrics(ranked)
    with atomic_write(path) as scratch, open(scratch, "w", encoding="utf-8", newline="") as file:
        file.write(csv_row(name_columns(COLUMNS, names, metrics)))
        file.writelines(csv_row(_table_row(trial, names, metrics)) for trial in ranked)
    return path


def list_metrics(trials: Iterable[Trial]) -> list[str]:
    """The names of all metrics that any of the trials has."""
    return list(dict.fromkeys(name for trial in trials for name in trial.metrics))


def name_columns(fixed: Collection[str], parameters: Iterable[str], metrics: Iterable[str]) -> list[str]:
    """The columns of a table of trials. A parameter or a metric with the name of an earlier column gets a prefix."""
    columns = [*fixed, *(f"parameter_{name}" if name in fixed else name for name in parameters)]
    return [*columns, *(f"metric_{name}" if name in columns else name for name in metrics)]


def _table_row(trial: Trial, names: Sequence[str], metrics: Sequence[str]) -> list[Any]:
    fixed = (trial.number, trial.status, trial.figure, trial.spread, trial.epochs, trial.seconds)
    values = (trial.parameters.get(name, "") for name in names)
    parameters = (value if isinstance(value, (int, float)) else str(value) for value in values)
    return [*fixed, *parameters, *map(trial.metrics.get, metrics)]
