"""Plots parallel coordinates: an axis per hyperparameter and one for the figure of merit, and a line per trial."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from nnlo.optimize.plots.axes import Ticks, between, place_of, shortened, with_ends
from nnlo.optimize.plots.style import INK, LOOKS, add_legend, draw_marks
from nnlo.optimize.plots.view import View
from nnlo.optimize.trial import Status, Trial
from nnlo.training.plots.style import COLORS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Line = list[tuple[float, float]]

LEAST_INCHES, AXIS_INCHES, LETTER_INCHES = 9.2, 1.2, 0.085
STRIP_INCHES, GAP_INCHES = 0.07, 0.05
"""The width of the color scale beside the last axis, and the gap between an axis and its tick labels."""

LONGEST = 32
"""The most characters of a name; longer ones are shortened in the middle."""

MOST_TICKS, MANY = 9, 50
SHADES = 256


def title(view: View) -> str:
    return f"hyperparameters of each trial, and the {view.merit.name} that it came to"


def inches(view: View) -> tuple[float, float]:
    return max(LEAST_INCHES, AXIS_INCHES * len(names_of(view))), 5.4 + slanted(view)


def names_of(view: View) -> list[str]:
    """The names of the axes; the last one is the figure of merit, if any trial has one."""
    names = [*view.space, *([view.merit.name] if view.scored else [])]
    return [shortened(name, LONGEST) for name in names]


def slanted(view: View) -> bool:
    """Whether the names are too long for horizontal text, and are slanted."""
    names = names_of(view)
    return max(map(len, names)) * LETTER_INCHES > max(LEAST_INCHES / len(names), AXIS_INCHES)


def draw(figure: Figure, view: View) -> None:
    panel, names = figure.subplots(), names_of(view)
    inch = len(names) / figure.get_figwidth()
    draw_failed(panel, view)
    draw_scored(panel, view)
    for at, dimension in enumerate(view.dimensions):
        draw_axis(panel, at, with_ends(dimension, MOST_TICKS), at - GAP_INCHES * inch, "right")
    if view.scored:
        draw_shades(panel, view, STRIP_INCHES * inch)
        at = len(view.dimensions)
        draw_axis(panel, at, figure_ticks(view), at + (STRIP_INCHES + GAP_INCHES) * inch, "left")
    slant: dict[str, Any] = {"rotation": 20, "ha": "left"} if slanted(view) else {}
    panel.xaxis.tick_top()
    panel.set_xticks(range(len(names)), names, fontweight="bold", **slant)
    panel.set(xlim=(-0.1, len(names) - 0.9), ylim=(-0.03, 1.03), yticks=[])
    panel.grid(False)
    panel.tick_params(length=0)
    panel.spines[:].set_visible(False)
    add_legend(figure)


def line_of(view: View, trial: Trial) -> Line:
    """The line of a trial through its hyperparameters, and on to its figure if that is finite."""
    places = [place_of(one, trial.parameters[one.name], trial.number) for one in view.dimensions]
    if trial.number in view.scored:
        places.append(view.scale.place(view.scored[trial.number]))
    return list(enumerate(places))


def draw_failed(panel: Axes, view: View) -> None:
    """Draw the trials without a finite figure, whose lines end at the last hyperparameter."""
    from matplotlib.collections import LineCollection

    lines = [line_of(view, trial) for trial in view.tried if trial.number not in view.scored]
    marker, color = LOOKS[Status.FAILED]
    panel.add_collection(
        LineCollection(lines, colors=color, linestyles=":", linewidths=1.0, alpha=0.7, label="_failed")
    )
    draw_marks(panel, [line[-1] for line in lines], marker, color, f"no finite figure ({len(lines)})")


def draw_scored(panel: Axes, view: View) -> None:
    """Draw the trials with a finite figure: better ones are darker and on top, the best one has a color of its own.

    If there are more than MANY, worse ones are also more transparent.
    """
    from matplotlib import colormaps
    from matplotlib.collections import LineCollection

    trials = {trial.number: trial for trial in view.tried}
    best, *others = [line_of(view, trials[number]) for number in view.scored] or [[]]
    others.sort(key=lambda line: badness(view, line[-1][1]), reverse=True)
    bad = [badness(view, line[-1][1]) for line in others]
    alpha = [0.9 - 0.6 * one for one in bad] if len(bad) > MANY else [0.8 for _ in bad]
    colors = colormaps["viridis"](bad, alpha=alpha)
    panel.add_collection(LineCollection(others, colors=colors, linewidths=1.1, label="_others"))
    if best:
        panel.plot(*zip(*best, strict=True), color=COLORS[1], linewidth=2.4, label=view.best, zorder=3)


def badness(view: View, place: float) -> float:
    """0 for the best figure on the axis, 1 for the worst."""
    return place if view.scale.rising else 1 - place


def draw_axis(panel: Axes, at: float, ticks: Ticks, beside: float, align: str) -> None:
    """Draw a vertical axis from 0 to 1, with its tick labels beside it."""
    box = {"facecolor": "white", "edgecolor": "none", "alpha": 0.75, "pad": 0.6}
    panel.vlines(at, 0, 1, color="0.3", linewidth=1, zorder=4)
    for place, text in ticks:
        panel.text(beside, place, text, ha=align, va="center", fontsize=8, color=INK, bbox=box, zorder=5)


def draw_shades(panel: Axes, view: View, width: float) -> None:
    """Draw the color scale of the lines beside the last axis."""
    at = len(view.dimensions)
    shades = [[badness(view, (row + 0.5) / SHADES)] for row in range(SHADES)]
    edges = [row / SHADES for row in range(SHADES + 1)]
    panel.pcolormesh([at, at + width], edges, shades, cmap="viridis", vmin=0, vmax=1, rasterized=True)


def figure_ticks(view: View) -> Ticks:
    """The ticks of the last axis; if there are figures beyond it, the label at its worse end says so."""
    scale = view.scale
    low, high = scale.written(scale.low), scale.written(scale.high)
    if any(map(scale.beyond, view.scored.values())):
        low, high = (low, f"{high} or worse") if scale.rising else (f"{low} or worse", high)
    return between([(0.0, low), (1.0, high)], scale.ticks(MOST_TICKS))
