"""Building blocks of all panels: lines, legends, scales, axes and their ticks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from nnlo.reporting.plots.series import Curve, XAxis, has_whole_ticks, is_wide
from nnlo.reporting.plots.style import measure_width

if TYPE_CHECKING:
    from matplotlib.axes import Axes

#: Curves with at most this many points have markers.
FEW_POINTS = 30


#: The width that a legend may take above a panel of half the figure's width.
_LEGEND_INCHES = 3.7
T = TypeVar("T")

_STEPS = (1.0, 2.0, 2.5, 5.0, 10.0)


def draw_curve(
    panel: Axes, curve: Curve, color: str, style: str = "-", label: str | None = None, **properties: Any
) -> None:
    """Draw a curve if it has any finite value, with further `properties` of its line; only solid ones fill markers."""
    if curve.finite_values:
        fill = color if style == "-" else "white"
        name = curve.name if label is None else label
        marker = marker_for(curve)
        panel.plot(curve.positions, curve.values, style, color=color, marker=marker, mfc=fill, label=name, **properties)


def marker_for(curve: Curve, marker: str = "o") -> str | None:
    return marker if len(curve.positions) <= FEW_POINTS else None


def draw_step_curve(panel: Axes, curve: Curve, color: str, label: str | None = None) -> None:
    """Draw the curve of --log-every, if there is one, thin and behind the others."""
    if curve.finite_values:
        marker = marker_for(curve, ".")
        panel.plot(
            curve.positions, curve.values, color=color, marker=marker, lw=0.9, alpha=0.55, zorder=1.8, label=label
        )


def add_title_and_legend(panel: Axes, text: str, right: Axes | None = None) -> None:
    """Set the title of a panel, and add a legend if anything in it, or on its `right` axis, has a label.

    The legend lies above the panel, where it covers no curve. `raise_titles` then makes room for it.
    """
    panel.set_title(text)
    handles = [line for axes in (panel, right) if axes for line in axes.get_legend_handles_labels()[0]]
    if not handles:
        return
    gap = 1.5 if any(_has_offset_text(axes) for axes in (panel, right) if axes) else 0.3  # in font sizes
    for columns in range(min(len(handles), 3), 0, -1):
        legend = panel.legend(
            handles=handles,
            loc="lower left",
            bbox_to_anchor=(0.0, 1.0),
            ncols=columns,
            borderpad=0.0,
            borderaxespad=gap,
            columnspacing=1.2,
            labelspacing=0.25,
        )
        if measure_width(legend, panel.figure) <= _LEGEND_INCHES:
            break


def _has_offset_text(panel: Axes) -> bool:
    """Whether matplotlib writes a factor such as 1e-5 above the vertical axis."""
    panel.get_yticklabels()  # lets the formatter see the ticks
    return bool(panel.yaxis.get_major_formatter().get_offset())


def raise_titles(row: Sequence[Axes]) -> float:
    """Put the titles of a row of panels above the row's highest legend; returns the inches that the legends take."""
    heights = [
        (legend.get_window_extent().y1 - panel.bbox.y1) / panel.figure.dpi
        for panel in row
        if (legend := panel.get_legend())
    ]
    inches = float(max(heights, default=0.0))
    for panel in row:
        panel.set_title(panel.get_title("left"), pad=72 * inches + 6)
    return inches


def add_note(panel: Axes, text: str) -> None:
    """Write a grey note in the middle of a panel that has little or nothing to show."""
    panel.text(0.5, 0.5, text, transform=panel.transAxes, ha="center", va="center", color="0.4")


def add_explanation(panel: Axes, text: str) -> None:
    """Write a short explanation next to the title, for readers who do not know the term."""
    panel.set_title(text, loc="right", fontsize=8, fontweight="normal", color="0.4")


def start_at_zero(panel: Axes) -> None:
    """Start the vertical axis slightly below zero, so that a curve at zero is visible."""
    highest = float(panel.dataLim.y1)
    top = max(0.0, highest if math.isfinite(highest) else 0.0) or 1.0
    panel.set_ylim(-0.03 * top, 1.08 * top)


#: From so many on, a logarithmic axis has room for powers of ten alone.
_MANY_DECADES = 4


def choose_scale(panel: Axes, curves: Sequence[Curve]) -> None:
    """Use a logarithmic scale for a wide range; start at zero if all curves are single points, which span no range."""
    from matplotlib.ticker import LogLocator

    values = [value for curve in curves for value in curve.finite_values]
    if values and is_wide(values):
        panel.set_yscale("log")
        decades = math.log10(max(values) / min(values))
        panel.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if decades < _MANY_DECADES else (1,)))
        panel.yaxis.set_major_formatter("{x:g}")
        panel.yaxis.set_minor_formatter("")
    elif values and min(values) >= 0 and all(len(curve.finite_values) < 2 for curve in curves):
        start_at_zero(panel)


def set_up_x_axis(panels: Sequence[Axes], lowest: Sequence[Axes], curves: Sequence[Curve], axis: XAxis) -> None:
    """Set up the horizontal axis: the same range for all `panels`, with the title below the `lowest` ones."""
    from matplotlib.ticker import MaxNLocator

    positions = [position for curve in curves for position in curve.positions if math.isfinite(position)] or [1.0]
    last = max(positions)
    is_epochs = has_whole_ticks(axis, min(positions), last)
    first = min(positions) if is_epochs else 0.0
    margin = max(0.3 if is_epochs else 0.0, 0.03 * (last - first))
    for panel in panels:
        panel.set_xlim(first - margin, last + margin)
        panel.xaxis.set_major_locator(MaxNLocator(integer=is_epochs, min_n_ticks=1, steps=(1, 2, 5, 10)))
        if axis.key == "samples":
            panel.xaxis.set_major_formatter(lambda value, _: format_tick(value))
    for panel in lowest:
        panel.set_xlabel(axis.title)


def choose_ticks(low: float, high: float, most: int, log: bool = False, whole: bool = False) -> Sequence[float]:
    """Round values from `low` to `high`, not many more than `most`; with `whole`, only integers."""
    if log and len(values := log_ticks(low, high)) > 1:
        return thin_out(values, most)
    least = max((high - low) / most, 1.0 if whole else 0.0)
    power = 10.0 ** math.floor(math.log10(least))
    steps = (factor * power for factor in _STEPS)
    step = next(step for step in steps if step >= least * (1 - 1e-9) and not (whole and step % 1))
    return [number * step for number in range(math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9) + 1)]


def log_ticks(low: float, high: float) -> list[float]:
    """The powers of ten from low to high; if there are fewer than three, their multiples by 2 and 5 too."""
    decades = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    powers = [float(f"1e{decade}") for decade in decades]
    fine = [float(f"{digit}e{decade}") for decade in decades for digit in (1, 2, 5)]
    inside = [value for value in powers if low <= value <= high]
    return inside if len(inside) > 2 else [value for value in fine if low <= value <= high]


def format_tick(value: float) -> str:
    """The label of a tick: 0.25, 2.5k, 12M."""
    if abs(value) >= 1e12:
        return f"{value:.0e}"
    for size, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(value) >= size:
            return f"{value / size:g}{unit}"
    return f"{value:.10g}"


def thin_out(values: Sequence[T], most: int) -> Sequence[T]:
    """Every n-th value, with the least n that leaves at most `most`."""
    return values[:: math.ceil(len(values) / most)]
