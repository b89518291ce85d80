"""The results table of a search: one row per trial, the best one first."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.trial import Status, Trial
from nnlo.training.io.atomic import replacing
from nnlo.training.io.csv_rows import csv_row

NAME = "results.csv"
COLUMNS = ("trial", "status", "figure", "spread", "epochs", "seconds")


def cost_of(trial: Trial, merit: FigureOfMerit) -> float:
    """The trial's figure of merit as a cost, where less is better; NaN if it failed or the figure is not finite."""
    if trial.status is Status.FAILED or trial.figure is None:
        return math.nan
    return merit.cost(trial.figure)


def ranked(trials: Iterable[Trial], merit: FigureOfMerit) -> list[Trial]:
    """The trials from best to worst: first those that were trained to their ends, by figure, then the others likewise.

    Trials without a finite figure follow, and failed ones come last. Ties are ordered by number.
    """

    def key(trial: Trial) -> tuple[bool, bool, bool, float, int]:
        cost = cost_of(trial, merit)
        unknown = math.isnan(cost)
        cut = trial.status is not Status.DONE
        return trial.status is Status.FAILED, unknown, cut, 0.0 if unknown else cost, trial.number

    return sorted(trials, key=key)


def write_results(folder: Path, trials: Iterable[Trial], names: Sequence[str], merit: FigureOfMerit) -> Path:
    """Write results.csv: COLUMNS, and a column for each of the parameters `names`; unknown values are empty.

    Parameters are written as by Python's str: 1, 1.0, True, None. Returns the path. Raises DataError if the file cannot
    be written.
    """
    path = folder / NAME
    with replacing(path) as scratch, open(scratch, "w", encoding="utf-8", newline="") as file:
        file.write(csv_row([*COLUMNS, *map(column, names)]))
        file.writelines(csv_row(row(trial, names)) for trial in ranked(trials, merit))
    return path


def column(name: str) -> str:
    """The column of a parameter, with a prefix if its name is one of COLUMNS."""
    return f"parameter_{name}" if name in COLUMNS else name


def row(trial: Trial, names: Sequence[str]) -> list[Any]:
    own = (trial.number, trial.status, trial.figure, trial.spread, trial.epochs, trial.seconds)
    values = (trial.parameters[name] for name in names)
    return [*own, *(value if isinstance(value, (int, float)) else str(value) for value in values)]
