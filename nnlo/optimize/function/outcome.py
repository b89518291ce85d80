"""The outcome of a trial, from how its function has ended on each rank of the block."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from nnlo.logs import warn_once
from nnlo.optimize.function.figures import Figures
from nnlo.optimize.objective import BEST, FigureOfMerit
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, TrialOutcome
from nnlo.optimize.trial import TIMED_OUT, Status

#: Values of two ranks that differ by less than this share count as equal.
_TOLERANCE = 1e-4


@dataclass
class RankEnding:
    """How the function has ended on one rank.

    Attributes:
        returned: What it has returned, unless that is None.
        reported: What it has reported.
        attributes: The numbers that it has given to `set_user_attr`.
        signal: The signal that has interrupted it.
        is_timed_out: Whether its time limit has interrupted it.
        pruning: The reason, if it has raised TrialPruned.
        failure: Any other exception of its own, in words.
        abortion: The message, if it has left because another rank has.
        has_met: Whether it has done anything together with the other ranks.
    """

    returned: Figures | None = None
    reported: list[Figures] = field(default_factory=list)
    attributes: dict[str, float] = field(default_factory=dict)
    signal: str | None = None
    is_timed_out: bool = False
    pruning: str | None = None
    failure: str | None = None
    abortion: str | None = None
    has_met: bool = False


def conclude(endings: Sequence[RankEnding], verdict: EpochVerdict, objective: FigureOfMerit) -> TrialOutcome:
    """The outcome of a trial; `verdict` is the dispatcher's last."""
    first = endings[0]
    if verdict.decision is EpochDecision.INTERRUPT:
        return TrialOutcome(Status.RUNNING, reason=verdict.reason)
    if signals := [ending.signal for ending in endings if ending.signal]:
        return TrialOutcome(Status.RUNNING, reason=signals[0])
    if failure := _describe_failures(endings):
        return TrialOutcome(Status.FAILED, reason=failure)
    if verdict.decision is EpochDecision.STOP:
        return TrialOutcome(Status.PRUNED, reason=verdict.reason)
    if any(ending.is_timed_out for ending in endings):
        if first.reported:
            return TrialOutcome(Status.PRUNED, reason=TIMED_OUT)
        return TrialOutcome(Status.FAILED, reason="trial_timeout has ended it before it had a value")
    if prunings := [ending.pruning for ending in endings if ending.pruning]:
        return TrialOutcome(Status.PRUNED, reason=prunings[0])
    if abortions := [ending.abortion for ending in endings if ending.abortion]:
        return TrialOutcome(Status.FAILED, reason="; ".join(dict.fromkeys(abortions)))
    _compare_ranks(endings)
    return _conclude_complete(endings, objective)


def _describe_failures(endings: Sequence[RankEnding]) -> str | None:
    """The exceptions of the ranks, with their numbers unless all have the same."""
    if len({ending.failure for ending in endings}) == 1:
        return endings[0].failure
    return "; ".join(f"rank {rank} of the block: {one.failure}" for rank, one in enumerate(endings) if one.failure)


def _conclude_complete(endings: Sequence[RankEnding], objective: FigureOfMerit) -> TrialOutcome:
    reported = endings[0].reported
    returned = next((ending.returned for ending in endings if ending.returned), None)
    if returned is None and not reported:
        return TrialOutcome(Status.FAILED, reason="the function has no result: return a number, or call trial.report()")
    ranked = objective.ranked_values([figures.values for figures in reported])
    if returned is None or (objective.rank_by == BEST and objective.replaces(ranked, returned.values)):
        return TrialOutcome(Status.DONE)
    return TrialOutcome(Status.DONE, returned.values[0], metrics=returned.metrics)


def _compare_ranks(endings: Sequence[RankEnding]) -> None:
    """Warn if the work or the values of further ranks count for nothing."""
    first = endings[0]
    for other in endings[1:]:
        pairs = list(zip(first.reported, other.reported, strict=True)) if _report_alike(first, other) else []
        if first.returned and other.returned:
            pairs.append((first.returned, other.returned))
        if len(other.reported) > len(first.reported):
            warn_once("only the reports of a block's first rank count, and another rank has made more: report on all")
        elif any(any(map(_differ, own.given, others.given)) for own, others in pairs):
            warn_once(
                "the ranks of a block have different results, and only the first rank's count: combine them with "
                "run.mean() or trial.comm, or report and return on the first rank alone"
            )
    if len(endings) > 1 and not any(ending.has_met for ending in endings):
        warn_once(
            "the ranks of a block have each run the whole trial by themselves: train with nnlo.init() or nnlo.fit(), "
            "or give block_size=1"
        )


def _report_alike(first: RankEnding, other: RankEnding) -> bool:
    return len(first.reported) == len(other.reported)


def _differ(first: float, other: float) -> bool:
    return not (math.isclose(first, other, rel_tol=_TOLERANCE) or (math.isnan(first) and math.isnan(other)))
