"""Adds a batch's loss, metrics and further numbers to the running sums, in training and in evaluation."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from torch import Tensor

from nnlo.model.batch_step import StepResult
from nnlo.model.labels import first_tensor
from nnlo.model.losses import Loss
from nnlo.model.metrics import Metric, batch_metrics
from nnlo.tensors.structure import count_samples, map_tensors


def sum_names(loss: Loss, metrics: Sequence[Metric]) -> tuple[str, ...]:
    """The names of the sums that each training batch adds to: "loss", the metrics, a step's numbers, any weights.

    The state of the step's tracker comes last.
    """
    names = loss.sum_names(("loss", *(metric.name for metric in batch_metrics(metrics)), *loss.step.names))
    return names + ("state",) * (loss.step.tracker.size if loss.step.tracker else 0)


def find_batch_weight(result: StepResult, x: Any, y: Any, samples: int | None = None) -> float:
    """The weight of a batch in means: what the step has found, or else the number of its samples."""
    if result.weight is not None:
        return result.weight
    return samples or (count_samples(x) if y is None else first_tensor(y).shape[0])


def add_sums(sums: Tensor, value: Tensor, result: StepResult, metrics: Sequence[Metric], weight: float) -> None:
    """Add `weight` times the loss and each metric's mean to `sums`.

    On a CPU this is done without torch, which takes far longer for one number.
    """
    if not weight:  # means over nothing are NaN
        return
    output = result.output
    labels = result.labels
    counted = weight if result.counted is None else result.counted
    metrics = metrics if counted else ()
    factor = 1.0
    if metrics:
        output = output.detach() if isinstance(output, Tensor) else map_tensors(output, Tensor.detach)
        factor = counted / first_tensor(labels).shape[0]
    if sums.is_cpu:
        totals = sums.numpy().data.cast("B").cast("d")
        totals[0] += value.item() * weight
        for index, metric in enumerate(metrics, 1):
            totals[index] += float(metric(output, labels)) * factor
    else:
        sums[0].add_(value.detach(), alpha=weight)
        for index, metric in enumerate(metrics, 1):
            sums[index].add_(metric(output, labels), alpha=factor)


def add_numbers(sums: Tensor, result: StepResult, names: Sequence[str], summed: Collection[str], weight: float) -> None:
    """Add a step's numbers to the first of `sums`: a mean `weight` times, and a number in `summed` as it is.

    A number may be a tensor on a device. Nothing is copied between the host and the device.
    """
    sums = sums[: len(names)]
    terms = [(result.numbers[name], 1.0 if name in summed else weight) for name in names]
    if sums.is_cpu:
        sums.add_(sums.new_tensor([float(number) * factor for number, factor in terms]))
    else:
        for total, (number, factor) in zip(sums, terms, strict=True):
            total.add_(number, alpha=factor)
