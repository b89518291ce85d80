"""Renders the report of a run from its history, with the headline and the key numbers at its top."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from jinja2 import Environment, PackageLoader, StrictUndefined

from nnlo.reporting.plots.curves import describe_mode
from nnlo.reporting.plots.series import (
    Curve,
    History,
    distinct_metric_names,
    find_best_point,
    has_stale_updates,
    mean_staleness,
    metric_title,
    overall_rate,
    read_number,
    read_numbers,
    total_staleness_histogram,
    train_val_curves,
    training_seconds,
    training_set_curve,
    worker_rates,
)
from nnlo.reporting.report import charts, configuration, tables
from nnlo.reporting.traits import describe_clock, has_master
from nnlo.storage.io.atomic import atomic_write
from nnlo.text.formatting import format_count, format_duration, format_metric, format_rate, is_finite_number, pluralize
from nnlo.topology import Topology


def write_report(path: Path, history: History) -> None:
    """Write the page to `path`. Raises DataError if it cannot be written."""
    with atomic_write(path) as temporary:
        temporary.write_text(render_page(history), encoding="utf-8", errors="backslashreplace")


def render_page(history: History) -> str:
    """The report as self-contained HTML; all text from the history is escaped."""
    loader = PackageLoader("nnlo.reporting", "report")
    environment = Environment(
        loader=loader, autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    changed, unchanged = configuration.option_lists(history)
    variables = {
        "head": headline(history),
        "tiles": summary_tiles(history),
        "warnings": history.get("warnings") or (),
        "learning": charts.learning_charts(history),
        "staleness": charts.staleness_charts(history),
        "speed": charts.speed_chart(history),
        "load": charts.load_charts(history),
        "workers": tables.worker_table(history),
        "shares": tables.worker_metrics_table(history),
        "traffic": tables.traffic_table(history),
        "epochs": tables.epoch_table(history),
        "changed_options": changed,
        "default_options": unchanged,
        "environment": configuration.environment_list(history),
        "seeds": configuration.seed_list(history),
        "bar": tables.BAR_CELL,
    }
    return environment.get_template("report.html").render(variables)


class Tile(NamedTuple):
    """A key number: its name, its value, and a remark beside it."""

    name: str
    value: str
    remark: str = ""


def headline(history: History) -> dict[str, str]:
    """Model, trial, outcome, the reason for stopping early if there is one, and one line of details."""
    mode = describe_mode(history.get("arguments") or {})
    parts = [mode, _describe_workers(history), describe_clock(history), _format_start_time(history)]
    outcome = str(history.get("outcome") or "unknown")
    return {
        "model": str(history.get("model_class") or history.get("model", "run")),
        "trial": str(history.get("trial") or ""),
        "outcome": outcome,
        "kind": {"done": "good", "stopped": "plain"}.get(outcome, "bad"),
        "reason": str(history.get("stop_reason") or ""),
        "details": "   ·   ".join(filter(None, parts)),
    }


def _describe_workers(history: History) -> str:
    if history.get("processes") == 1:
        return "one process"
    ranks = history.get("ranks")
    if not isinstance(ranks, int) or ranks < 2:
        return ""
    hosts = len(set(map(str, history.get("hosts") or ())))
    arguments = history.get("arguments") or {}
    topology = Topology.of_arguments(ranks, arguments)
    where = f" on {pluralize(hosts, 'host')}" if hosts else ""
    if not has_master(history):
        return topology.describe(has_master=False, all_train="processes" in history) + where
    masters = pluralize(topology.masters, "master") if topology.masters > 1 else "master"
    masters = pluralize(topology.servers, "server") if topology.servers > 1 else masters
    team = f" of {topology.processes} ranks" if topology.processes > 1 else ""
    return f"{masters} and {pluralize(topology.workers, 'worker')}{team}{where}"


def _format_start_time(history: History) -> str:
    try:
        return f"{datetime.fromisoformat(str(history['started'])):%d %B %Y, %H:%M %Z}".lstrip("0").strip()
    except (KeyError, ValueError):
        return ""


def summary_tiles(history: History) -> list[Tile]:
    names = ["loss", *distinct_metric_names(history)]
    by_metric = [tile for name in names for tile in _metric_tiles(history, name)]
    validation_first = sorted(by_metric, key=lambda tile: not tile.name.startswith("Validation"))
    all_tiles = [*validation_first, _speed_tile(history), _time_tile(history)]
    if has_stale_updates(history):
        counts = total_staleness_histogram(history["epochs"])
        all_tiles.append(Tile("Mean staleness", f"{mean_staleness(counts):.3g}", f"largest {len(counts) - 1}"))
    if refused := sum(read_numbers(history["epochs"], "refused")):
        all_tiles.append(Tile("Refused updates", format_count(refused), "they held values that were not finite"))
    if late := sum(read_numbers(history["epochs"], "late")):
        all_tiles.append(Tile("Late updates", format_count(late), "they came too late and were not applied"))
    if skipped := sum(read_numbers(history["epochs"], "skipped")):
        all_tiles.append(Tile("Skipped batches", format_count(skipped), "they could not be read"))
    if lost := history.get("lost"):
        losses = ", ".join(f"rank {event.get('rank')} after {format_duration(event.get('seconds'))}" for event in lost)
        all_tiles.append(Tile("Lost workers", format_count(len(lost)), losses))
    if restored := history.get("restored"):
        restarts = ", ".join(f"after {format_duration(event.get('seconds'))}" for event in restored)
        all_tiles.append(Tile("Restored", f"{format_count(len(restored))} time{'s' * (len(restored) != 1)}", restarts))
    return all_tiles


def _metric_tiles(history: History, name: str) -> list[Tile]:
    """The last values of a loss or metric in training and in validation.

    Beside them are the best values, and the value on the whole training set if it was measured.
    """
    title = metric_title(name)[0].lower() + metric_title(name)[1:] if metric_title(name) != name else name
    train_curve, val_curve = train_val_curves(history, name)
    remarks = [_describe_best(train_curve)]
    if on_training_set := training_set_curve(history, name).finite_values:
        remarks.append(f"{format_metric(on_training_set[-1])} on the training set at the end")
    remark = "; ".join(filter(None, remarks))
    variants = (train_curve, "Training", remark), (val_curve, "Validation", _describe_best(val_curve))
    return [
        Tile(f"{where} {title}", format_metric(line.finite_values[-1]), text)
        for line, where, text in variants
        if line.finite_values
    ]


def _describe_best(curve: Curve) -> str:
    best_point = find_best_point(curve)
    if len(curve.finite_values) < 2 or best_point is None:
        return ""
    if best_point[1] == curve.finite_values[-1]:
        return "its best value"
    return f"best {format_metric(best_point[1])} at epoch {best_point[0]:.3g}"


def _speed_tile(history: History) -> Tile:
    workers = len(worker_rates(history))
    overall = overall_rate(history)
    each = f"{format_rate(overall / workers)} a worker" if workers > 1 and is_finite_number(overall) else ""
    return Tile("Samples per second", format_rate(overall), each)


def _time_tile(history: History) -> Tile:
    """The time until the last epoch ended, and beside it the total, which includes the last validation."""
    epochs = training_seconds(history)
    total = read_number(history, "seconds")
    parts = [pluralize(len(history["epochs"]), "epoch")]
    parts += [f"{format_duration(total)} in all"] if is_finite_number(total) else []
    return Tile("Time", format_duration(epochs), "; ".join(parts))
