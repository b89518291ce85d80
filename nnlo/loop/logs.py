"""Accumulates the values of `Run.log` as weighted means, by name."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from torch import Tensor

#: The weighted sum and the total weight of each name.
Totals = dict[str, list[float]]
VALIDATION_PREFIX = "val_"
#: The names of the first metric sums in each update; only these sums go into the history.
LOOP_SUMS = ("loss", "weight of loss")


class Means(dict[str, list[Any]]):
    """A weighted sum and a total weight for each name. Tensor sums stay on their device until `read`."""

    def add(self, name: str, value: Tensor | float, weight: float) -> None:
        if weight:
            total, earlier_weight = self.get(name, (0.0, 0.0))
            self[name] = [total + value * weight, earlier_weight + weight]

    def read(self) -> Totals:
        return {name: [float(total), weight] for name, (total, weight) in self.items()}

    def without(self, earlier: Means) -> Means:
        """Return the sums and weights that were added since the copy `earlier` was made."""
        rest = Means()
        for name, (total, weight) in self.items():
            earlier_total, earlier_weight = earlier.get(name, (0.0, 0.0))
            if weight > earlier_weight:
                rest[name] = [total - earlier_total, weight - earlier_weight]
        return rest


def merge_logs(logs: Iterable[Totals]) -> dict[str, float]:
    """Return the weighted mean of each name, given each worker's sums and weights."""
    logs = list(logs)
    means = {}
    for name in dict.fromkeys(name for own in logs for name in own):
        totals, weights = zip(*(own[name] for own in logs if name in own), strict=True)
        means[name] = sum(totals) / math.fsum(weights)
    return means


class LoggedNames(list[str]):
    """A list of metric names that claims to contain every name, since a loop may log any, and records the queries."""

    def __contains__(self, name: object) -> bool:
        if isinstance(name, str) and not super().__contains__(name):
            self.append(name)
        return True
