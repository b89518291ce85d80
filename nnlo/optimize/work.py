"""What the coordinator of a search and its blocks tell each other: work, verdicts after each epoch, and outcomes."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from nnlo.optimize.trial import Parameters, Status


@dataclass(frozen=True)
class Work:
    """What a block is to do: train trial `number` until the end of epoch `until`.

    known: the number of epochs whose figures were reported before, if the trial is resumed.
    """

    number: int
    parameters: Parameters
    until: int
    known: int = 0


class EpochDecision(StrEnum):
    """What the coordinator tells a block about the trial that it trains, usually after an epoch."""

    ON = "on"  # train on, until the end of epoch `until`
    REST = "rest"  # pause the training at this rung
    STOP = "stop"  # end the training for good
    LEAVE = "leave"  # the job ends: interrupt the training so that it can be resumed


@dataclass(frozen=True)
class Verdict:
    say: EpochDecision
    until: int = 0
    reason: str | None = None


@dataclass(frozen=True)
class Outcome:
    """How a block's work on a trial ended, as its master reports it.

    status: RUNNING if the training was interrupted; `reason` is then what ended the job, or None if ranks died. figure:
    None if the trial failed, or if its figure was reported before. figures: those after each epoch, unless reported
    before.
    """

    status: Status
    figure: float | None = None
    spread: float | None = None
    folds: tuple[float, ...] = ()
    figures: tuple[float, ...] = ()
    reason: str | None = None
