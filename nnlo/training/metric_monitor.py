"""Finds a loss or metric to monitor among those that are measured, and tells which of two values is better."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from nnlo.errors import OptionsError
from nnlo.model import METRICS, Metric
from nnlo.model.batch_step import BatchStep
from nnlo.model.metrics import DatasetMetric, batch_metrics

_MODES = ("min", "max")
_DEFAULT_STEP = BatchStep()


class MeasuredNames(list[str]):
    """The names of the losses and metrics that a run measures, with its step's further numbers, as in histories.

    Attributes:
        metrics: The metrics, by their names without val_.
        modes: What their objects, and those of the model, say is better.
        aliases: The names that only repeat a metric of the model.
    """

    def __init__(self, metrics: Sequence[Metric], validates: bool, step: BatchStep = _DEFAULT_STEP) -> None:
        self.metrics = {metric.name: metric for metric in metrics}
        self.aliases = step.tracker.aliases if step.tracker else ()
        self.modes = {**(step.tracker.modes if step.tracker else {}), **{m.name: m.mode for m in metrics}}
        super().__init__(["loss", *(metric.name for metric in batch_metrics(metrics)), *step.list_measured(False)])
        if validates:
            self.extend(f"val_{name}" for name in ("loss", *self.metrics, *step.list_measured(True)))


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
    """Create the monitor of the loss or metric that the user has named by `flag`.

    Raises OptionsError if it is not among the `measured`, or if `mode` is None and its kind does not determine it.
    """
    canonical_name = resolve_metric_name(name, measured, flag)
    return MetricMonitor(canonical_name, mode or infer_mode(canonical_name, flag, measured))


def resolve_metric_name(name: str, measured: Collection[str], flag: str) -> str:
    """The name of a loss or metric in histories. Raises OptionsError, naming `flag`, if it is not measured."""
    if (key := find_metric_name(name, measured)) is not None:
        return key
    hint = "; val_ metrics need --val-data" if not any(key.startswith("val_") for key in measured) else ""
    if isinstance(measured, MeasuredNames) and isinstance(measured.metrics.get(name), DatasetMetric):
        hint += f"; only validation measures {name}"
    kind = name.removeprefix("val_")
    if kind in METRICS and not any(find_metric_name(one, measured) for one in (kind, f"val_{kind}")):
        hint += f"; to measure {kind}, add it to --metrics"
    raise OptionsError(f"{flag} {name}: not measured: choose one of {', '.join(measured)}{hint}")


def find_metric_name(name: str, names: Collection[str]) -> str | None:
    """`name` if it is among `names`, else the one that is an alias of it, as a user's "accuracy" is of "acc"."""
    canonical_name = canonical_metric_name(name)
    aliases = (key for key in names if canonical_metric_name(key) == canonical_name)
    return name if name in names else next(aliases, None)


def known_mode(name: str, measured: Collection[str] = ()) -> str | None:
    """Which is better for a loss or metric, "min" or "max": as its object says, else by its name; None if unknown."""
    kind = name.removeprefix("val_")
    if isinstance(measured, MeasuredNames) and measured.modes.get(kind):
        return measured.modes[kind]
    if kind in METRICS:
        return METRICS[kind].mode
    return "min" if kind == "loss" else None


def declared_mode(name: str, measured: Collection[str]) -> str | None:
    """As `known_mode`, but a user's metric does not get the direction of a built-in metric of the same name."""
    metric = measured.metrics.get(name.removeprefix("val_")) if isinstance(measured, MeasuredNames) else None
    return metric.mode if metric else known_mode(name, measured)


def custom_modes(metrics: Sequence[Metric]) -> dict[str, str | None]:
    """The modes that the metrics' names do not tell; a name 'module:callable' stands for an unknown one."""
    modes = {metric.name: metric.mode for metric in metrics}
    return {
        name: mode for name, mode in modes.items() if mode != known_mode(name) or (mode is None and ":" not in name)
    }


def infer_mode(name: str, flag: str, measured: Collection[str] = ()) -> str:
    """The `known_mode` of a loss or metric. Raises OptionsError, naming `flag`, if there is none."""
    if mode := known_mode(name, measured):
        return mode
    raise OptionsError(f"{flag} {name}: is less of it better, or more? give {name},min or {name},max")


def canonical_metric_name(name: str) -> str:
    """The canonical name of a metric: `val_acc` for `val_accuracy`. Other names are unchanged."""
    prefix = "val_" if name.startswith("val_") else ""
    kind = name.removeprefix(prefix)
    return prefix + (METRICS.canonical(kind) if kind in METRICS else kind)
