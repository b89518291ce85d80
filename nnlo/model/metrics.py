"""Metrics: sums over samples, reported as sum / samples, and metrics that only a whole data set has."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat
from numbers import Real
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.model.batch_step import BatchWeight
from nnlo.model.labels import (
    AccuracyLabels,
    ClassLabels,
    ElementLabels,
    LabelRule,
    LabelsError,
    LenientAccuracyLabels,
    ProbabilityLabels,
    Tensors,
    TopKLabels,
    first_tensor,
    is_single_logit,
    with_output_first,
)
from nnlo.model.losses import Loss
from nnlo.model.scores import scikit_learn
from nnlo.model.scores.class_scores import F1, Auc, MeanScore, ScoreByLabels
from nnlo.model.scores.function_score import FunctionScore
from nnlo.model.scores.pairing import Aligned, TokenLayout
from nnlo.model.scores.whole_set import UnpaddedMetric, WholeSetMetric, set_default_padding
from nnlo.model.user_code import load_object, user_code
from nnlo.registry import Registry
from nnlo.runtime.forks import EndForks
from nnlo.tensors.placement import copy_to, sum_dtype

#: The keys of an epoch or a validation in the history, which no metric may take.
_RESERVED_NAME = re.compile(
    r"val_.*|loss|epoch|seconds|samples(_per_second)?|updates|bytes(_up|_down)?|(refused|late|skipped)(_samples)?"
    r"|staleness|lr|ranks|training_set|nodes|consensus(_max)?|distances"
)


@dataclass(frozen=True)
class Metric:
    """A metric: (output, labels) -> scalar tensor, the sum over the samples of the batch.

    If there are several outputs, it measures the first output. A sample with several positions, such as pixels, counts
    with their mean. A single output above `threshold`, which is 0 for logits, means the second of two classes; with
    `is_multilabel`, each of several outputs is such a decision. `mode` is "min" or "max" if it is known which is
    better. `validation_threshold` is set if the outputs of validation were observed, which may be of another kind.
    With `tokens`, a metric for classes is the mean over those labels of the batch that are not ignored.
    """

    name: str
    function: Callable[..., Any]
    labels: LabelRule
    threshold: float = 0.0
    is_multilabel: bool = False
    mode: str | None = None
    validation_threshold: float | None = None
    tokens: TokenLayout | None = None

    @property
    def scores_classes(self) -> bool:
        """Whether the metric takes one axis of the output for the classes."""
        return isinstance(self.labels, (AccuracyLabels, TopKLabels))

    def for_validation(self) -> Metric:
        """The metric as a validation measures it."""
        threshold = self.threshold if self.validation_threshold is None else self.validation_threshold
        metric = replace(self, threshold=threshold)
        if type(self) is Metric and self.tokens and not self.tokens.weighs_by_tokens:
            return TokenMean(**vars(metric))
        return metric

    def needs_threshold(self, output: Tensors) -> bool:
        """Whether the value for an output of this shape depends on `threshold`."""
        if self.function is _accuracy:
            scores = first_tensor(output)
            return is_single_logit(scores.movedim(self.tokens.class_axis, 1) if self.tokens else scores)
        return self.function is _binary_accuracy

    def align(self, output: Tensors, target: Tensors) -> Aligned:
        """The first output with its classes on axis 1, its labels, and which of these count."""
        pair = (first_tensor(output), first_tensor(target))
        return self.tokens.align(*pair) if self.tokens else Aligned(*pair, None)

    def __call__(self, output: Tensors, target: Tensors) -> Tensor:
        first, labels, counted = self.align(output, target)
        scores = self.scores(first, labels)
        if counted is not None:
            total = (scores.reshape(counted.shape) * counted).sum(dtype=sum_dtype(counted.device))
            return total * len(labels) / counted.sum().clamp(min=1)
        total = scores.sum()
        samples = labels.shape[0]
        return total if scores.numel() == samples else total / (scores.numel() // samples)

    def scores(self, output: Tensor, target: Tensor) -> Tensor:
        """The score of each element of one output, or of each label where a label spans the classes."""
        scores: Tensor = self.function(output, self.prepare_labels(output, target), self.threshold)
        return scores

    def prepare_labels(self, output: Tensor, target: Tensor) -> Tensor:
        """The labels in the form that `function` takes. Raises OptionsError."""
        try:
            return self.labels.prepare(output, target)
        except LabelsError as error:
            error.fix = f"{self.advise(output)} (metric '{self.name}')"
            raise

    def advise(self, output: Tensors) -> str:
        """What to do about labels that do not fit this output, for a message."""
        others = ", ".join(name for name in METRICS if name != self.name)
        advice = f"choose other --metrics: {others} or module:function"
        if self.scores_classes and isinstance(output, Tensor) and output.dim() > 2:
            return f"name the axis of the classes, as --class-axis -1 for transformers' logits, or {advice}"
        return advice


class CustomMetric(Metric):
    """A user's function: (all outputs, all labels) -> number or scalar tensor.

    Training has its mean over batches, and validation its value for the whole data set.
    """

    def for_validation(self) -> Metric:
        return FunctionMetric(**vars(self))

    def __call__(self, output: Tensors, target: Tensors) -> Tensor:
        with EndForks():
            value = self.function(output, target)
        mean: Tensor = torch.tensor(value, dtype=torch.float64, device="cpu") if isinstance(value, Real) else value
        return mean * first_tensor(target).shape[0]


class RegressionMetric(CustomMetric):
    """A metric of scikit-learn for regression, for which a validation keeps all outputs."""

    def for_validation(self) -> Metric:
        return replace(_wrap(self.name, UnpaddedMetric(self.function)), mode=self.mode)


class DatasetMetric(Metric):
    """A metric that is no mean over samples, such as AUC. `function` makes its `ClassScore`."""

    scores_classes = True

    def needs_threshold(self, output: Tensors) -> bool:
        return True

    def make_accumulator(self, device: torch.device, loss: Loss) -> Any:
        """A new object with `update` and `compute`, for one pass over batches on this device."""
        make_score = partial(self.function, self.threshold)
        is_exclusive = isinstance(loss.labels, ClassLabels) and not loss.step.function(validates=True)
        return make_score(self.is_multilabel) if self.is_multilabel or is_exclusive else ScoreByLabels(make_score)


class TokenMean(DatasetMetric):
    """A mean over all tokens of a validation, whose batches count by something else in the loss."""

    def make_accumulator(self, device: torch.device, loss: Loss) -> Any:
        return MeanScore(self.scores)


class ClassificationMetric(DatasetMetric):
    """A metric of scikit-learn for classification."""


class ObjectMetric(DatasetMetric):
    """A user's object with `update(all outputs, all labels)`, `compute()` and `reset()`. Only copies are used."""

    scores_classes = False

    def needs_threshold(self, output: Tensors) -> bool:
        return False

    def make_accumulator(self, device: torch.device, loss: Loss) -> Any:
        accumulator: Any = copy_to(self.function, device)
        if isinstance(accumulator, nn.Module):
            for module in accumulator.to(device).modules():
                if hasattr(module, "distributed_available_fn"):  # torchmetrics would wait for ranks that never compute
                    vars(module)["distributed_available_fn"] = lambda: False
        if isinstance(accumulator, WholeSetMetric):
            set_default_padding(accumulator, _find_ignored_label(loss))
        accumulator.reset()
        return accumulator


