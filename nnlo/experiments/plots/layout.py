"""Divides a figure among rows of panels and their legends, also if the user has fixed its size."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from nnlo.errors import OptionsError
from nnlo.reporting.plots.style import measure_width

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# All lengths are in inches.
WIDTH = 2.7  # of a panel
HEIGHT = 2.2
MARGIN = 0.4  # around a legend, and between panels
Y_LABEL_MARGIN = 0.7  # for the label and the ticks of the vertical axis
ROW_MARGIN = 0.85  # for the ticks, the label and the gaps of a row with a legend below it
TITLE_HEIGHT = 0.24
LEAST_WIDTH_BESIDE = 1.8  # of a panel and its gap: with less, the legend goes below
LEAST_WIDTH = 0.9
LEAST_HEIGHT = 0.5
#: How far the text of a legend may be scaled down to fit.
LEAST_SCALE = 0.6


@dataclass(frozen=True)
class Appearance:
    """What the user has chosen for a plot. A title or a size replaces the heading that explains the plot.

    Attributes:
        title: The title; empty for none, None for the experiment's name and the metric.
        y_label: The label of the vertical axis; None for the metric.
        inches: The width and the height; None for as much as the panels and legends take.
        labels: The texts of the legend's entries, in their order; empty for the names of the runs.
    """

    title: str | None = None
    y_label: str | None = None
    inches: tuple[float, float] | None = None
    labels: tuple[str, ...] = ()


class Row(NamedTuple):
    """The panels of a row, the empty panel for its legend, and the arguments that place the legend there."""

    panels: Sequence[Axes]
    legend_panel: Axes
    placement: dict[str, Any]


def create_rows(
    figure: Figure, columns: int, heights: Sequence[float], legends: Sequence[tuple[float, float]], is_fixed: bool
) -> list[Row]:
    """Create the panels, with each legend to the right of its row, or below it if the figure is too narrow.

    Args:
        figure: An empty figure.
        columns: The number of panels in a row.
        heights: The height of each row with its legend beside it.
        legends: The width and the height of each row's legend.
        is_fixed: Whether the figure keeps its size. Otherwise it gets the width that the rows take.

    Raises:
        OptionsError: If a fixed size is too small.
    """
    legend_width = max(width for width, _ in legends)
    if is_fixed:
        panel_width = (figure.get_figwidth() - Y_LABEL_MARGIN - legend_width - MARGIN) / columns
        if panel_width < LEAST_WIDTH_BESIDE:
            return _create_rows_above_legends(figure, columns, legends)
        _check_size(figure, figure.get_figwidth(), sum(max(height, LEAST_HEIGHT) + 0.6 for _, height in legends))
    else:
        panel_width = WIDTH
        figure.set_figwidth(Y_LABEL_MARGIN + columns * WIDTH + legend_width + MARGIN)
    widths = [*[panel_width - MARGIN] * columns, legend_width]
    grid = figure.subplots(len(legends), columns + 1, squeeze=False, height_ratios=heights, width_ratios=widths)
    return [Row(row[:-1], row[-1], {"loc": "upper left", "bbox_to_anchor": (-0.05, 1.0)}) for row in grid]


def _create_rows_above_legends(figure: Figure, columns: int, legends: Sequence[tuple[float, float]]) -> list[Row]:
    import matplotlib

    legend_width = max(width for width, _ in legends)
    scale = min(1.0, max(LEAST_SCALE, (figure.get_figwidth() - MARGIN) / legend_width))
    # A legend also fills the gaps above and below its panel.
    legend_heights = [max(0.05, scale * height - 0.2) for _, height in legends]
    taken = TITLE_HEIGHT + sum(legend_heights) + ROW_MARGIN * len(legends)
    least_width = max(Y_LABEL_MARGIN + columns * LEAST_WIDTH, MARGIN + LEAST_SCALE * legend_width)
    _check_size(figure, least_width, taken + LEAST_HEIGHT * len(legends))
    panel_height = (figure.get_figheight() - taken) / len(legends)
    heights = [height for legend_height in legend_heights for height in (panel_height, legend_height)]
    grid = figure.add_gridspec(len(heights), columns, height_ratios=heights)
    rows = []
    for number in range(0, len(heights), 2):
        panels = [figure.add_subplot(grid[number, column]) for column in range(columns)]
        legend_panel = figure.add_subplot(grid[number + 1, :])
        placement = {
            "loc": "center right",
            "bbox_to_anchor": (1.0, 0.5),
            "borderaxespad": 0,
            "frameon": False,
            "fontsize": scale * matplotlib.rcParams["legend.fontsize"],
        }
        rows.append(Row(panels, legend_panel, placement))
    return rows


def _check_size(figure: Figure, least_width: float, least_height: float) -> None:
    width, height = figure.get_size_inches()
    if width < least_width or height < least_height:
        enough = (math.ceil(10 * inches) / 10 for inches in (max(width, least_width), max(height, least_height)))
        raise OptionsError(
            f"--size {width:g},{height:g}: too small for the panels and legends: "
            f"give at least {','.join(f'{inches:g}' for inches in enough)}, or choose fewer with --x and --only"
        )


def add_title_alone(figure: Figure, title: str, has_row_titles: bool) -> None:
    """Write a title that keeps the figure's size, and give the panels the room of the usual heading."""
    line = TITLE_HEIGHT / figure.get_figheight()
    top = 1 - line * has_row_titles
    if title:
        text = figure.text(0.5, 1 - 0.3 * line, title, ha="center", va="top", fontsize=11, fontweight="bold")
        text.set_fontsize(11 * min(1.0, 0.94 * figure.get_figwidth() / measure_width(text, figure)))
        top -= line * (1 + title.count("\n"))
    engine: Any = figure.get_layout_engine()
    engine.set(rect=(0, 0, 1, top))
