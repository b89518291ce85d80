"""Metrics, which are measured along with the loss. Each is a sum over samples, reported as sum / samples."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

import torch.nn.functional as F
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.model.labels import (
    AccuracyLabels,
    ElementLabels,
    LabelRule,
    LabelsError,
    Tensors,
    TopKLabels,
    first_tensor,
    is_single_logit,
)
from nnlo.model.losses import Loss
from nnlo.model.user_code import check_name, load_function
from nnlo.registry import Registry


@dataclass(frozen=True)
class Metric:
    """A metric: (output, labels) -> scalar tensor, the sum over the samples of the batch.

    If there are several outputs, it is that of the first. A sample with several positions, such as pixels, counts with
    their mean. A single output above `threshold`, which is 0 for logits, means the second of two classes.
    """

    name: str
    function: Callable[..., Tensor]
    labels: LabelRule
    threshold: float = 0.0

    def __call__(self, output: Tensors, target: Tensors) -> Tensor:
        labels = first_tensor(target)
        scores = self.scores(first_tensor(output), labels)
        total = scores.sum()
        samples = labels.shape[0]
        return total if scores.numel() == samples else total / (scores.numel() // samples)

    def scores(self, output: Tensor, target: Tensor) -> Tensor:
        """The score of each element of one output, or of each label where that spans the classes."""
        try:
            prepared = self.labels.prepare(output, target)
        except LabelsError as error:
            error.fix = f"choose other --metrics: {format_other_metrics(self)} (metric '{self.name}')"
            raise
        return self.function(output, prepared, self.threshold)


class CustomMetric(Metric):
    """A user's function: (all outputs, all labels) -> scalar tensor, the mean over the samples."""

    def __call__(self, output: Tensors, target: Tensors) -> Tensor:
        return self.function(output, target) * first_tensor(target).shape[0]


class _UncheckedLabels:
    """Labels of any form, for a metric that gets them unchanged."""

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        return target

    def check_values(self, output: Tensor, target: Tensor) -> None:
        """Every value is valid."""


METRICS: Registry[Metric] = Registry("metric", "--metrics")


def _accuracy(output: Tensor, target: Tensor, threshold: float) -> Tensor:
    if is_single_logit(output):
        return _binary_accuracy(output, target, threshold)
    return output.argmax(1) == target


def _binary_accuracy(output: Tensor, target: Tensor, threshold: float) -> Tensor:
    boundary = threshold * (target >= 0).all() if threshold else 0.0  # for the labels -1 and 1, it is always 0
    return (output > boundary) == (target > 0.5)


def _top5(output: Tensor, target: Tensor, threshold: float) -> Tensor:
    best = output.topk(min(5, output.shape[1]), dim=1, sorted=False).indices
    return (best == target.unsqueeze(1)).any(1)


def _absolute_error(output: Tensor, target: Tensor, threshold: float) -> Tensor:
    return F.l1_loss(output, target, reduction="none")


def _squared_error(output: Tensor, target: Tensor, threshold: float) -> Tensor:
    return F.mse_loss(output, target, reduction="none")


def _register(name: str, function: Callable[[Tensor, Tensor, float], Tensor], labels: LabelRule, *aliases: str) -> None:
    METRICS.register(name, Metric(name, function, labels), aliases)


_register("acc", _accuracy, AccuracyLabels(), "accuracy")
_register("binary_acc", _binary_accuracy, ElementLabels(), "binary_accuracy")
_register("top5", _top5, TopKLabels(5), "top_k_categorical_accuracy")
_register("mae", _absolute_error, ElementLabels(), "mean_absolute_error")
_register("mse", _squared_error, ElementLabels(), "mean_squared_error")


def get_metric(name: str, threshold: float = 0.0) -> Metric:
    """The metric of that name, with the threshold between two classes of a single output; or 'module:callable'.

    Raises OptionsError.
    """
    check_name("metrics", name)
    if ":" in name:
        return _load_custom_metric(name)
    return replace(METRICS[name], threshold=threshold)


def format_other_metrics(metric: Metric) -> str:
    """The alternatives to this metric, for a message."""
    return f"{', '.join(name for name in METRICS if name != metric.name)} or module:function"


def _load_custom_metric(spec: str) -> Metric:
    """The metric that 'package.module:callable' or 'file.py:callable' names, which is also its name in histories."""
    if spec.startswith("val_"):
        raise OptionsError(f"metric '{spec}': val_ is for validation metrics: rename it, or give ./{spec}")
    return CustomMetric(spec, load_function(spec, f"metric '{spec}'"), _UncheckedLabels())


def get_metrics(names: Iterable[str], loss: Loss) -> tuple[Metric, ...]:
    """The metrics of these names, each once, in the order given, with the loss's threshold. Raises OptionsError."""
    metrics = [get_metric(name, loss.threshold) for name in names]
    return tuple({metric.name: metric for metric in metrics}.values())
