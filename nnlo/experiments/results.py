"""The result of a run, stored as JSON, with a point for each validation, or for each epoch if there was none."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import save_file

from nnlo.algos import MODES, Pattern
from nnlo.errors import DataError
from nnlo.experiments.runs import RunSpec
from nnlo.reporting.traits import has_server
from nnlo.storage.io.atomic import atomic_write
from nnlo.storage.io.strict_json import to_json_value
from nnlo.text.redaction import redact, redact_message
from nnlo.topology import Topology
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.plan.job_plan import JobPlan

Point = dict[str, Any]

#: The quantities of horizontal axes: {name in a point: name of the axis}.
AXES = {"epoch": "epochs", "updates": "rounds", "seconds": "seconds", "bytes": "bytes"}
#: The same with the evaluations of a closure, which only the points of runs with one have.
ALL_AXES = {**AXES, "evaluations": "evaluations"}
#: What is recorded of the nodes of a graph besides metrics; shown only on request.
NODE_COUNTERS = ("forward_passes", "own_epochs")
_OPTIONAL_FIELDS = ("metric_modes", "landscape", "scores")
#: Where `save_model` puts the weights of a run, without the suffix of the format.
WEIGHTS_FILE = "weights/{}"
GRAPH_METRICS = ("consensus", "consensus_max", "consensus_unit", *NODE_COUNTERS)


def expected_metrics(job: JobPlan, validates: bool) -> set[str]:
    """The names of the metrics that a training's points will have."""
    if not validates:
        return {"loss"}
    on_graph = GRAPH_METRICS if job.algorithm.pattern is Pattern.GOSSIP else ()
    return {*on_graph, *(f"val_{name}" for name in job.validation_names)}


@dataclass(frozen=True)
class RunResult:
    """The result of one run. The fields are the keys of its JSON file.

    Attributes:
        options: Its options, as in the experiment's file.
        outcome: "done", "stopped", or "failed: ..." or "diverged: ..." with the reason.
        seconds: The training time.
        points: The metrics over time; on a graph, `nodes` in a point holds those of each worker.
        epochs: The epochs of the history, without the entries of single ranks.
        virtual: Whether the run was on the virtual clock.
        metric_modes: "min", "max" or None for the user's metrics whose names do not tell; not in the file if empty.
        landscape: The shape of its minimum, as in landscape.json; not in the file if empty.
        scores: What was measured after the training, as in a history of TrainingDriver; not in the file if empty.
            "test" has the metrics on `test_data`, which `test_figures` gives as {"test_loss": ..., "test_acc": ...}.
            "workers" has the metrics of `worker_accuracy` for each worker.
        files: Further files to write, by their path in the experiment's folder, with {} for the run; not in the file.
        modules: The user's modules that its processes have imported, for the folder's inputs; not in the file.
    """

    name: str
    options: Mapping[str, Any]
    outcome: str
    seconds: float
    workers: int
    points: Sequence[Point]
    epochs: Sequence[Point]
    virtual: bool = False
    metric_modes: Mapping[str, str | None] = field(default_factory=dict)
    landscape: Mapping[str, Any] = field(default_factory=dict)
    scores: Mapping[str, Any] = field(default_factory=dict)
    files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    modules: Mapping[str, Mapping[str, str]] = field(default_factory=dict, repr=False)

    @property
    def is_complete(self) -> bool:
        """Whether the run is complete, perhaps because a rule such as early stopping ended it."""
        return self.outcome in ("done", "stopped")

    @property
    def last(self) -> Point:
        return self.points[-1] if self.points else {}

    @property
    def test_figures(self) -> dict[str, float]:
        """The score on `test_data`, such as {"test_loss": 0.3, "test_acc": 0.9}; empty without a test."""
        test = self.scores.get("test", {})
        return {f"test_{name}": metric_value(test, name) for name in test}

    def metrics(self, show: Sequence[str] = ()) -> list[str]:
        """The names of the metrics in its points; only those in `show`, if any are given."""
        names = dict.fromkeys(name for point in self.points for name, value in point.items() if _is_number(value))
        known = [name for name in names if name not in (*ALL_AXES, "samples")]
        if not show:
            return known
        nodes: Mapping[str, Any] = next(iter(self.last.get("nodes", {}).values()), {})
        return [name for name in show if name in known or (name in NODE_COUNTERS and name in nodes)]

    def best(self, metric: str) -> float:
        """The best value of the run, which is the smallest for a loss or a distance.

        For NODE_COUNTERS it is the last value, and NaN for a user's own metric of unknown direction.
        """
        if metric in NODE_COUNTERS:
            return metric_value(self.last, metric)
        values = [value for point in self.points if math.isfinite(value := metric_value(point, metric))]
        mode_by_name = "max" if is_higher_better(metric) else "min"
        mode = self.metric_modes.get(metric.removeprefix("val_"), None if ":" in metric else mode_by_name)
        if not values or mode is None:
            return math.nan
        return float(max(values) if mode == "max" else min(values))

    def write(self, path: Path) -> None:
        fields = {name: value for name, value in vars(self).items() if value or name not in _OPTIONAL_FIELDS}
        del fields["files"], fields["modules"]
        with atomic_write(path) as scratch:
            scratch.write_text(json.dumps(to_json_value(fields), indent=1) + "\n", encoding="utf-8")


