"""Plots the figure of merit against each hyperparameter: a dot per trial, and the partial dependence of a model.

Fits a model of the figure of merit to the hyperparameters, and computes its partial dependence on each of them.

Partial dependence (Friedman 2001, "Greedy function approximation", section 8.2) is the model's prediction with one
hyperparameter set to a given value, averaged over the trials. skopt.plots has it too, but spaces these values linearly
even if the axis is logarithmic.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from nnlo.optimize.plots.axes import place_of, shortened, ticks_of
from nnlo.optimize.plots.style import INK, add_legend, draw_dots, draw_ring
from nnlo.optimize.plots.view import View
from nnlo.optimize.space import Categorical, Dimension
from nnlo.training.plots.style import wrap_label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


LEAST = 10
"""The fewest trials that a model is fitted to."""

POINTS = 40


class Dependence(NamedTuple):
    """The predicted figures at places of a hyperparameter on the unit interval."""

    places: list[float]
    figures: list[float]


def dependences(view: View) -> list[Dependence]:
    """The partial dependence on each dimension; an empty list if there are too few trials or all figures are equal.

    The model predicts places on the figure's axis, so figures beyond the axis count as if they were at its end.
    """
    from sklearn.ensemble import RandomForestRegressor
    from sklearn.inspection import partial_dependence

    trials = [trial for trial in view.tried if trial.number in view.scored]
    targets = [view.scale.place(view.scored[trial.number]) for trial in trials]
    if len(trials) < LEAST or len(set(targets)) == 1:
        return []
    points = np.array([[one.to_unit(trial.parameters[one.name]) for one in view.dimensions] for trial in trials])
    model = RandomForestRegressor(n_estimators=100, min_samples_leaf=2, random_state=0).fit(points, targets)
    found = []
    for at in range(len(view.dimensions)):
        told = partial_dependence(model, points, [at], percentiles=(0, 1), grid_resolution=POINTS)
        figures = [view.scale.at(float(place)) for place in told["average"][0]]
        found.append(Dependence(told["grid_values"][0].tolist(), figures))
    return found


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
