"""Losses whose labels have weights, so that a mean is sum(weight * value) / sum(weight) and not one over samples."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.label_weights import LabelForm, Weighting
from nnlo.model.labels import Tensors, first_tensor, pair_outputs
from nnlo.model.losses import Loss, name_torch_loss
from nnlo.model.metric_sums import weighted_sum_names
from nnlo.model.metrics import METRICS, ClassificationMetric, CustomMetric, Metric, ObjectMetric
from nnlo.tensors.placement import read_on_host, sum_dtype

#: A weighted sum and the total weight that divides it, both float64 scalars.
_Term = tuple[Tensor, Tensor]


class OutputScale(NamedTuple):
    """The weights of one output's classes, shape (K,) or None, and the mean weight of a training sample's labels."""

    class_weights: Tensor | None
    mean_weight: float


class WeightedLoss(Loss, ABC):
    """A loss that measures itself and the metrics with weights, for a model with so many `outputs`."""

    reduction = LossReduction.MEAN

    def __init__(self, unweighted: Loss, outputs: int = 1) -> None:
        super().__init__(**{**vars(unweighted), "unreduced": None})
        self.unweighted = unweighted
        self._outputs = outputs

    def __call__(self, output: Tensors, target: Tensors) -> Tensor:
        return self.measure(output, target, ())[0]

    def sum_names(self, metric_names: tuple[str, ...]) -> tuple[str, ...]:
        return weighted_sum_names(metric_names, self._outputs)

    def measure_result(self, result: StepResult, metrics: Sequence[Metric]) -> tuple[Tensor, Tensor]:
        """`measure` for what a step has computed, with its penalty."""
        value, sums = self.measure(result.output, result.labels, metrics)
        if result.penalty is None:
            return value, sums
        weight = sums[len(sums) // 2]
        sums[0] += result.penalty.detach() * weight
        if self.has_weightless_terms:  # the gradient of a batch without weight counts then, but its penalty must not
            return value + result.penalty * (weight != 0), sums
        return value + result.penalty, sums

    def weigh_on_host(self, target: Tensors) -> float | None:
        """The total weight of the loss in the sums of a batch on a device; None if only the device knows it."""
        return None

    @abstractmethod
    def plain_labels(self, output: Tensors, target: Tensors) -> Tensors:
        """The labels as the checks of labels expect them: without sample weights, and valid where they are ignored."""

    @abstractmethod
    def weighted_labels(self, output: Tensors, target: Tensors) -> tuple[Tensor, Tensor | None]:
        """The plain labels of the first output, and their weights in metrics; None if all count the same."""

    @abstractmethod
    def measure(self, output: Tensors, target: Tensors, metrics: Sequence[Metric]) -> tuple[Tensor, Tensor]:
        """The scalar whose gradient trains the model, and the batch's sums, float64 in the order of `sum_names`."""


class LabelWeightedLoss(WeightedLoss):
    """A named loss with sample weights, class weights or a label to ignore.

    What is differentiated is sum(weight * loss) / (N * mean weight) for each output. That divisor does not depend on
    the weights in the batch: it is never zero or negative, and the gradients of the parts of a batch, averaged by their
    numbers of samples, are the gradient of the whole.

    The `scales` of the outputs come from the training labels. Without them, the loss can be checked and, unless its
    class weights are balanced, evaluated.
    """

    def __init__(self, unweighted: Loss, weighting: Weighting, scales: Sequence[OutputScale] = ()) -> None:
        super().__init__(unweighted, max(1, len(scales)))
        self.weighting = weighting
        self._scales = scales

    def list_class_weights(self) -> list[list[float]]:
        """The weights of the classes for each output that has any."""
        return [scale.class_weights.tolist() for scale in self._scales if scale.class_weights is not None]

    def _scale(self, position: int, form: LabelForm) -> OutputScale:
        if self._scales:
            return self._scales[position]
        return OutputScale(self.weighting.explicit_class_weights(form.classes), 1.0)

    def forms(self, output: Tensors, target: Tensors) -> list[LabelForm]:
        """The form of the labels of each output. Raises OptionsError if the labels or the weights do not fit."""
        labels, _ = self.weighting.split(target)
        return [LabelForm.of(self, self.weighting, *pair) for pair in pair_outputs(output, labels)]

    def plain_labels(self, output: Tensors, target: Tensors) -> Tensors:
        labels, _ = self.weighting.split(target)
        return [form.valid_labels(array) for form, array in zip(self.forms(output, target), labels, strict=True)]

    def weighted_labels(self, output: Tensors, target: Tensors) -> tuple[Tensor, Tensor | None]:
        (stored, *_), samples = self.weighting.split(target)
        form = self.forms(output, target)[0]
        class_weights = self._scale(0, form).class_weights
        return form.valid_labels(stored), form.weights(stored, samples, class_weights, sum_dtype(stored.device))

    def measure(self, output: Tensors, target: Tensors, metrics: Sequence[Metric]) -> tuple[Tensor, Tensor]:
        assert self.labels is not None
        assert self.unweighted.unreduced is not None
        arrays, samples = self.weighting.split(target)
        values = []
        terms = []
        for position, (logits, stored) in enumerate(pair_outputs(output, arrays)):
            form = LabelForm.of(self, self.weighting, logits, stored)
            labels = form.valid_labels(stored)
            losses = self.unweighted.unreduced(logits, self.labels.prepare(logits, labels))
            dtype = torch.promote_types(logits.dtype, torch.float32)
            class_weights, mean_weight = self._scale(position, form)
            weights = form.weights(stored, samples, class_weights, dtype)
            total, weight = _weighted_term(losses, weights)
            values.append((total / (len(logits) * mean_weight)).to(dtype))
            terms.append((total, weight))
            if position == 0:
                terms += [_weighted_term(metric.scores(logits.detach(), labels), weights) for metric in metrics]
        return torch.stack(values).sum(), _as_sums(terms)


