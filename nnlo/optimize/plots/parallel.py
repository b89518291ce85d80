"""Plots parallel coordinates: an axis per hyperparameter and one for the metric, and a line per trial."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from nnlo.optimize.plots.axes import Ticks, add_end_ticks, shorten, shorten_all, ticks_with_ends, trial_position
from nnlo.optimize.plots.style import INK, STATUS_STYLES, add_legend, draw_marks, group_by_status
from nnlo.optimize.plots.view import View
from nnlo.optimize.trial import Status, Trial
from nnlo.reporting.plots.style import COLORS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Line = list[tuple[float, float]]

MIN_INCHES = 9.2
AXIS_INCHES = 1.2
LETTER_INCHES = 0.085
STRIP_INCHES = 0.07  # the width of the color scale beside the last axis
GAP_INCHES = 0.05  # between an axis and its tick labels
#: The most characters of a name; longer ones are shortened in the middle.
MAX_NAME_LENGTH = 32
#: Where the line of a trial passes below the axis of a hyperparameter that it does not use.
UNUSED = -0.08

MAX_TICKS = 9
MANY_TRIALS = 50
SHADES = 256


def title(view: View) -> str:
    return f"hyperparameters of each trial, and its {view.merit.name}"


def inches(view: View) -> tuple[float, float]:
    return max(MIN_INCHES, AXIS_INCHES * len(_axis_names(view))), 5.4 + _has_slanted_names(view)


def _axis_names(view: View) -> list[str]:
    """The names of the axes; the last one is the metric, if any trial has a value."""
    names = shorten_all(list(view.space), MAX_NAME_LENGTH)
    if view.scored:
        names.append(shorten(view.merit.name, MAX_NAME_LENGTH))
    return names


def _has_slanted_names(view: View) -> bool:
    """Whether the names are too long for horizontal text, and are slanted."""
    names = _axis_names(view)
    return max(map(len, names)) * LETTER_INCHES > max(MIN_INCHES / len(names), AXIS_INCHES)


def draw(figure: Figure, view: View) -> None:
    panel = figure.subplots()
    names = _axis_names(view)
    inch = len(names) / figure.get_figwidth()
    _draw_failed(panel, view)
    _draw_scored(panel, view)
    _mark_unfinished(panel, view)
    bottom = 0.0
    for x, dimension in enumerate(view.dimensions):
        ticks = ticks_with_ends(dimension, MAX_TICKS)
        if any(dimension.name not in trial.parameters for trial in view.tried):
            ticks.append((UNUSED, "not used"))
            bottom = UNUSED
        _draw_axis(panel, x, ticks, x - GAP_INCHES * inch, "right")
    if view.scored:
        x = len(view.dimensions)  # beside the last axis is the color scale of the lines
        shades = [[_badness(view, (row + 0.5) / SHADES)] for row in range(SHADES)]
        edges = [row / SHADES for row in range(SHADES + 1)]
        panel.pcolormesh([x, x + STRIP_INCHES * inch], edges, shades, cmap="viridis", vmin=0, vmax=1, rasterized=True)
        _draw_axis(panel, x, _metric_ticks(view), x + (STRIP_INCHES + GAP_INCHES) * inch, "left")
    slant: dict[str, Any] = {"rotation": 20, "ha": "left"} if _has_slanted_names(view) else {}
    panel.xaxis.tick_top()
    panel.set_xticks(range(len(names)), names, fontweight="bold", **slant)
    panel.set(xlim=(-0.1, len(names) - 0.9), ylim=(bottom - 0.03, 1.03), yticks=[])
    panel.grid(False)
    panel.tick_params(length=0)
    panel.spines[:].set_visible(False)
    add_legend(figure)


def _trial_line(view: View, trial: Trial) -> Line:
    """The line of a trial through its hyperparameters, and on to its metric value if that is finite."""
    places = [UNUSED] * len(view.dimensions)
    for x, dimension in enumerate(view.dimensions):
        if dimension.name in trial.parameters:
            places[x] = trial_position(dimension, trial.parameters[dimension.name], trial.number)
    if trial.number in view.scored:
        places.append(view.scale.place(view.scored[trial.number]))
    return list(enumerate(places))


def _draw_failed(panel: Axes, view: View) -> None:
    """Draw the trials that are shown as failed, whose lines end at the last hyperparameter."""
    from matplotlib.collections import LineCollection

    lines = [_trial_line(view, trial) for trial in group_by_status(view).get(Status.FAILED, [])]
    marker, color = STATUS_STYLES[Status.FAILED]
    panel.add_collection(
        LineCollection(lines, colors=color, linestyles=":", linewidths=1.0, alpha=0.7, label="_failed")
    )
    draw_marks(panel, [line[-1] for line in lines], marker, color, f"no finite value ({len(lines)})")


def _mark_unfinished(panel: Axes, view: View) -> None:
    """Mark the ends of the lines of pruned and paused trials, and draw the lines of those that have no value."""
    from matplotlib.collections import LineCollection

    groups = group_by_status(view)
    for status in (Status.RESTING, Status.PRUNED):
        marker, color = STATUS_STYLES[status]
        lines = {trial.number: _trial_line(view, trial) for trial in groups.get(status, [])}
        if short := [line for number, line in lines.items() if number not in view.scored]:
            panel.add_collection(LineCollection(short, colors=color, linestyles=":", linewidths=1, label=f"_{status}"))
        draw_marks(panel, [line[-1] for line in lines.values()], marker, color, f"{status} ({len(lines)})")


def _draw_scored(panel: Axes, view: View) -> None:
    """Draw the trials with a finite value: better ones are darker and on top, the best one has a color of its own.

    If there are more than MANY_TRIALS, worse ones are also more transparent.
    """
    from matplotlib import colormaps
    from matplotlib.collections import LineCollection

    trials = {trial.number: trial for trial in view.tried}
    best, *others = [_trial_line(view, trials[number]) for number in view.scored] or [[]]
    others.sort(key=lambda line: _badness(view, line[-1][1]), reverse=True)
    shades = [_badness(view, line[-1][1]) for line in others]
    alpha = [0.9 - 0.6 * shade for shade in shades] if len(shades) > MANY_TRIALS else [0.8 for _ in shades]
    colors = colormaps["viridis"](shades, alpha=alpha)
    panel.add_collection(LineCollection(others, colors=colors, linewidths=1.1, label="_others"))
    if best:
        panel.plot(*zip(*best, strict=True), color=COLORS[1], linewidth=2.4, label=view.best_label, zorder=3)


def _badness(view: View, place: float) -> float:
    """0 for the best value on the axis, 1 for the worst."""
    return place if view.scale.larger_is_worse else 1 - place


def _draw_axis(panel: Axes, x: float, ticks: Ticks, label_x: float, align: str) -> None:
    """Draw a vertical axis from 0 to 1, with its tick labels beside it."""
    box = {"facecolor": "white", "edgecolor": "none", "alpha": 0.75, "pad": 0.6}
    panel.vlines(x, 0, 1, color="0.3", linewidth=1, zorder=4)
    for place, text in ticks:
        panel.text(label_x, place, text, ha=align, va="center", fontsize=8, color=INK, bbox=box, zorder=5)


def _metric_ticks(view: View) -> Ticks:
    """The ticks of the last axis; if there are values beyond it, the label at its worse end says so."""
    scale = view.scale
    low = scale.format_value(scale.low)
    high = scale.format_value(scale.high)
    if any(map(scale.is_outlier, view.scored.values())):
        if scale.larger_is_worse:
            high += " or worse"
        else:
            low += " or worse"
    return add_end_ticks([(0.0, low), (1.0, high)], scale.ticks(MAX_TICKS))
