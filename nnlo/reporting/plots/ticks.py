"""Round values and labels for the ticks of an axis."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TypeVar

T = TypeVar("T")

_STEPS = (1.0, 2.0, 2.5, 5.0, 10.0)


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
