"""SVG charts with their scales and ticks. They take their colors from the page's style sheet."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup, escape

from nnlo.reporting.plots.marks import FEW_POINTS, choose_ticks, format_tick
from nnlo.reporting.plots.series import EPOCHS, Curve, XAxis, has_whole_ticks, is_wide

_MOST_LOG_TICKS = 8


@dataclass(frozen=True)
class PixelScale:
    """An axis from `low` to `high`, drawn from pixel `start` to pixel `end`."""

    low: float
    high: float
    start: float
    end: float
    logarithmic: bool = False

    def __call__(self, value: float) -> float:
        low, high, at = (math.log(x) if self.logarithmic else x for x in (self.low, self.high, value))
        return self.start + (self.end - self.start) * (at - low) / (high - low)

    def ticks(self, about: int = 5, whole: bool = False) -> Sequence[float]:
        """Round values within the range, not many more than `about` on a linear scale; `whole`: only integers."""
        most = _MOST_LOG_TICKS if self.logarithmic else about
        return choose_ticks(self.low, self.high, most, self.logarithmic, whole)


def _padded_range(values: Sequence[float], zero: bool) -> tuple[float, float]:
    """A range that contains the finite `values` with some margin, and that includes 0 if `zero` is set."""
    low = min(values)
    high = max(values)
    if zero:
        return min(0.0, low), high * 1.06 if high > 0 else 1.0
    room = 0.06 * (high - low) or 0.1 * abs(high) or 1.0
    return low - room, high + room


_WIDTH = 480
_HEIGHT = 230
_LEFT = 50
_RIGHT = 470
_TOP = 10
#: The edges of the plot area, in pixels.
_BOTTOM = 196

#: The most bars in a chart; if there are more values, several share a bar.
_MAX_BARS = 100


def line_chart(
    curves: Sequence[tuple[Curve, str]],
    title: str,
    zero: bool = False,
    axis: XAxis = EPOCHS,
    edges: tuple[Curve, Curve] | None = None,
    resumes: Sequence[float] = (),
) -> Markup:
    """A chart of curves, each with its CSS class; empty if they have no finite values.

    Args:
        title: The description for screen readers.
        zero: Whether the vertical axis includes 0.
        edges: Two curves between which the area is shaded.
        resumes: The positions on the horizontal axis that get a line.
    """
    everything = [*(edges or ()), *(curve for curve, _ in curves)]
    values = [value for curve in everything for value in curve.finite_values]
    if not values:
        return Markup()
    wide = not zero and is_wide(values)
    low, high = (min(values) / 1.1, min(max(values) * 1.1, sys.float_info.max)) if wide else _padded_range(values, zero)
    y_scale = PixelScale(low, high, _BOTTOM, _TOP, logarithmic=wide)

    positions = [position for curve in everything for position in curve.positions]
    last = max(positions)
    whole = has_whole_ticks(axis, min(positions), last)
    first = min(positions) if whole else 0.0
    margin = max(0.3 if whole else 0.0, 0.02 * (last - first)) or 1.0
    x_scale = PixelScale(first - margin, last + margin, _LEFT, _RIGHT)

    elements = [_area_element(edges[0], edges[1], x_scale, y_scale)] if edges else []
    mark = Markup('<path class="resume" d="M{:.1f} {}V{}"><title>resumed</title></path>')
    elements += [mark.format(x_scale(one), _TOP, _BOTTOM) for one in resumes if x_scale.low < one < x_scale.high]
    elements += [_curve_element(curve, kind, x_scale, y_scale, axis.title) for curve, kind in curves]
    return _svg_element(title, [*_axis_elements(x_scale, y_scale, axis.title, whole=whole), *elements])


def _area_element(low: Curve, high: Curve, x_scale: PixelScale, y_scale: PixelScale) -> Markup:
    """The area between two curves at the same positions."""
    points = [
        *zip(low.positions, low.values, strict=True),
        *reversed(list(zip(high.positions, high.values, strict=True))),
    ]
    path = "L".join(f"{x_scale(position):.1f} {y_scale(value):.1f}" for position, value in points)
    return Markup('<path class="band" d="M{}Z"/>').format(path)


def bar_chart(counts: Sequence[int], title: str, axis: str) -> Markup:
    """A histogram of how often each integer from 0 occurred, in percent; if there are many, several share a bar."""
    width = math.ceil(len(counts) / _MAX_BARS) or 1
    heights = [sum(counts[first : first + width]) for first in range(0, len(counts), width)]
    total = max(1, sum(heights))
    x_scale = PixelScale(-0.5, len(heights) * width - 0.5, _LEFT, _RIGHT)
    y_scale = PixelScale(*_padded_range([100 * height / total for height in heights], zero=True), _BOTTOM, _TOP)
    elements = []
    for number, height in enumerate(heights):
        first = number * width
        left = x_scale(first - 0.45)
        right = x_scale(first + width - 0.55)
        last = min(first + width, len(counts)) - 1
        name = f"{first}" if first == last else f"{first} to {last}"
        tooltip = f"{axis} {name}: {height:,} ({100 * height / total:.1f} %)"
        top = y_scale(100 * height / total)
        bar = Markup('<rect class="bar" x="{:.1f}" y="{:.1f}" width="{:.1f}" height="{:.1f}"><title>{}</title></rect>')
        elements.append(bar.format(left, top, max(right - left, 0.5), _BOTTOM - top, tooltip))
    return _svg_element(title, [*_axis_elements(x_scale, y_scale, axis, " %"), *elements])


def _curve_element(curve: Curve, css_class: str, x_scale: PixelScale, y_scale: PixelScale, axis_name: str) -> Markup:
    """A path with a gap at each NaN, and with dots if there are few points or for a point between two gaps."""
    points = [
        (x_scale(position), y_scale(value), position, value) if math.isfinite(value) else None
        for position, value in zip(curve.positions, curve.values, strict=True)
    ]
    path = []
    pen = "M"
    for point in points:
        path.append(f"{pen}{point[0]:.1f} {point[1]:.1f}" if point else "")
        pen = "L" if point else "M"
    elements = Markup('<path class="{}" d="{}"/>').format(css_class, "".join(path))
    few = len(points) <= FEW_POINTS
    for point, before, after in zip(points, [None, *points], [*points[1:], None], strict=False):
        if point and (few or not (before or after)):
            x, y, position, value = point
            dot = Markup('<circle class="{} dot" cx="{:.1f}" cy="{:.1f}" r="3"><title>{}</title></circle>')
            elements += dot.format(css_class, x, y, f"{curve.name}, {axis_name} {position:g}: {value:.6g}")
    return elements


def _axis_elements(
    x_scale: PixelScale, y_scale: PixelScale, title: str, unit: str = "", whole: bool = True
) -> list[Markup]:
    """The grid, the numbers along both axes, and the title of the horizontal axis."""
    rows = [
        Markup('<path class="grid" d="M{} {:.1f}H{}"/><text x="{}" y="{:.1f}" class="end">{}</text>').format(
            _LEFT, y_scale(tick), _RIGHT, _LEFT - 7, y_scale(tick) + 4, format_tick(tick) + unit
        )
        for tick in y_scale.ticks()
    ]
    columns = [
        Markup('<text x="{:.1f}" y="{}" class="mid">{}</text>').format(x_scale(tick), _BOTTOM + 16, format_tick(tick))
        for tick in x_scale.ticks(8, whole=whole)
    ]
    line = Markup('<path class="axis" d="M{} {}H{}"/>').format(_LEFT, _BOTTOM, _RIGHT)
    text = Markup('<text x="{}" y="{}" class="mid title">{}</text>').format((_LEFT + _RIGHT) / 2, _HEIGHT - 3, title)
    return [*rows, *columns, line, text]


def _svg_element(title: str, parts: Sequence[Markup]) -> Markup:
    frame = Markup('<svg viewBox="0 0 {} {}" role="img" aria-label="{}">{}</svg>')
    return frame.format(_WIDTH, _HEIGHT, escape(title), Markup().join(parts))
