"""The lines of a plot, which are means over seeds, and the dashes that keep overlapping lines visible."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from nnlo.experiments.comparing import Setting
from nnlo.experiments.results import RunResult, is_higher_better, metric_value

#: The length of a dash, in line widths.
DASH = 4.0
#: Lines closer than this share of the panel's height cover one another.
OVERLAP_DISTANCE = 0.01
#: The share of their length that two lines may have in common without being dashed.
MAX_SOLID_OVERLAP = 0.25


class MeanCurve(NamedTuple):
    """A metric along an axis: at each `x`, the mean over the seeds, their standard deviation and their least value."""

    x: Any
    mean: Any
    std: Any
    least: Any


@dataclass(frozen=True)
class RunLine:
    """A setting in a panel. Overlapping lines get different dashes: it has number `slot` of `slots`; 0 is solid."""

    label: str
    setting: Setting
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

    def runs(self, metric: str) -> list[RunResult]:
        """The runs that the line averages: the complete seeds, or what there is of a single run that has diverged."""
        runs = self.setting.runs if len(self.setting.runs) == 1 else self.setting.complete
        return [run for run in runs if any(has_metric(point, metric) for point in run.points)]

    def curve(self, metric: str, axis: str) -> MeanCurve:
        """Average the `runs`, of which there must be some.

        Seeds whose points lie at different places are interpolated, from where all have begun. A seed that has ended
        keeps its last value, so that the curve ends at the mean of the table.
        """
        points = [[point for point in run.points if has_metric(point, metric)] for run in self.runs(metric)]
        xs = [np.array([point[axis] for point in own], float) for own in points]
        ys = [np.array([metric_value(point, metric) for point in own]) for own in points]
        grid = xs[0]
        if not all(np.array_equal(x, grid) for x in xs):
            grid = np.unique(np.concatenate(xs))
            grid = grid[grid >= max(x[0] for x in xs)]
            ys = [np.interp(grid, x, y) for x, y in zip(xs, ys, strict=True)]
        std = np.std(ys, axis=0, ddof=1) if len(ys) > 1 else np.zeros(len(grid))
        return MeanCurve(grid, np.mean(ys, axis=0), std, np.min(ys, axis=0))


def has_metric(point: Mapping[str, Any], metric: str) -> bool:
    """Whether the point has a finite value of the metric."""
    return math.isfinite(metric_value(point, metric))


def is_logarithmic(results: Sequence[RunResult], metric: str) -> bool:
    """Whether a loss or distance varies by more than 30 times."""
    values = [metric_value(point, metric) for result in results for point in result.points if has_metric(point, metric)]
    return bool(values) and not is_higher_better(metric) and min(values) > 0 and max(values) > 30 * min(values)


def assign_dashes(lines: Sequence[RunLine], metric: str, axes: Sequence[str]) -> list[RunLine]:
    """Give each line a dash slot that differs from those of the lines that it overlaps along one of `axes`."""
    logarithmic = is_logarithmic([run for line in lines for run in line.runs(metric)], metric)
    curves = [[_scaled_curve(line, metric, axis, logarithmic) for axis in axes if line.runs(metric)] for line in lines]
    heights = [height for own in curves for _, ys in own for height in ys]
    tolerance = OVERLAP_DISTANCE * (max(heights, default=0.0) - min(heights, default=0.0))
    slots: list[int] = []
    for number, own_curves in enumerate(curves):
        used = {
            slots[other]
            for other in range(number)
            for own, theirs in zip(own_curves, curves[other], strict=False)
            if _overlap_share(*own, *theirs, tolerance) > MAX_SOLID_OVERLAP
        }
        slots.append(next(slot for slot in range(number + 1) if slot not in used))
    return [replace(line, slot=slot, slots=max(slots) + 1) for line, slot in zip(lines, slots, strict=True)]


def _scaled_curve(line: RunLine, metric: str, axis: str, logarithmic: bool) -> tuple[Any, Any]:
    curve = line.curve(metric, axis)
    return curve.x, np.log(curve.mean) if logarithmic else curve.mean


def _overlap_share(xs: Any, ys: Any, other_xs: Any, other_ys: Any, tolerance: float) -> float:
    """The share of the range of both curves in which they are no further apart than `tolerance`."""
    begin = max(xs[0], other_xs[0])
    end = min(xs[-1], other_xs[-1])
    if begin > end:
        return 0.0
    grid = np.linspace(begin, end, 200)
    distance = np.interp(grid, xs, ys) - np.interp(grid, other_xs, other_ys)
    return float(np.mean(np.abs(distance) <= tolerance))
