"""The data of a search that its plots show."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plots.axes import Scale
from nnlo.optimize.results import cost_of, ranked
from nnlo.optimize.space import Dimension
from nnlo.optimize.space_file import dimension_of
from nnlo.optimize.trial import BusyInterval, Status, Trial
from nnlo.training.formatting import figure, plural, seconds
from nnlo.training.plots.series import time_unit


@dataclass(frozen=True)
class View:
    """The trials of a search in their latest state, and when blocks worked on them, as far as that is known.

    space: {name: {"type": ..., "low": ..., "high": ..., "log": ...}} or {name: {"type": ..., "choices": [...]}}. name:
    that of the search, for titles.
    """

    trials: Sequence[Trial]
    stretches: Sequence[BusyInterval]
    space: Mapping[str, Mapping[str, Any]]
    merit: FigureOfMerit
    name: str

    @cached_property
    def dimensions(self) -> list[Dimension]:
        return [dimension_of(name, given) for name, given in self.space.items()]

    @cached_property
    def tried(self) -> list[Trial]:
        """The trials that are not running."""
        return [trial for trial in self.trials if trial.status is not Status.RUNNING]

    @cached_property
    def scored(self) -> dict[int, float]:
        """{number: figure} of the trials that did not fail and have a finite figure, the best one first."""
        known = [trial for trial in ranked(self.tried, self.merit) if not math.isnan(cost_of(trial, self.merit))]
        return {trial.number: trial.figure for trial in known if trial.figure is not None}

    @cached_property
    def whole(self) -> dict[int, float]:
        """The part of `scored` that was trained to its end, which has the best trial; all of `scored` if none was."""
        done = {trial.number for trial in self.tried if trial.status is Status.DONE}
        return {number: figure for number, figure in self.scored.items() if number in done} or self.scored

    @cached_property
    def scale(self) -> Scale:
        """The scale of the figures."""
        return Scale.of(list(self.scored.values()), self.merit)

    @cached_property
    def ends(self) -> dict[int, float]:
        """{number: seconds from the start of the search until the trial had its figure}."""
        known = {trial.number: trial.began + trial.seconds for trial in self.tried}
        last = {one.trial: one.ended for one in sorted(self.stretches, key=lambda one: one.ended)}
        return {number: last.get(number, end) for number, end in known.items()}

    @property
    def seconds(self) -> float:
        """How long the search has taken so far."""
        return max([*self.ends.values(), *(one.ended for one in self.stretches)], default=0.0)

    @property
    def time(self) -> tuple[float, str]:
        """The unit of time for the plots, in seconds, and the title of a time axis."""
        unit, name = time_unit(self.seconds)
        return unit, f"{name} of the search"

    @property
    def best(self) -> str:
        """The best figure, in words."""
        number, value = next(iter(self.scored.items()), (None, math.nan))
        return "no trial has a finite figure" if number is None else f"best {figure(value)} (trial {number})"

    def summary(self) -> str:
        """One line with the number of trials by status, the best figure and the duration."""
        counts = {status: sum(trial.status is status for trial in self.trials) for status in Status}
        told = ", ".join(f"{count} {status}" for status, count in counts.items() if count)
        parts = [f"{plural(len(self.trials), 'trial')}: {told}", f"{self.merit.name}: {self.best}"]
        return "   ·   ".join([*parts, seconds(self.seconds)])