def default_axes(results: Sequence[RunResult]) -> list[str]:
    """The horizontal axes for these runs: evaluations only if they differ from the steps in any."""
    if any("evaluations" in result.last for result in results):
        return list(ALL_AXES)
    return list(AXES)


def read_result(path: Path) -> RunResult:
    """Read a result. Raises DataError if the file does not contain one."""
    try:
        return RunResult(**json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError) as error:
        raise DataError(f"{path}: is not the result of a run: {str(error).splitlines()[0]}") from None


def failure_result(run: RunSpec, error: Exception, virtual: bool) -> RunResult:
    """The result of a training that raised `error`."""
    outcome = redact_message(f"failed: {error}")
    return RunResult(run.name, redact(run.recorded()), outcome, 0.0, run.workers or 0, [], [], virtual)


def result_from_history(run: RunSpec, history: Mapping[str, Any], virtual: bool) -> RunResult:
    """The result of a training, from its history."""
    epochs = [{key: value for key, value in entry.items() if key != "ranks"} for entry in history["epochs"]]
    samples = history["train_samples"]
    points = history["validations"] or [
        {**{name: entry[name] for name in ("samples", "seconds", "loss")}, "epoch": entry["samples"] / samples}
        for entry in epochs
    ]
    outcome = history["outcome"]
    if points:
        loss = "val_loss" if "val_loss" in points[-1] else "loss"
        if not math.isfinite(metric_value(points[-1], loss)):
            outcome = f"diverged: {loss} was inf or nan at the end"
    return RunResult(
        run.name,
        redact(run.recorded()),
        outcome,
        history["seconds"],
        Topology.of_arguments(history["ranks"], history["arguments"]).workers,
        add_running_totals(points, epochs),
        epochs,
        virtual,
        history["arguments"].get("metric_modes", {}),
        scores={"workers": history["workers"]} if "workers" in history else {},
    )


def add_running_totals(points: Sequence[Mapping[str, Any]], epochs: Sequence[Mapping[str, Any]]) -> list[Point]:
    """The points with their numbers of updates and bytes so far, interpolated by samples between the ends of epochs."""
    ends = [0.0, *(float(entry["samples"]) for entry in epochs)]
    totals = {
        "updates": np.cumsum([0.0, *(entry["updates"] for entry in epochs)]),
        "bytes": np.cumsum([0.0, *map(epoch_bytes, epochs)]),
    }
    if any("evaluations" in entry for entry in epochs):
        totals["evaluations"] = np.array([0.0, *(entry.get("evaluations", 0.0) for entry in epochs)])
    extended = [dict(point) for point in points]
    for name, at_ends in totals.items():
        for point, total in zip(extended, np.interp([one["samples"] for one in points], ends, at_ends), strict=True):
            point[name] = float(total)
    return extended


