"""Checks that model, loss and data fit together, on a few samples before training begins."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError, located
from nnlo.model.labels import FIX, LabelRule, LabelsError, Tensors, first, pairs, shapes, trimmed
from nnlo.model.losses import Loss
from nnlo.model.metrics import Metric, OwnMetric, others
from nnlo.model.step import eval_mode, evaluating, forward, training_mode
from nnlo.model.weighted_loss import WeightedLoss


def check_fit(module: nn.Module, x: Tensors, y: Tensors, loss: Loss, metrics: Sequence[Metric] = ()) -> None:
    """Try the model, the loss and the metrics on one small batch, before training begins.

    Raises OptionsError if the model cannot take the input, or if its output does not fit the labels (with both shapes).
    """
    output = output_of(module, x)
    if isinstance(loss, WeightedLoss):
        y = loss.plain_labels(output, y)
        loss = loss.unweighted
    with evaluating(module):
        if loss.labels is None:
            _check_pairs(f"loss '{loss.name}'", loss.function, output, y)
        _check_labels(f"loss '{loss.name}'", loss.labels, output, y, FIX)
        _try(f"loss '{loss.name}'", loss, output, y, "change the model's last layer or --loss")
        for metric in metrics:
            what, fix = f"metric '{metric.name}'", f"choose other --metrics: {others(metric)}"
            if isinstance(metric, OwnMetric):
                _check_pairs(what, metric.function, output, y)
            _check_labels(what, metric.labels, first(output), first(y), fix)
            _try(what, metric, output, y, fix)


def output_of(module: nn.Module, x: Tensors) -> Tensors:
    """The model's output for a small batch, in eval mode. Raises OptionsError if the model cannot take the input."""
    try:
        with evaluating(module):
            output = forward(module, x)
    except Exception as error:
        dtype = str(first(x).dtype).removeprefix("torch.")
        raise OptionsError(
            f"the model cannot take input {shapes(x)} {dtype} ({located(error)}): {advice(first(x))}"
        ) from error
    several = isinstance(output, (list, tuple)) and output and all(isinstance(one, Tensor) for one in output)
    if not isinstance(output, Tensor) and not several:
        raise OptionsError(f"the model returns {type(output).__name__}: a tensor or a list of tensors is wanted")
    return output


def advice(x: Tensor) -> str:
    """The advice for an input x that the model cannot take."""
    if x.is_floating_point():
        return "change the model's parameters or the features (--features-name)"
    return "store the features as float32, or convert them in the model's forward()"


def _check_labels(what: str, rule: LabelRule | None, output: Tensors, y: Tensors, fix: str) -> None:
    if rule is None:
        return
    try:
        for one, labels in pairs(output, y):
            rule.prepare(one, labels)
            rule.inspect(one, labels)
    except LabelsError as error:
        raise OptionsError(f"{error.fault}; {fix} ({what})") from None


def _check_pairs(what: str, function: Callable[..., Tensor], output: Tensors, y: Tensors) -> None:
    """Raises OptionsError if a user's function compares each output with the labels of all samples.

    torch broadcasts an output (N, 1) and labels (N,) to (N, N). Functions that mean to take such shapes give another
    value for tensors that really are (N, N), or the mean over the samples.
    """
    if not (isinstance(output, Tensor) and isinstance(y, Tensor)) or output.shape == y.shape or len(y) < 2:
        return
    if trimmed(output) != trimmed(y):
        return
    some, whole = torch.rand(output.shape, generator=torch.Generator().manual_seed(0)).to(output), (len(y), *y.shape)
    try:
        value, each = function(some, y), [function(some[i : i + 1], y[i : i + 1]) for i in range(len(y))]
        broadcasts = torch.allclose(value, function(some.expand(whole), y.expand(whole)))
    except Exception:  # `_try` reports a function that fails on what it really gets
        return
    if broadcasts and not torch.allclose(value, torch.stack(each).mean()):
        raise OptionsError(
            f"{what} compares each output with the labels of all samples, as torch broadcasts {shapes(output)} and"
            f" {shapes(y)}: begin it with labels = labels.view_as(output)"
        )


