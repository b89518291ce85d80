"""Checks that model, loss and data fit together, on a few samples before training begins."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError, describe_with_location
from nnlo.model.labels import (
    LABELS_ADVICE,
    LabelRule,
    LabelsError,
    Tensors,
    first_tensor,
    format_shapes,
    pair_outputs,
    squeezed_shape,
)
from nnlo.model.losses import Loss
from nnlo.model.metrics import CustomMetric, Metric, format_other_metrics
from nnlo.model.step import eval_mode, eval_without_grad, forward, training_mode
from nnlo.model.weighted_loss import WeightedLoss


def check_fit(module: nn.Module, x: Tensors, y: Tensors, loss: Loss, metrics: Sequence[Metric] = ()) -> None:
    """Try the model, the loss and the metrics on one small batch, before training begins.

    Raises:
        OptionsError: if the model cannot take the input, or if its output does not fit the labels.
    """
    output = output_of(module, x)
    if isinstance(loss, WeightedLoss):
        y = loss.plain_labels(output, y)
        loss = loss.unweighted
    with eval_without_grad(module):
        if loss.labels is None:
            _check_broadcasting(f"loss '{loss.name}'", loss.function, output, y)
        _check_labels(f"loss '{loss.name}'", loss.labels, output, y, LABELS_ADVICE)
        _check_call(f"loss '{loss.name}'", loss, output, y, "change the model's last layer or --loss")
        for metric in metrics:
            subject = f"metric '{metric.name}'"
            fix = f"choose other --metrics: {format_other_metrics(metric)}"
            if isinstance(metric, CustomMetric):
                _check_broadcasting(subject, metric.function, output, y)
            _check_labels(subject, metric.labels, first_tensor(output), first_tensor(y), fix)
            _check_call(subject, metric, output, y, fix)


def output_of(module: nn.Module, x: Tensors) -> Tensors:
    """The model's output for a small batch, in eval mode. Raises OptionsError if the model cannot take the input."""
    try:
        with eval_without_grad(module):
            output = forward(module, x)
    except Exception as error:
        dtype = str(first_tensor(x).dtype).removeprefix("torch.")
        advice = _input_advice(first_tensor(x))
        raise OptionsError(
            f"the model cannot take input {format_shapes(x)} {dtype} ({describe_with_location(error)}): {advice}"
        ) from error
    is_tensor_list = isinstance(output, (list, tuple)) and output and all(isinstance(item, Tensor) for item in output)
    if not isinstance(output, Tensor) and not is_tensor_list:
        raise OptionsError(f"the model returns {type(output).__name__}: a tensor or a list of tensors is wanted")
    return output


