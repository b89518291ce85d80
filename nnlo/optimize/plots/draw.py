"""Writes the plots of a search to its folder."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from nnlo.optimize.plots import best, blocks, dependence, parallel
from nnlo.optimize.plots.view import View
from nnlo.training.io.atomic import replacing
from nnlo.training.plots.curves import head_lines
from nnlo.training.plots.style import sheet, try_drawing

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class Picture(NamedTuple):
    title: Callable[[View], str]
    inches: Callable[[View], tuple[float, float]]
    draw: Callable[[Figure, View], None]


PICTURES = {
    "best.png": Picture(best.title, best.inches, best.draw),
    "parallel.png": Picture(parallel.title, parallel.inches, parallel.draw),
    "dependence.png": Picture(dependence.title, dependence.inches, dependence.draw),
    "blocks.png": Picture(blocks.title, blocks.inches, blocks.draw),
}


def draw(folder: Path, view: View) -> list[Path]:
    """Write all plots that have data to show, and return their paths; without matplotlib, there are none.

    A plot that fails is left out, with a warning. Earlier versions of plots that are not drawn are deleted.
    """
    return [folder / name for name in PICTURES if try_drawing(folder / name, partial(write, name, view))]


def write(name: str, view: View, path: Path) -> bool:
    """Write the plot of that name to `path`; returns False if it has nothing to show."""
    if not view.tried or (name == "blocks.png" and not view.stretches):
        return False
    picture = PICTURES[name]
    with replacing(path) as scratch, sheet(scratch, picture.inches(view)) as figure:
        picture.draw(figure, view)
        head_lines(figure, f"{view.name}: {picture.title(view)}", view.summary())
    return True
