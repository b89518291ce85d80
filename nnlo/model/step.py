"""Computing gradients, and evaluating a model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import torch
from torch import Tensor, nn

from nnlo.errors import DataError
from nnlo.model.labels import Tensors, first_tensor
from nnlo.model.losses import Loss
from nnlo.model.metric_sums import compute_means, weighted_sum_names
from nnlo.model.metrics import Metric
from nnlo.model.state import preserve_state
from nnlo.model.weighted_loss import WeightedLoss


class GradientStep:
    """Forward and backward of one batch; the gradient of its mean loss is ADDED to each parameter's `.grad`.

    The caller has to zero the gradients.

    Args:
        module: the model; several inputs are passed as its positional arguments.
        loss: the loss.
        metrics: the metrics that are summed along with it.
        amp: the 16-bit type for mixed precision; the loss is computed in full precision even then.
        differentiate: runs the backward pass of a loss.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Loss,
        metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None,
        differentiate: Callable[[Tensor], None] = torch.autograd.backward,
    ) -> None:
        self.module = module
        self.loss = loss
        self.metrics = tuple(metrics)
        self._amp = amp
        self._differentiate = differentiate
        self._device = next(module.parameters()).device.type

    def __call__(self, x: Tensors, y: Tensors, sums: Tensor | None = None, scale: float = 1.0) -> Tensor:
        """Add `scale` times the gradient, and add [loss * N, sum of each metric] to `sums`; returns the loss.

        Does not wait for the device. `sums` is float64 on the module's device, or None; a weighted loss has further
        sums, see `sum_names`.
        """
        if not self.module.training:
            self.module.train()
        if sums is not None and isinstance(self.loss, WeightedLoss):
            value, totals = self.loss.measure(self._forward(x), y, self.metrics)
            self._differentiate(value * scale)
            sums.add_(totals)
            return value.detach()
        output, value = self.backward(x, y, scale)
        if sums is not None:
            _add_sums(sums, value, output, y, self.metrics)
        return value.detach()

    def backward(self, x: Tensors, y: Tensors, scale: float = 1.0) -> tuple[Tensors, Tensor]:
        """Add `scale` times the gradient; returns the module's output and the loss."""
        output = self._forward(x)
        value: Tensor = self.loss(output, y)
        self._differentiate(value if scale == 1.0 else value * scale)
        return output, value

    def _forward(self, x: Tensors) -> Tensors:
        if self._amp is None:
            return forward(self.module, x)
        with torch.autocast(self._device, self._amp):
            output = forward(self.module, x)
        return _map_outputs(output, Tensor.float)


def evaluate(
    module: nn.Module, batches: Iterable[tuple[Tensors, Tensors]], loss: Loss, metrics: Sequence[Metric] = ()
) -> dict[str, float]:
    """Mean loss and metrics over all samples of the batches, by name: {"loss": 0.1, "acc": 0.98}.

    Runs in eval mode without gradients, and restores every submodule's mode.

    Raises:
        DataError: if there are no samples.
    """
    sums: Tensor | None = None
    samples = 0
    with eval_without_grad(module):
        for x, y in batches:
            labels = first_tensor(y)
            output = forward(module, x)
            if isinstance(loss, WeightedLoss):
                _, totals = loss.measure(output, y, metrics)
                sums = totals if sums is None else sums + totals
            else:
                if sums is None:
                    sums = torch.zeros(1 + len(metrics), dtype=torch.float64, device=labels.device)
                _add_sums(sums, loss(output, y), output, y, metrics)
            samples += labels.shape[0]
    if sums is None or samples == 0:
        raise DataError("there is no sample to evaluate: check the list of validation files (--val-data)")
    names = ("loss", *(metric.name for metric in metrics))
    if isinstance(loss, WeightedLoss):
        names = weighted_sum_names(names, 1 if isinstance(output, Tensor) else len(output))
    return compute_means(names, sums.tolist(), samples)


def sum_names(loss: Loss, metrics: Sequence[Metric]) -> tuple[str, ...]:
    """The names of the sums that each batch adds to: "loss", the metrics and, with weights, further ones."""
    return loss.sum_names(("loss", *(metric.name for metric in metrics)))


def enter_training_mode(module: nn.Module) -> None:
    """Call `train()` if a module overrides it, which it may do to keep parts of the model in eval mode."""
    if any(getattr(submodule.train, "__func__", None) is not nn.Module.train for submodule in module.modules()):
        module.train()


@contextmanager
def eval_without_grad(module: nn.Module) -> Iterator[None]:
    """Eval mode without gradients; afterwards every submodule's mode is restored."""
    with eval_mode(module), torch.no_grad():
        yield


def eval_mode(module: nn.Module) -> AbstractContextManager[None]:
    """Eval mode; afterwards every submodule's mode is restored."""
    return _in_mode(module, training=False)


@contextmanager
def _in_mode(module: nn.Module, training: bool) -> Iterator[None]:
    modes = [(submodule, submodule.training) for submodule in module.modules()]
    module.train(training)
    try:
        yield
    finally:
        for submodule, was_training in modes:
            submodule.training = was_training


@contextmanager
def training_mode(module: nn.Module) -> Iterator[None]:
    """Training mode; afterwards modes and all state, such as BatchNorm's statistics, are as they were."""
    with preserve_state(module), _in_mode(module, training=True):
        yield


def forward(module: nn.Module, x: Tensors) -> Tensors:
    """The module's output; several inputs are its positional arguments."""
    output: Tensors = module(x) if isinstance(x, Tensor) else module(*x)
    return output


def _map_outputs(output: Tensors, function: Callable[[Tensor], Tensor]) -> Tensors:
    """Apply `function` to each output. A named tuple stays one: the user's loss and metrics use its names."""
    if isinstance(output, Tensor):
        return function(output)
    tensors = [function(tensor) for tensor in output]
    return type(output)(*tensors) if hasattr(output, "_fields") else tensors


def _add_sums(sums: Tensor, value: Tensor, output: Tensors, y: Tensors, metrics: Sequence[Metric]) -> None:
    """Add [loss * N, sum of each metric] to `sums`; on a CPU without torch, which takes far longer for one number."""
    samples = first_tensor(y).shape[0]
    detached = _map_outputs(output, Tensor.detach) if metrics else output
    if sums.is_cpu:
        totals = sums.numpy().data.cast("B").cast("d")
        totals[0] += value.item() * samples
        for index, metric in enumerate(metrics, 1):
            totals[index] += float(metric(detached, y))
    else:
        sums[0].add_(value.detach(), alpha=samples)
        for index, metric in enumerate(metrics, 1):
            sums[index].add_(metric(detached, y))
