"""Which trial is trained to its end when a search has nothing else to do, so that the winner is a complete trial."""

from __future__ import annotations

import math
from collections.abc import Collection

from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.results import cost_of
from nnlo.optimize.trial import TIMED_OUT, Status, Trial

#: When so many finalists have failed or were cut short again, no further one is tried.
MAX_LOST_FINALISTS = 3


def choose_finalist(trials: Collection[Trial], tried: Collection[int], objective: FigureOfMerit) -> Trial | None:
    """The trial to train to its end next, without pruning; None if the search may end.

    While no trial is complete, this is the best of the trials that got furthest. After that, a paused or interrupted
    trial qualifies only if it is ahead of all others at its last epoch.

    Args:
        trials: All trials of the search, none of which a block is working on.
        tried: The numbers of earlier finalists.
        objective: The metric.
    """
    lost = {
        trial.number for trial in trials if trial.number in tried and trial.status in (Status.FAILED, Status.PRUNED)
    }
    if len(lost) >= MAX_LOST_FINALISTS:
        return None
    viable = [trial for trial in trials if trial.number not in lost and _is_viable(trial, objective)]
    candidates = viable
    if any(trial.status is Status.DONE for trial in viable):
        waiting = [trial for trial in viable if trial.status in (Status.RESTING, Status.RUNNING) and trial.epochs]
        leaders = {epoch: _find_leader(viable, epoch, objective) for epoch in {trial.epochs for trial in waiting}}
        candidates = [trial for trial in waiting if leaders[trial.epochs] is trial]
    return min(candidates, key=lambda trial: (-trial.epochs, cost_of(trial, objective), trial.number), default=None)


def _is_viable(trial: Trial, objective: FigureOfMerit) -> bool:
    """Whether a trial is complete or could become so: it has not failed, diverged or used up its time."""
    if trial.status is Status.RUNNING and not trial.epochs:
        return True
    return trial.reason != TIMED_OUT and not math.isnan(cost_of(trial, objective))


def _find_leader(trials: Collection[Trial], epoch: int, objective: FigureOfMerit) -> Trial:
    """The trial that would be the best if all had ended after `epoch`; of equal trials, the one that got furthest."""

    def key(trial: Trial) -> tuple[float, int, int]:
        cost = objective.cost(objective.ranked_value(trial.figures[:epoch]))
        return math.inf if math.isnan(cost) else cost, -trial.epochs, trial.number

    return min((trial for trial in trials if trial.epochs >= epoch), key=key)