def _try(what: str, function: Loss | Metric, output: Tensors, y: Tensors, fix: str) -> None:
    where = f"{what} with model output {shapes(output)} and labels {shapes(y)}"
    try:
        value = function(output, y)
    except Exception as error:
        raise OptionsError(f"{where} fails ({located(error)}): {fix}") from error
    if not isinstance(value, Tensor) or value.dim() != 0:
        found = shapes(value) if isinstance(value, Tensor) else type(value).__name__
        raise OptionsError(f"{where} gives {found}: a scalar tensor, the mean over the samples, is wanted")


def check_gradient(module: nn.Module, x: Tensors, y: Tensors, loss: Loss) -> None:
    """Raises OptionsError if a small batch, which has passed `check_fit`, gives no gradient to train with.

    A model may do without one in eval mode, so it is asked again in training mode.
    """
    places = _places(module)
    with eval_mode(module):
        what = _without_gradient(module, x, y, loss)
    _check_places(places, _places(module))
    if not what:
        return
    with training_mode(module):
        what = _without_gradient(module, x, y, loss)
    if what:
        raise OptionsError(f"{what} has no gradient to train with: drop argmax, round, detach or no_grad from it")


def _places(module: nn.Module) -> dict[str, int]:
    """The address of each parameter."""
    return {name: one.data_ptr() for name, one in module.named_parameters()}


def _check_places(before: dict[str, int], after: dict[str, int]) -> None:
    """Raises OptionsError if a forward pass has given a parameter other memory, which would not be trained."""
    for name, place in after.items():
        if before.get(name) != place:
            raise OptionsError(
                f"the model's forward() replaces parameter '{name}', which would then not be trained: change it in"
                f" place, as with self.{name.rpartition('.')[2]}.data.copy_(...)"
            )


def _without_gradient(module: nn.Module, x: Tensors, y: Tensors, loss: Loss) -> str:
    """What cuts the loss off from the parameters, the model's output or the loss function; "" if nothing does."""
    output = forward(module, x)
    if loss(output, y).requires_grad:
        return ""
    outputs = [output] if isinstance(output, Tensor) else output
    return f"loss '{loss.name}'" if any(one.requires_grad for one in outputs) else "the model's output"


def unused_parameters(module: nn.Module, x: Tensors, y: Tensors, loss: Loss) -> list[str]:
    """The names of trainable parameters to which a small batch gives no gradient, since they take no part in it.

    Some are used in training mode only, such as auxiliary heads.
    """
    with eval_mode(module):
        unused = _without_part(module, x, y, loss)
    if unused:
        with training_mode(module):
            unused = [name for name in _without_part(module, x, y, loss) if name in unused]
    return unused


def _without_part(module: nn.Module, x: Tensors, y: Tensors, loss: Loss) -> list[str]:
    value = loss(forward(module, x), y)
    if value.requires_grad:
        value.backward()  # type: ignore[no-untyped-call]
    found = [name for name, one in module.named_parameters() if one.requires_grad and one.grad is None]
    module.zero_grad()
    return found


def changes_itself(module: nn.Module, x: Tensors) -> bool:
    """Whether a forward pass in training changes the model's parameters, as that of an embedding with `max_norm` does.

    Their sums tell, since changes through `.data` leave no other trace. True as well if that cannot be found out.
    """
    before = _sums(module)
    try:
        with training_mode(module), torch.no_grad(), torch.random.fork_rng(devices=[]):
            forward(module, x)
    except ValueError:  # BatchNorm takes no single sample in training
        return True
    return _sums(module) != before


def _sums(module: nn.Module) -> list[tuple[float, float]]:
    """The sum and the norm of each parameter."""
    return [(one.sum().item(), one.norm().item()) for one in map(torch.Tensor.detach, module.parameters())]
