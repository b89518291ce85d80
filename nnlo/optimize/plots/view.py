"""What the plots of a search are drawn from."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plots.axes import MetricScale
from nnlo.optimize.results import find_front, has_result, rank_trials
from nnlo.optimize.space import Dimension
from nnlo.optimize.space_file import parse_dimension
from nnlo.optimize.trial import BusyInterval, Status, Trial
from nnlo.reporting.plots.series import time_unit
from nnlo.text.formatting import format_duration, format_metric_short, pluralize


@dataclass(frozen=True)
class View:
    """The data of a search that its plots show.

    Attributes:
        trials: The trials in their latest state.
        stretches: When each block worked on which trial, as far as that is known.
        space: The description of each dimension by name, as in a `--search-space` file.
        name: The name of the search, for titles.
        training_ranks: How many ranks have trained, and how many the job had; None if that is not known.
    """

    trials: Sequence[Trial]
    stretches: Sequence[BusyInterval]
    space: Mapping[str, Mapping[str, Any]]
    merit: FigureOfMerit
    name: str
    training_ranks: tuple[int, int] | None = None

    @cached_property
    def dimensions(self) -> list[Dimension]:
        return [parse_dimension(name, description) for name, description in self.space.items()]

    @cached_property
    def tried(self) -> list[Trial]:
        """The trials that are not running."""
        return [trial for trial in self.trials if trial.status is not Status.RUNNING]

    @cached_property
    def scored(self) -> dict[int, float]:
        """The metric values by number, of the trials that did not fail and have a finite value, the best first."""
        finite = [trial for trial in rank_trials(self.tried, self.merit) if has_result(trial, self.merit)]
        return {trial.number: trial.figure for trial in finite if trial.figure is not None}

    @cached_property
    def completed(self) -> dict[int, float]:
        """The part of `scored` that was trained to its end, which has the best trial; all of `scored` if none was."""
        done = {trial.number for trial in self.tried if trial.status is Status.DONE}
        return {number: value for number, value in self.scored.items() if number in done} or self.scored

    @cached_property
    def front(self) -> list[Trial]:
        """The Pareto front, by the first objective."""
        return find_front(self.tried, self.merit)

    @cached_property
    def scale(self) -> MetricScale:
        """The scale of the metric's axis."""
        return MetricScale.of(list(self.scored.values()), self.merit)

    @cached_property
    def end_times(self) -> dict[int, float]:
        """{number: seconds from the start of the search until the trial had its result}."""
        in_order = sorted(self.stretches, key=lambda interval: interval.ended)
        last = {interval.trial: interval.ended for interval in in_order}
        return {trial.number: last.get(trial.number, trial.began + trial.seconds) for trial in self.tried}

    @cached_property
    def seconds(self) -> float:
        """How long the search has taken so far."""
        return max([*self.end_times.values(), *(interval.ended for interval in self.stretches)], default=0.0)

    @property
    def time_axis(self) -> tuple[float, str]:
        """The unit of time for the plots, in seconds, and the title of a time axis."""
        unit, name = time_unit(self.seconds)
        return unit, f"{name} of the search"

    @property
    def best_label(self) -> str:
        """The best result, in words."""
        number, value = next(iter(self.scored.items()), (None, math.nan))
        if number is None:
            return "no trial has a finite value"
        return f"best {format_metric_short(value)} (trial {number})"

    def summary(self) -> str:
        """One line with the number of trials by status, the best result and the duration."""
        counts = {status: sum(trial.status is status for trial in self.trials) for status in Status}
        by_status = ", ".join(f"{count} {status}" for status, count in counts.items() if count)
        parts = [f"{pluralize(len(self.trials), 'trial')}: {by_status}", f"{self.merit.name}: {self.best_label}"]
        return "   ·   ".join([*parts, format_duration(self.seconds)])
