"""The results table of a search: one row per trial, the best one first."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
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
    """Write results.csv: COLUMNS, and a column for each of the parameters `names`; unknown or unused ones are empty.

    Parameters are written as by Python's str: 1, 1.0, True, None. Returns the path. Raises DataError if the file cannot
    be written.
    """
    path = folder / NAME
    with atomic_write(path) as scratch, open(scratch, "w", encoding="utf-8", newline="") as file:
        file.write(csv_row([*COLUMNS, *map(_column_name, names)]))
        file.writelines(csv_row(_table_row(trial, names)) for trial in rank_trials(trials, objective))
    return path


def _column_name(name: str) -> str:
    """The column of a parameter, with a prefix if its name is one of COLUMNS."""
    return f"parameter_{name}" if name in COLUMNS else name


def _table_row(trial: Trial, names: Sequence[str]) -> list[Any]:
    fixed = (trial.number, trial.status, trial.figure, trial.spread, trial.epochs, trial.seconds)
    values = (trial.parameters.get(name, "") for name in names)
    return [*fixed, *(value if isinstance(value, (int, float)) else str(value) for value in values)]
