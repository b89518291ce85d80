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
    """Replaces the characters that trackers refuse; different names stay different.

    With `are_paths`, the tracker makes a file of each name: beside the file "loss", "loss/recon" is "loss_recon".
    """

    def __init__(self, are_paths: bool = False) -> None:
        self._are_paths = are_paths
        self._names: dict[str, str] = {}

    def rename(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """The values by names that trackers accept."""
        for name in sorted(values, key=lambda name: name.count("/")):  # so that "loss" keeps its name
            if name not in self._names:
                self._names[name] = self._find_free_name(name)
        return {self._names[name]: value for name, value in values.items()}

    def _find_free_name(self, name: str) -> str:
        taken = self._names.values()
        accepted, *parts = [re.sub(r"[^\w.\- ]", "_", part).strip("_. ") or "_" for part in name.split("/")]
        for part in parts:
            accepted += ("_" if self._are_paths and accepted in taken else "/") + part
        accepted = accepted[:200]
        while accepted in taken or (self._are_paths and collides_as_path(accepted, taken)):
            accepted += "_"
        return accepted

    def make_point(self, step: int, time: float, metrics: Mapping[str, float]) -> Point:
        """A point with accepted names, and with NaN for infinite values."""
        values = {name: value if math.isfinite(value) else math.nan for name, value in metrics.items()}
        return Point(step, time, self.rename(values))


def collides_as_path(name: str, others: Iterable[str]) -> bool:
    """Whether files of the other names leave no place for a file `name`: one name equals another, or is its folder."""
    return any(f"{name}/".startswith(f"{other}/") or other.startswith(f"{name}/") for other in others)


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
