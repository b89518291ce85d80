"""Draws a plot of a search, and reads its lines. A module that imports this is skipped without matplotlib."""

from __future__ import annotations

from typing import Any

import pytest

from nnlo.optimize.plots import View
from nnlo.optimize.plots.draw import PLOTS

figure_module = pytest.importorskip("matplotlib.figure")


def figure_of(name: str, view: View) -> Any:
    figure = figure_module.Figure(figsize=PLOTS[name].inches(view))
    PLOTS[name].draw(figure, view)
    return figure


def lines_of(panel: Any) -> dict[str, list[tuple[float, float]]]:
    """What is drawn in a panel, by its label."""
    return {line.get_label(): list(zip(*map(list, line.get_data()), strict=True)) for line in panel.lines}
