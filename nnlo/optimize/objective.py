"""The figure of merit: the metric that a search optimises, and whether it is to be minimised or maximised.

    from nnlo.optimize.objective import FigureOfMerit
    FigureOfMerit.of("val_loss,min")
    FigureOfMerit.of("val_acc")

Without min or max, the known direction of the metric applies: accuracies are maximised.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from nnlo.errors import OptionsError
from nnlo.training.metric_monitor import (
    canonical_metric_name,
    check_mode,
    declared_mode,
    find_metric_name,
    infer_mode,
    resolve_metric_name,
)
from nnlo.training.recorder import split_metrics

FLAG = "--figure-of-merit"
DEFAULT_OBJECTIVE = "val_loss,min"
#: The epoch with which a trial counts.
BEST = "best"
LAST = "last"


def metrics_of(entry: Mapping[str, Any]) -> dict[str, float]:
    """The losses and metrics in the history entry of an epoch."""
    train_metrics, val_metrics = split_metrics(entry)
    return train_metrics | val_metrics


@dataclass(frozen=True)
class FigureOfMerit:
    """The objective of a search: a metric by its `name` in histories, and its `mode`, min or max.

    A *value* is the metric as measured. A *cost* is the value with its sign set so that less is better.
    A trial counts with the value of the epoch that `rank_by` names, BEST or LAST.
    """

    name: str
    mode: str
    rank_by: str = LAST

    @classmethod
    def of(cls, text: str = DEFAULT_OBJECTIVE, measured: Collection[str] = ()) -> FigureOfMerit:
        """Parse "metric,min", "metric,max", or "metric" if its name or one of the `measured` tells the direction.

        Raises OptionsError.
        """
        parts = [part.strip() for part in text.split(",")]
        if len(parts) > 2 or not all(parts):
            raise OptionsError(f"{FLAG} {text!r}: expected metric,min or metric,max, such as '{DEFAULT_OBJECTIVE}'")
        name = canonical_metric_name(parts[0])
        figure = cls(name, parts[1] if len(parts) == 2 else infer_mode(name, FLAG, measured))
        figure._check_direction(declared_mode(name, measured))
        return figure

    def __post_init__(self) -> None:
        """Raises OptionsError for an unknown direction."""
        check_mode(self.mode, FLAG)

    def _check_direction(self, expected: str | None) -> None:
        if expected not in (None, self.mode):
            corrected = f"{self.name},{expected}"
            raise OptionsError(f"{FLAG} {self}: {self.mode} looks for the worst {self.name}: write '{corrected}'")

    def __str__(self) -> str:
        return f"{self.name},{self.mode}"

    def check(self, measured: Collection[str]) -> None:
        """Raises OptionsError if this metric is not among those that a run records, or has the wrong direction."""
        self._check_direction(declared_mode(resolve_metric_name(self.name, measured, FLAG), measured))

    def value_of(self, entry: Mapping[str, Any]) -> float:
        """The metric's value in the history entry of an epoch; NaN if it is missing."""
        value = entry.get(find_metric_name(self.name, entry) or self.name)
        return math.nan if value is None else float(value)

    def cost(self, value: float) -> float:
        """`value` with its sign set so that less is better; NaN if it is not finite."""
        if not math.isfinite(value):
            return math.nan
        return value if self.mode == "min" else -value

    def better(self, value: float, other: float) -> bool:
        """Whether `value` is better than `other`; a value that is not finite is worse than all that are."""
        cost = self.cost(value)
        other_cost = self.cost(other)
        return cost < other_cost or (math.isnan(other_cost) and not math.isnan(cost))

    def replaces(self, value: float, earlier: float) -> bool:
        """Whether a trial counts with an epoch's `value` from now on, instead of the `earlier` one."""
        return self.rank_by == LAST or self.better(value, earlier)

    def ranked_value(self, curve: Iterable[float]) -> float:
        """The value with which a trial counts, among those of its epochs; NaN if there is none."""
        ranked = math.nan
        for value in curve:
            if self.replaces(value, ranked):
                ranked = value
        return ranked

    def ranked_metrics(self, entries: Iterable[Mapping[str, Any]]) -> dict[str, float]:
        """The losses and metrics of the epoch that counts, among the history entries of a trial's epochs."""
        ranked: Mapping[str, Any] = {}
        for entry in entries:
            if self.replaces(self.value_of(entry), self.value_of(ranked)):
                ranked = entry
        return metrics_of(ranked)

    def reaches(self, value: float, target: float) -> bool:
        """Whether `value` is as good as `target`, or better."""
        return self.cost(value) <= self.cost(target)
