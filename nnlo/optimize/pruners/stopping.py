"""Successive halving for trials that cannot be paused: at each rung, a trial goes on at once or stops for good.

Akiba et al. 2019 (arXiv 1907.10902), Algorithm 1.

With several objectives, a trial stops if at least n / `reduction` of the n trials that have reached its rung (rounded
down, but at least one) are on better fronts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from nnlo.errors import OptionsError
from nnlo.optimize.pruners.asha import AshaOptions, AshaPruner
from nnlo.optimize.pruners.base import UNKNOWN_EPOCHS, Curves, Pruner, count_ahead
from nnlo.optimize.pruners.hyperband import HyperbandOptions, HyperbandPruner

_BEHIND = "it is not among the best of its rung"


class StoppingAshaPruner(Pruner[AshaOptions]):
    """Has the rungs of `AshaPruner`, and compares a trial with all trials that have reached its rung so far."""

    Settings = AshaOptions

    def __init__(self, epochs: int, trials: int, settings: AshaOptions) -> None:
        super().__init__(epochs, trials, settings)
        self._rungs = AshaPruner(epochs, trials, settings).rungs

    def stops(self, number: int, curves: Curves) -> str | None:
        is_at_rung = len(curves[number]) in self._rungs[:-1]
        if is_at_rung and _is_behind(number, curves.keys(), curves, self.settings.reduction):
            return self.describe_stop(curves[number], _BEHIND)
        return None


class StoppingHyperbandPruner(Pruner[HyperbandOptions]):
    """Has the brackets of `HyperbandPruner`, and compares a trial with the trials that have the same rungs."""

    Settings = HyperbandOptions

    def __init__(self, epochs: int, trials: int, settings: HyperbandOptions) -> None:
        super().__init__(epochs, trials, settings)
        if epochs == UNKNOWN_EPOCHS:
            raise OptionsError("its brackets depend on how often a complete trial reports: give that number as epochs=")
        self._hyperband = HyperbandPruner(epochs, trials, settings)

    def stops(self, number: int, curves: Curves) -> str | None:
        rungs = self._hyperband.rungs_of(number)
        if len(curves[number]) not in rungs[:-1]:
            return None
        rivals = (rival for bracket in self._hyperband.brackets if bracket.rungs == rungs for rival in bracket.numbers)
        if _is_behind(number, rivals, curves, self.settings.reduction):
            return self.describe_stop(curves[number], _BEHIND)
        return None


def _is_behind(number: int, rivals: Iterable[int], curves: Curves, reduction: int) -> bool:
    """Whether a trial is at NaN, or 1/`reduction` of the `rivals`, which include it, are on better fronts."""
    rung = len(curves[number])
    own = curves.scores(number, rung)
    costs = [curves.scores(rival, rung) for rival in curves.reached(rung, rivals)]
    return math.isnan(own[0]) or count_ahead(own, costs) >= max(1, len(costs) // reduction)
