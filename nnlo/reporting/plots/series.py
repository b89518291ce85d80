"""Extracts curves over epochs, seconds or samples from a history."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from functools import reduce
from itertools import pairwise
from operator import getitem
from typing import Any, NamedTuple

from nnlo.text.formatting import is_finite_number
from nnlo.training.metric_monitor import known_mode
from nnlo.training.recorder import split_metrics

History = Mapping[str, Any]
Entry = Mapping[str, Any]

#: The choices for the horizontal axis.
X_QUANTITIES = ("epochs", "seconds", "samples")

#: Units of time, as (the shortest time that is shown in this unit, its length, its name), in seconds.
_TIME_UNITS = ((7200.0, 3600.0, "hours"), (300.0, 60.0, "minutes"), (0.0, 1.0, "seconds"))

_TITLES = {
    "loss": "Loss",
    "acc": "Accuracy",
    "accuracy": "Accuracy",
    "binary_acc": "Binary accuracy",
    "top5": "Top-5 accuracy",
    "mae": "Mean absolute error",
    "mse": "Mean squared error",
}


#: Values that differ by more than this factor are drawn on a logarithmic scale.
_WIDE_RANGE = 30.0
#: The most columns of a heat map; if there are more epochs, several share a column.
_MAX_COLUMNS = 75


class XAxis(NamedTuple):
    """A horizontal axis: the key that it shows of an entry, the value that makes one unit, and the title."""

    key: str
    unit: float
    title: str


EPOCHS = XAxis("epoch", 1.0, "epoch")


class VoteShares(NamedTuple):
    """The distribution of votes over `levels`: `shares` has a row for each level and a column for each position."""

    levels: list[int]
    positions: list[float]
    shares: list[list[float]]


class Curve(NamedTuple):
    """Values at positions on the horizontal axis; NaN is a gap. `mode` is "min" or "max" if either is better."""

    name: str
    positions: list[float]
    values: list[float]
    mode: str | None = None

    @property
    def finite_values(self) -> list[float]:
        return [value for value in self.values if math.isfinite(value)]


def metric_title(name: str) -> str:
    """The title of a loss or metric, or its name if it has none."""
    return _TITLES.get(name, name)


def read_number(entry: Entry, *keys: str) -> float:
    """The value under these nested keys of an entry; NaN unless the value is a finite number."""
    try:
        value: Any = reduce(getitem, keys, entry)
    except (KeyError, TypeError):
        return math.nan
    return float(value) if is_finite_number(value) else math.nan


def read_numbers(entries: Sequence[Entry], key: str) -> list[float]:
    """The finite numbers that the entries have under `key`."""
    return [value for entry in entries if math.isfinite(value := read_number(entry, key))]


def choose_x_axis(histories: Sequence[History], quantity: str) -> XAxis:
    """The horizontal axis for all these histories; `quantity` is one of X_QUANTITIES."""
    if quantity == "epochs":
        return EPOCHS
    if quantity == "samples":
        return XAxis("samples", 1.0, "samples trained")
    kinds = ("epochs", "validations", "steps")
    entries = [entry for history in histories for kind in kinds for entry in history.get(kind) or ()]
    unit, name = time_unit(max(read_numbers(entries, quantity), default=0.0))
    return XAxis(quantity, unit, f"{name} of training")


def has_whole_ticks(axis: XAxis, first: float, last: float) -> bool:
    """Whether an axis for these positions shows whole epochs alone, and not what lies within a few of them."""
    return axis == EPOCHS and (first >= 1 or last > 2)


def time_unit(longest: float) -> tuple[float, str]:
    """The unit for times of up to `longest` seconds, as (its length in seconds, its name)."""
    return next((unit, name) for least, unit, name in _TIME_UNITS if longest >= least)


def _position_of(entry: Entry, axis: XAxis) -> float:
    """The position of an epoch's entry or of a validation on the horizontal axis."""
    return read_number(entry, axis.key) / axis.unit


def epoch_curve(history: History, name: str, keys: Sequence[str], axis: XAxis = EPOCHS) -> Curve:
    """The curve of the values under these nested keys of each epoch's entry."""
    return _read_curve(history["epochs"], name, keys, axis)


