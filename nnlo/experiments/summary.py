"""The table of all runs of an experiment, as CSV and as text for the terminal."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from nnlo.experiments.results import Result, spread, travelled, typical, updates
from nnlo.training.io.csv_rows import csv_row

FIXED = ("run", "outcome", "workers", "epochs", "updates", "seconds", "bytes")
NODES_OF = ("least {}", "greatest {}", "{} of the mean")


def rows(results: Sequence[Result], show: Sequence[str] = ()) -> tuple[list[str], list[list[Any]]]:
    """The names of the columns, and a row for each run, with the last and the best value of each metric to be shown.

    On a graph these are means over the nodes; the smallest and the largest last value of a node follow, and that of a
    model with the mean of the nodes' weights.
    """
    metrics = dict.fromkeys(name for one in results for name in one.metrics(show))
    of_nodes = {name for name in metrics for one in results if any(True for _ in spread(one, name))}
    head, body = [*FIXED], [fixed(one) for one in results]
    for name in metrics:
        head += [name, f"best {name}", *(column.format(name) for column in NODES_OF if name in of_nodes)]
        for row, one in zip(body, results, strict=True):
            row += [typical(one.last, name), one.best(name), *(nodes(one, name) if name in of_nodes else [])]
    return head, body


def nodes(result: Result, metric: str) -> list[Any]:
    """The last values of the least and greatest node and of the mean weights; all None if nodes have no such metric."""
    ends = list(spread(result, metric))[-1:]
    return [*ends[0], result.last.get(metric)] if ends else [None, None, None]


def fixed(result: Result) -> list[Any]:
    last = result.epochs[-1]["epoch"] if result.epochs else 0
    total = int(sum(map(updates, result.epochs))), int(sum(map(travelled, result.epochs)))
    return [
        result.name,
        result.outcome.partition(":")[0],
        result.workers,
        last,
        total[0],
        round(result.seconds, 3),
        total[1],
    ]


def as_csv(results: Sequence[Result], show: Sequence[str] = ()) -> str:
    head, body = rows(results, show)
    return "".join(map(csv_row, [[name.replace(" ", "_") for name in head], *body]))


def as_text(results: Sequence[Result], show: Sequence[str] = ()) -> str:
    """The table in aligned columns, with only the last value of each metric, to fit a terminal."""
    head, body = rows(results, show)
    wanted = {*FIXED, *(name for one in results for name in one.metrics(show))} - {"workers"}
    kept = [place for place, name in enumerate(head) if name in wanted]
    cells = [[head[place] for place in kept], *([cell(row[place]) for place in kept] for row in body)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(kept))]
    lines = (
        "  ".join(text.ljust(width) if not column else text.rjust(width) for column, (text, width) in enumerate(pairs))
        for pairs in (list(zip(row, widths, strict=True)) for row in cells)
    )
    return "\n".join(line.rstrip() for line in lines)


def cell(value: Any) -> str:
    if missing(value):
        return "-"
    if isinstance(value, int) and value >= 10_000:
        return f"{value:.3g}".replace("e+0", "e").replace("e+", "e")
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def missing(value: Any) -> bool:
    return value is None or (isinstance(value, float) and math.isnan(value))
