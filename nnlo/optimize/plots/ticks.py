"""Positions of a hyperparameter's values on an axis from 0 to 1, and the ticks of that axis."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from nnlo.optimize.dimensions import Categorical, Dimension, Integer, Range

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
