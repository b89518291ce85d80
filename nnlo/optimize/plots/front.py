"""Plots the trials of a search by each pair of its objectives, and marks the Pareto front."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations
from typing import TYPE_CHECKING

from nnlo.optimize.plots.axes import MARGIN, MetricScale
from nnlo.optimize.plots.style import INK, STATUS_STYLES, add_legend, draw_marks
from nnlo.optimize.plots.view import View
from nnlo.optimize.trial import Trial
from nnlo.reporting.plots.style import wrap_label
from nnlo.text.formatting import pluralize

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_COLUMNS = 3
MAX_TICKS = 6
#: Of two trials that are closer than this share of both axes, only the first is labelled with its number.
LABEL_DISTANCE = 0.04


def has_data(view: View) -> bool:
    return bool(view.merit.others and view.front)


def title(view: View) -> str:
    return f"{pluralize(len(view.front), 'trial')} on the Pareto front, by number"


def inches(view: View) -> tuple[float, float]:
    rows, columns = _grid_shape(view)
    return max(9.2, 4.4 * columns), 1.4 + 3.8 * rows


def _grid_shape(view: View) -> tuple[int, int]:
    pairs = math.comb(len(view.merit.all), 2)
    return math.ceil(pairs / MAX_COLUMNS), min(pairs, MAX_COLUMNS)


def draw(figure: Figure, view: View) -> None:
    trials = [trial for trial in view.tried if trial.number in view.scored]
    for place, (y, x) in enumerate(combinations(range(len(view.merit.all)), 2), 1):
        _draw_pair(figure.add_subplot(*_grid_shape(view), place), view, trials, x, y)
    add_legend(figure)


def _draw_pair(panel: Axes, view: View, trials: Sequence[Trial], x: int, y: int) -> None:
    """Draw the trials by the objectives with the indices `x` and `y`. Outliers are drawn at the edge."""
    x_scale = _choose_scale(view, trials, x)
    y_scale = _choose_scale(view, trials, y)
    places = {trial.number: (x_scale.place(trial.values[x]), y_scale.place(trial.values[y])) for trial in trials}
    outliers = {one.number for one in trials if x_scale.is_outlier(one.values[x]) or y_scale.is_outlier(one.values[y])}
    for status, (marker, color) in STATUS_STYLES.items():
        numbers = [trial.number for trial in trials if trial.status is status]
        within = [places[number] for number in numbers if number not in outliers]
        total = sum(trial.status is status for trial in view.tried)
        count = f"{len(numbers)} of {total} have values" if len(numbers) < total else str(total)
        draw_marks(panel, within, marker, color, f"{status} ({count})")
    draw_marks(panel, [places[number] for number in outliers], "X", "0.5", "worse than the axes show")
    _draw_front(panel, {trial.number: places[trial.number] for trial in view.front}, len(view.merit.all) == 2)
    for axis, scale, index in ((panel.xaxis, x_scale, x), (panel.yaxis, y_scale, y)):
        ticks = scale.ticks(MAX_TICKS)
        axis.set_ticks([position for position, _ in ticks], [text for _, text in ticks])
        better = "less" if scale.larger_is_worse else "more"
        axis.set_label_text(wrap_label(f"{view.merit.names[index]} ({better} is better)"))
    panel.set_xlim(-MARGIN, 1 + MARGIN)
    panel.set_ylim(-MARGIN, 1 + 2 * MARGIN)


def _choose_scale(view: View, trials: Sequence[Trial], index: int) -> MetricScale:
    on_front = [trial.values[index] for trial in view.front]
    return MetricScale.of([trial.values[index] for trial in trials], view.merit.all[index], shown=on_front)


def _draw_front(panel: Axes, places: dict[int, tuple[float, float]], has_line: bool) -> None:
    """Ring and label the trials. With two objectives, a line borders the region that they dominate."""
    xs, ys = zip(*places.values(), strict=True)
    if has_line:
        panel.step(xs, ys, where="pre", color=INK, lw=1)
    panel.plot(xs, ys, "o", color=INK, ms=10, mfc="none", mew=1.2, label=f"Pareto front ({len(xs)})", zorder=4)
    labelled: list[tuple[float, float]] = []
    for number, (x, y) in places.items():
        if all(max(abs(x - other_x), abs(y - other_y)) > LABEL_DISTANCE for other_x, other_y in labelled):
            panel.annotate(str(number), (x, y), (-4, 6), textcoords="offset points", ha="right", size=8, color=INK)
            labelled.append((x, y))
