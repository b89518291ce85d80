"""Writes the plots of a search to its folder."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from nnlo.optimize.plots import best, blocks, dependence, front, parallel
from nnlo.optimize.plots.view import View
from nnlo.reporting.plots.style import open_picture, try_drawing

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class SearchPlot(NamedTuple):
    """The functions that give a plot its title and its size in inches, that draw it, and that tell if it has data."""

    title: Callable[[View], str]
    inches: Callable[[View], tuple[float, float]]
    draw: Callable[[Figure, View], None]
    has_data: Callable[[View], bool] = lambda view: True


PLOTS = {
    "best.png": SearchPlot(best.title, best.inches, best.draw),
    "parallel.png": SearchPlot(parallel.title, parallel.inches, parallel.draw),
    "dependence.png": SearchPlot(dependence.title, dependence.inches, dependence.draw, dependence.has_data),
    "blocks.png": SearchPlot(blocks.title, blocks.inches, blocks.draw, lambda view: bool(view.stretches)),
    "pareto.png": SearchPlot(front.title, front.inches, front.draw, front.has_data),
}


def draw(folder: Path, view: View) -> list[Path]:
    """Write all plots that have data to show, and return their paths; without matplotlib, there are none.

    A plot that fails is left out, with a warning. Earlier versions of plots that are not drawn are deleted.
    """
    return [folder / name for name in PLOTS if try_drawing(folder / name, partial(_write_plot, name, view))]


def _write_plot(name: str, view: View, path: Path) -> bool:
    """Write the plot of that name to `path`; returns False if it has nothing to show."""
    plot = PLOTS[name]
    if not (view.tried and plot.has_data(view)):
        return False
    with open_picture(path, plot.inches(view), f"{view.name}: {plot.title(view)}", view.summary()) as figure:
        plot.draw(figure, view)
    return True
