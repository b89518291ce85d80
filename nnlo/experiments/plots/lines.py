"""The lines of runs in a plot, and the dashes that keep overlapping lines visible."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from nnlo.experiments.results import Point, RunResult, is_higher_better, metric_value

DASH = 4.0
"""The length of a dash, in line widths."""
OVERLAP_DISTANCE = 0.01
"""Lines closer than this share of the panel's height cover one another."""
MAX_SOLID_OVERLAP = 0.25
"""The share of their length that two lines may have in common without being dashed."""


@dataclass(frozen=True)
class RunLine:
    """A run in a panel. Overlapping lines get different dashes: this one has number `slot` of `slots`; 0 is solid."""

    label: str
    result: RunResult
    style: Any
    color: str
    slot: int = 0
    slots: int = 1

    def dashes(self, shifted: bool = True) -> Any:
        """Its matplotlib line style; if `shifted`, its dashes fill the gaps of the lines below it."""
        if not self.slot:
            return self.style
        period = DASH * self.slots
        return (period - DASH * self.slot if shifted else 0.0), (DASH, period - DASH)

    def points(self, metric: str) -> list[Point]:
        """The points of the run at which the metric is known."""
        return [point for point in self.result.points if has_metric(point, metric)]


def has_metric(point: Mapping[str, Any], metric: str) -> bool:
    """Whether the point has a finite value of the metric."""
    return math.isfinite(metric_value(point, metric))


def is_logarithmic(results: Sequence[RunResult], metric: str) -> bool:
    """Whether a loss or distance varies by more than 30 times."""
    values = [metric_value(point, metric) for result in results for point in result.points if has_metric(point, metric)]
    return bool(values) and not is_higher_better(metric) and min(values) > 0 and max(values) > 30 * min(values)


def assign_dashes(lines: Sequence[RunLine], metric: str, axes: Sequence[str]) -> list[RunLine]:
    """Give each line a dash slot that differs from those of the lines that it overlaps along one of `axes`."""
    logarithmic = is_logarithmic([line.result for line in lines], metric)
    heights = [_scaled_values(line, metric, logarithmic) for line in lines]
    lowest = min(map(np.min, heights))
    highest = max(map(np.max, heights))
    positions = [[np.array([point[axis] for point in line.points(metric)], float) for axis in axes] for line in lines]
    slots: list[int] = []
    for number, height in enumerate(heights):
        used = {
            slots[other]
            for other in range(number)
            for own, theirs in zip(positions[number], positions[other], strict=True)
            if _overlap_share(own, height, theirs, heights[other], OVERLAP_DISTANCE * (highest - lowest))
            > MAX_SOLID_OVERLAP
        }
        slots.append(next(slot for slot in range(number + 1) if slot not in used))
    return [replace(line, slot=slot, slots=max(slots) + 1) for line, slot in zip(lines, slots, strict=True)]


def _scaled_values(line: RunLine, metric: str, logarithmic: bool) -> Any:
    values = np.array([metric_value(point, metric) for point in line.points(metric)])
    return np.log(values) if logarithmic else values


def _overlap_share(xs: Any, ys: Any, other_xs: Any, other_ys: Any, tolerance: float) -> float:
    """The share of the range of both curves in which they are no further apart than `tolerance`."""
    begin = max(xs[0], other_xs[0])
    end = min(xs[-1], other_xs[-1])
    if begin > end:
        return 0.0
    grid = np.linspace(begin, end, 200)
    distance = np.interp(grid, xs, ys) - np.interp(grid, other_xs, other_ys)
    return float(np.mean(np.abs(distance) <= tolerance))
