"""The metrics on the training batches, which a result has for each epoch, as points for a plot."""

from __future__ import annotations

from dataclasses import replace

from nnlo.experiments.results import ALL_AXES, GRAPH_METRICS, RunResult, add_running_totals

#: The numbers in an epoch of the history that are no metrics of the training batches.
_OTHER_NUMBERS = {
    *ALL_AXES, *GRAPH_METRICS, "samples", "refused", "refused_samples", "late", "late_samples", "skipped",
    "skipped_samples", "bytes_up", "bytes_down", "bytes_sent", "samples_per_second", "lr", "restored_epoch",
}  # fmt: skip


def training_metrics(result: RunResult) -> list[str]:
    """The names of the run's training metrics."""
    numbers = (name for entry in result.epochs for name, value in entry.items() if isinstance(value, (int, float)))
    return [name for name in dict.fromkeys(numbers) if name not in _OTHER_NUMBERS and not name.startswith("val_")]


def with_training_points(result: RunResult, metric: str) -> RunResult:
    """The result with a point for each epoch in place of its validations, if `metric` is a training metric."""
    if not result.points or metric not in training_metrics(result):
        return result
    # The last epoch may be a part of one, so its number does not tell where it ends.
    epochs_per_sample = result.last["epoch"] / (result.last["samples"] or 1)
    points = [
        {
            "epoch": entry["samples"] * epochs_per_sample,
            **{key: entry.get(key) for key in ("samples", "seconds", metric)},
        }
        for entry in result.epochs
    ]
    return replace(result, points=add_running_totals(points, result.epochs))
