"""Plots the figure of merit against each hyperparameter: a dot per trial, and the partial dependence of a model."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from nnlo.optimize.dimensions import Categorical, Dimension
from nnlo.optimize.plots.model import Dependence, dependences
from nnlo.optimize.plots.style import INK, add_legend, draw_dots, draw_ring
from nnlo.optimize.plots.ticks import place_of, shortened, ticks_of
from nnlo.optimize.plots.view import View
from nnlo.training.plots.style import wrap_label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

COLUMNS = 4
PANEL_INCHES = 3.0, 2.5
LONGEST = 28
"""The most characters of a name; longer ones are shortened in the middle."""

MOST_TICKS, MOST_CHOICES = 5, 12
"""The most tick labels of a panel: for a range, and for a categorical dimension."""

LETTERS = 26
"""How many characters of tick labels fit side by side; if there are more, the labels are rotated."""

BAR = 100
"""The most that all bars of a categorical panel measure together, in points."""


def title(view: View) -> str:
    return f"{view.merit.name} by each hyperparameter"


def shape(view: View) -> tuple[int, int]:
    """Rows and columns of panels."""
    count = len(view.dimensions)
    return math.ceil(count / COLUMNS), min(count, COLUMNS)


def inches(view: View) -> tuple[float, float]:
    rows, columns = shape(view)
    return max(7.0, PANEL_INCHES[0] * columns), 1.2 + PANEL_INCHES[1] * rows


def draw(figure: Figure, view: View) -> None:
    panels = figure.subplots(*shape(view), sharey=True, squeeze=False).flatten()
    modelled = dependences(view)
    for at, dimension in enumerate(view.dimensions):
        draw_panel(panels[at], view, dimension)
        if modelled:
            draw_dependence(panels[at], dimension, modelled[at])
    for panel in panels[len(view.dimensions) :]:
        panel.set_visible(False)
    for panel in panels[:: shape(view)[1]]:
        panel.set_ylabel(wrap_label(view.merit.name))
    if not view.scored:
        panels[0].set_yticks([])
    add_legend(figure)


def draw_panel(panel: Axes, view: View, dimension: Dimension) -> None:
    name = dimension.name
    places = {trial.number: place_of(dimension, trial.parameters[name], trial.number) for trial in view.tried}
    draw_dots(panel, view, places)
    if view.scored:
        best = next(iter(view.scored))
        draw_ring(panel, places[best], view.scored[best], view.best)
    ticks = ticks_of(dimension, MOST_CHOICES if isinstance(dimension, Categorical) else MOST_TICKS)
    panel.set_xticks([place for place, _ in ticks], [text for _, text in ticks])
    crowded = sum(len(text) + 1 for _, text in ticks) > LETTERS
    panel.tick_params(axis="x", labelsize=8.5, rotation=0 if not crowded else 90 if len(ticks) > 6 else 30)
    panel.set_xlim(-0.04, 1.04)
    panel.set_title(shortened(name, LONGEST))


def draw_dependence(panel: Axes, dimension: Dimension, found: Dependence) -> None:
    """Draw a line, or for a categorical dimension a short bar per choice, since choices have no order."""
    label = "partial dependence, by a model of all trials"
    bars = isinstance(dimension, Categorical)
    length = min(22.0, BAR / len(found.places))
    panel.plot(*found, "_" if bars else "-", color=INK, ms=length, mew=2, label=label, zorder=5)
