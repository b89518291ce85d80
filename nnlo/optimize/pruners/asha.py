"""Asynchronous successive halving: the best trials of a rung are promoted without waiting for the others.

Li et al. 2020 (arXiv 1810.05934), Algorithm 2, with one bracket. With several objectives, a rung is sorted into
fronts, as in MO-ASHA.

If only some trials of a front can be promoted, those at its ends come first, and then those far from their neighbours.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from nnlo.errors import OptionsError
from nnlo.optimize.pruners.base import Curves, Pruner, TrainingSegment
from nnlo.options import Options, option


@dataclass(frozen=True, kw_only=True)
class AshaOptions(Options):
    """Asynchronous successive halving."""

    reduction: int = option(4, help="reduction factor: the best 1/N of a rung's trials are promoted", at_least=2)
    grace: int = option(1, help="epochs before the first rung", at_least=1)


class AshaPruner(Pruner[AshaOptions]):
    """Trials are paused at the rungs, after epochs grace * reduction^k; the last rung is the end of the training."""

    Settings = AshaOptions

    def __init__(self, epochs: int, trials: int, settings: AshaOptions) -> None:
        super().__init__(epochs, trials, settings)
        if settings.grace >= epochs:
            raise OptionsError(f"a trial of {epochs} epochs reaches no rung: lower the grace, or give more --epochs")
        self.rungs = [settings.grace]
        while self.rungs[-1] < epochs:
            self.rungs.append(min(self.rungs[-1] * settings.reduction, epochs))

    def rungs_of(self, number: int) -> Sequence[int]:
        return self.rungs

    def next_leg(self, resting: Mapping[int, int], curves: Curves, ended: Collection[int]) -> TrainingSegment | None:
        for rung, until in reversed(list(pairwise(self.rungs))):
            for number in curves.best_share(rung, self.settings.reduction):
                if resting.get(number) == rung:
                    return TrainingSegment(number, until)
        return None
