"""The charts of a report: learning curves, speed, staleness, and the load of processes and GPUs."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from markupsafe import Markup

from nnlo.reporting.plots.series import (
    Curve,
    History,
    XAxis,
    distinct_metric_names,
    epoch_curve,
    has_changing_rate,
    has_stale_updates,
    is_wide,
    list_resumes,
    metric_title,
    rank_sort_key,
    rate_curve,
    step_curve,
    time_unit,
    total_staleness_histogram,
    train_val_curves,
    training_set_curve,
    worker_rates,
)
from nnlo.reporting.report import svg
from nnlo.reporting.report.tables import host_of
from nnlo.reporting.traits import has_master
from nnlo.text.formatting import is_finite_number, size_unit

Legend = Sequence[tuple[str, str]]

_LINE_NAMES = {"thin": "training, by step", "training": "training", "validation": "validation"}
#: The names of the lines of a loss or metric, by CSS class, if the whole training set was measured too.
_LINE_NAMES_WITH_TRAINING_SET = _LINE_NAMES | {
    "training": "training, mean over the epoch",
    "whole": "training set, measured at the epoch's end",
}
#: With more workers, ranks or GPUs than this, they have no lines of their own in a chart.
_MAX_CURVES = 8

#: The number of points of a mean over time.
_MEAN_POINTS = 240

#: Lists of equal length: "seconds", and one for each quantity that was sampled.
_SampledColumns = Mapping[str, Any]


class Chart(NamedTuple):
    """A chart with its title; the legend holds the CSS class and the name of each line."""

    title: str
    svg: Markup
    legend: Legend = ()


def learning_charts(history: History) -> list[Chart]:
    """One chart for the loss and for each metric, and one for the learning rate if it changed."""
    charts = [_metric_chart(history, name) for name in ("loss", *distinct_metric_names(history))]
    if has_changing_rate(history):
        rate = rate_curve(history)
        zero = not is_wide(rate.finite_values)
        markup = svg.line_chart([(rate, "training")], "Learning rate over epochs", zero, resumes=list_resumes(history))
        charts.append(Chart("Learning rate", markup))
    return [chart for chart in charts if chart.svg]


def _metric_chart(history: History, name: str) -> Chart:
    """A loss or metric in training, in validation, and on the whole training set if that was measured."""
    train_curve, val_curve = train_val_curves(history, name)
    train_set_curve = training_set_curve(history, name)
    curves: list[tuple[Curve, str]] = [(train_curve, "training"), (train_set_curve, "whole"), (val_curve, "validation")]
    visible = [item for item in [(step_curve(history, name), "thin"), *curves] if item[0].finite_values]
    names = _LINE_NAMES_WITH_TRAINING_SET if train_set_curve.finite_values else _LINE_NAMES
    if len(train_set_curve.positions) > len(history["epochs"]):
        names = names | {"whole": "training set"}
    legend = [(kind, names[kind]) for _, kind in visible] if len(visible) > 1 else ()
    markup = svg.line_chart(visible, f"{metric_title(name)} over epochs", resumes=list_resumes(history))
    return Chart(metric_title(name), markup, legend)


def speed_chart(history: History) -> Chart:
    total = epoch_curve(history, "all workers", ["samples_per_second"])
    workers = [worker._replace(name=f"worker {worker.name}") for worker in worker_rates(history)]
    few = workers if 1 < len(workers) <= _MAX_CURVES else []
    lines = [*((worker, "thin") for worker in few), (total, "total")]
    markup = svg.line_chart(lines, "Samples per second over epochs", True)
    return Chart("Samples per second", markup, [("total", "all workers"), ("thin", "each worker")] if few else ())


def staleness_charts(history: History) -> list[Chart]:
    """The distribution of staleness, and its mean and maximum by epoch; no charts if it was always 0."""
    if not has_stale_updates(history):
        return []
    counts = total_staleness_histogram(history["epochs"])
    mean = epoch_curve(history, "mean", ["staleness", "mean"])
    largest = epoch_curve(history, "largest", ["staleness", "max"])
    markup = svg.line_chart([(largest, "thin"), (mean, "training")], "Staleness over epochs", True)
    return [
        Chart("Share of the updates by staleness", svg.bar_chart(counts, "Updates by staleness", "staleness")),
        Chart("Staleness by epoch", markup, [("training", "mean"), ("thin", "largest")]),
    ]


def load_charts(history: History) -> list[Chart]:
    """Charts of CPU load and memory by rank and by GPU; none if nothing was sampled."""
    by_rank: Mapping[str, _SampledColumns] = history.get("monitor") or {}
    role = " (master)" if has_master(history) else " (coordinator)"
    ranks = {f"rank {rank}{role * (rank == '0')}": by_rank[rank] for rank in sorted(by_rank, key=rank_sort_key)}
    panels = [
        ("CPU", _quantity_curves(ranks, "cpu_percent"), "ranks"),
        ("Memory", _quantity_curves(ranks, "memory_bytes"), "ranks"),
        ("GPU", _gpu_curves(history, "percent"), "GPUs"),
        ("GPU memory", _gpu_curves(history, "memory_bytes"), "GPUs"),
    ]
    return [_load_chart(title, curves, noun) for title, curves, noun in panels if curves]


def _quantity_curves(series: Mapping[str, _SampledColumns], key: str) -> list[Curve]:
    """The curve of one quantity over time, for each series that has it."""
    curves = []
    for name, samples in series.items():
        pairs = zip(samples.get("seconds") or (), samples.get(key) or (), strict=False)
        points = [(at, value) for at, value in pairs if is_finite_number(at) and is_finite_number(value)]
        if points:
            curves.append(Curve(name, [position for position, _ in points], [value for _, value in points]))
    return curves


def _gpu_curves(history: History, kind: str) -> list[Curve]:
    """The curve of one quantity for every GPU; of ranks that have sampled the same GPU, the first counts."""
    by_name: dict[str, Curve] = {}
    for rank, samples in sorted((history.get("monitor") or {}).items(), key=lambda item: rank_sort_key(item[0])):
        for key in samples:
            if gpu := re.fullmatch(f"gpu([^_]+)_{kind}", key):
                for curve in _quantity_curves({f"GPU {gpu[1]} of {host_of(history, rank)}": samples}, key):
                    by_name.setdefault(curve.name, curve)
    return list(by_name.values())


def _load_chart(title: str, curves: Sequence[Curve], noun: str) -> Chart:
    """A chart in units that suit the values; `noun` says what the curves stand for, such as ranks."""
    largest = max(value for curve in curves for value in curve.values)
    name, unit = size_unit(largest) if title.lower().endswith("memory") else ("%", 1)
    unit_seconds, time_name = time_unit(max(position for curve in curves for position in curve.positions))
    axis = XAxis("seconds", unit_seconds, time_name)
    heading = f"{title}, {name}"
    scaled = [
        Curve(curve.name, [at / unit_seconds for at in curve.positions], [value / unit for value in curve.values])
        for curve in curves
    ]
    if len(curves) > _MAX_CURVES:
        mean, low, high = _mean_and_range(scaled)
        markup = svg.line_chart([(mean, "training")], f"{heading}, over {time_name}", True, axis, (low, high))
        return Chart(heading, markup, [("training", f"mean of {len(curves)} {noun}"), ("band", "lowest to highest")])
    kinds = [(curve, f"own own{number}") for number, curve in enumerate(scaled)]
    legend = [(kind, curve.name) for curve, kind in kinds] if len(kinds) > 1 else ()
    return Chart(heading, svg.line_chart(kinds, f"{heading}, over {time_name}", True, axis), legend)


def _mean_and_range(curves: Sequence[Curve]) -> tuple[Curve, Curve, Curve]:
    """Mean, lowest and highest values at common times; outside its own samples, a curve is taken as constant."""
    first = min(curve.positions[0] for curve in curves)
    last = max(curve.positions[-1] for curve in curves)
    times = np.linspace(first, last, _MEAN_POINTS)
    values = np.stack([np.interp(times, curve.positions, curve.values) for curve in curves])
    rows = ("mean", values.mean(0)), ("lowest", values.min(0)), ("highest", values.max(0))
    mean, low, high = (Curve(name, times.tolist(), row.tolist()) for name, row in rows)
    return mean, low, high
