"""The plot that compares several trainings: one row per loss or metric, with training left and validation right."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nnlo.reporting.plots.marks import add_note, choose_scale, draw_curve, set_up_x_axis
from nnlo.reporting.plots.series import (
    Curve,
    History,
    choose_x_axis,
    finest_curve,
    metric_names,
    metric_title,
    train_val_curves,
)
from nnlo.reporting.plots.style import COLORS, LABEL_CHARACTERS, add_heading, open_figure, wrap_label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

#: The line styles of the runs: when the colors are used up, they repeat with another dash pattern.
LINE_STYLES: tuple[tuple[Any, str], ...] = tuple(itertools.product(("-", "--", ":"), COLORS))

#: The most points by which a line is widened to show below equal ones.
_WIDEST_BORDER = 7.2

CurvePairs = list[tuple[Curve, Curve]]


def draw_overlay(runs: Mapping[str, History], path: Path, quantity: str = "epochs", metric: str | None = None) -> None:
    """Plot several runs together, given their histories by label. The arguments are as for `draw_curves`.

    `metric` is by default the first that all runs have.
    """
    histories = list(runs.values())
    axis = choose_x_axis(histories, quantity)
    rows = {
        name: [(finest_curve(history, name, axis), train_val_curves(history, name, axis)[1]) for history in histories]
        for name in metrics_to_compare(histories, metric)
    }
    columns = 2 if any(val_curve.finite_values for row in rows.values() for _, val_curve in row) else 1
    lines = -(-sum(1 + wrap_label(label).count("\n") for label in runs) // columns)
    with open_figure(path, (4.6 * columns, 0.8 + 2.7 * len(rows) + 0.2 * lines)) as figure:
        panels = figure.subplots(len(rows), columns, sharex=True, sharey="row", squeeze=False)
        for line, (name, row) in zip(panels, rows.items(), strict=True):
            _draw_row(list(line), name, row)
        curves = [curve for row in rows.values() for curve_pair in row for curve in curve_pair]
        set_up_x_axis(list(panels.flat), list(panels[-1]), curves, axis)
        details = f"{len(runs)} runs; beside each name the last validation {list(rows)[-1]}"
        add_heading(figure, models_title(histories), details)
        _add_legend(figure, list(runs), list(rows.values())[-1], columns)


def metrics_to_compare(histories: Sequence[History], metric: str | None) -> list[str]:
    """The loss, and a metric if there is one to compare."""
    names_by_run = [metric_names(history) for history in histories]
    common = [name for name in names_by_run[0] if all(name in names for names in names_by_run)]
    chosen = metric or next(iter(common), "loss")
    return ["loss"] if chosen == "loss" else ["loss", chosen]


def _draw_row(panels: Sequence[Axes], name: str, row: CurvePairs) -> None:
    """Draw one loss or metric of all runs: in training and, if there is a second panel, in validation."""
    for panel, part, curves in zip(panels, ("training", "validation"), zip(*row, strict=True), strict=False):
        _draw_runs(panel, curves)
        if not any(curve.finite_values for curve in curves):
            add_note(panel, "no finite value")
        panel.set_title(wrap_label(f"{metric_title(name)}, {part}"))
    choose_scale(panels[0], [curve for curve_pair in row for curve in curve_pair])


def _draw_runs(panel: Axes, curves: Sequence[Curve]) -> None:
    """Draw a curve for each run, so that none hides another.

    A resumed run begins with the points of its parent, so shorter curves lie on top of longer ones.
    Of curves that are equal throughout, the lower ones are wider.
    """
    styled = zip(curves, itertools.cycle(LINE_STYLES), strict=False)
    from_top = sorted(styled, key=lambda pair: pair[0].positions[-1:])
    for depth, (curve, (style, color)) in reversed(list(enumerate(from_top))):
        equal_above = sum(_are_equal(curve, above) for above, _ in from_top[:depth])
        border = min(2.4 * equal_above, _WIDEST_BORDER)
        widths = {"linewidth": 1.6 + border, "markersize": 4 + border} if border else {}
        draw_curve(panel, curve, color, style, label=None, **widths)


def _are_equal(first: Curve, second: Curve) -> bool:
    """Whether two curves differ by no more than rounding."""
    if first.positions != second.positions or len(first.finite_values) != len(second.finite_values):
        return False
    pairs = zip(first.finite_values, second.finite_values, strict=True)
    return all(math.isclose(*pair, rel_tol=1e-3) for pair in pairs)


def _add_legend(figure: Figure, labels: Sequence[str], row: CurvePairs, columns: int) -> None:
    """Add a legend below the panels, with every run's name and its last value in `row`."""
    from matplotlib.lines import Line2D

    styles = itertools.islice(itertools.cycle(LINE_STYLES), len(labels))
    handles = [Line2D([], [], color=color, linestyle=style) for style, color in styles]
    texts = [f"{wrap_label(label)}   {_format_last_value(pair)}" for label, pair in zip(labels, row, strict=True)]
    figure.legend(handles, texts, loc="outside lower left", ncols=columns)


def _format_last_value(curve_pair: tuple[Curve, Curve]) -> str:
    """The last value in validation or, if there is none, in training."""
    train_curve, val_curve = curve_pair
    if val_curve.finite_values:
        return f"{val_curve.finite_values[-1]:#.4g}"
    return f"{train_curve.finite_values[-1]:#.4g} (training)" if train_curve.finite_values else "-"


def models_title(histories: Sequence[History]) -> str:
    """The names of the models that are compared, each once; their number if these are too long for a title."""
    names = dict.fromkeys(str(history.get("model", "?")) for history in histories)
    text = ", ".join(names)
    return text if len(text) <= 2 * LABEL_CHARACTERS else f"{len(names)} models"
