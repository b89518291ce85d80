"""The gradient of a batch as one flat vector, computed in the memory of the model or on a GPU."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.flat_grad import FlatGradients
from nnlo.model.losses import Loss
from nnlo.model.metrics import Metric
from nnlo.model.precision import ScaledStep
from nnlo.model.replica import Replica
from nnlo.model.step import GradientStep, sum_names
from nnlo.tensors.flat import FlatModel, Layout, count_elements
from nnlo.tensors.staging import CopyStream, CudaStream, StagingBuffer


class BatchGradient:
    """Computes the gradient of a batch's mean loss into a flat vector.

    Args:
        module: the model.
        layout: its layout.
        gradient: where each call writes the gradient, shape (layout.numel,).
        loss: the loss.
        metrics: the metrics that are summed along with it.
        amp: the 16-bit type for mixed precision, or None.
    """

    def __init__(
        self,
        module: nn.Module,
        layout: Layout,
        gradient: Tensor,
        loss: Loss,
        metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None,
    ) -> None:
        self._gradients = FlatGradients(module, layout, gradient)
        step = GradientStep(module, loss, metrics, amp, self._gradients.backward)
        self._step = ScaledStep(step, gradient) if amp is torch.float16 else step

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        """Compute the gradient, and add to `sums`, float64 with an element for each of `sum_names`.

        Returns the value that was differentiated.
        """
        self._gradients.begin()
        loss = self._step(x, y, sums, samples=samples)
        self._gradients.end()
        return loss

    def state_dict(self) -> dict[str, Any] | None:
        """The state of the loss scaling that float16 needs; None without it."""
        return self._step.state_dict() if isinstance(self._step, ScaledStep) else None

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        if isinstance(self._step, ScaledStep) and state is not None:
            self._step.load_state_dict(state)

    def close(self) -> None:
        """Detach the module's gradients from the flat vector."""
        self._gradients.close()


class DeviceGradient(BatchGradient):
    """A BatchGradient on a GPU: the weights and buffers of `flat` are copied to `replica`, and the results back."""

    def __init__(
        self,
        replica: Replica,
        flat: FlatModel,
        gradient: Tensor,
        loss: Loss,
        metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None,
        stream: CopyStream | None = None,
    ) -> None:
        layout = flat.layout
        device = replica.device
        stream = stream or CudaStream(device)
        weights = torch.zeros(layout.numel, dtype=layout.dtype, device=device)
        device_gradient = torch.zeros_like(weights)
        super().__init__(replica.module, layout, device_gradient, loss, metrics, amp)
        self._replica = replica
        self._flat = flat
        self._gradient = gradient
        self._device_flat = FlatModel(replica.module, layout, weights, flat.buffers.to(device, copy=True))
        self._counters = torch.zeros(count_elements(layout.counters), dtype=torch.int64)
        self._sums = torch.zeros(len(sum_names(loss, metrics)), dtype=torch.float64, device=device)
        self._weights_staging = StagingBuffer(weights, stream)
        self._gradient_staging = StagingBuffer(device_gradient, stream)

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        self._upload_state()
        self._device_flat.cast_parameters()
        loss = super().__call__(self._replica.moved(x), self._replica.moved(y), self._sums.zero_(), samples)
        self._gradient_staging.download(self._gradient)
        sums.add_(self._sums.to(sums.device))
        self._download_buffers()
        return loss

    def _upload_state(self) -> None:
        """Copy the current weights and buffers to the replica."""
        self._weights_staging.upload(self._flat.vector)
        self._device_flat.buffers.copy_(self._flat.buffers)
        self._flat.gather(self._counters)
        self._device_flat.write_counters(self._counters.to(self._replica.device))

    def _download_buffers(self) -> None:
        """Copy the buffers back, which the forward pass may have changed."""
        counters = self._counters.to(self._replica.device, copy=True)
        self._device_flat.gather(counters)
        self._flat.buffers.copy_(self._device_flat.buffers)
        self._flat.write_counters(counters.to(self._counters.device))
