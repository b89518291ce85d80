"""The results table of a search: one row per trial, the best one first."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

from nnlo.optimize.objective import FigureOfMerit, Values
from nnlo.optimize.pareto import pareto_front
from nnlo.optimize.trial import Status, Trial
from nnlo.storage.io.atomic import atomic_write
from nnlo.storage.io.csv_rows import csv_row

NAME = "results.csv"
COLUMNS = ("trial", "status", "figure", "spread", "epochs", "seconds")


def costs_of(trial: Trial, objective: FigureOfMerit) -> Values:
    """The trial's values as costs, where less is better; all NaN if it failed or a value is not finite."""
    return objective.costs(() if trial.status is Status.FAILED else trial.values)


def has_result(trial: Trial, objective: FigureOfMerit) -> bool:
    """Whether the trial has not failed, and has a finite value in every objective."""
    return not math.isnan(costs_of(trial, objective)[0])


def rank_trials(trials: Iterable[Trial], objective: FigureOfMerit) -> list[Trial]:
    """Sort the trials from best to worst: first the completed ones by their metric, then the others likewise.

    Trials without a finite value follow, and failed ones come last. Ties go by the other objectives, then by number.
    """

    def key(trial: Trial) -> tuple[bool, bool, bool, Values, int]:
        costs = costs_of(trial, objective)
        is_unknown = math.isnan(costs[0])
        is_incomplete = trial.status is not Status.DONE
        return trial.status is Status.FAILED, is_unknown, is_incomplete, () if is_unknown else costs, trial.number

    return sorted(trials, key=key)


def find_front(trials: Iterable[Trial], objective: FigureOfMerit) -> list[Trial]:
    """The Pareto front of the completed trials, or of all if none is complete, in the order of `rank_trials`.

    With one objective, that is only the first of the best trials.
    """
    scored = [trial for trial in rank_trials(trials, objective) if has_result(trial, objective)]
    if not objective.others:
        return scored[:1]
    rivals = [trial for trial in scored if trial.status is Status.DONE] or scored
    return [rivals[index] for index in pareto_front([costs_of(trial, objective) for trial in rivals])]


def write_results(folder: Path, trials: Iterable[Trial], names: Sequence[str], objective: FigureOfMerit) -> Path:
    """Write results.csv: COLUMNS, the objectives, the parameters `names` and the metrics; unknown values are empty.

    Parameters are written as by Python's str: 1, 1.0, True, None. Returns the path. Raises DataError if the file cannot
    be written.
    """
    path = folder / NAME
    ranked = rank_trials(trials, objective)
    front = {trial.number for trial in find_front(ranked, objective)}
    fixed = dict.fromkeys([*COLUMNS, *objective_cells((), objective, is_on_front=False)])
    metrics = list_metrics(ranked, objective)
    with atomic_write(path) as scratch, open(scratch, "w", encoding="utf-8", newline="") as file:
        file.write(csv_row(name_columns(fixed, names, metrics)))
        for trial in ranked:
            own = (trial.number, trial.status, trial.figure, trial.spread, trial.epochs, trial.seconds)
            cells = dict(zip(COLUMNS, own, strict=True))
            cells |= objective_cells(trial.values, objective, trial.number in front)
            values = (trial.parameters.get(name, "") for name in names)
            parameters = (value if isinstance(value, (int, float)) else str(value) for value in values)
            file.write(csv_row([*cells.values(), *parameters, *map(trial.metrics.get, metrics)]))
    return path


def objective_cells(values: Values, objective: FigureOfMerit, is_on_front: bool) -> dict[str, Any]:
    """What several objectives add to a trial's row, by column. They replace fixed columns, such as seconds."""
    if not objective.others:
        return {}
    return {"pareto": is_on_front, **dict.fromkeys(objective.names), **objective.name_values(values)}


def list_metrics(trials: Iterable[Trial], objective: FigureOfMerit) -> list[str]:
    """The names of all metrics that any of the trials has, except for those in `objective_cells`."""
    shown = objective.names if objective.others else []
    return list(dict.fromkeys(name for trial in trials for name in trial.metrics if name not in shown))


def name_columns(fixed: Collection[str], parameters: Iterable[str], metrics: Iterable[str]) -> list[str]:
    """The columns of a table of trials. A parameter or a metric with the name of an earlier column gets a prefix."""
    columns = [*fixed, *(f"parameter_{name}" if name in fixed else name for name in parameters)]
    return [*columns, *(f"metric_{name}" if name in columns else name for name in metrics)]