class FunctionMetric(ObjectMetric):
    """A `CustomMetric` in a validation."""

    def make_accumulator(self, device: torch.device, loss: Loss) -> Any:
        counts_tokens = loss.step.weight in (BatchWeight.TOKENS, BatchWeight.NEXT_TOKENS)
        return FunctionScore(self.name, self.function, device, _find_ignored_label(loss), counts_tokens)


def _find_ignored_label(loss: Loss) -> int:
    is_users = loss.labels is None  # a named loss has an `ignore_index` that no label can have
    return getattr(loss.function, "ignore_index", loss.step.ignored_label) if is_users else loss.step.ignored_label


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


def _register(metric: Metric, *aliases: str) -> None:
    METRICS.register(metric.name, metric, aliases)


_register(Metric("acc", _accuracy, AccuracyLabels(), mode="max"), "accuracy")
_register(Metric("binary_acc", _binary_accuracy, ElementLabels(), mode="max"), "binary_accuracy")
_register(Metric("top5", _top5, TopKLabels(5), mode="max"), "top_k_categorical_accuracy")
_register(Metric("mae", _absolute_error, ElementLabels(), mode="min"), "mean_absolute_error")
_register(Metric("mse", _squared_error, ElementLabels(), mode="min"), "mean_squared_error")
_register(DatasetMetric("auc", Auc, _UncheckedLabels(), mode="max"))
_register(DatasetMetric("f1", F1, _UncheckedLabels(), mode="max"))


