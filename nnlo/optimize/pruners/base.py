"""The interface of pruners, which decide which trials stop early and which of the paused ones are promoted."""

from __future__ import annotations

import math
import sys
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

from nnlo.compress.base import parse_settings
from nnlo.errors import OptionsError
from nnlo.optimize.pareto import front_ranks, pareto_order
from nnlo.options import Options, parse_params
from nnlo.registry import Registry

S = TypeVar("S", bound=Options)

#: The `epochs` of a pruner whose trials decide for themselves when they end.
UNKNOWN_EPOCHS = sys.maxsize

#: Reduces the costs of a trial's first epochs to the one number by which it is ranked.
Score = Callable[[Sequence[float]], float]


def _last_cost(costs: Sequence[float]) -> float:
    return costs[-1]


class RankedTrial(NamedTuple):
    """An entry of a ranking. The order of the fields sorts NaN last, and ties by trial number."""

    is_nan: bool
    score: float
    number: int

    @classmethod
    def of(cls, number: int, score: float) -> RankedTrial:
        return cls(True, math.inf, number) if math.isnan(score) else cls(False, score, number)


class Curves(dict[int, list[float]]):
    """The costs of each trial in the first objective, by number, after each epoch: less is better, NaN is worst.

    Change them only through `record_all`, which keeps valid the caches that spare each decision a pass over all trials.

    Attributes:
        settled: Ranges of trial numbers from which the pruner has found that it will never promote again.
        others: The curves in each further objective.
    """

    def __init__(self, objectives: int = 1) -> None:
        super().__init__()
        self.others = [Curves() for _ in range(objectives - 1)]
        self._orders: dict[int, list[int]] = {}  # by epoch
        self.settled: set[range] = set()
        self._rankings: dict[tuple[Score, int], list[RankedTrial]] = {}

    def record_all(self, number: int, epoch: int, by_epoch: Sequence[Sequence[float]]) -> None:
        """Replace the costs of a trial in all objectives from `epoch` on, counted from 1."""
        for changed in range(epoch, max(len(self.get(number, ())) + 1, epoch + len(by_epoch))):
            self._orders.pop(changed, None)
        for index, curves in enumerate([self, *self.others]):
            curves.record(number, epoch, [costs[index] for costs in by_epoch])

    def record(self, number: int, epoch: int, costs: Sequence[float]) -> None:
        """Replace the costs of a trial in this one objective from `epoch` on."""
        old = self.get(number, [])
        unchanged = old[: epoch - 1]
        new = [*unchanged, *costs]
        self[number] = new
        for (score, epochs), ranking in self._rankings.items():
            if len(unchanged) < epochs <= len(old):
                del ranking[bisect_left(ranking, RankedTrial.of(number, score(old[:epochs])))]
            if len(unchanged) < epochs <= len(new):
                insort(ranking, RankedTrial.of(number, score(new[:epochs])))

    def ranking(self, score: Score, epochs: int) -> Sequence[RankedTrial]:
        """The trials that have completed `epochs` epochs, best first by the `score` of those epochs."""
        if (score, epochs) not in self._rankings:
            self._rankings[score, epochs] = sorted(
                RankedTrial.of(number, score(curve[:epochs])) for number, curve in self.items() if len(curve) >= epochs
            )
        return self._rankings[score, epochs]

    def reached(self, epoch: int, numbers: Iterable[int]) -> list[int]:
        """Those of the trials that have completed this epoch."""
        return [number for number in numbers if len(self.get(number, ())) >= epoch]

    def scores(self, number: int, epochs: int, score: Score = _last_cost) -> list[float]:
        """The `score` of a trial's first epochs in each objective; by default the costs after the last of them."""
        return [score(curves[number][:epochs]) for curves in (self, *self.others)]

    def order(self, epoch: int, numbers: Iterable[int]) -> list[int]:
        """These trials by their fronts after an epoch, then by crowding distance and number; without those at NaN."""
        finite = sorted(number for number in numbers if not math.isnan(self[number][epoch - 1]))
        return [finite[index] for index in pareto_order([self.scores(number, epoch) for number in finite])]

    def best_share(self, epoch: int, reduction: int) -> Iterable[int]:
        """The first 1/`reduction` in the `order` of all trials that have completed an epoch."""
        ranking = self.ranking(_last_cost, epoch)
        count = len(ranking) // reduction
        if not self.others:  # the same order, without sorting anew
            return (entry.number for entry in ranking[:count] if not entry.is_nan)
        if epoch not in self._orders:
            self._orders[epoch] = self.order(epoch, self.reached(epoch, self))
        return self._orders[epoch][:count]


