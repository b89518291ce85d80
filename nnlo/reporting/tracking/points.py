"""The points of curves, and the names under which trackers take them."""

from __future__ import annotations

import math
import re
from collections.abc import Container, Iterable, Mapping
from typing import Any, NamedTuple


class Point(NamedTuple):
    """Metrics at a step, and the time at which they were recorded."""

    step: int
    time: float
    metrics: dict[str, float]


class AcceptedNames:
    """Replaces the characters that trackers refuse; different names stay different."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def rename(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """The values by names that trackers accept."""
        for name in values:
            if name not in self._names:
                parts = [re.sub(r"[^\w.\- ]", "_", part).strip("_. ") or "_" for part in name.split("/")]
                accepted = "/".join(parts)[:200]
                while accepted in self._names.values():
                    accepted += "_"
                self._names[name] = accepted
        return {self._names[name]: value for name, value in values.items()}

    def make_point(self, step: int, time: float, metrics: Mapping[str, float]) -> Point:
        """A point with accepted names, and with NaN for infinite values."""
        values = {name: value if math.isfinite(value) else math.nan for name, value in metrics.items()}
        return Point(step, time, self.rename(values))


def drop_repeats(points: Iterable[Point], last_steps: dict[str, int]) -> list[Point]:
    """The values that come after the last step of their metric; brings `last_steps` up to date."""
    kept = []
    for point in points:
        metrics = {name: value for name, value in point.metrics.items() if point.step > last_steps.get(name, -1)}
        last_steps.update(dict.fromkeys(metrics, point.step))
        if metrics:
            kept.append(point._replace(metrics=metrics))
    return kept


def choose_name(name: str, taken: Container[str]) -> str:
    """The name of a curve in a run whose script uses the names `taken`."""
    return f"nnlo/{name}" if name in taken else name


def shift_steps(points: Iterable[Point], offset: int) -> list[Point]:
    """The points of a job that begins at the step `offset` of its run."""
    return [point._replace(step=point.step + offset) for point in points]
