"""The median stopping rule: a trial stops if its best cost is worse than the median of the others' mean costs.

Golovin et al. 2017, "Google Vizier", section 3.2.2. Cost vectors have no median: with several objectives, a trial stops
if more than half of the means are on better fronts than its best costs.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, median

from nnlo.errors import OptionsError
from nnlo.optimize.pruners.base import Curves, Pruner, RankedTrial, count_ahead
from nnlo.options import Options, option


@dataclass(frozen=True, kw_only=True)
class MedianOptions(Options):
    """Median stopping."""

    grace: int = option(1, help="epochs before a trial can be stopped", at_least=1)
    min_trials: int = option(3, help="the fewest other trials to compare a trial with", at_least=1)


class MedianPruner(Pruner[MedianOptions]):
    """Compares a trial after each epoch but the last with all others that got that far, over the same epochs."""

    Settings = MedianOptions

    def __init__(self, epochs: int, trials: int, settings: MedianOptions) -> None:
        super().__init__(epochs, trials, settings)
        if settings.grace >= epochs:
            raise OptionsError(f"a trial of {epochs} epochs never stops early: lower the grace, or give more --epochs")

    def stops(self, number: int, curves: Curves) -> str | None:
        epoch = len(curves[number])
        if not self.settings.grace <= epoch < self.epochs:
            return None
        others = len(curves.ranking(_mean_cost, epoch)) - 1
        if others >= self.settings.min_trials and _is_behind_median(number, epoch, curves):
            why = f"its best is worse than the median of the means of {others} others"
            return self.describe_stop(curves[number], why)
        return None


def _is_behind_median(number: int, epoch: int, curves: Curves) -> bool:
    best = curves.scores(number, epoch, _best_cost)
    ranking = curves.ranking(_mean_cost, epoch)
    others = len(ranking) - 1
    if curves.others:
        means = [curves.scores(entry.number, epoch, _mean_cost) for entry in ranking if entry.number != number]
        return count_ahead(best, means) > others / 2
    own_index = bisect_left(ranking, RankedTrial.of(number, _mean_cost(curves[number])))
    middle = range((others - 1) // 2, others // 2 + 1)  # one or two indices into the ranking without this trial
    return best[0] > median(ranking[index + (index >= own_index)].score for index in middle)


def _best_cost(costs: Sequence[float]) -> float:
    """The lowest cost; inf if all are NaN."""
    return min((cost for cost in costs if not math.isnan(cost)), default=math.inf)


def _mean_cost(costs: Sequence[float]) -> float:
    """The mean cost; inf if one is NaN."""
    average = fmean(costs)
    return math.inf if math.isnan(average) else average