def count_ahead(costs: Sequence[float], rivals: Sequence[Sequence[float]]) -> int:
    """How many of the rivals' cost vectors are on a better front than `costs`."""
    own, *ranks = front_ranks([costs, *rivals])
    return sum(rank < own for rank in ranks)


@dataclass(frozen=True)
class TrainingSegment:
    """Trial `number` trains until the end of epoch `until`, where the pruner decides again."""

    number: int
    until: int


class Pruner(Generic[S]):
    """Decides from the costs of all trials after their epochs. This base class prunes nothing.

    A trial trains in segments, each up to a *rung*: an epoch after which it is paused, unless it is the trial's last
    epoch. `next_leg` promotes a paused trial to its next segment. All decisions must depend only on the settings and on
    the arguments of the methods.

    Args:
        epochs: The length of a complete trial.

    Attributes:
        can_pause: Whether the trials of the search can continue after a pause or an interruption.
        epochs_per_cost: The epochs between two costs of a curve; above 1 if the pruner sees only validated epochs.
    """

    Settings: ClassVar[type[Options]] = Options
    can_pause = True
    epochs_per_cost = 1

    def __init__(self, epochs: int, trials: int, settings: S) -> None:
        """Raises OptionsError for settings that could never prune a trial."""
        self.epochs = epochs
        self.trials = trials
        self.settings = settings

    def rungs_of(self, number: int) -> Sequence[int]:
        """The epochs after which this trial is paused; the last rung is the end of the training."""
        return (self.epochs,)

    def first_leg(self, number: int, trained: int = 0) -> TrainingSegment:
        """The segment of a new trial, or of a trial that was interrupted after `trained` epochs: until the next rung.

        A trial that was interrupted exactly at a rung had already been promoted.
        """
        return TrainingSegment(number, next((rung for rung in self.rungs_of(number) if rung > trained), self.epochs))

    def stops(self, number: int, curves: Curves) -> str | None:
        """Why this trial, which has just completed an epoch, is to stop for good; None if it continues."""
        return None

    def describe_stop(self, curve: Sequence[float], why: str) -> str:
        """The result of `stops` for a trial that stops at the end of its `curve`."""
        return f"after epoch {len(curve) * self.epochs_per_cost} {why}"

    def next_leg(self, resting: Mapping[int, int], curves: Curves, ended: Collection[int]) -> TrainingSegment | None:
        """Choose the paused trial to promote now; None if there is none yet, so that a new trial may begin.

        Args:
            resting: For each paused trial, the epoch after which it is paused.
            curves: The costs of all trials that have begun, including ended trials.
            ended: The trials that will not continue, for whatever reason.
        """
        return None


PRUNERS: Registry[type[Pruner[Any]]] = Registry("pruner", "--pruner")
#: For a pruner that pauses trials, the pruner that takes its place if trials cannot be paused.
STOPPING_FORMS: dict[type[Pruner[Any]], type[Pruner[Any]]] = {}


def pruner_of(text: str, epochs: int | None, trials: int, can_pause: bool = True) -> Pruner[Any]:
    """The pruner that the flag describes, such as "asha" or "asha:reduction=3,grace=2". Raises OptionsError.

    Without `can_pause`, the pruner only stops trials, and `epochs` may be None for an unknown length.
    """
    name, _, params = text.partition(":")
    pruner_class = PRUNERS[name]
    if not can_pause:
        pruner_class = STOPPING_FORMS.get(pruner_class, pruner_class)
        if pruner_class.rungs_of is not Pruner.rungs_of or pruner_class.first_leg is not Pruner.first_leg:
            raise OptionsError(f"--pruner {text} pauses trials, and a function cannot be paused: choose median or asha")
    try:
        settings = parse_settings(pruner_class.Settings, parse_params(params))
        pruner = pruner_class(UNKNOWN_EPOCHS if epochs is None else epochs, trials, settings)
    except OptionsError as error:
        raise OptionsError(f"--pruner {text}: {error}") from None
    pruner.can_pause = can_pause
    return pruner


def check_folds(pruner: str, folds: int) -> None:
    """Raises OptionsError for a pruner with cross-validation: it follows a single training per trial."""
    if folds > 1 and PRUNERS.canonical(pruner.partition(":")[0]) != "none":
        raise OptionsError(f"--pruner {pruner} follows one training per trial: drop it, or --n-fold")