def _input_advice(x: Tensor) -> str:
    """The advice for an input x that the model cannot take."""
    if x.is_floating_point():
        return "change the model's parameters or the features (--features-name)"
    return "store the features as float32, or convert them in the model's forward()"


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
    value for tensors that really are (N, N), or the mean over the samples.
    """
    if not (isinstance(output, Tensor) and isinstance(y, Tensor)) or output.shape == y.shape or len(y) < 2:
        return
    if squeezed_shape(output) != squeezed_shape(y):
        return
    probe = torch.rand(output.shape, generator=torch.Generator().manual_seed(0)).to(output)
    broadcast_shape = (len(y), *y.shape)
    try:
        value = function(probe, y)
        per_sample = [function(probe[i : i + 1], y[i : i + 1]) for i in range(len(y))]
        broadcasts = torch.allclose(value, function(probe.expand(broadcast_shape), y.expand(broadcast_shape)))
    except Exception:  # `_check_call` reports a function that fails on what it really gets
        return
    if broadcasts and not torch.allclose(value, torch.stack(per_sample).mean()):
        raise OptionsError(
            f"{subject} compares each output with the labels of all samples, as torch broadcasts"
            f" {format_shapes(output)} and {format_shapes(y)}: begin it with labels = labels.view_as(output)"
        )


def _check_call(subject: str, function: Loss | Metric, output: Tensors, y: Tensors, fix: str) -> None:
    where = f"{subject} with model output {format_shapes(output)} and labels {format_shapes(y)}"
    try:
        value = function(output, y)
    except Exception as error:
        raise OptionsError(f"{where} fails ({describe_with_location(error)}): {fix}") from error
    if not isinstance(value, Tensor) or value.dim() != 0:
        description = format_shapes(value) if isinstance(value, Tensor) else type(value).__name__
        raise OptionsError(f"{where} gives {description}: a scalar tensor, the mean over the samples, is wanted")


def check_gradient(module: nn.Module, x: Tensors, y: Tensors, loss: Loss) -> None:
    """Raises OptionsError if a small batch, which has passed `check_fit`, gives no gradient to train with.

    A model may do without one in eval mode, so it is tried again in training mode.
    """
    addresses = _parameter_addresses(module)
    with eval_mode(module):
        culprit = _find_gradient_break(module, x, y, loss)
    _check_not_replaced(addresses, _parameter_addresses(module))
    if not culprit:
        return
    with training_mode(module):
        culprit = _find_gradient_break(module, x, y, loss)
    if culprit:
        raise OptionsError(f"{culprit} has no gradient to train with: drop argmax, round, detach or no_grad from it")


def _parameter_addresses(module: nn.Module) -> dict[str, int]:
    """The address of each trainable parameter."""
    return {name: parameter.data_ptr() for name, parameter in module.named_parameters() if parameter.requires_grad}


def _check_not_replaced(before: dict[str, int], after: dict[str, int]) -> None:
    """Raises OptionsError if a forward pass has moved a parameter to other memory, where it is not trained."""
    for name, address in after.items():
        if before.get(name) != address:
            raise OptionsError(
                f"the model's forward() replaces parameter '{name}', which would then not be trained: change it in"
                f" place, as with self.{name.rpartition('.')[2]}.data.copy_(...)"
            )


def _find_gradient_break(module: nn.Module, x: Tensors, y: Tensors, loss: Loss) -> str:
    """What cuts the loss off from the parameters, the model's output or the loss function; "" if nothing does."""
    output = forward(module, x)
    if loss(output, y).requires_grad:
        return ""
    outputs = [output] if isinstance(output, Tensor) else output
    return f"loss '{loss.name}'" if any(tensor.requires_grad for tensor in outputs) else "the model's output"


def find_unused_parameters(module: nn.Module, x: Tensors, y: Tensors, loss: Loss) -> list[str]:
    """The names of trainable parameters to which a small batch gives no gradient, since they take no part in it.

    Some are used in training mode only, such as auxiliary heads.
    """
    with eval_mode(module):
        unused = _find_parameters_without_gradient(module, x, y, loss)
    if unused:
        with training_mode(module):
            unused = [name for name in _find_parameters_without_gradient(module, x, y, loss) if name in unused]
    return unused


def _find_parameters_without_gradient(module: nn.Module, x: Tensors, y: Tensors, loss: Loss) -> list[str]:
    value = loss(forward(module, x), y)
    if value.requires_grad:
        value.backward()  # type: ignore[no-untyped-call]
    names = [
        name for name, parameter in module.named_parameters() if parameter.requires_grad and parameter.grad is None
    ]
    module.zero_grad()
    return names


def has_mutating_forward(module: nn.Module, x: Tensors) -> bool:
    """Whether a forward pass in training changes the model's parameters, as that of an embedding with `max_norm` does.

    Compares checksums, since changes through `.data` leave no other trace. True as well if the pass fails.
    """
    before = _parameter_checksums(module)
    try:
        with training_mode(module), torch.no_grad(), torch.random.fork_rng(devices=[]):
            forward(module, x)
            return _parameter_checksums(module) != before
    except ValueError:  # BatchNorm takes no single sample in training
        return True


def _parameter_checksums(module: nn.Module) -> list[tuple[float, float]]:
    """The sum and the norm of each parameter."""
    return [
        (parameter.sum().item(), parameter.norm().item()) for parameter in map(torch.Tensor.detach, module.parameters())
    ]
