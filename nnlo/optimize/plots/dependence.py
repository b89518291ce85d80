"""Plots the metric against each hyperparameter: a dot per trial, and the partial dependence of a random forest.

Partial dependence (Friedman 2001, "Greedy function approximation", section 8.2) is the model's prediction with one
hyperparameter set to a given value, averaged over the trials. skopt.plots has it too, but spaces these values linearly
even if the axis is logarithmic.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from nnlo.optimize.plots.axes import shorten_all, ticks_of, trial_position
from nnlo.optimize.plots.style import INK, add_legend, draw_dots, draw_ring
from nnlo.optimize.plots.view import View
from nnlo.optimize.space import Categorical, Dimension
from nnlo.reporting.plots.style import wrap_label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


#: The fewest trials that a model is fitted to.
MIN_TRIALS = 10

POINTS = 40


class PartialDependence(NamedTuple):
    """The predicted metric values at positions of a hyperparameter on the unit interval."""

    places: list[float]
    figures: list[float]


def _list_varying(view: View) -> list[Dimension]:
    """The dimensions that are no constants."""
    return [dimension for dimension in view.dimensions if dimension.size != 1]


def partial_dependences(view: View) -> dict[str, PartialDependence]:
    """The partial dependence on each dimension by name, except where there are too few trials or all values are equal.

    It is that of a model of the trials that use the dimension, and of the dimensions that all of these use. The model
    predicts positions on the metric's axis, so values beyond the axis count as if they were at its end.
    """
    from sklearn.ensemble import RandomForestRegressor
    from sklearn.inspection import partial_dependence

    models: dict[tuple[int, ...], Any] = {}  # by the numbers of their trials
    curves = {}
    for dimension in _list_varying(view):
        name = dimension.name
        trials = [trial for trial in view.tried if trial.number in view.scored and name in trial.parameters]
        targets = [view.scale.place(view.scored[trial.number]) for trial in trials]
        if len(trials) < MIN_TRIALS or len(set(targets)) == 1:
            continue
        shared = [one for one in view.dimensions if all(one.name in trial.parameters for trial in trials)]
        points = np.array([[one.to_unit(trial.parameters[one.name]) for one in shared] for trial in trials])
        numbers = tuple(trial.number for trial in trials)
        if numbers not in models:
            forest = RandomForestRegressor(n_estimators=100, min_samples_leaf=2, random_state=0)
            models[numbers] = forest.fit(points, targets)
        index = [one.name for one in shared].index(name)
        prediction = partial_dependence(models[numbers], points, [index], percentiles=(0, 1), grid_resolution=POINTS)
        values = [view.scale.at(float(place)) for place in prediction["average"][0]]
        curves[name] = PartialDependence(prediction["grid_values"][0].tolist(), values)
    return curves


COLUMNS = 4
PANEL_INCHES = 3.0, 2.5
#: The most characters of a name; longer ones are shortened in the middle.
MAX_NAME_LENGTH = 28
#: The most tick labels of a panel: for a range, and for a categorical dimension.
MAX_TICKS = 5
MAX_CHOICES = 12
#: How many characters of tick labels fit side by side; if there are more, the labels are rotated.
MAX_LABEL_LETTERS = 26
#: The most that all bars of a categorical panel measure together, in points.
TOTAL_BAR_LENGTH = 100


def title(view: View) -> str:
    return f"{view.merit.name} by each hyperparameter"


def has_data(view: View) -> bool:
    return bool(_list_varying(view))


def _grid_shape(view: View) -> tuple[int, int]:
    """Rows and columns of panels."""
    count = len(_list_varying(view))
    return math.ceil(count / COLUMNS), min(count, COLUMNS)


def inches(view: View) -> tuple[float, float]:
    rows, columns = _grid_shape(view)
    return max(7.0, PANEL_INCHES[0] * columns), 1.2 + PANEL_INCHES[1] * rows


def draw(figure: Figure, view: View) -> None:
    panels = figure.subplots(*_grid_shape(view), sharey=True, squeeze=False).flatten()
    curves = partial_dependences(view)
    dimensions = _list_varying(view)
    titles = shorten_all([dimension.name for dimension in dimensions], MAX_NAME_LENGTH)
    for index, dimension in enumerate(dimensions):
        _draw_panel(panels[index], view, dimension)
        panels[index].set_title(titles[index])
        if curve := curves.get(dimension.name):
            style = "_" if isinstance(dimension, Categorical) else "-"  # a short bar per choice, as they have no order
            length = min(22.0, TOTAL_BAR_LENGTH / len(curve.places))
            label = "partial dependence, by a model of all trials"
            panels[index].plot(*curve, style, color=INK, ms=length, mew=2, label=label, zorder=5)
    for panel in panels[len(dimensions) :]:
        panel.set_visible(False)
    for panel in panels[:: _grid_shape(view)[1]]:
        panel.set_ylabel(wrap_label(view.merit.name))
    if not view.scored:
        panels[0].set_yticks([])
    add_legend(figure)


def _draw_panel(panel: Axes, view: View, dimension: Dimension) -> None:
    name = dimension.name
    trials = [trial for trial in view.tried if name in trial.parameters]
    places = {trial.number: trial_position(dimension, trial.parameters[name], trial.number) for trial in trials}
    draw_dots(panel, view, places)
    best = next(iter(view.scored), -1)
    if best in places:
        draw_ring(panel, places[best], view.scored[best], view.best_label)
    ticks = ticks_of(dimension, MAX_CHOICES if isinstance(dimension, Categorical) else MAX_TICKS)
    panel.set_xticks([place for place, _ in ticks], [text for _, text in ticks])
    rotation = 0
    if sum(len(text) + 1 for _, text in ticks) > MAX_LABEL_LETTERS:
        rotation = 90 if len(ticks) > 6 else 30
    panel.tick_params(axis="x", labelsize=8.5, rotation=rotation)
    panel.set_xlim(-0.04, 1.04)
    if len(trials) < len(view.tried):
        panel.set_xlabel(f"used by {len(trials)} of {len(view.tried)} trials")
