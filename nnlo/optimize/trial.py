"""A trial: one set of hyperparameters, trained and scored, as it is recorded in `trials.jsonl`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

#: Hyperparameters by name; their values are plain numbers, strings and booleans, as in JSON.
Parameters = Mapping[str, Any]


class Status(StrEnum):
    """The state of a trial; one that rests at a rung of its pruner may go on later."""

    RUNNING = "running"
    DONE = "done"
    PRUNED = "pruned"
    FAILED = "failed"
    RESTING = "resting"


@dataclass(frozen=True)
class Trial:
    """The state of a trial.

    number: its position in the order in which points were chosen, from 0. after: how many trials' results were known
    then. block: the last one that trained it. figure: the figure of merit, as measured (not a cost); None if the trial
    failed. spread: the standard deviation of the figure over the folds. figures: the figure after each epoch. folds:
    the figure of each fold. began: when it began, in seconds from the start of the search. at: when it got its present
    status, likewise. seconds: how long blocks have worked on it. reason: why it failed, was pruned, or does not run at
    present. deaths: how often its ranks or the whole job died while it trained; at most 1 if it has finished an epoch
    since.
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

    @property
    def epochs(self) -> int:
        """The number of epochs trained."""
        return len(self.figures)


@dataclass(frozen=True)
class BusyInterval:
    """A period in which a block worked on a trial, in seconds of the search. status: that of the trial afterwards."""

    block: int
    trial: int
    began: float
    ended: float
    status: Status
