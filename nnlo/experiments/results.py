"""The result of a run, stored as JSON, with a point for each validation, or for each epoch if there was none."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from nnlo.algos import Pattern
from nnlo.errors import DataError
from nnlo.experiments.runs import Run
from nnlo.topology import Topology
from nnlo.training.io.atomic import replacing
from nnlo.training.job import Job

Point = dict[str, Any]

AXES = {"epoch": "epochs", "updates": "rounds", "seconds": "seconds", "bytes": "bytes"}
"""The quantities of horizontal axes: {name in a point: name of the axis}."""
OF_NODES = ("forward_passes", "own_epochs")
"""What is recorded of the nodes of a graph besides metrics; shown only on request."""
ON_GRAPH = ("consensus", "consensus_max", "consensus_unit", *OF_NODES)


def measured(job: Job, validates: bool) -> set[str]:
    """The names of the figures that a training's points will have."""
    if not validates:
        return {"loss"}
    on_graph = ON_GRAPH if job.algorithm.pattern is Pattern.GOSSIP else ()
    return {*on_graph, *(f"val_{name}" for name in job.metric_names)}


@dataclass(frozen=True)
class Result:
    """The options, outcome and `points` of one run; on a graph, `nodes` in a point holds the figures of each worker."""

    name: str
    options: Mapping[str, Any]
    outcome: str
    seconds: float
    workers: int
    points: Sequence[Point]
    epochs: Sequence[Point]
    virtual: bool = False

    @property
    def done(self) -> bool:
        """Whether the run is complete, perhaps because a rule such as early stopping ended it."""
        return self.outcome in ("done", "stopped")

    @property
    def last(self) -> Point:
        return self.points[-1] if self.points else {}

    def metrics(self, show: Sequence[str] = ()) -> list[str]:
        """The names of the metrics in its points; only those in `show`, if any are given."""
        names = dict.fromkeys(name for point in self.points for name, value in point.items() if is_number(value))
        known = [name for name in names if name not in (*AXES, "samples")]
        if not show:
            return known
        nodes: Mapping[str, Any] = next(iter(self.last.get("nodes", {}).values()), {})
        return [name for name in show if name in known or (name in OF_NODES and name in nodes)]

    def best(self, metric: str) -> float:
        """The best `typical` value of the run, the smallest for a loss or a distance; for OF_NODES the last one.

        NaN for a user's own metric.
        """
        if metric in OF_NODES:
            return typical(self.last, metric)
        values = [value for point in self.points if math.isfinite(value := typical(point, metric))]
        if not values or ":" in metric:  # nobody has said whether more of a user's own metric is better
            return math.nan
        return float(max(values) if rises(metric) else min(values))

    def write(self, path: Path) -> None:
        with replacing(path) as scratch:
            scratch.write_text(json.dumps(finite(vars(self)), indent=1) + "\n", encoding="utf-8")


def read_result(path: Path) -> Result:
    """Read a result. Raises DataError if the file does not contain one."""
    try:
        return Result(**json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError) as error:
        raise DataError(f"{path}: is no result of a run: {str(error).splitlines()[0]}") from None


def failed(run: Run, error: Exception, virtual: bool) -> Result:
    """The result of a training that raised `error`."""
    return Result(run.name, run.recorded(), f"failed: {error}", 0.0, run.workers or 0, [], [], virtual)


def result_of(run: Run, history: Mapping[str, Any], virtual: bool) -> Result:
    """The result of a training, from its history."""
    epochs = [{key: value for key, value in entry.items() if key != "ranks"} for entry in history["epochs"]]
    samples = history["train_samples"]
    points = history["validations"] or [
        {**{name: entry[name] for name in ("samples", "seconds", "loss")}, "epoch": entry["samples"] / samples}
        for entry in epochs
    ]
    return Result(
        run.name,
        run.recorded(),
        divergence(points) or history["outcome"],
        history["seconds"],
        Topology.of(history["ranks"], *(history["arguments"][name] for name in ("n_masters", "n_processes"))).workers,
        placed(points, epochs),
        epochs,
        virtual,
    )


def divergence(points: Sequence[Point]) -> str | None:
    """The outcome of a run whose last loss is inf or nan; None for any other."""
    for last in points[-1:]:
        name = "val_loss" if "val_loss" in last else "loss"
        if not math.isfinite(typical(last, name)):
            return f"diverged: {name} was inf or nan at the end"
    return None


def placed(points: Sequence[Mapping[str, Any]], epochs: Sequence[Mapping[str, Any]]) -> list[Point]:
    """The points with their numbers of updates and bytes so far, interpolated by samples between the ends of epochs."""
    ends = [0.0, *(float(entry["samples"]) for entry in epochs)]
    found = [dict(point) for point in points]
    for name, of_entry in (("updates", updates), ("bytes", travelled)):
        totals = np.cumsum([0.0, *map(of_entry, epochs)])
        for point, total in zip(found, np.interp([point["samples"] for point in points], ends, totals), strict=True):
            point[name] = float(total)
    return found


def updates(entry: Mapping[str, Any]) -> float:
    return float(entry["updates"])


def travelled(entry: Mapping[str, Any]) -> float:
    return float(entry["bytes_up"] + entry["bytes_down"])


def rises(metric: str) -> bool:
    """Whether higher values of the metric are better."""
    return not any(word in metric for word in ("loss", "consensus", "mse", "mae", "error"))


def spread(result: Result, metric: str) -> Iterator[tuple[float, float]]:
    """Yield the smallest and the largest value over the workers at each point where they have values of their own."""
    for point in result.points:
        values = [node[metric] for node in point.get("nodes", {}).values() if node.get(metric) is not None]
        if values:
            yield min(values), max(values)


def typical(point: Mapping[str, Any], metric: str) -> float:
    """The mean over the workers if they have values of their own, else that of the single model; nan if unknown."""
    values = [node[metric] for node in point.get("nodes", {}).values() if node.get(metric) is not None]
    own = point.get(metric)
    return sum(values) / len(values) if values else math.nan if own is None else float(own)


def is_number(value: Any) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def finite(value: Any) -> Any:
    """`value` in types that JSON supports, with None for inf and nan."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, Mapping):
        return {str(name): finite(one) for name, one in value.items()}
    return [finite(one) for one in value] if isinstance(value, (list, tuple)) else value
