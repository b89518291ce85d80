"""Shared by the plots of a search: the style of each status, dots for trials, and the legend."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from nnlo.optimize.plots.view import View
from nnlo.optimize.trial import Status, Trial
from nnlo.reporting.plots.style import COLORS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


class StatusStyle(NamedTuple):
    """A matplotlib marker and a color."""

    marker: str
    color: str


STATUS_STYLES = {
    Status.DONE: StatusStyle("o", COLORS[0]),
    Status.RESTING: StatusStyle("s", COLORS[5]),
    Status.PRUNED: StatusStyle("D", COLORS[4]),
    Status.FAILED: StatusStyle("x", COLORS[1]),
}
INK = "0.15"
#: The width of a legend column.
LEGEND_INCHES = 2.3


def group_by_status(view: View) -> dict[Status, list[Trial]]:
    """The trials by the status that they are shown with. One that is done without a finite value is shown as failed."""
    groups: dict[Status, list[Trial]] = {status: [] for status in STATUS_STYLES}
    for trial in view.tried:
        lacks_value = trial.status is Status.DONE and trial.number not in view.scored
        groups[Status.FAILED if lacks_value else trial.status].append(trial)
    return {status: trials for status, trials in groups.items() if trials}


def draw_dots(panel: Axes, view: View, places: Mapping[int, float]) -> None:
    """Draw a dot for each trial at its metric value, and set up the vertical axis.

    `places` holds the horizontal positions by trial number; other trials are left out. Outliers are shown as arrows, in
    a band at the worse end of the axis that also holds the trials without a value.
    """
    scale = view.scale
    outliers = {number for number, value in view.scored.items() if scale.is_outlier(value)}
    arrow = "^" if scale.larger_is_worse else "v"
    for status, trials in group_by_status(view).items():
        marker, color = STATUS_STYLES[status]
        points = {
            trial.number: (places[trial.number], scale.plotted_value(view.scored.get(trial.number)))
            for trial in trials
            if trial.number in places
        }
        within = [point for number, point in points.items() if number not in outliers]
        beyond = [point for number, point in points.items() if number in outliers]
        name = status if all(trial.status is status for trial in trials) else f"{status} or not finite"
        draw_marks(panel, within, marker, color, f"{name} ({len(trials)})")
        draw_marks(panel, beyond, arrow, color, f"_{status}, beyond")
    if outliers:
        draw_marks(panel, [(math.nan, math.nan)], arrow, "0.5", f"worse than the axis shows ({len(outliers)})")
    scale.apply_to(panel, has_band=len(view.scored) - len(outliers) < len(view.tried))


def draw_marks(panel: Axes, places: Sequence[tuple[float, float]], marker: str, color: str, label: str) -> None:
    """Draw markers without lines; filled ones get a white edge."""
    edge, width = (color, 1.6) if marker == "x" else ("white", 0.6)
    if places:
        xs, ys = zip(*places, strict=True)
        panel.plot(xs, ys, marker, color=color, ms=6, mec=edge, mew=width, label=label, zorder=3)


def draw_ring(panel: Axes, place: float, value: float, label: str) -> None:
    """Draw a ring around the best trial."""
    panel.plot([place], [value], "o", color=INK, ms=12, mfc="none", mew=1.4, label=label, zorder=4, clip_on=False)


def add_legend(figure: Figure) -> None:
    """Add one legend for all panels below them, without duplicates."""
    handles: dict[str, Any] = {}
    for panel in figure.axes:
        for handle, label in zip(*panel.get_legend_handles_labels(), strict=True):
            handles.setdefault(label, handle)
    columns = int(figure.get_figwidth() / LEGEND_INCHES)
    figure.legend(list(handles.values()), list(handles), loc="outside lower left", ncols=columns)