def _read_curve(entries: Sequence[Entry], name: str, keys: Sequence[str], axis: XAxis) -> Curve:
    positions = [_position_of(entry, axis) for entry in entries]
    return Curve(name, positions, [read_number(entry, *keys) for entry in entries])


def metric_curve(history: History, name: str, axis: XAxis = EPOCHS) -> Curve:
    """The curve of a loss or metric, by its name in the entries."""
    modes = (history.get("arguments") or {}).get("metric_modes", {})
    mode = modes.get(name.removeprefix("val_"), known_mode(name))
    return epoch_curve(history, name, [name], axis)._replace(mode=mode)


def train_val_curves(history: History, name: str, axis: XAxis = EPOCHS) -> tuple[Curve, Curve]:
    """A loss or metric in training and in validation; the latter at every validation if there are more than epochs."""
    train_curve = metric_curve(history, name, axis)
    key = f"val_{name}"
    points = history.get("validations") or ()
    if len(points) <= len(history["epochs"]):
        points = _drop_gaps(history["epochs"], key)
    return train_curve, _read_curve(points, key, [key], axis)._replace(mode=train_curve.mode)


def _drop_gaps(epochs: Sequence[Entry], key: str) -> Sequence[Entry]:
    """The epochs that have measured `key`, so that a line joins them; all epochs if none has."""
    return [entry for entry in epochs if key in entry] or epochs


def step_curve(history: History, name: str, axis: XAxis = EPOCHS) -> Curve:
    """A loss, a metric or the learning rate within the epochs; empty without --log-every."""
    return _read_curve(history.get("steps") or (), f"{name} by step", [name], axis)


def finest_curve(history: History, name: str, axis: XAxis = EPOCHS) -> Curve:
    """A value of training by epoch or, if that gives more points, by step."""
    curves = (metric_curve(history, name, axis), step_curve(history, name, axis))
    return max(curves, key=lambda curve: len(curve.finite_values))


def rate_curve(history: History, axis: XAxis = EPOCHS) -> Curve:
    """The learning rate. If it needs a logarithmic scale, a rate of 0 is a gap."""
    rate = finest_curve(history, "lr", axis)
    positive = [value for value in rate.finite_values if value > 0]
    if positive and is_wide(positive):
        return rate._replace(values=[value if value > 0 else math.nan for value in rate.values])
    return rate


def list_resumes(history: History, axis: XAxis = EPOCHS) -> list[float]:
    """The positions at which the run went on from a checkpoint."""
    resumes = history.get("restored") or ()
    if axis.key != "epoch":
        return [position / axis.unit for position in read_numbers(resumes, axis.key)]
    ends = [(0.0, 0.0), *((read_number(one, "samples"), read_number(one, "epoch")) for one in history["epochs"])]
    return [
        first + (last - first) * (samples - start) / (stop - start)
        for samples in read_numbers(resumes, "samples")
        for (start, first), (stop, last) in pairwise(ends)
        if start < samples <= stop
    ]


def is_wide(values: Sequence[float]) -> bool:
    """Whether the values need a logarithmic scale."""
    return 0 < min(values) < max(values) / _WIDE_RANGE


def has_changing_rate(history: History) -> bool:
    """Whether the history has more than one value of the learning rate."""
    return len(set(finest_curve(history, "lr").finite_values)) > 1


def training_set_curve(history: History, name: str, axis: XAxis = EPOCHS) -> Curve:
    """A loss or metric on all training samples, at the ends of epochs and at the validations that have measured it."""
    ends = {entry.get("samples") for entry in history["epochs"]}
    measured = [point for point in history.get("validations") or () if point.get("training_set")]
    epochs = _drop_gaps(history["epochs"], "training_set")
    entries = [*epochs, *(point for point in measured if point.get("samples") not in ends)]
    entries.sort(key=lambda entry: entry["epoch"])
    return _read_curve(entries, f"training set {name}", ["training_set", name], axis)


def metric_names(history: History) -> list[str]:
    """The names of all metrics, including those that only validations have, in the order in which they first occur."""
    splits = [split_metrics(entry) for entry in history["epochs"] or history.get("steps") or ()]
    names = [name.removeprefix("val_") for train, validation in splits for name in (*train, *validation)]
    return [name for name in dict.fromkeys(names) if name != "loss"]


