"""The scale on which figures of merit are drawn: its range shows the good ones; outliers and failures have a band.

Positions of a hyperparameter's values on an axis from 0 to 1, and the ticks of that axis.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.space import Categorical, Dimension, Integer, Range
from nnlo.training.plots.marks import WIDE_RANGE

if TYPE_CHECKING:
    from matplotlib.axes import Axes


FEW_VALUES = 12
"""With at most this many evenly spaced values, trials often share one, and are spread around it."""

SPREAD = 0.3
"""How far they are spread, as a share of the distance between two values; small enough to tell the values apart."""

CLEAR = 0.06
"""The least distance between two ticks whose labels do not overlap."""

LONGEST = 13
"""The most characters in the label of a choice."""

GOLDEN = (math.sqrt(5) - 1) / 2

Ticks = list[tuple[float, str]]


def place_of(dimension: Dimension, value: Any, number: int) -> float:
    """The position of trial `number`, which has this value."""
    place = dimension.to_unit(value)
    log = isinstance(dimension, Range) and dimension.log
    if dimension.size is None or dimension.size > FEW_VALUES or log:
        return place
    return place + (number * GOLDEN % 1 - 0.5) * SPREAD / dimension.size


def ticks_of(dimension: Dimension, most: int) -> Ticks:
    """The positions and short labels of `most` ticks, or a few more."""
    if isinstance(dimension, Range):
        values = range_ticks(dimension.low, dimension.high, most, dimension.log, isinstance(dimension, Integer))
        ticks = [(dimension.to_unit(value), written(value, dimension.low, dimension.high)) for value in values]
        return ticks if dimension.log else aligned(ticks)
    assert isinstance(dimension, Categorical)
    return [(dimension.to_unit(value), shortened(str(value), LONGEST)) for value in thinned(dimension.choices, most)]


def with_ends(dimension: Dimension, most: int) -> Ticks:
    """Like `ticks_of`, but a range has ticks at both ends, which replace others too close to them."""
    ticks = ticks_of(dimension, most)
    if not isinstance(dimension, Range):
        return ticks
    low, high = dimension.low, dimension.high
    return between([(dimension.to_unit(end), written(end, low, high)) for end in (low, high)], ticks)


def between(ends: Ticks, ticks: Ticks) -> Ticks:
    """Both ends, and the ticks that are not too close to them."""
    (low, _), (high, _) = ends
    return [ends[0], *(tick for tick in ticks if low + CLEAR < tick[0] < high - CLEAR), ends[1]]


def range_ticks(low: float, high: float, most: int, log: bool = False, whole: bool = False) -> Sequence[float]:
    """Round values between low and high; `whole`: integers only."""
    values = log_ticks(low, high) if log else []
    return thinned(values, most) if len(values) > 1 else even_ticks(low, high, most, whole)


def log_ticks(low: float, high: float) -> list[float]:
    """The powers of ten from low to high; if there are fewer than three, their multiples by 2 and 5 too."""
    decades = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    powers, fine = ([float(f"{digit}e{decade}") for decade in decades for digit in some] for some in ((1,), (1, 2, 5)))
    inside = [value for value in powers if low <= value <= high]
    return inside if len(inside) > 2 else [value for value in fine if low <= value <= high]


def even_ticks(low: float, high: float, most: int, whole: bool) -> list[float]:
    from matplotlib.ticker import MaxNLocator

    found = MaxNLocator(nbins=most, integer=whole, min_n_ticks=1).tick_values(low, high)
    return [float(value) for value in found if low <= value <= high]


def thinned(values: Sequence[Any], most: int) -> Sequence[Any]:
    """Every n-th value, with the least n that leaves at most `most`."""
    return values[:: math.ceil(len(values) / most)]


def written(value: float, low: float, high: float) -> str:
    """A number with as many digits as are needed to tell ticks between low and high apart."""
    if abs(value) < 1e6 and value == int(value):
        return f"{value:.0f}"
    return f"{value:.{max(4, 2 + math.ceil(math.log10(max(abs(low), abs(high)) / (high - low))))}g}"


def aligned(ticks: Ticks) -> Ticks:
    """The ticks with the same number of decimals in each label, unless a label has an exponent."""
    if any("e" in text for _, text in ticks):
        return ticks
    decimals = max((len(text.partition(".")[2]) for _, text in ticks), default=0)
    return [(place, f"{float(text):.{decimals}f}") for place, text in ticks]


def shortened(text: str, longest: int) -> str:
    """The text without its middle if it is too long."""
    half = (longest - 1) // 2
    return text if len(text) <= longest else f"{text[:half]}…{text[-half:]}"


FEW = 8
"""With fewer figures than this, none is an outlier."""

FENCE = 3.0
"""A figure is an outlier if it is worse than the third quartile by more than this many times the distance from there to
the best figure."""

ROOM, BORDER, RIM, EDGE, END = 0.06, 0.04, 0.08, 0.16, 0.21
"""Distances beyond the ends of the range, as shares of its length. A panel has a margin of ROOM at each end. If it has
outliers or missing figures, there is a band for them at the worse end instead, which reaches from BORDER to END;
outliers are drawn at RIM, and trials without a figure at EDGE."""


MOST_TICKS = 7


class Scale(NamedTuple):
    """The range from `low` to `high`, logarithmic if `log`; `rising`: whether larger figures are worse."""

    low: float
    high: float
    log: bool
    rising: bool

    @classmethod
    def of(cls, figures: Sequence[float], merit: FigureOfMerit) -> Scale:
        """The scale that suits these figures, all of which must be finite."""
        rising = merit.mode == "min"
        if not figures:
            return cls(0.0, 1.0, False, rising)
        measure = math.log if rising and is_wide(figures) else float
        costs = [measure(figure) if rising else -figure for figure in figures]
        limit = fence(costs)
        kept = [figure for figure, cost in zip(figures, costs, strict=True) if cost <= limit]
        low, high = ends(min(kept), max(kept))
        return cls(low, high, rising and is_wide(kept), rising)

    def place(self, figure: float) -> float:
        """The position of a figure: 0 at `low`, 1 at `high`; figures outside the range are moved to its nearer end."""
        inside = min(max(figure, self.low), self.high)
        if self.log:
            return math.log(inside / self.low) / math.log(self.high / self.low)
        return (inside - self.low) / (self.high - self.low)

    def at(self, place: float) -> float:
        """The figure at a position, which may be below 0 or above 1."""
        if self.log:
            return float(self.low * (self.high / self.low) ** place)
        return self.low + place * (self.high - self.low)

    def beyond(self, figure: float) -> bool:
        return not self.low <= figure <= self.high

    def worse(self, part: float) -> float:
        """The figure at this distance beyond the worse end of the range, as a share of its length."""
        return self.at(1 + part if self.rising else -part)

    def shown(self, figure: float | None) -> float:
        """Where to draw a figure: outliers all share one place in the band, and missing figures another one."""
        if figure is None:
            return self.worse(EDGE)
        return self.worse(RIM) if self.beyond(figure) else figure

    def ticks(self, most: int) -> Ticks:
        """The positions and labels of at most about `most` ticks."""
        values = range_ticks(self.low, self.high, most, self.log)
        ticks = [(self.place(value), self.written(value)) for value in values]
        return ticks if self.log else aligned(ticks)

    def written(self, figure: float) -> str:
        return written(figure, self.low, self.high)

    def fit(self, panel: Axes, banded: bool) -> None:
        """Make this the vertical scale of a panel; `banded`: whether it has a band beyond the worse end."""
        room = END if banded else ROOM
        below, above = (ROOM, room) if self.rising else (room, ROOM)
        ticks = self.ticks(MOST_TICKS)
        panel.set_yscale("log" if self.log else "linear")
        panel.minorticks_off()
        panel.set_yticks([self.at(place) for place, _ in ticks], [text for _, text in ticks])
        panel.set_ylim(self.at(-below), self.at(1 + above))
        if banded:
            panel.axhspan(self.worse(BORDER), self.worse(END), color="0.95", zorder=0)


def is_wide(figures: Sequence[float]) -> bool:
    """Whether the figures need a logarithmic scale."""
    return 0 < min(figures) < max(figures) / WIDE_RANGE


def fence(costs: Sequence[float]) -> float:
    """The highest cost that is not an outlier."""
    best, third = min(costs), sorted(costs)[3 * len(costs) // 4]
    return third + FENCE * (third - best) if len(costs) >= FEW and third > best else math.inf


def ends(low: float, high: float) -> tuple[float, float]:
    """The ends of the range, moved apart if they are equal."""
    if low < high:
        return low, high
    half = abs(low) / 2 or 0.5
    return low - half, high + half
