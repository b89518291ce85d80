"""The charts of a report on the load of processes and GPUs."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from nnlo.reporting.plots.series import Curve, History, XAxis, rank_sort_key, time_unit
from nnlo.reporting.report import svg
from nnlo.reporting.report.charts import Chart
from nnlo.reporting.report.tables import host_of
from nnlo.reporting.traits import has_server
from nnlo.text.formatting import is_finite_number, size_unit

#: With more lines than this, a chart shows only their mean and range.
_MAX_CURVES = 8

#: The number of points of a mean over time.
_MEAN_POINTS = 240

#: Lists of equal length: "seconds", and one for each quantity that was sampled.
SampledColumns = Mapping[str, Any]


def load_charts(history: History) -> list[Chart]:
    """Charts of CPU load and memory by rank, and of the same by GPU; none if nothing was sampled."""
    by_rank: Mapping[str, SampledColumns] = history.get("monitor") or {}
    role = " (master)" if has_server(history) else " (coordinator)"
    ranks = {f"rank {rank}{role * (rank == '0')}": by_rank[rank] for rank in sorted(by_rank, key=rank_sort_key)}
    panels = [
        ("CPU", _quantity_curves(ranks, "cpu_percent"), "ranks"),
        ("Memory", _quantity_curves(ranks, "memory_bytes"), "ranks"),
        ("GPU", _gpu_curves(history, "percent"), "GPUs"),
        ("GPU memory", _gpu_curves(history, "memory_bytes"), "GPUs"),
    ]
    return [_load_chart(title, curves, noun) for title, curves, noun in panels if curves]


def _quantity_curves(series: Mapping[str, SampledColumns], key: str) -> list[Curve]:
    """The curve of one quantity over time, for each series that has it."""
    curves = []
    for name, samples in series.items():
        pairs = zip(samples.get("seconds") or (), samples.get(key) or (), strict=False)
        points = [
            (position, value) for position, value in pairs if is_finite_number(position) and is_finite_number(value)
        ]
        if points:
            curves.append(Curve(name, [position for position, _ in points], [value for _, value in points]))
    return curves


def _gpu_curves(history: History, kind: str) -> list[Curve]:
    """The curve of one quantity for every GPU; if several ranks of a host sampled the same GPU, that of the first."""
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
        return _mean_chart(heading, scaled, noun, axis)
    kinds = [(curve, f"own own{number}") for number, curve in enumerate(scaled)]
    legend = [(kind, curve.name) for curve, kind in kinds] if len(kinds) > 1 else ()
    return Chart(heading, svg.line_chart(kinds, f"{heading}, over {time_name}", True, axis), legend)


def _mean_chart(heading: str, curves: Sequence[Curve], noun: str, axis: XAxis) -> Chart:
    """A chart of the mean over all curves, and of the area between the lowest and the highest values."""
    mean, low, high = _mean_and_range(curves)
    markup = svg.line_chart([(mean, "training")], f"{heading}, over {axis.title}", True, axis, (low, high))
    return Chart(heading, markup, [("training", f"mean of {len(curves)} {noun}"), ("band", "lowest to highest")])


def _mean_and_range(curves: Sequence[Curve]) -> tuple[Curve, Curve, Curve]:
    """Mean, lowest and highest values at common times; outside its own samples, a curve is taken as constant."""
    first = min(curve.positions[0] for curve in curves)
    last = max(curve.positions[-1] for curve in curves)
    times = np.linspace(first, last, _MEAN_POINTS)
    values = np.stack([np.interp(times, curve.positions, curve.values) for curve in curves])
    rows = ("mean", values.mean(0)), ("lowest", values.min(0)), ("highest", values.max(0))
    mean, low, high = (Curve(name, times.tolist(), row.tolist()) for name, row in rows)
    return mean, low, high
