"""`SyncBatchNorm` among the workers of a collective: each layer normalises with the statistics of all their samples.

torch's own forward needs GPUs and its process group. Here the step pauses at each layer, in the forward and in the
backward pass, while the workers add up a few numbers for each channel. A worker that has no batch left adds zeros until
all are done. If a worker is lost, the sum raises `PeerLost` like any other collective of the round.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.comm.base import CollectiveTransport
from nnlo.errors import TrainingError
from nnlo.roles.compute.step_engines import PausingEngine
from nnlo.roles.peers.reducers import wait_for

#: The call of a worker that is done. The layer of number i, from 1, makes the call i forwards and -i backwards.
_DONE = 0
AddUp = Callable[[Tensor], Tensor]


class SyncNorms:
    """The `SyncBatchNorm` layers of a worker's model.

    Args:
        module: The model.
        engine: Runs its steps.
    """

    def __init__(self, module: nn.Module, engine: PausingEngine) -> None:
        self._layers = [layer for layer in module.modules() if isinstance(layer, nn.SyncBatchNorm)]
        self._engine = engine
        self._longest = 1 + 2 * max(layer.num_features for layer in self._layers)

    @contextmanager
    def synchronize(self, workers: CollectiveTransport) -> Iterator[None]:
        """A context in which the layers use the samples of all `workers`."""
        for number, layer in enumerate(self._layers, 1):
            vars(layer)["forward"] = partial(self._forward, workers, number, layer)
        try:
            yield
        finally:
            for layer in self._layers:
                del vars(layer)["forward"]

    async def finish(self, workers: CollectiveTransport) -> None:
        """Take part in the sums of the other workers until they are done with their steps of this round."""
        while await self._add_up(workers, _DONE, torch.zeros(0)) is not None:
            pass

    async def _add_up(self, workers: CollectiveTransport, call: int, values: Tensor) -> Tensor | None:
        """The sum of all workers' values; None if all are done. Raises TrainingError if they are at other layers."""
        own = torch.zeros(1 + self._longest, dtype=torch.float64)
        own[0] = call
        own[1 : 1 + len(values)] = values
        table = torch.zeros(workers.size, len(own), dtype=torch.float64)
        if workers.size == 1:  # the others are lost
            table[0] = own
        else:
            await wait_for(workers, workers.all_gather(own, table))
        calls = set(table[:, 0].tolist()) - {_DONE}
        if len(calls) > 1:
            raise TrainingError("workers are at different SyncBatchNorm layers: run the same layers for every batch")
        return table.sum(0)[1 : 1 + len(values)] if calls else None

    def _forward(self, workers: CollectiveTransport, number: int, layer: nn.SyncBatchNorm, x: Tensor) -> Tensor:
        if not layer.training:
            return type(layer).forward(layer, x)

        def add_up(call: int, values: Tensor) -> Any:
            return self._engine.wait_for(partial(self._add_up, workers, call, values), is_device_idle=True)

        def add_up_gradients(gradient: Tensor) -> Any:
            # Each worker's gradient is later multiplied by the weight of its batch, and so must be this share of it.
            weight = self._engine.step_weight
            return add_up(-number, gradient * weight) / (weight or 1)

        return normalize(layer, x, bool(self._engine.step_samples), partial(add_up, number), add_up_gradients)


def normalize(layer: nn.SyncBatchNorm, x: Tensor, is_counted: bool, add_up: AddUp, add_up_gradients: AddUp) -> Tensor:
    """The layer's forward pass in training; the two functions sum a vector over the workers.

    The statistics are combined on the host, in float64. Each copy makes the host wait for a GPU, so they cross in one
    tensor each way, and so do their gradients.
    """
    wide = x.to(torch.promote_types(x.dtype, torch.float32))
    moments = torch.var_mean(wide, [0, *range(2, x.dim())], correction=0)
    variance, mean = torch.stack(moments).cpu().double()
    count = x.numel() // layer.num_features if is_counted else 0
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
