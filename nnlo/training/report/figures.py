"""The charts of a report: learning curves, speed and staleness.

The load of processes and GPUs over a run, as charts.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from markupsafe import Markup

from nnlo.training import formatting as text
from nnlo.training.plots.series import (
    Axis,
    Curve,
    History,
    curve,
    figure,
    measured,
    metric_names,
    natural,
    pair,
    time_unit,
    title_of,
    total_delays,
    worker_rates,
)
from nnlo.training.report import svg as charts
from nnlo.training.report.tables import host_of

FEW_WORKERS = 8
"""With more workers than this, they have no lines of their own in a chart."""

Legend = Sequence[tuple[str, str]]

PLAIN = {"training": "training", "validation": "validation"}
MEASURED = {
    "training": "training, mean over the epoch",
    "whole": "training set, measured at the epoch's end",
    "validation": "validation",
}
"""The names of the lines of a loss or metric, by CSS class: MEASURED if the whole training set was measured too."""


class Chart(NamedTuple):
    """A chart with its title; the legend holds the CSS class and the name of each line."""

    title: str
    picture: Markup
    legend: Legend = ()


def learning(history: History) -> list[Chart]:
    """One chart for the loss and for each metric, and one for the learning rate if it changed."""
    found = [figure_chart(history, name) for name in ("loss", *metric_names(history))]
    rate = figure(history, "lr")
    if len(set(rate.known)) > 1:
        drawn = charts.lines([(rate, "training")], "Learning rate over epochs", zero=True)
        found.append(Chart("Learning rate", drawn))
    return [one for one in found if one.picture]


def figure_chart(history: History, name: str) -> Chart:
    """A loss or metric in training, in validation, and on the whole training set if that was measured."""
    trained, validated = pair(history, name)
    whole = measured(history, name)
    curves: list[tuple[Curve, str]] = [(trained, "training"), (whole, "whole"), (validated, "validation")]
    known = [one for one in curves if one[0].known]
    names = MEASURED if whole.known else PLAIN
    legend = [(kind, names[kind]) for _, kind in known] if len(known) > 1 else ()
    return Chart(title_of(name), charts.lines(known, f"{title_of(name)} over epochs"), legend)


def speed(history: History) -> Chart:
    total = curve(history, "all workers", lambda entry: entry["samples_per_second"])
    workers = [one._replace(name=f"worker {one.name}") for one in worker_rates(history)]
    few = workers if 1 < len(workers) <= FEW_WORKERS else []
    drawn = charts.lines([*((one, "thin") for one in few), (total, "total")], "Samples per second over epochs", True)
    return Chart("Samples per second", drawn, [("total", "all workers"), ("thin", "each worker")] if few else ())


def staleness(history: History) -> list[Chart]:
    """The distribution of staleness, and its mean and maximum by epoch; no charts if it was always 0."""
    counts = total_delays(history["epochs"])
    if len(counts) < 2:
        return []
    mean = curve(history, "mean", lambda entry: entry["staleness"]["mean"])
    largest = curve(history, "largest", lambda entry: entry["staleness"]["max"])
    drawn = charts.lines([(largest, "thin"), (mean, "training")], "Staleness over epochs", True)
    return [
        Chart("Share of the updates by staleness", charts.bars(counts, "Updates by staleness", "staleness")),
        Chart("Staleness by epoch", drawn, [("training", "mean"), ("thin", "largest")]),
    ]


FEW = 8
"""With more lines than this, a chart shows only their mean and range."""

POINTS = 240
"""The number of points of a mean over time."""

Samples = Mapping[str, Any]
"""Lists of equal length: "seconds", and one for each quantity that was sampled."""


def load(history: History) -> list[Chart]:
    """Charts of CPU load and memory by rank, and of the same by GPU; none if nothing was sampled."""
    found: Mapping[str, Samples] = history.get("monitor") or {}
    ranks = {f"rank {rank}{' (master)' * (rank == '0')}": found[rank] for rank in sorted(found, key=natural)}
    panels = [
        ("CPU", curves_of(ranks, "cpu_percent"), "ranks"),
        ("Memory", curves_of(ranks, "memory_bytes"), "ranks"),
        ("GPU", gpu_curves(history, "percent"), "GPUs"),
        ("GPU memory", gpu_curves(history, "memory_bytes"), "GPUs"),
    ]
    return [load_chart(title, curves, noun) for title, curves, noun in panels if curves]


def curves_of(series: Mapping[str, Samples], key: str) -> list[Curve]:
    """The curve of one quantity over time, for each series that has it."""
    found = []
    for name, one in series.items():
        pairs = zip(one.get("seconds") or (), one.get(key) or (), strict=False)
        points = [(place, value) for place, value in pairs if text.known(place) and text.known(value)]
        if points:
            found.append(Curve(name, [place for place, _ in points], [value for _, value in points]))
    return found


def gpu_curves(history: History, kind: str) -> list[Curve]:
    """The curve of one quantity for every GPU; if several ranks of a host sampled the same GPU, that of the first."""
    found: dict[str, Curve] = {}
    for rank, one in sorted((history.get("monitor") or {}).items(), key=lambda item: natural(item[0])):
        for key in one:
            if gpu := re.fullmatch(f"gpu([^_]+)_{kind}", key):
                for curve in curves_of({f"GPU {gpu[1]} of {host_of(history, rank)}": one}, key):
                    found.setdefault(curve.name, curve)
    return list(found.values())


def load_chart(title: str, curves: Sequence[Curve], noun: str) -> Chart:
    """A chart in units that suit the values; `noun` says what the curves stand for, such as ranks."""
    largest = max(value for curve in curves for value in curve.values)
    name, unit = text.size_unit(largest) if title.lower().endswith("memory") else ("%", 1)
    seconds, time = time_unit(max(place for curve in curves for place in curve.places))
    axis, heading = Axis("seconds", seconds, time), f"{title}, {name}"
    fitting = [
        Curve(one.name, [at / seconds for at in one.places], [value / unit for value in one.values]) for one in curves
    ]
    if len(curves) > FEW:
        return mean_chart(heading, fitting, noun, axis)
    kinds = [(curve, f"own own{number}") for number, curve in enumerate(fitting)]
    legend = [(kind, curve.name) for curve, kind in kinds] if len(kinds) > 1 else ()
    return Chart(heading, charts.lines(kinds, f"{heading}, over {time}", True, axis), legend)


def mean_chart(heading: str, curves: Sequence[Curve], noun: str, axis: Axis) -> Chart:
    """A chart of the mean over all curves, and of the area between the lowest and the highest values."""
    mean, low, high = summary(curves)
    drawn = charts.lines([(mean, "training")], f"{heading}, over {axis.title}", True, axis, (low, high))
    return Chart(heading, drawn, [("training", f"mean of {len(curves)} {noun}"), ("band", "lowest to highest")])


def summary(curves: Sequence[Curve]) -> tuple[Curve, Curve, Curve]:
    """Mean, lowest and highest values at common times; outside its own samples, a curve is taken as constant."""
    first, last = min(curve.places[0] for curve in curves), max(curve.places[-1] for curve in curves)
    times = np.linspace(first, last, POINTS)
    values = np.stack([np.interp(times, curve.places, curve.values) for curve in curves])
    rows = ("mean", values.mean(0)), ("lowest", values.min(0)), ("highest", values.max(0))
    mean, low, high = (Curve(name, times.tolist(), row.tolist()) for name, row in rows)
    return mean, low, high
