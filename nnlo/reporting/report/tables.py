"""The tables of a report: workers, traffic, epochs."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from nnlo.reporting.plots.series import (
    Entry,
    History,
    distinct_metric_names,
    has_stale_updates,
    metric_curve,
    rank_sort_key,
    read_number,
    read_numbers,
    training_seconds,
    training_set_curve,
)
from nnlo.reporting.traits import has_server
from nnlo.text.formatting import (
    DASH,
    format_count,
    format_duration,
    format_metric,
    format_percent,
    format_rate,
    format_size,
    is_finite_number,
)

#: Tables with more rows than this are collapsed.
_MAX_OPEN_ROWS = 20

#: Counts of updates that were not applied; each has a column only if there were any.
_UNAPPLIED_KEYS = ("refused", "late", "skipped")

#: The values of each rank in a history entry that can be summed over epochs.
_SUMMED_KEYS = ("samples", "updates", *_UNAPPLIED_KEYS, "busy_seconds", "bytes_up", "bytes_down")

#: A column: its title, and a function from a history entry to the text of the cell.
Column = tuple[str, Callable[[Entry], str]]

#: Marks the cell that shows a row's share as a bar.
BAR_CELL = "\0"


class ReportTable(NamedTuple):
    """Column titles and rows of cells; a title that begins with "-" marks a column of text.

    shares: the length of the bar in each row's BAR cell, in percent.
    """

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    shares: Sequence[float] = ()

    @property
    def is_long(self) -> bool:
        return len(self.rows) > _MAX_OPEN_ROWS


class WorkerSummary(NamedTuple):
    """The totals of one worker: `busy` is its computing time in seconds, `share` that time in percent of the run."""

    name: str
    host: str
    sums: dict[str, float]
    elapsed: float
    memory: float

    @property
    def busy(self) -> float:
        return self.sums["busy_seconds"]

    @property
    def share(self) -> float:
        return min(100.0, 100 * self.busy / self.elapsed) if self.busy >= 0 and self.elapsed > 0 else 0.0


def _summarize_workers(history: History) -> list[WorkerSummary]:
    names = {name for entry in history["epochs"] for name in (entry.get("ranks") or ())}
    return [_summarize_worker(history, name) for name in sorted(names, key=rank_sort_key)]


def _summarize_worker(history: History, name: str) -> WorkerSummary:
    entries = [entry["ranks"][name] for entry in history["epochs"] if name in (entry.get("ranks") or ())]
    sums = {key: _sum_over(entries, key) for key in _SUMMED_KEYS}
    return WorkerSummary(
        name, host_of(history, name), sums, training_seconds(history), recorded_peak_memory(history, name)
    )


def host_of(history: History, rank: str) -> str:
    hosts = history.get("hosts") or ()
    return str(hosts[int(rank)]) if rank.isdecimal() and int(rank) < len(hosts) else DASH


def recorded_peak_memory(history: History, rank: str) -> float:
    return read_number(history, "peak_memory_bytes", rank)


def worker_table(history: History) -> ReportTable:
    """One row per worker. The column "computing" shows the share of time that it computed as a bar.

    The two columns after it, which have no title, hold the same share in percent and in seconds.
    """
    totals = _summarize_workers(history)
    refused = [name for name in _UNAPPLIED_KEYS if any(row.sums[name] > 0 for row in totals)]
    columns = ["rank", "-host", "samples", "samples/s", "updates", *refused, "-computing", ""]
    rows = [_worker_cells(row, refused) for row in totals]
    return ReportTable(
        [*columns, "", "not computing", "up", "down", "peak memory"], rows, [row.share for row in totals]
    )


def _worker_cells(totals: WorkerSummary, refused: Sequence[str]) -> list[str]:
    speed = format_rate(totals.sums["samples"] / totals.elapsed if totals.elapsed > 0 else math.nan)
    counts = [format_count(totals.sums[key]) for key in ("updates", *refused)]
    before_bar = [totals.name, totals.host, format_count(totals.sums["samples"]), speed, *counts]
    times = map(format_duration, (totals.busy, totals.elapsed - totals.busy))
    sizes = map(format_size, (totals.sums["bytes_up"], totals.sums["bytes_down"], totals.memory))
    return [*before_bar, BAR_CELL, format_percent(totals.busy, totals.elapsed), *times, *sizes]


def _sum_over(entries: Sequence[Entry], key: str) -> float:
    """The sum of the values under `key`; NaN if no entry has one."""
    values = read_numbers(entries, key)
    return sum(values) if values else math.nan


def worker_metrics_table(history: History) -> ReportTable:
    """Loss and metrics of each worker's last weights on its share of the training samples; no rows if not measured."""
    results = history.get("workers") or {}
    metrics = list(dict.fromkeys(name for result in results.values() for name in result if name != "samples"))
    cells = [_cell_formatter(format_count, "samples"), *(_cell_formatter(format_metric, name) for name in metrics)]
    rows = [[rank, *(show(results[rank]) for show in cells)] for rank in sorted(results, key=rank_sort_key)]
    return ReportTable(["rank", "samples", *metrics], rows)