def distinct_metric_names(history: History) -> list[str]:
    """The `metric_names` without second names of the same metric, and without Keras' name for `lr`."""
    aliases = ("learning_rate", *(history.get("metric_aliases") or ()))
    return [name for name in metric_names(history) if name not in aliases]


def find_best_point(curve: Curve) -> tuple[float, float] | None:
    """The position and the value at which a curve is best; None if it has no values, or no known direction."""
    if curve.mode is None:
        return None
    sign = -1 if curve.mode == "max" else 1
    points = zip(curve.positions, curve.values, strict=True)
    candidates = [(sign * value, x, value) for x, value in points if not math.isnan(value)]
    return min(candidates)[1:] if candidates else None


def worker_rates(history: History, axis: XAxis = EPOCHS) -> list[Curve]:
    """Samples per second of each worker, in the order of their numbers."""
    ranks = {rank for entry in history["epochs"] for rank in (entry.get("ranks") or ())}
    ordered = sorted(ranks, key=rank_sort_key)
    return [epoch_curve(history, rank, ["ranks", rank, "samples_per_second"], axis) for rank in ordered]


def training_seconds(history: History) -> float:
    """The time from the beginning of training to the end of its last epoch; NaN if it is unknown."""
    return next(iter(metric_curve(history, "seconds").finite_values[-1:]), math.nan)


def overall_rate(history: History) -> float:
    """The mean samples per second that went into the weights, until the end of the last epoch."""
    ranks = [rank for entry in history["epochs"] for rank in (entry.get("ranks") or {}).values()]
    counts = read_numbers(ranks, "samples")
    return sum(counts) / training_seconds(history) if counts and training_seconds(history) > 0 else math.nan


def rank_sort_key(name: str) -> tuple[int, str]:
    """A sort key that puts rank 10 after rank 9."""
    return (int(name) if name.isdecimal() else 0, name)


def has_stale_updates(history: History) -> bool:
    """Whether any update was applied to newer weights than it was computed from."""
    return any(total_staleness_histogram(history["epochs"])[1:])


def staleness_heat_map(history: History, axis: XAxis = EPOCHS) -> tuple[list[float], list[list[float]]]:
    """The positions, and the shares of updates by delay: a row for every delay from 0, with a column for each position.

    If there are many epochs, several are combined into one column.
    """
    entries = [entry for entry in history["epochs"] if math.isfinite(_position_of(entry, axis))]
    width = math.ceil(len(entries) / _MAX_COLUMNS) or 1
    groups = [entries[first : first + width] for first in range(0, len(entries), width)]
    columns = [total_staleness_histogram(group) for group in groups]
    positions = [sum(_position_of(entry, axis) for entry in group) / len(group) for group in groups]
    return positions, _to_shares(columns)


def _to_shares(columns: Sequence[Sequence[float]]) -> list[list[float]]:
    """The rows of a table of counts, each as a share of its column. Short columns are filled with zeros."""
    totals = [sum(column) or 1 for column in columns]
    rows = itertools.zip_longest(*columns, fillvalue=0)
    return [[count / total for count, total in zip(row, totals, strict=True)] for row in rows]


def mean_staleness(counts: Sequence[int]) -> float:
    """The mean of a staleness histogram; NaN if it is empty."""
    updates = sum(counts)
    return sum(delay * count for delay, count in enumerate(counts)) / updates if updates else math.nan


def total_staleness_histogram(entries: Sequence[Entry]) -> list[int]:
    """The sum of the entries' staleness histograms: the number of updates for each delay, from 0."""
    histograms = ((entry.get("staleness") or {}).get("histogram") or () for entry in entries)
    return [sum(count or 0 for count in counts) for counts in itertools.zip_longest(*histograms)]


def vote_shares(history: History, axis: XAxis = EPOCHS) -> VoteShares:
    """The distribution of votes in each epoch in which they were counted."""
    entries = [entry for entry in history["epochs"] if entry.get("usages") and math.isfinite(_position_of(entry, axis))]
    levels = sorted({int(level) for entry in entries for level in entry["usages"]})
    columns = [[entry["usages"].get(str(level)) or 0 for level in levels] for entry in entries]
    return VoteShares(levels, [_position_of(entry, axis) for entry in entries], _to_shares(columns))
