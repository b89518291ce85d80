"""The scale on which figures of merit are drawn: its range shows the good ones; outliers and failures have a band."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plots.ticks import Ticks, aligned, range_ticks, written
from nnlo.training.plots.marks import WIDE_RANGE

if TYPE_CHECKING:
    from matplotlib.axes import Axes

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
