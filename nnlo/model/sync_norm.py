"""BatchNorm over the global batch: each layer normalises with the statistics of all workers' samples."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.step_group import StepGroup
from nnlo.torch_compat import BATCH_NORMS


def list_norms(module: nn.Module, includes_plain: bool) -> list[Any]:
    """A model's `SyncBatchNorm` layers, or with `includes_plain` all its BatchNorm layers."""
    kinds = BATCH_NORMS if includes_plain else nn.SyncBatchNorm
    return [layer for layer in module.modules() if isinstance(layer, kinds)]


class SyncNorms:
    """The `SyncBatchNorm` layers of a worker's model, which add up their statistics in `group`."""

    def __init__(self, module: nn.Module, group: StepGroup, includes_plain: bool = False) -> None:
        self._layers = list_norms(module, includes_plain)
        self._group = group

    @contextmanager
    def synchronize(self) -> Iterator[None]:
        """A context in which the layers use the samples of all workers."""
        for number, layer in enumerate(self._layers, 1):
            vars(layer)["forward"] = partial(normalize, self._group, number, layer)
        try:
            yield
        finally:
            for layer in self._layers:
                del vars(layer)["forward"]


def normalize(group: StepGroup, number: int, layer: nn.SyncBatchNorm, x: Tensor) -> Tensor:
    """The forward pass of the model's layer of this `number`, from 1.

    The statistics are combined on the host, in float64. Each copy makes the host wait for a GPU, so they cross in one
    tensor each way, and so do their gradients.
    """
    if not (layer.training and group.is_in_step):
        return type(layer).forward(layer, x)
    add_up, add_up_gradients = partial(group.add_up, number), partial(group.add_up_gradients, number)
    wide = x.to(torch.promote_types(x.dtype, torch.float32))
    moments = torch.var_mean(wide, [0, *range(2, x.dim())], correction=0)
    variance, mean = torch.stack(moments).cpu().double()
    count = x.numel() // layer.num_features if group.is_counted else 0
    own = count * torch.cat([mean.new_ones(1), mean, variance + mean.square()])
    total = _SumOverWorkers.apply(own, add_up, add_up_gradients)  # type: ignore[no-untyped-call]
    mean, square = (total[1:] / total[0]).chunk(2)
    variance = (square - mean.square()).clamp_min(0)
    total_count = total[0].item()
    unbiased = variance.detach() * total_count / max(1, total_count - 1)
    scale = (variance + layer.eps).rsqrt()
    mean, scale, unbiased = torch.stack([mean, scale, unbiased]).to(wide.dtype).to(x.device)
    _update_running_statistics(layer, mean.detach(), unbiased.detach())
    shape = (-1, *[1] * (x.dim() - 2))
    y: Tensor = (wide - mean.view(shape)) * scale.view(shape)
    if layer.weight is not None:
        y = y * layer.weight.view(shape)
    if layer.bias is not None:
        y = y + layer.bias.view(shape)
    return y.to(x.dtype)


class _SumOverWorkers(torch.autograd.Function):
    """A sum whose terms and whose gradients are added up by the two functions that it is given."""

    @staticmethod
    def forward(context: Any, values: Tensor, add_up: Callable[..., Tensor], add_up_gradients: Any) -> Tensor:
        context.add_up_gradients = add_up_gradients
        return add_up(values.detach())

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return context.add_up_gradients(gradients[0].detach()), None, None


def _update_running_statistics(layer: nn.SyncBatchNorm, mean: Tensor, variance: Tensor) -> None:
    """Update a layer's running mean and variance as torch's BatchNorm does, without waiting for the device."""
    if not layer.track_running_stats:
        return
    assert layer.num_batches_tracked is not None
    layer.num_batches_tracked += 1
    momentum = 1 / layer.num_batches_tracked.to(mean.dtype) if layer.momentum is None else layer.momentum
    for running, value in ((layer.running_mean, mean), (layer.running_var, variance)):
        assert running is not None
        rounded = value.to(running.dtype)
        running.copy_(running.to(value.dtype).lerp(rounded.to(value.dtype), momentum))
