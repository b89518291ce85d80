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


def _sum_by_worker(history: History) -> dict[str, dict[str, float]]:
    """For each worker, in the order of their ranks, its sums over all epochs."""
    by_epoch = [entry.get("ranks") or {} for entry in history["epochs"]]
    sums = {}
    for name in sorted({name for ranks in by_epoch for name in ranks}, key=rank_sort_key):
        entries = [ranks[name] for ranks in by_epoch if name in ranks]
        sums[name] = {key: _sum_over(entries, key) for key in _SUMMED_KEYS}
    return sums


def host_of(history: History, rank: str) -> str:
    hosts = history.get("hosts") or ()
    return str(hosts[int(rank)]) if rank.isdecimal() and int(rank) < len(hosts) else DASH


def worker_table(history: History) -> ReportTable:
    """One row per worker. The column "computing" shows the share of time that it computed as a bar.

    The two columns after it, which have no title, hold the same share in percent and in seconds.
    """
    workers = _sum_by_worker(history)
    elapsed = training_seconds(history)
    refused = [key for key in _UNAPPLIED_KEYS if any(sums[key] > 0 for sums in workers.values())]
    rows = []
    shares = []
    for name, sums in workers.items():
        busy = sums["busy_seconds"]
        row = [name, host_of(history, name), format_count(sums["samples"])]
        row.append(format_rate(sums["samples"] / elapsed if elapsed > 0 else math.nan))
        row += [format_count(sums[key]) for key in ("updates", *refused)]
        row += [BAR_CELL, format_percent(busy, elapsed), format_duration(busy), format_duration(elapsed - busy)]
        row += map(format_size, (sums["bytes_up"], sums["bytes_down"], read_number(history, "peak_memory_bytes", name)))
        rows.append(row)
        shares.append(min(100.0, 100 * busy / elapsed) if busy >= 0 and elapsed > 0 else 0.0)
    columns = ["rank", "-host", "samples", "samples/s", "updates", *refused, "-computing", "", ""]
    return ReportTable([*columns, "not computing", "up", "down", "peak memory"], rows, shares)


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
    updates = sum(sums["updates"] for sums in _sum_by_worker(history).values())
    rows = []
    names = ("Up, to the master", "Down, to the workers")
    if not has_server(history):
        names = ("Up, sent by workers", "Down, received by workers")
    for name, key in zip(names, ("bytes_up", "bytes_down"), strict=True):
        amount = _sum_over(history["epochs"], key)
        per_update, speed = (amount / divisor if divisor > 0 else math.nan for divisor in (updates, elapsed))
        rate = f"{format_size(speed)}/s" if is_finite_number(speed) else DASH
        rows.append([name, format_size(amount), format_size(per_update), rate])
    return ReportTable(["-", "in all", "for an update", "rate"], rows)


def epoch_table(history: History) -> ReportTable:
    """One row per epoch, with a column for every value that any of them has."""
    refused = [name for name in _UNAPPLIED_KEYS if _sum_over(history["epochs"], name) > 0]
    names = ["loss", *distinct_metric_names(history)]
    measured = [*names, *(f"val_{name}" for name in names)]
    metrics = [name for name in measured if metric_curve(history, name).finite_values]
    on_train_set = [name for name in names if training_set_curve(history, name).finite_values]
    changed = ["lr"] if len(set(read_numbers(history["epochs"], "lr"))) > 1 else []
    columns: list[Column] = [
        ("epoch", _cell_formatter(format_count, "epoch")),
        ("ends after", _cell_formatter(format_duration, "seconds")),
        *((name, _cell_formatter(format_count, name)) for name in ("samples", "updates", *refused)),
        *((name, _cell_formatter(format_metric, name)) for name in metrics),
        *((f"training set {name}", _cell_formatter(format_metric, "training_set", name)) for name in on_train_set),
        *((name, _cell_formatter(format_metric, name)) for name in changed),
        *([("staleness, mean (largest)", _format_staleness)] if has_stale_updates(history) else []),
        ("samples/s", _cell_formatter(format_rate, "samples_per_second")),
        ("up", _cell_formatter(format_size, "bytes_up")),
        ("down", _cell_formatter(format_size, "bytes_down")),
    ]
    rows = [[cell(entry) for _, cell in columns] for entry in history["epochs"]]
    return ReportTable([title for title, _ in columns], rows)


def _cell_formatter(formatter: Callable[[float], str], *keys: str) -> Callable[[Entry], str]:
    """A function that formats, with `formatter`, the number under these nested keys of an entry."""
    return lambda entry: formatter(read_number(entry, *keys))


def _format_staleness(entry: Entry) -> str:
    mean, largest = (read_number(entry, "staleness", key) for key in ("mean", "max"))
    return f"{mean:.2f} ({largest:.0f})" if is_finite_number(mean) and is_finite_number(largest) else DASH
