"""Hyperband: brackets of successive halving, from many trials that start short to a few that are trained completely.

Li et al. 2018 (arXiv 1603.06560), Algorithm 1. Trials are promoted once all have reached their rung or ended.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, pairwise

from nnlo.errors import OptionsError
from nnlo.optimize.pruners.base import Curves, Pruner, TrainingSegment
from nnlo.options import Options, option


@dataclass(frozen=True, kw_only=True)
class HyperbandOptions(Options):
    """Hyperband."""

    reduction: int = option(3, help="reduction factor: the best 1/N of a rung's trials are promoted", at_least=2)


@dataclass(frozen=True)
class Bracket:
    """Successive halving among the trials `numbers`, which are paused after the epochs `rungs`; `reduction` is eta."""

    numbers: range
    rungs: tuple[int, ...]
    reduction: int

    def select(self, curves: Curves, ended: Collection[int]) -> list[list[int]]:
        """The trials to promote from each rung, best first, up to the first rung that some trials have yet to reach.

        A trial that ended before a rung, or whose cost there is NaN, is never selected. Ties go by trial number.
        """
        selections = []
        survivors: Collection[int] = self.numbers
        for step, rung in enumerate(self.rungs[:-1], 1):
            arrived = set(curves.reached(rung, survivors))
            if any(number not in arrived and number not in ended for number in survivors):
                break
            survivors = curves.order(rung, arrived)[: max(1, len(self.numbers) // self.reduction**step)]
            selections.append(list(survivors))
        return selections


class HyperbandPruner(Pruner[HyperbandOptions]):
    """Trials fill the brackets s = s_max, ..., 0 in the order of their numbers, and then start over with s_max.

    With R = epochs, s_max = floor(log_eta R); bracket s has ceil((s_max + 1) eta^s / (s + 1)) trials, and its rungs are
    after epochs floor(R eta^-s), ..., floor(R / eta), R. If the search has too few trials to fill the last bracket, the
    same fractions of those that it has are promoted, and at least one trial.
    """

    Settings = HyperbandOptions

    def __init__(self, epochs: int, trials: int, settings: HyperbandOptions) -> None:
        super().__init__(epochs, trials, settings)
        if epochs < settings.reduction:
            fix = f"give --epochs {settings.reduction} or more"
            raise OptionsError(f"a trial of {epochs} epochs reaches no rung: {fix}")
        eta = settings.reduction
        s_max = next(k for k in range(epochs) if eta ** (k + 1) > epochs)
        brackets = []
        first = 0
        for s in cycle(range(s_max, -1, -1)):
            if first >= trials:
                break
            size = -(-(s_max + 1) * eta**s // (s + 1))
            numbers = range(first, min(first + size, trials))
            brackets.append(Bracket(numbers, tuple(epochs // eta**i for i in range(s, -1, -1)), eta))
            first += size
        self.brackets = tuple(brackets)

    def rungs_of(self, number: int) -> Sequence[int]:
        """A resumed search may have trials beyond the last bracket, which are not paused."""
        return next((bracket.rungs for bracket in self.brackets if number in bracket.numbers), (self.epochs,))

    def next_leg(self, resting: Mapping[int, int], curves: Curves, ended: Collection[int]) -> TrainingSegment | None:
        last_paused = max(resting, default=-1)
        for bracket in self.brackets:
            if bracket.numbers.start > last_paused:
                break
            if bracket.numbers in curves.settled:
                continue
            selections = bracket.select(curves, ended)
            for (rung, until), selected in zip(pairwise(bracket.rungs), selections, strict=False):
                for number in selected:
                    if resting.get(number) == rung:
                        return TrainingSegment(number, until)
            finalists = selections[-1] if selections else []
            if len(selections) == len(bracket.rungs) - 1 and all(number in ended for number in finalists):
                curves.settled.add(bracket.numbers)
        return None
