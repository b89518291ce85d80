"""The charts of a report: learning curves, speed and staleness."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from markupsafe import Markup

from nnlo.reporting.plots.series import (
    Curve,
    History,
    distinct_metric_names,
    epoch_curve,
    finest_curve,
    has_changing_rate,
    has_stale_updates,
    metric_title,
    step_curve,
    total_staleness_histogram,
    train_val_curves,
    training_set_curve,
    worker_rates,
)
from nnlo.reporting.report import svg

#: With more workers than this, they have no lines of their own in a chart.
_MAX_WORKER_CURVES = 8

Legend = Sequence[tuple[str, str]]

_LINE_NAMES = {"thin": "training, by step", "training": "training", "validation": "validation"}
#: The names of the lines of a loss or metric, by CSS class, if the whole training set was measured too.
_LINE_NAMES_WITH_TRAINING_SET = _LINE_NAMES | {
    "training": "training, mean over the epoch",
    "whole": "training set, measured at the epoch's end",
}


class Chart(NamedTuple):
    """A chart with its title; the legend holds the CSS class and the name of each line."""

    title: str
    svg: Markup
    legend: Legend = ()


def learning_charts(history: History) -> list[Chart]:
    """One chart for the loss and for each metric, and one for the learning rate if it changed."""
    charts = [_metric_chart(history, name) for name in ("loss", *distinct_metric_names(history))]
    if has_changing_rate(history):
        rate = finest_curve(history, "lr")
        markup = svg.line_chart([(rate, "training")], "Learning rate over epochs", zero=True)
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
    return Chart(metric_title(name), svg.line_chart(visible, f"{metric_title(name)} over epochs"), legend)


def speed_chart(history: History) -> Chart:
    total = epoch_curve(history, "all workers", ["samples_per_second"])
    workers = [worker._replace(name=f"worker {worker.name}") for worker in worker_rates(history)]
    few = workers if 1 < len(workers) <= _MAX_WORKER_CURVES else []
    markup = svg.line_chart(
        [*((worker, "thin") for worker in few), (total, "total")], "Samples per second over epochs", True
    )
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
