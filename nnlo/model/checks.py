"""Checks that model, loss and data fit together, on a few samples before training begins."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from nnlo.errors import NnloError, OptionsError, describe_with_location
from nnlo.model.batch_step import StepResult
from nnlo.model.inputs import match_input_names, split_labels
from nnlo.model.inspect.state import preserve_state
from nnlo.model.labels import (
    LABELS_ADVICE,
    ClassLabels,
    LabelRule,
    LabelsError,
    Tensors,
    check_class_axis,
    first_tensor,
    format_shapes,
    pair_outputs,
    squeezed_shape,
)
from nnlo.model.losses import LOSSES, Loss
from nnlo.model.metrics import CustomMetric, Metric, batch_metrics
from nnlo.model.scores.dataset_metrics import MetricAccumulators
from nnlo.model.step.modes import eval_mode, training_mode
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.runtime.out_of_memory import OutOfDeviceMemory
from nnlo.tensors.structure import copy_trial_batch, list_arrays, map_tensors

_AnyLoss = TypeVar("_AnyLoss", bound=Loss)


class ModelError(OptionsError):
    """The model or a step has raised an exception, of which no option need be the cause."""


def with_input_names(loss: _AnyLoss, module: nn.Module, members: Sequence[str]) -> _AnyLoss:
    """The loss with a step that passes the `members` of a group by name, if `forward` has these names."""
    names = match_input_names(module, members, has_step=loss.step.training is not None)
    return loss.with_step(replace(loss.step, input_names=names))


def check_fit(module: nn.Module, x: Any, y: Any, loss: Loss, metrics: Sequence[Metric] = ()) -> None:
    """Try the step of validation, the loss and the metrics on one small batch. Raises OptionsError if one fails."""
    with preserve_state(module), eval_mode(module):
        check_result(run_step(module, x, y, loss, validates=True), loss, metrics)


def check_training_fit(module: nn.Module, x: Any, y: Any, loss: Loss, metrics: Sequence[Metric] = ()) -> None:
    """Like `check_fit`, with the step of training."""
    with trial_mode(module, loss), torch.set_grad_enabled(loss.step.training is not None):
        result = run_step(module, x, y, loss)
    check_result(result, loss, batch_metrics(metrics) if loss.step.validation else metrics)


def check_result(result: StepResult, loss: Loss, metrics: Sequence[Metric]) -> None:
    """Raises OptionsError if the loss or the metrics cannot be computed from what the step has given."""
    check_loss_inputs(result, loss)
    check_metric_inputs(result, loss, metrics)


def check_loss_inputs(result: StepResult, loss: Loss) -> None:
    """The first half of `check_result`."""
    if result.loss is not None:
        return
    output = map_tensors(result.output, Tensor.detach)
    y = result.labels
    if loss.labels is not None or isinstance(loss, WeightedLoss):
        _require_tensors(f"loss '{loss.name}'", output, y)
    if isinstance(loss, WeightedLoss):
        y = loss.plain_labels(output, y)
        loss = loss.unweighted
    output = map_tensors(result.loss_input, Tensor.detach)
    subject = f"loss '{loss.name}'"
    with torch.no_grad():
        if loss.labels is None:
            _check_broadcasting(subject, loss.function, output, y)
        _check_labels(subject, loss.labels, output, y, LABELS_ADVICE)
        is_divergence = loss.name == "kl_divergence"
        if is_divergence or isinstance(loss.labels, ClassLabels):
            for logits, labels in pair_outputs(output, y):
                check_class_axis(subject, logits, labels, -1 if is_divergence else 1, is_known=loss.name not in LOSSES)
        _check_call(subject, loss, output, y, "change the model's last layer or --loss")


def check_metric_inputs(result: StepResult, loss: Loss, metrics: Sequence[Metric], validates: bool = False) -> None:
    """The second half of `check_result`. If the step `validates`, a function may need more samples than it has."""
    output = map_tensors(result.output, Tensor.detach)
    y = result.labels
    if metrics and (output is None or y is None):
        fix = "return 'output' and 'labels' from the step" if output is None else "give batches with labels"
        raise OptionsError(f"metric '{metrics[0].name}' needs the model's output and the labels: {fix}, or drop it")
    if result.loss is None and isinstance(loss, WeightedLoss):
        y = loss.plain_labels(output, y)
    with torch.no_grad():
        MetricAccumulators(metrics, loss).check(output, result.labels)
        for metric in batch_metrics(metrics):
            subject = f"metric '{metric.name}'"
            fix = metric.advise(output)
            if isinstance(metric, CustomMetric):
                _check_broadcasting(subject, metric.function, output, y)
                if validates:  # so that outputs which cannot be joined are refused before any training
                    MetricAccumulators([metric.for_validation()], loss).update(output, result.labels)
                    continue
                fix = f"if it needs more samples than a batch has, give nnlo.model.WholeSetMetric(function); else {fix}"
            else:
                _require_tensors(subject, output, y)
                scores, labels, _ = metric.align(output, y)
                _check_labels(subject, metric.labels, scores, labels, fix)
            _check_call(subject, metric, output, y, fix)


def _require_tensors(subject: str, output: Any, y: Any) -> None:
    if isinstance(y, (list, tuple)) and y and isinstance(y[0], str):
        raise OptionsError(
            f"the labels are texts, and {subject} needs numbers: give np.unique(y, return_inverse=True)[1]"
        )
    for what, value in (("the model returns", output), ("the labels are", y)):
        is_list = isinstance(value, (list, tuple)) and value and all(isinstance(item, Tensor) for item in value)
        if not isinstance(value, Tensor) and not is_list:
            raise OptionsError(
                f"{what} {type(value).__name__}: {subject} needs a tensor or a list of tensors; give a function "
                "of (output, labels) in its place, or a step(model, batch)"
            )


def run_step(
    module: nn.Module, x: Any, y: Any, loss: Loss, validates: bool = False, samples: int | None = None
) -> StepResult:
    """The step's result for a small batch, in validation or in training; the caller sets the model's mode.

    Raises:
        OptionsError: if the step fails, or the model cannot take the input.
    """
    function = loss.step.function(validates)
    x, y = copy_trial_batch((x, y))  # a step may change its batch
    try:
        with torch.set_grad_enabled(torch.is_grad_enabled() and not validates):
            return loss.step.run_in_micro_batches(module, x, y, validates, samples)
    except NnloError:
        raise
    except torch.OutOfMemoryError as error:
        raise OutOfDeviceMemory.in_step(error) from error
    except Exception as error:
        if function is None:
            hint = ""
            if y is None and isinstance(x, Tensor) and x.dim() == 2:
                hint = "; the batch has no labels: if a column of a table holds them, name it (--label-columns)"
            elif y is None and type(x) in (list, tuple) and len(x) > 2 and split_labels(module, x)[1] is not None:
                hint = f"; the last of the {len(x)} items of a batch is taken as its labels, and the others as inputs"
            raise ModelError(_describe_input_error(x, error) + hint) from error
        name = "validation_step" if function is loss.step.validation else "the step"
        fix = "correct it, or give a validation_step" if validates and name == "the step" else "correct it"
        if loss.step.amp and validates:
            fix += "; with --amp, the model returns 16 bits in validation too, so call .float() where you need more"
        raise ModelError(f"{name} fails on a first batch ({describe_with_location(error)}): {fix}") from error


def _describe_input_error(x: Any, error: Exception) -> str:
    cause = describe_with_location(error)
    if isinstance(x, Tensor) or (type(x) is list and x and all(isinstance(item, Tensor) for item in x)):
        dtype = str(first_tensor(x).dtype).removeprefix("torch.")
        advice = "correct the model, or give it other inputs"
        if _is_column_list(x):
            advice = "give a sample's list as torch.tensor(values), or stack a table's columns (--feature-columns)"
        elif not first_tensor(x).is_floating_point() and re.search(r"type|not implemented for", str(error)):
            advice = "if it needs floats, store the features as float32, or convert them in forward()"
        return f"the model fails on input {format_shapes(x)} {dtype} ({cause}): {advice}"
    advice = "correct the model, or give a step(model, batch) that calls it"
    if isinstance(x, Mapping) and (keys := [key for key, value in x.items() if _is_column_list(value)]):
        advice = f"'{keys[0]}' of each sample is a list: give it as torch.tensor(values), or correct the model"
    return f"the model fails on a batch of type {type(x).__name__} ({cause}): {advice}"


def _is_column_list(part: Any) -> bool:
    """Whether a part of a batch is what torch collates lists of numbers to: a list with a vector for each position."""
    if type(part) is not list or not part:
        return False
    return all(item.dim() == 1 if isinstance(item, Tensor) else _is_column_list(item) for item in part)


def _check_labels(subject: str, rule: LabelRule | None, output: Tensors, y: Tensors, fix: str) -> None:
    if rule is None:
        return
    try:
        for logits, labels in pair_outputs(output, y):
            rule.prepare(logits, labels)
            rule.check_values(logits, labels)
    except LabelsError as error:
        raise OptionsError(f"{error.fault}; {fix} ({subject})") from None


def _check_broadcasting(subject: str, function: Callable[..., Tensor], output: Tensors, y: Tensors) -> None:
    """Raises OptionsError if a user's function compares each output with the labels of all samples.

    torch broadcasts an output (N, 1) and labels (N,) to (N, N). Functions that mean to take such shapes give another
    value for tensors that really are (N, N), or for outputs in another order, or else the mean over the samples.
    """
    if not (isinstance(output, Tensor) and isinstance(y, Tensor)) or output.shape == y.shape or len(y) < 2:
        return
    if squeezed_shape(output) != squeezed_shape(y):
        return
    probe = torch.rand(output.shape, generator=torch.Generator().manual_seed(0), device="cpu").to(output)
    if bool((y == y[:1]).all()):  # equal labels hide which output they are compared with
        y = (torch.arange(len(y), device="cpu") % 2).to(y).view(-1, *[1] * (y.dim() - 1)).expand_as(y)
    broadcast_shape = (len(y), *y.shape)
    try:
        value = function(probe, y)
        per_sample = [function(probe[i : i + 1], y[i : i + 1]) for i in range(len(y))]
        broadcasts = torch.allclose(value, function(probe.expand(broadcast_shape), y.expand(broadcast_shape)))
        broadcasts &= torch.allclose(value, function(probe.roll(1, 0), y))
    except Exception:  # `_check_call` reports a function that fails on what it really gets
        return
    if broadcasts and not torch.allclose(value, torch.stack(per_sample).mean()):
        row = "".join(f", {size}" for size in output.shape[1:])
        raise OptionsError(
            f"{subject} compares each output with the labels of all samples, as torch broadcasts"
            f" {format_shapes(output)} and {format_shapes(y)}: reshape the labels, as with y.reshape(-1{row}), or give"
            " lambda output, labels: function(output, labels.view_as(output))"
        )


def _check_call(subject: str, function: Loss | Metric, output: Tensors, y: Tensors, fix: str) -> None:
    where = f"{subject} with model output {format_shapes(output)} and labels {format_shapes(y)}"
    try:
        value = function(output, y)
    except Exception as error:
        raise OptionsError(f"{where} fails ({describe_with_location(error)}): {fix}") from error
    if not isinstance(value, Tensor) or value.dim() != 0:
        description = format_shapes(value) if isinstance(value, Tensor) else type(value).__name__
        raise OptionsError(f"{where} gives {description}: expected a scalar tensor with the mean over the samples")


def trial_mode(module: nn.Module, loss: Loss) -> AbstractContextManager[None]:
    """Eval mode, in which one sample is enough; but a user's training step is tried in training mode."""
    return training_mode(module) if loss.step.training else eval_mode(module)


def require_gradient(result: StepResult, loss: Loss) -> Tensor:
    """The value to differentiate. Raises OptionsError, which names the cause, if it is cut off from the parameters."""
    value = loss.of(result)
    if value.requires_grad:
        return value
    if result.loss is not None:
        culprit = "the step's loss" if loss.step.training else "the model's loss"
    elif any(getattr(tensor, "requires_grad", False) for tensor in list_arrays(result.output)):
        culprit = f"loss '{loss.name}'"
    else:
        culprit = "the model's output"
    raise OptionsError(f"{culprit} has no gradient to train with: drop argmax, round, detach or no_grad from it")