def epoch_bytes(entry: Mapping[str, Any]) -> float:
    """The bytes sent in both directions in an epoch of the history."""
    return float(entry["bytes_up"] + entry["bytes_down"])


def is_higher_better(metric: str) -> bool:
    """Whether higher values of the metric are better."""
    return not any(word in metric for word in ("loss", "consensus", "mse", "mae", "error"))


def node_ranges(result: RunResult, metric: str) -> list[tuple[float, float]]:
    """The smallest and the largest value over the workers at each point where they have values of their own."""
    by_point = (_node_values(point, metric) for point in result.points)
    return [(min(values), max(values)) for values in by_point if values]


def _node_values(point: Mapping[str, Any], metric: str) -> list[float]:
    return [node[metric] for node in point.get("nodes", {}).values() if node.get(metric) is not None]


def metric_value(point: Mapping[str, Any], metric: str) -> float:
    """The mean over the workers if they have values of their own, else that of the single model; nan if unknown."""
    if values := _node_values(point, metric):
        return float(sum(values) / len(values))
    return math.nan if point.get(metric) is None else float(point[metric])


def _is_number(value: Any) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def record_bytes_sent(result: RunResult, with_server: bool) -> RunResult:
    """Add `bytes_sent` to each epoch. It counts each byte once, so modes with and without a server can be compared.

    A history counts what workers send (`bytes_up`) and receive (`bytes_down`). With a server, these are different
    messages. Without a server, each byte that a worker receives has been sent by another worker.
    """
    epochs = [
        {**entry, "bytes_sent": entry["bytes_up"] + (entry["bytes_down"] if with_server else 0)}
        for entry in result.epochs
    ]
    return replace(result, epochs=epochs)


def bytes_sent(result: RunResult) -> int:
    """The bytes that the workers and servers of the run have sent."""
    if any("bytes_sent" not in entry for entry in result.epochs):
        if result.options.get("mode", "") in MODES:
            had_server = has_server({"arguments": result.options})
        else:  # workers receive from each other exactly what they send, whereas a server also sends the initial weights
            had_server = bool(sum(entry["bytes_up"] - entry["bytes_down"] for entry in result.epochs))
        result = record_bytes_sent(result, had_server)
    return int(sum(entry["bytes_sent"] for entry in result.epochs))


def with_plot_axes(result: RunResult) -> RunResult:
    """The result for a plot: `bytes` in its points counts each byte once, and all points have evaluations.

    An optimizer without a closure takes one evaluation for each step.
    """
    points = [{"evaluations": point.get("updates"), **point} for point in result.points]
    if counted := sum(map(epoch_bytes, result.epochs)):
        share = bytes_sent(result) / counted
        for point in points:
            point["bytes"] *= share
    return replace(result, points=points)


class UpdateLog(Callback):
    """Collects the sample count, staleness, loss and metrics of each update, for a file next to the run's result."""

    may_stop = False

    def __init__(self) -> None:
        self._columns: dict[str, list[float]] = {}

    def check(self, measured: Collection[str]) -> None:
        training_metrics = (name for name in measured if not name.startswith("val_"))
        self._columns = {name: [] for name in ("samples", "staleness", *training_metrics)}

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        for name, column in self._columns.items():
            if name in logs:
                column.append(logs[name])

    def __getstate__(self) -> dict[str, Any]:
        """Pickle only the columns: they are all that another process needs to write them."""
        return {"_columns": self._columns}

    def write(self, path: Path) -> None:
        """Write each quantity, by its name in the logs, as a float64 tensor of shape (updates,)."""
        columns = {name: column for name, column in self._columns.items() if column}
        tensors = {name: torch.tensor(column, dtype=torch.float64, device="cpu") for name, column in columns.items()}
        with atomic_write(path) as scratch:
            save_file(tensors, scratch)
