"""The table of all runs of an experiment, as CSV and as text for the terminal."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from nnlo.experiments.results import RunResult, epoch_bytes, epoch_updates, metric_value, node_ranges
from nnlo.landscape.comparison import columns_of
from nnlo.storage.io.csv_rows import csv_row

FIXED_COLUMNS = ("run", "outcome", "workers", "epochs", "updates", "seconds", "bytes")
NODE_COLUMNS = ("least {}", "greatest {}", "{} of the mean")


def _build_table(results: Sequence[RunResult], show: Sequence[str] = ()) -> tuple[list[str], list[list[Any]]]:
    """The names of the columns, and a row for each run, with the last and the best value of each metric to be shown.

    On a graph these are means over the nodes; the smallest and the largest last value of a node follow, and that of a
    model with the mean of the nodes' weights.
    """
    metrics = dict.fromkeys(name for result in results for name in result.metrics(show))
    node_metrics = {name for name in metrics for result in results if any(True for _ in node_ranges(result, name))}
    header = [*FIXED_COLUMNS]
    body = [_fixed_cells(result) for result in results]
    for name in metrics:
        header += [name, f"best {name}", *(column.format(name) for column in NODE_COLUMNS if name in node_metrics)]
        for row, result in zip(body, results, strict=True):
            row += [metric_value(result.last, name), result.best(name)]
            if name in node_metrics:
                row += _node_cells(result, name)
    for name in _landscape_columns(results):
        header.append(name)
        for row, result in zip(body, results, strict=True):
            row.append(columns_of(result.landscape).get(name))
    return header, body


def _landscape_columns(results: Sequence[RunResult]) -> list[str]:
    return list(dict.fromkeys(name for result in results for name in columns_of(result.landscape)))


def _node_cells(result: RunResult, metric: str) -> list[Any]:
    """The last values of the least and greatest node and of the mean weights; all None if nodes have no such metric."""
    ends = list(node_ranges(result, metric))[-1:]
    return [*ends[0], result.last.get(metric)] if ends else [None, None, None]


def _fixed_cells(result: RunResult) -> list[Any]:
    last_epoch = result.epochs[-1]["epoch"] if result.epochs else 0
    return [
        result.name,
        result.outcome.partition(":")[0],
        result.workers,
        last_epoch,
        int(sum(map(epoch_updates, result.epochs))),
        round(result.seconds, 3),
        int(sum(map(epoch_bytes, result.epochs))),
    ]


def format_csv(results: Sequence[RunResult], show: Sequence[str] = ()) -> str:
    """The whole table as CSV, with the metrics in `show`, or all."""
    header, body = _build_table(results, show)
    return "".join(map(csv_row, [[name.replace(" ", "_") for name in header], *body]))


def format_table(results: Sequence[RunResult], show: Sequence[str] = ()) -> str:
    """The table in aligned columns, with only the last value of each metric, to fit a terminal."""
    header, body = _build_table(results, show)
    shown = {*FIXED_COLUMNS, *(name for result in results for name in result.metrics(show))} - {"workers"}
    shown |= set(_landscape_columns(results)) - {"trace_error"}
    columns = [index for index, name in enumerate(header) if name in shown]
    cells = [[header[index] for index in columns], *([_format_cell(row[index]) for index in columns] for row in body)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(columns))]
    lines = ("  ".join([name.ljust(widths[0]), *map(str.rjust, values, widths[1:])]) for name, *values in cells)
    return "\n".join(line.rstrip() for line in lines)


def _format_cell(value: Any) -> str:
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return "-"
    if isinstance(value, int) and value >= 10_000:
        return f"{value:.3g}".replace("e+0", "e").replace("e+", "e")
    return f"{value:.4g}" if isinstance(value, float) else str(value)
