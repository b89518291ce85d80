"""What a custom loop logs: weighted means, by name."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from torch import Tensor

#: The weighted sum and the total weight of each name.
Totals = dict[str, list[float]]
VALIDATION_PREFIX = "val_"
#: The names of the first sums of each update, which are all that the history has.
LOOP_SUMS = ("loss", "weight of loss")


class Means(dict[str, list[Any]]):
    """`Totals` whose sums may be tensors, which stay on their device until they are read."""

    def add(self, name: str, value: Tensor | float, weight: float) -> None:
        if weight:
            total, earlier_weight = self.get(name, (0.0, 0.0))
            self[name] = [total + value * weight, earlier_weight + weight]

    def read(self) -> Totals:
        return {name: [float(total), weight] for name, (total, weight) in self.items()}

    def without(self, earlier: Means) -> Means:
        """What was added after the copy `earlier` was made."""
        rest = Means()
        for name, (total, weight) in self.items():
            earlier_total, earlier_weight = earlier.get(name, (0.0, 0.0))
            if weight > earlier_weight:
                rest[name] = [total - earlier_total, weight - earlier_weight]
        return rest


def merge_logs(logs: Iterable[Totals]) -> dict[str, float]:
    """The weighted means of what several workers have logged."""
    logs = list(logs)
    means = {}
    for name in dict.fromkeys(name for own in logs for name in own):
        totals, weights = zip(*(own[name] for own in logs if name in own), strict=True)
        means[name] = sum(totals) / math.fsum(weights)
    return means


class LoggedNames(list[str]):
    """What a loop measures: any name may yet be logged. It holds those that something has looked for."""

    def __contains__(self, name: object) -> bool:
        if isinstance(name, str) and not super().__contains__(name):
            self.append(name)
        return True
