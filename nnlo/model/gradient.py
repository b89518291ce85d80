"""The gradient of a batch as one flat vector, computed in the memory of the model or on a GPU."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.flat_grad import FlatGradients
from nnlo.model.labels import Tensors
from nnlo.model.losses import Loss
from nnlo.model.metrics import Metric
from nnlo.model.precision import ScaledStep
from nnlo.model.replica import Replica
from nnlo.model.step import GradientStep, sum_names
from nnlo.tensors.flat import Flat, Layout, total
from nnlo.tensors.staging import CudaStream, Staging, Stream


class BatchGradient:
    """Writes the gradient of a batch's mean loss to `gradient`, shape (layout.numel,); see GradientStep."""

    def __init__(
        self, module: nn.Module, layout: Layout, gradient: Tensor, loss: Loss, metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None,
    ) -> None:  # fmt: skip
        self._gradients = FlatGradients(module, layout, gradient)
        step = GradientStep(module, loss, metrics, amp, self._gradients.backward)
        self._step = ScaledStep(step, gradient) if amp is torch.float16 else step

    def __call__(self, x: Tensors, y: Tensors, sums: Tensor) -> None:
        """Compute the gradient, and add to `sums`, float64 with an element for each of `sum_names`."""
        self._gradients.begin()
        self._step(x, y, sums)
        self._gradients.end()

    def state_dict(self) -> dict[str, Any] | None:
        """The state of the loss scaling that float16 needs; None without it."""
        return self._step.state_dict() if isinstance(self._step, ScaledStep) else None

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        if isinstance(self._step, ScaledStep) and state is not None:
            self._step.load_state_dict(state)

    def close(self) -> None:
        """Detach the module's gradients from the flat vector."""
        self._gradients.close()


class RemoteGradient(BatchGradient):
    """The same computed by a replica on a GPU: the weights and buffers of `flat` are copied there, the results back."""

    def __init__(
        self, replica: Replica, flat: Flat, gradient: Tensor, loss: Loss, metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None, stream: Stream | None = None,
    ) -> None:  # fmt: skip
        layout, device = flat.layout, replica.device
        stream = stream or CudaStream(device)
        weights, own = (torch.zeros(layout.numel, dtype=layout.dtype, device=device) for _ in range(2))
        super().__init__(replica.module, layout, own, loss, metrics, amp)
        self._replica, self._flat, self._gradient = replica, flat, gradient
        self._there = Flat(replica.module, layout, weights, flat.buffers.to(device, copy=True))
        self._counters = torch.zeros(total(layout.counters), dtype=torch.int64)
        self._sums = torch.zeros(len(sum_names(loss, metrics)), dtype=torch.float64, device=device)
        self._weights, self._own = Staging(weights, stream), Staging(own, stream)

    def __call__(self, x: Tensors, y: Tensors, sums: Tensor) -> None:
        self._put()
        super().__call__(self._replica.moved(x), self._replica.moved(y), self._sums.zero_())
        self._own.get(self._gradient)
        sums.add_(self._sums.to(sums.device))
        self._get_buffers()

    def _put(self) -> None:
        """Copy the current weights and buffers to the replica."""
        self._weights.put(self._flat.vector)
        self._there.buffers.copy_(self._flat.buffers)
        self._flat.gather(self._counters)
        self._there.write_counters(self._counters.to(self._replica.device))

    def _get_buffers(self) -> None:
        """Copy the buffers back, which the forward pass may have changed."""
        counters = self._counters.to(self._replica.device, copy=True)
        self._there.gather(counters)
        self._flat.buffers.copy_(self._there.buffers)
        self._flat.write_counters(counters.to(self._counters.device))
