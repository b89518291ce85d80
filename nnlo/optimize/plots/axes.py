"""The axes of the plots: positions and ticks for hyperparameters, and the scale of the metric.

A hyperparameter's axis runs from 0 to 1. The metric's axis shows the range of the good values; outliers and failed
trials are drawn in a band beyond its worse end.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from nnlo.optimize.dimensions import position_of
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.space import Categorical, Dimension, Integer, NumericRange
from nnlo.reporting.plots.marks import choose_ticks, thin_out
from nnlo.reporting.plots.series import is_wide

if TYPE_CHECKING:
    from matplotlib.axes import Axes


#: With at most this many evenly spaced values, trials often share one, and are spread around it.
FEW_VALUES = 12
#: How far they are spread, as a share of the distance between two values; small enough to tell the values apart.
JITTER = 0.3
#: The least distance between two ticks whose labels do not overlap.
MIN_TICK_GAP = 0.06
#: The most characters in the label of a choice, unless it takes more to tell the choices apart.
MAX_LABEL_LENGTH = 13
#: How many more characters a label may have for that.
EXTRA_LETTERS = 8

GOLDEN = (math.sqrt(5) - 1) / 2

Ticks = list[tuple[float, str]]


def trial_position(dimension: Dimension, value: Any, number: int) -> float:
    """The position of trial `number`, which has this value."""
    position = dimension.to_unit(value)
    log = isinstance(dimension, NumericRange) and dimension.log
    if dimension.size is None or dimension.size > FEW_VALUES or log:
        return position
    return position + (number * GOLDEN % 1 - 0.5) * JITTER / dimension.size


def ticks_of(dimension: Dimension, most: int) -> Ticks:
    """The positions and short labels of `most` ticks, or a few more."""
    if isinstance(dimension, NumericRange):
        if dimension.step:
            values = cast("Sequence[float]", dimension.grid(most))
        else:
            values = choose_ticks(dimension.low, dimension.high, most, dimension.log, isinstance(dimension, Integer))
        ticks = [(dimension.to_unit(value), format_tick(value, dimension.low, dimension.high)) for value in values]
        return ticks if dimension.log else _align_decimals(ticks)
    assert isinstance(dimension, Categorical)
    texts = list(map(str, dimension.values))
    if not _are_distinct(texts):  # such as 1 and "1"
        texts = list(map(repr, dimension.values))
    labels = shorten_all(texts, MAX_LABEL_LENGTH)
    ticks = list(zip(map(dimension.to_unit, dimension.values), labels, strict=True))
    return list(thin_out(ticks, most))


def ticks_with_ends(dimension: Dimension, most: int) -> Ticks:
    """Like `ticks_of`, but a range has ticks at both ends, which replace others too close to them."""
    ticks = ticks_of(dimension, most)
    if not isinstance(dimension, NumericRange):
        return ticks
    low, high = dimension.low, dimension.high
    return add_end_ticks([(dimension.to_unit(end), format_tick(end, low, high)) for end in (low, high)], ticks)


def add_end_ticks(ends: Ticks, ticks: Ticks) -> Ticks:
    """Both ends, and the ticks that are not too close to them."""
    (low, _), (high, _) = ends
    return [ends[0], *(tick for tick in ticks if low + MIN_TICK_GAP < tick[0] < high - MIN_TICK_GAP), ends[1]]


def format_tick(value: float, low: float, high: float) -> str:
    """A number with as many digits as are needed to tell ticks between low and high apart."""
    if abs(value) < 1e6 and value == int(value):
        return f"{value:.0f}"
    return f"{value:.{max(4, 2 + math.ceil(math.log10(max(abs(low), abs(high)) / (high - low))))}g}"


def _align_decimals(ticks: Ticks) -> Ticks:
    """The ticks with the same number of decimals in each label, unless a label has an exponent."""
    if any("e" in text for _, text in ticks):
        return ticks
    decimals = max((len(text.partition(".")[2]) for _, text in ticks), default=0)
    return [(position, f"{float(text):.{decimals}f}") for position, text in ticks]


def shorten(text: str, longest: int) -> str:
    """The text without its middle if it is too long."""
    half = (longest - 1) // 2
    return text if len(text) <= longest else f"{text[:half]}…{text[-half:]}"


def shorten_all(texts: Sequence[str], longest: int) -> list[str]:
    """Short labels that differ. If nothing else tells them apart, they end with their number in the list."""
    short = [shorten(text, longest) for text in texts]
    if _are_distinct(short):
        return short
    longer = longest + EXTRA_LETTERS
    parts = texts if max(map(len, texts)) <= longer else _drop_common_ends(texts)
    labels = [shorten(part, longer) for part in parts]
    if _are_distinct(labels):
        return labels
    return [f"{label} #{number}" for number, label in enumerate(short, 1)]


def _drop_common_ends(texts: Sequence[str]) -> list[str]:
    """The texts without the words and numbers with which all of them begin or end."""
    words = [re.findall(r"[^\W_]+(?:\.\d+)?|.", text, re.DOTALL) for text in texts]
    head = _count_common_words(words)
    tail = _count_common_words([one[head:][::-1] for one in words])
    return ["…" * bool(head) + "".join(one[head : len(one) - tail]) + "…" * bool(tail) for one in words]


def _count_common_words(texts: Sequence[Sequence[str]]) -> int:
    """The number of words with which all these texts begin."""
    shortest = min(map(len, texts))
    return next((at for at in range(shortest) if len({words[at] for words in texts}) > 1), shortest)


def _are_distinct(texts: Sequence[str]) -> bool:
    return len(set(texts)) == len(texts)


#: With fewer values than this, none is an outlier.
MIN_VALUES_FOR_OUTLIERS = 8
#: A value is an outlier if it is worse than the third quartile by more than this many times the distance from there to
#: the best value.
FENCE = 3.0

# Distances beyond the ends of the range, as shares of its length. A panel has a margin at each end. If it has
# outliers or missing values, there is a band for them at the worse end instead.
MARGIN = 0.06
BAND_START = 0.04
OUTLIER_OFFSET = 0.08
MISSING_OFFSET = 0.16
BAND_END = 0.21


MAX_TICKS = 7


class MetricScale(NamedTuple):
    """The range from `low` to `high`, logarithmic if `log`; `larger_is_worse`: whether larger values are worse."""

    low: float
    high: float
    log: bool
    larger_is_worse: bool

    @classmethod
    def of(cls, values: Sequence[float], objective: FigureOfMerit, shown: Sequence[float] = ()) -> MetricScale:
        """The scale that suits these values, all of which must be finite. Those in `shown` are no outliers."""
        larger_is_worse = objective.mode == "min"
        if not values:
            return cls(0.0, 1.0, False, larger_is_worse)
        transform = math.log if larger_is_worse and is_wide(values) else float
        costs = [transform(value) if larger_is_worse else -value for value in values]
        limit = _outlier_limit(costs)
        inliers = [value for value, cost in zip(values, costs, strict=True) if cost <= limit]
        inliers += shown
        low, high = min(inliers), max(inliers)
        if low == high:
            half = abs(low) / 2 or 0.5
            low, high = low - half, high + half
        return cls(low, high, larger_is_worse and is_wide(inliers), larger_is_worse)

    def place(self, value: float) -> float:
        """The position of a value: 0 at `low`, 1 at `high`; values outside the range are moved to its nearer end."""
        inside = min(max(value, self.low), self.high)
        return position_of(inside, self.low, self.high, self.log)

    def at(self, position: float) -> float:
        """The value at a position, which may be below 0 or above 1."""
        if self.log:
            return float(self.low * (self.high / self.low) ** position)
        return self.low + position * (self.high - self.low)

    def is_outlier(self, value: float) -> bool:
        return not self.low <= value <= self.high

    def past_worst(self, distance: float) -> float:
        """The value at this distance beyond the worse end of the range, as a share of its length."""
        return self.at(1 + distance if self.larger_is_worse else -distance)

    def plotted_value(self, value: float | None) -> float:
        """Where to draw a value: outliers all share one place in the band, and missing values another one."""
        if value is None:
            return self.past_worst(MISSING_OFFSET)
        return self.past_worst(OUTLIER_OFFSET) if self.is_outlier(value) else value

    def ticks(self, most: int) -> Ticks:
        """The positions and labels of at most about `most` ticks."""
        tick_values = choose_ticks(self.low, self.high, most, self.log)
        ticks = [(self.place(value), self.format_value(value)) for value in tick_values]
        return ticks if self.log else _align_decimals(ticks)

    def format_value(self, value: float) -> str:
        return format_tick(value, self.low, self.high)

    def apply_to(self, panel: Axes, has_band: bool) -> None:
        """Make this the vertical scale of a panel; with `has_band`, add the band beyond the worse end."""
        room = BAND_END if has_band else MARGIN
        below, above = (MARGIN, room) if self.larger_is_worse else (room, MARGIN)
        ticks = self.ticks(MAX_TICKS)
        panel.set_yscale("log" if self.log else "linear")
        panel.minorticks_off()
        panel.set_yticks([self.at(position) for position, _ in ticks], [text for _, text in ticks])
        panel.set_ylim(self.at(-below), self.at(1 + above))
        if has_band:
            panel.axhspan(self.past_worst(BAND_START), self.past_worst(BAND_END), color="0.95", zorder=0)


def _outlier_limit(costs: Sequence[float]) -> float:
    """The highest cost that is not an outlier."""
    best = min(costs)
    third = sorted(costs)[3 * len(costs) // 4]
    return third + FENCE * (third - best) if len(costs) >= MIN_VALUES_FOR_OUTLIERS and third > best else math.inf
