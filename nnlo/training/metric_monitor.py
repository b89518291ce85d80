"""Finds a loss or metric to monitor among those that are measured, and tells which of two values is better."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from nnlo.errors import OptionsError
from nnlo.model import METRICS

LESS_IS_BETTER = ("loss", "mae", "mse")
MORE_IS_BETTER = ("acc", "binary_acc", "top5")
_MODES = ("min", "max")


@dataclass(frozen=True)
class MetricMonitor:
    """A monitored loss or metric: its `name` in histories, for example val_loss, and its `mode`, min or max."""

    name: str
    mode: str

    @property
    def is_validation_metric(self) -> bool:
        """Whether it is measured by validations, which also take place within epochs."""
        return self.name.startswith("val_")

    def is_better(self, value: float, best: float) -> bool:
        """Whether `value` is finite and better than `best`; any finite value is better than NaN."""
        is_ahead = value < best if self.mode == "min" else value > best
        return math.isfinite(value) and (is_ahead or math.isnan(best))


def check_mode(mode: str | None, flag: str) -> None:
    if mode is not None and mode not in _MODES:
        raise OptionsError(f"{flag}: unknown direction {mode!r}: choose one of {', '.join(_MODES)}")


def make_monitor(name: str, mode: str | None, measured: Collection[str], flag: str) -> MetricMonitor:
    """Create the monitor of a loss or metric.

    Args:
        name: Its name, as the user wrote it.
        mode: "min" or "max"; None if the kind of metric determines it.
        measured: The names of all that are measured.
        flag: The option to name in an error.

    Raises:
        OptionsError: If it is not measured, or if its kind does not determine the mode.
    """
    canonical_name = resolve_metric_name(name, measured, flag)
    return MetricMonitor(canonical_name, mode or infer_mode(canonical_name, flag))


def resolve_metric_name(name: str, measured: Collection[str], flag: str) -> str:
    """The name of a loss or metric in histories. Raises OptionsError, naming `flag`, if it is not measured."""
    canonical_name = canonical_metric_name(name)
    if canonical_name not in measured:
        hint = "; val_ metrics need --val-data" if not any(key.startswith("val_") for key in measured) else ""
        raise OptionsError(f"{flag} {name}: not measured: choose one of {', '.join(measured)}{hint}")
    return canonical_name


def infer_mode(name: str, flag: str) -> str:
    """The mode, "min" or "max", of a built-in metric. Raises OptionsError, naming `flag`, for any other."""
    kind = name.removeprefix("val_")
    if kind in (*LESS_IS_BETTER, *MORE_IS_BETTER):
        return "min" if kind in LESS_IS_BETTER else "max"
    raise OptionsError(f"{flag} {name}: is less of it better, or more? give {name},min or {name},max")


def canonical_metric_name(name: str) -> str:
    """The canonical name of a metric: `val_acc` for `val_accuracy`. Other names are unchanged."""
    prefix = "val_" if name.startswith("val_") else ""
    kind = name.removeprefix(prefix)
    return prefix + (METRICS.canonical(kind) if kind in METRICS else kind)