class ModuleWeightedLoss(WeightedLoss):
    """A user's instance of CrossEntropyLoss or NLLLoss, which divides by the total weight of the batch's labels.

    It trains as torch does on the global batch. Its `weight` is that of the loss alone; its `ignore_index` holds
    for the named metrics too.
    """

    function: nn.CrossEntropyLoss | nn.NLLLoss
    weighs_batches = True

    @property
    def has_weightless_terms(self) -> bool:
        """Label smoothing gives a label of a class with the weight 0 a share of the other classes' terms."""
        weights = self.function.weight
        is_smoothed = getattr(self.function, "label_smoothing", 0) > 0
        return is_smoothed and weights is not None and not read_on_host(weights).all()

    def weigh_on_host(self, target: Tensors) -> float:
        labels = read_on_host(first_tensor(target))
        if labels.is_floating_point():
            return len(labels)
        counted = labels[labels.long() != self.function.ignore_index].long()
        weights = self.function.weight
        if weights is None:
            return len(counted)
        return float(read_on_host(weights)[counted].sum(dtype=torch.float64))

    def plain_labels(self, output: Tensors, target: Tensors) -> Tensors:
        if not isinstance(target, Tensor) or target.is_floating_point():
            return target
        return target.masked_fill(target.long() == self.function.ignore_index, 0)

    def weighted_labels(self, output: Tensors, target: Tensors) -> tuple[Tensor, Tensor | None]:
        stored = first_tensor(target)
        counts = None if stored.is_floating_point() else (stored.long() != self.function.ignore_index).unsqueeze(1)
        return first_tensor(self.plain_labels(output, stored)), counts

    def measure(self, output: Tensors, target: Tensors, metrics: Sequence[Metric]) -> tuple[Tensor, Tensor]:
        value = self.function(output, target)
        assert isinstance(output, Tensor)
        assert isinstance(target, Tensor)
        is_plain = not metrics and self.function.weight is None and target.is_cpu and target.dtype is torch.int64
        if is_plain and (count := int((target != self.function.ignore_index).sum())):  # far fewer calls of torch
            return value, torch.tensor([value.item() * count, count], dtype=torch.float64, device="cpu")
        dtype = sum_dtype(target.device)
        samples = torch.full((), len(target), dtype=dtype, device=target.device)
        labels = self.plain_labels(output, target)
        assert isinstance(labels, Tensor)
        counts = None
        total = None
        weight = samples  # torch divides by the number of labels if they are probabilities
        if not target.is_floating_point():
            counts = (target.long() != self.function.ignore_index).unsqueeze(1).to(dtype)
            class_weights = self.function.weight
            if class_weights is None:
                weight = counts.sum()
            else:
                weight = (counts * class_weights[labels.long()].unsqueeze(1)).sum()
            host_weight = weight if target.is_cpu else self.weigh_on_host(target)
            if host_weight == 0:  # torch divides by 0; see `GradientStep.divisor`
                summing = copy.copy(self.function)
                summing.reduction = "sum"
                value = summing(output, target) if self.has_weightless_terms else output.clamp(0, 0).sum() * 0
                total = value.to(dtype)
        terms = [(value.to(dtype) * weight if total is None else total, weight)]
        for metric in metrics:
            if counts is None or isinstance(metric, CustomMetric):
                terms.append((torch.zeros_like(samples).add_(metric(output.detach(), target)), samples))
            else:
                terms.append(_weighted_term(metric.scores(output.detach(), labels), counts))
        return value, _as_sums(terms)


def apply_weighting(loss: Loss, metrics: Sequence[Metric], weighting: Weighting) -> Loss:
    """The loss with the weights that are asked for, or that it has itself; `loss` if there are none.

    Raises:
        OptionsError: if weights are asked for, and the loss or a metric cannot take them.
    """
    if not weighting.flags:
        is_torchs = getattr(type(loss.function), "forward", None) in (nn.CrossEntropyLoss.forward, nn.NLLLoss.forward)
        takes_mean = loss.labels is None and is_torchs and getattr(loss.function, "reduction", None) == "mean"
        return ModuleWeightedLoss(loss) if takes_mean else loss
    if loss.step.function(validates=True):
        raise OptionsError(f"{weighting.flags}: a step computes its own loss: weight it there, and drop the option")
    loss = name_torch_loss(loss)
    if loss.unreduced is None or loss.labels is None:
        raise OptionsError(
            f"{weighting.flags}: loss '{loss.name}' gives a mean that cannot be weighted: choose a --loss by its name, "
            "such as categorical_crossentropy or mse"
        )
    for metric in metrics:
        if isinstance(metric, (CustomMetric, ClassificationMetric, ObjectMetric)):
            raise OptionsError(
                f"{weighting.flags}: metric '{metric.name}' gives a mean that cannot be weighted: choose --metrics "
                f"from {', '.join(METRICS)}"
            )
    return LabelWeightedLoss(loss.with_step(replace(loss.step, prefers_model_loss=False)), weighting)


def _weighted_term(values: Tensor, weights: Tensor) -> _Term:
    """sum(weights * values) and sum(weights); a label with several values counts with their mean."""
    while values.dim() < weights.dim():
        values = values.unsqueeze(1)
    products = torch.where(weights == 0, 0.0, weights * values)  # even an infinite value does not count then
    dtype = sum_dtype(weights.device)
    return products.sum(dtype=dtype) / (products.numel() // weights.numel()), weights.sum(dtype=dtype)


def _as_sums(terms: Sequence[_Term]) -> Tensor:
    return torch.stack([*(total.detach() for total, _ in terms), *(weight for _, weight in terms)])