def traffic_table(history: History) -> ReportTable:
    """The bytes that workers sent and received: in total, per update and per second."""
    elapsed = training_seconds(history)
    updates = sum(totals.sums["updates"] for totals in _summarize_workers(history))
    rows = []
    names = ("Up, to the master", "Down, to the workers")
    if not has_server(history):
        names = ("Up, sent by workers", "Down, received by workers")
    for name, key in zip(names, ("bytes_up", "bytes_down"), strict=True):
        amount = _sum_over(history["epochs"], key)
        per_update, speed = (amount / divisor if divisor > 0 else math.nan for divisor in (updates, elapsed))
        rows.append(
            [
                name,
                format_size(amount),
                format_size(per_update),
                f"{format_size(speed)}/s" if is_finite_number(speed) else DASH,
            ]
        )
    return ReportTable(["-", "in all", "for an update", "rate"], rows)


def epoch_table(history: History) -> ReportTable:
    """One row per epoch, with a column for every value that any of them has."""
    columns = [*_count_columns(history), *_metric_columns(history), *_speed_columns(history)]
    return ReportTable(
        [title for title, _ in columns], [[cell(entry) for _, cell in columns] for entry in history["epochs"]]
    )


def _count_columns(history: History) -> list[Column]:
    refused = [name for name in _UNAPPLIED_KEYS if _sum_over(history["epochs"], name) > 0]
    counts = [(name, _cell_formatter(format_count, name)) for name in ("samples", "updates", *refused)]
    return [
        ("epoch", _cell_formatter(format_count, "epoch")),
        ("ends after", _cell_formatter(format_duration, "seconds")),
        *counts,
    ]


def _metric_columns(history: History) -> list[Column]:
    """Loss and metrics in training, in validation and on the whole training set; the learning rate if it changed."""
    names = ["loss", *distinct_metric_names(history)]
    changed = ["lr"] if len(set(metric_curve(history, "lr").finite_values)) > 1 else []
    metrics = [
        name for name in (*names, *(f"val_{name}" for name in names)) if metric_curve(history, name).finite_values
    ]
    on_train_set = [name for name in names if training_set_curve(history, name).finite_values]
    return [
        *((name, _cell_formatter(format_metric, name)) for name in metrics),
        *((f"training set {name}", _cell_formatter(format_metric, "training_set", name)) for name in on_train_set),
        *((name, _cell_formatter(format_metric, name)) for name in changed),
    ]


def _speed_columns(history: History) -> list[Column]:
    return [
        *([("staleness, mean (largest)", _format_staleness)] if has_stale_updates(history) else []),
        ("samples/s", _cell_formatter(format_rate, "samples_per_second")),
        ("up", _cell_formatter(format_size, "bytes_up")),
        ("down", _cell_formatter(format_size, "bytes_down")),
    ]


def _cell_formatter(formatter: Callable[[float], str], *keys: str) -> Callable[[Entry], str]:
    """A function that formats, with `formatter`, the number under these nested keys of an entry."""
    return lambda entry: formatter(read_number(entry, *keys))


def _format_staleness(entry: Entry) -> str:
    mean, largest = (read_number(entry, "staleness", key) for key in ("mean", "max"))
    return f"{mean:.2f} ({largest:.0f})" if is_finite_number(mean) and is_finite_number(largest) else DASH
