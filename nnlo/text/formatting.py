"""Formats numbers and times for people: in full for reports and summaries, and short for lines of progress."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable

#: Stands for unknown values.
DASH = "–"  # noqa: RUF001

_SIZE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def is_finite_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)


def format_metric(value: float) -> str:
    """A loss or metric: 0.1850, 12.35, 1.20e-05."""
    if not is_finite_number(value):
        return DASH
    magnitude = abs(value)
    return f"{value:.2e}" if magnitude >= 1e5 or 0 < magnitude < 1e-3 else f"{value:#.4g}".rstrip(".")


def format_metric_short(value: float) -> str:
    """A loss or metric in few characters: 0.1234, 12.345, 2536.1, 1.23e-05, nan."""
    magnitude = abs(value)
    if magnitude >= 1e5 or 0 < magnitude < 0.001:
        return f"{value:.2e}"
    return f"{value:.4f}" if magnitude < 10 else f"{value:.5g}"


def format_count(value: float) -> str:
    return f"{value:,.0f}" if is_finite_number(value) else DASH


def format_rate(value: float) -> str:
    """A number per second, without the unit: 11,646 or 3.2."""
    if not is_finite_number(value):
        return DASH
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_rate_short(rate: float) -> str:
    """A number per second, with a fixed width: 21.4k/s."""
    if math.isnan(rate):
        return "    ?/s"
    factor, prefix = next((unit for unit in ((1e6, "M"), (1e3, "k")) if rate >= unit[0]), (1.0, ""))
    scaled = rate / factor
    text = f"{scaled:.0f}{prefix}" if scaled >= 100 else f"{scaled:.1f}{prefix}"
    return f"{text:>5}/s"


def format_duration(value: float) -> str:
    """A duration in seconds, with units: 0.66 s, 12.3 s, 4 min 05 s, 2 h 03 min."""
    if not is_finite_number(value):
        return DASH
    if value < 100:
        return f"{value:.2f} s" if value < 10 else f"{value:.1f} s"
    minutes, rest = divmod(round(value), 60)
    return f"{minutes} min {rest:02d} s" if minutes < 60 else f"{minutes // 60:,} h {minutes % 60:02d} min"


def format_duration_short(value: float) -> str:
    """A duration in seconds, as on a clock: 1:05, 2:03:04, or ? if it is unknown."""
    if not math.isfinite(value):
        return "?"
    minutes, rest = divmod(round(max(0.0, value)), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02d}:{rest:02d}" if hours else f"{minutes}:{rest:02d}"


def format_size(value: float) -> str:
    """A number of bytes: 640 B, 2.42 MiB."""
    if not is_finite_number(value):
        return DASH
    name, unit = size_unit(value)
    return f"{value:.0f} B" if unit == 1 else f"{value / unit:.3g} {name}"


def size_unit(value: float) -> tuple[str, int]:
    """The unit for a size of `value` bytes and its length in bytes, for example KiB and 1024."""
    power = 0
    while abs(value) >= 1000 * 1024**power and power < len(_SIZE_UNITS) - 1:
        power += 1
    return _SIZE_UNITS[power], 1024**power


def format_percent(part: float, total: float) -> str:
    is_defined = is_finite_number(part) and is_finite_number(total) and total > 0
    return f"{100 * part / total:.0f} %" if is_defined else DASH


def format_occurrences(names: Iterable[object]) -> str:
    """The different names, with the count of those that occur more than once: a, b (3 times)."""
    counts = Counter(map(str, names))
    return ", ".join(f"{name} ({count} times)" if count > 1 else name for name, count in counts.items())


def pluralize(count: int, noun: str) -> str:
    """A count with its noun: 1 epoch, 1,200 batches."""
    ending = "es" if noun.endswith("tch") else "s"
    return f"{count:,} {noun}{ending * (count != 1)}"