def get_metrics(names: Iterable[Any] | Mapping[str, Any], loss: Loss) -> tuple[Metric, ...]:
    """The metrics that a user asks for, each once, in the order given.

    Args:
        names: Names, 'module:callable', functions of (output, labels), objects with `update`, `compute` and `reset`,
            or collections of such objects; as a dict, with their names in histories as its keys.
        loss: Tells how outputs stand for classes.

    Raises:
        OptionsError: If a metric is none of these, or if its name cannot be used.
    """
    if isinstance(names, str) and names:
        raise OptionsError(f"metrics must be a list of names: give ['{names}']")
    if callable(names) or _is_accumulator(names):
        names = [names]
    if not isinstance(names, Iterable):
        raise OptionsError(f"metrics must be a list or a dict, not {names!r}")
    metrics: dict[str, Metric] = {}
    entries = names.items() if isinstance(names, Mapping) else zip(repeat(None), names)
    for position, (name, spec) in enumerate(entries):
        for metric in _expand(name, spec, position + 1):
            if not isinstance(metric.name, str) or not metric.name or _RESERVED_NAME.fullmatch(metric.name):
                fix = "give metrics as {other name: metric}"
                raise OptionsError(f"a metric cannot be called {metric.name!r} in the history: {fix}")
            is_loaded_again = ":" in metric.name and spec == metric.name
            if metrics.setdefault(metric.name, metric).function is not metric.function and not is_loaded_again:
                raise OptionsError(f"two metrics are called '{metric.name}': give metrics as a dict, {{name: metric}}")
    is_multilabel = (  # the loss takes each output for a decision of its own
        isinstance(loss.labels, ProbabilityLabels)
        or isinstance(loss.function, (nn.BCELoss, nn.BCEWithLogitsLoss, nn.MultiLabelSoftMarginLoss))
        or loss.function in (F.binary_cross_entropy, F.binary_cross_entropy_with_logits)
    )
    return tuple(replace(metric, threshold=loss.threshold, is_multilabel=is_multilabel) for metric in metrics.values())


def make_lenient(metric: Metric) -> Metric:
    """The metric as a default, which must not end a training for the labels of a later batch."""
    if not isinstance(metric.labels, AccuracyLabels):
        return metric
    return replace(metric, labels=LenientAccuracyLabels(metric.is_multilabel))


def read_as_tokens(metrics: Iterable[Metric], tokens: TokenLayout) -> tuple[Metric, ...]:
    """The metrics, of which those for classes read outputs and labels in this layout."""
    return tuple(replace(metric, tokens=tokens) if metric.scores_classes else metric for metric in metrics)


def batch_metrics(metrics: Iterable[Metric]) -> tuple[Metric, ...]:
    """Those of the metrics that are sums over batches: the only ones that training measures."""
    return tuple(metric for metric in metrics if not isinstance(metric, DatasetMetric))


def _expand(name: str | None, spec: Any, position: int) -> list[Metric]:
    """The metrics that one item stands for: several if it is a collection, such as torchmetrics' MetricCollection."""
    if isinstance(spec, str) and ":" not in spec:
        metric = METRICS[spec]
        return [metric if name is None else replace(metric, name=name)]
    if isinstance(spec, str):  # 'package.module:callable' or 'file.py:callable'
        what = f"metric '{spec}'"
        if spec.startswith("val_"):
            raise OptionsError(f"{what}: val_ is for validation metrics: rename it, or give ./{spec}")
        target = _instantiate(load_object(spec, what, "callable", fits=_is_metric), what)
    else:
        target = _instantiate(spec, f"metric {position}")
    if _is_accumulator(target) and hasattr(target, "items"):
        prefix = "" if name is None else f"{name}_"
        return [_wrap(prefix + key, member) for key, member in target.items()]
    if name is None:
        name = spec if isinstance(spec, str) else _default_name(target, position)
    return [_wrap(name, target)]


def _is_accumulator(target: object) -> bool:
    return all(callable(getattr(target, method, None)) for method in ("update", "compute", "reset"))


def _is_metric(target: object) -> bool:
    return callable(target) or _is_accumulator(target)


def _instantiate(target: Any, what: str) -> Any:
    """The user's function or object; for a class, an instance."""
    with user_code(what):
        instance = target() if isinstance(target, type) else target
    if _is_metric(instance):
        return instance
    if isinstance(target, type):
        raise OptionsError(f"{what}: a {target.__name__} cannot be called, give its class __call__(output, labels)")
    raise OptionsError(
        f"{what} is {target!r}: give a name, a function of (output, labels), or an object with update, compute, reset"
    )


def _wrap(name: str, target: Any) -> Metric:
    """The metric that a user's function or object computes."""
    scikit_learn.refuse_scorer(target)
    if scikit_learn.is_from_sklearn(target):
        mode = scikit_learn.read_mode(target)
        if scikit_learn.is_for_regression(target):
            return RegressionMetric(name, partial(scikit_learn.compare_values, target), _UncheckedLabels(), mode=mode)
        return ClassificationMetric(name, partial(scikit_learn.SklearnScore, target), _UncheckedLabels(), mode=mode)
    mode = {True: "max", False: "min", None: None}.get(getattr(target, "higher_is_better", None))
    if _is_accumulator(target):
        return ObjectMetric(name, target, _UncheckedLabels(), mode=mode)
    return CustomMetric(name, with_output_first(target), _UncheckedLabels(), mode=mode)


def _default_name(target: Any, position: int) -> str:
    """A function's name, an object's class in snake case, or for a lambda "metric_" and its position."""
    target = target.function if isinstance(target, WholeSetMetric) else target
    target = target.func if isinstance(target, partial) else target
    name = getattr(target, "__name__", None)
    if name is None:
        return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", type(target).__name__).lower()
    return f"metric_{position}" if name == "<lambda>" else str(name)
