"""A trial: one set of hyperparameters, trained and scored, as it is recorded in `trials.jsonl`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any

#: Hyperparameters by name; their values are plain numbers, strings and booleans, as in JSON.
Parameters = Mapping[str, Any]
#: Losses, metrics and other numbers that a trial has measured, by name.
Metrics = Mapping[str, float]
#: Why a trial is stopped that has used up its time.
TIMED_OUT = "--trial-timeout has ended it"


class Status(StrEnum):
    """The state of a trial. RESTING means paused at a rung of the pruner, from where it may be promoted later."""

    RUNNING = "running"
    DONE = "done"
    PRUNED = "pruned"
    FAILED = "failed"
    RESTING = "resting"


@dataclass(frozen=True)
class Trial:
    """The state of a trial. Times are in seconds since the start of the search.

    Attributes:
        number: Its position in the order in which points were chosen, from 0.
        after: How many trials' results were known when its point was chosen.
        block: The last block that trained it.
        figure: The metric value that it counts with, as measured (not a cost); None if the trial failed.
        spread: The standard deviation of that value over the folds.
        figures: The metric value after each epoch.
        folds: The value that counts of each fold.
        began: When it began.
        at: When it got its present status.
        seconds: How long blocks have worked on it.
        reason: Why it failed, was pruned, or is not running at present.
        deaths: How often its ranks or the whole job died while it trained; at most 1 once it finishes another epoch.
        metrics: All numbers that were measured together with `figure`.
        other_values: The values of the objectives after the first, measured together with `figure`.
        other_figures: For each of these objectives, its value after each epoch.
    """

    number: int
    parameters: Parameters
    status: Status
    after: int = 0
    block: int = 0
    figure: float | None = None
    spread: float | None = None
    figures: tuple[float, ...] = ()
    folds: tuple[float, ...] = ()
    began: float = 0.0
    at: float = 0.0
    seconds: float = 0.0
    reason: str | None = None
    deaths: int = 0
    metrics: Metrics = field(default_factory=dict)
    other_values: tuple[float, ...] = ()
    other_figures: tuple[tuple[float, ...], ...] = ()

    @property
    def values(self) -> tuple[float, ...]:
        """The values of all objectives, as measured, beginning with `figure`; empty if that is None."""
        return () if self.figure is None else (self.figure, *self.other_values)

    @property
    def values_by_epoch(self) -> list[tuple[float, ...]]:
        """The values of all objectives after each epoch."""
        return list(zip(self.figures, *self.other_figures, strict=True))

    @property
    def epochs(self) -> int:
        """The number of epochs trained."""
        return len(self.figures)

    def with_values(self, values: Sequence[float]) -> Trial:
        """This trial with other `values`, which may be empty."""
        return replace(self, figure=values[0] if values else None, other_values=tuple(values[1:]))

    def with_epochs(self, values_by_epoch: Sequence[Sequence[float]]) -> Trial:
        """This trial with other `values_by_epoch`."""
        curves = tuple(zip(*values_by_epoch, strict=True))
        return replace(self, figures=curves[0] if curves else (), other_figures=curves[1:])


@dataclass(frozen=True)
class BusyInterval:
    """A period in which a block worked on a trial, in seconds of the search, and the trial's status afterwards."""

    block: int
    trial: int
    began: float
    ended: float
    status: Status
