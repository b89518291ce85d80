"""The tables of an experiment, of its runs and of the means over seeds, as CSV and as text for the terminal."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from nnlo.experiments.comparing import Setting, Spread, group_seeds, option_cell, swept_options
from nnlo.experiments.results import RunResult, bytes_sent, epoch_bytes, metric_value, node_ranges
from nnlo.landscape.plots import columns_of
from nnlo.storage.io.csv_rows import csv_row

FIXED_COLUMNS = ("run", "outcome", "workers", "epochs", "updates", "seconds", "bytes")
NODE_COLUMNS = ("least {}", "greatest {}", "{} of the mean")
#: The columns that describe a run, and have no mean.
_DESCRIPTIONS = ("run", "outcome", "workers")


def _build_table(results: Sequence[RunResult], show: Sequence[str] = ()) -> tuple[list[str], list[list[Any]]]:
    """The names of the columns, and a row for each run, with the last and the best value of each metric to be shown.

    On a graph these are means over the nodes; the smallest and the largest last value of a node follow, and that of a
    model with the mean of the nodes' weights.
    """
    metrics = dict.fromkeys(name for result in results for name in result.metrics(show))
    node_metrics = {name for name in metrics for result in results if node_ranges(result, name)}
    header = [*FIXED_COLUMNS]
    body = [_fixed_cells(result) for result in results]
    for name in metrics:
        header += [name, f"best {name}", *(column.format(name) for column in NODE_COLUMNS if name in node_metrics)]
        for row, result in zip(body, results, strict=True):
            row += [metric_value(result.last, name), result.best(name)]
            if name in node_metrics:
                ranges = node_ranges(result, name)
                row += [*ranges[-1], result.last.get(name)] if ranges else [None, None, None]
    score_columns = _score_columns(results)
    header += [*score_columns, "bytes_sent"]
    for row, result in zip(body, results, strict=True):
        row += map((columns_of(result.landscape) | result.test_figures).get, score_columns)
        row.append(bytes_sent(result))
    return header, body


def _score_columns(results: Sequence[RunResult]) -> list[str]:
    """The figures that were measured after the trainings: those of the minima, and then those of the tests."""
    scores = [*(columns_of(result.landscape) for result in results), *(result.test_figures for result in results)]
    return list(dict.fromkeys(name for figures in scores for name in figures))


def _option_columns(results: Sequence[RunResult], header: Sequence[str]) -> dict[str, str]:
    """{column: swept option}. An option that is named like a figure, such as `epochs`, gets a prefix."""
    return {f"option_{key}" if key in header else key: key for key in swept_options(results) if key != "workers"}


def _fixed_cells(result: RunResult) -> list[Any]:
    last_epoch = result.epochs[-1]["epoch"] if result.epochs else 0
    return [
        result.name,
        result.outcome.partition(":")[0],
        result.workers,
        last_epoch,
        int(sum(entry["updates"] for entry in result.epochs)),
        round(result.seconds, 3),
        int(sum(map(epoch_bytes, result.epochs))),
    ]


def _average(
    results: Sequence[RunResult], header: Sequence[str], body: Sequence[Sequence[Any]]
) -> list[tuple[Setting, dict[str, Spread]]]:
    """Each setting, with the figures of the table averaged over its complete seeds."""
    cells = {result.name: dict(zip(header, row, strict=True)) for result, row in zip(results, body, strict=True)}
    figures = [name for name in header if name not in _DESCRIPTIONS]
    return [
        (setting, {name: Spread.of(cells[run.name][name] for run in setting.complete) for name in figures})
        for setting in group_seeds(results)
    ]


def _to_csv(header: Sequence[str], body: Sequence[Sequence[Any]]) -> str:
    return "".join(map(csv_row, [[name.replace(" ", "_") for name in header], *body]))


def format_csv(results: Sequence[RunResult], show: Sequence[str] = ()) -> str:
    """The table of the runs as CSV, with the metrics in `show`, or all, and with the swept options."""
    header, body = _build_table(results, show)
    options = _option_columns(results, header)
    for row, result in zip(body, results, strict=True):
        row += [option_cell(result, key) for key in options.values()]
    return _to_csv([*header, *options], body)


def format_means_csv(results: Sequence[RunResult], show: Sequence[str] = ()) -> str:
    """A row for each setting as CSV: its options, its seeds, and the mean and standard deviation of each figure."""
    header, body = _build_table(results, show)
    options = {column: key for column, key in _option_columns(results, header).items() if key != "seed"}
    figures = [f"{name} {part}" for name in header if name not in _DESCRIPTIONS for part in Spread._fields]
    rows = []
    for setting, spreads in _average(results, header, body):
        row: list[Any] = [setting.name, max(run.workers for run in setting.runs)]
        row += [option_cell(setting.runs[0], key) for key in options.values()]
        row += [len(setting.runs), setting.count("diverged"), setting.count("failed")]
        row += [number for spread in spreads.values() for number in spread]
        rows.append(row)
    return _to_csv(["setting", "workers", *options, "seeds", "diverged", "failed", *figures], rows)


def format_table(results: Sequence[RunResult], show: Sequence[str] = ()) -> str:
    """The table of the runs in aligned columns, with only the last value of each metric, to fit a terminal.

    If any setting has several seeds, a table of the settings follows, with means and standard deviations.
    Scripts read the runs' columns by position, also from the end, so a figure that every run has is not added here.
    """
    header, body = _build_table(results, show)
    metrics = {name for result in results for name in result.metrics(show)}
    metrics |= set(_score_columns(results)) - {"trace_error"}
    figures = ["epochs", "updates", "seconds", "bytes", *(name for name in header if name in metrics)]
    columns = ["run", "outcome", *figures]
    runs = _align([columns, *([_format_cell(row[header.index(name)]) for name in columns] for row in body)])
    means = _average(results, header, body)
    if len(means) == len(results):
        return runs
    rows = []
    for setting, spreads in means:
        seeds = setting.describe_losses() or str(len(setting.runs))
        rows.append([setting.name, seeds, *(_format_spread(spreads[name]) for name in figures)])
    settings = _align([["setting", "seeds", *figures], *rows])
    return f"{runs}\n\n{settings}\nmean +- standard deviation over the complete seeds"


def _align(cells: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = ("  ".join([name.ljust(widths[0]), *map(str.rjust, values, widths[1:])]) for name, *values in cells)
    return "\n".join(line.rstrip() for line in lines)


def _format_spread(spread: Spread) -> str:
    """The mean, and the deviation if the seeds differ. Any terminal can print "+-"."""
    mean = _format_cell(round(spread.mean) if spread.mean >= 10_000 else spread.mean)
    if not spread.std > 0:
        return mean
    return f"{mean} +- {_format_cell(round(spread.std)) if spread.std >= 10 else format(spread.std, '.2g')}"


def _format_cell(value: Any) -> str:
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return "-"
    if isinstance(value, int) and value >= 10_000:
        return f"{value:.3g}".replace("e+0", "e").replace("e+", "e")
    return f"{value:.4g}" if isinstance(value, float) else str(value)
