"""The gradient of a batch as one flat vector, on the device of the model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.model.batch_step import StepResult
from nnlo.model.losses import Loss
from nnlo.model.metrics import Metric
from nnlo.model.precision import ScaledStep
from nnlo.model.replica import Replica, place_objective
from nnlo.model.step import GradientStep
from nnlo.tensors.flat import FlatModel, Layout, count_elements
from nnlo.tensors.placement import sum_dtype

if TYPE_CHECKING:
    from nnlo.model.micro_batches.step import AccumulationPlan


class BatchGradient:
    """Computes the gradient of a batch's mean loss into a flat vector.

    Args:
        module: the model.
        layout: its layout.
        gradient: where each call writes the gradient, shape (layout.numel,).
        loss: the loss.
        metrics: the metrics that are summed along with it.
        amp: the 16-bit type for mixed precision, or None.
        accumulation: with `micro_batch`, how the gradient is accumulated.

    Attributes:
        step: the forward and backward pass.
        gradients: collects its gradients.
    """

    def __init__(
        self,
        module: nn.Module,
        layout: Layout,
        gradient: Tensor,
        loss: Loss,
        metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None,
        accumulation: AccumulationPlan | None = None,
    ) -> None:
        self.gradients = FlatGradients(module, layout, gradient)
        arguments = (module, loss, metrics, amp, self.gradients.backward)
        if accumulation is None:
            self.step = GradientStep(*arguments)
        else:
            from nnlo.model.micro_batches.step import MicroBatchStep  # only a run with `micro_batch` loads this

            self.step = MicroBatchStep(self.gradients, accumulation, *arguments)
        step = self.step
        scale = step.loss.step.loss_scale
        self._step = ScaledStep(step, gradient, scale) if amp is torch.float16 or scale else step

    def start(self, x: Any, y: Any, samples: int | None = None) -> StepResult:
        """Run the forward pass of a batch ahead; the next call goes on from its result."""
        return self.step.start(x, y, samples)

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        """Compute the gradient, and add to `sums`, float64 with an element for each of `sum_names`.

        Returns the value that was differentiated.
        """
        self.gradients.begin()
        loss = self._step(x, y, sums, samples=samples)
        self.gradients.end()
        return loss

    @property
    def missing(self) -> list[int]:
        """The offsets of the parameters that the last call has left without a gradient."""
        return self.gradients.missing

    def state_dict(self) -> dict[str, Any] | None:
        """The state of the loss scaling that float16 needs; None without it."""
        return self._step.state_dict() if isinstance(self._step, ScaledStep) else None

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        if isinstance(self._step, ScaledStep) and state is not None:
            self._step.load_state_dict(state)

    def close(self) -> None:
        """Detach the module's gradients from the flat vector."""
        self.gradients.close()


class DeviceGradient(BatchGradient):
    """A BatchGradient for a program that keeps `flat` on the host, and computes with `replica`.

    Each call copies the weights and buffers there, and the results back; workers keep theirs on the device instead.
    `stream` is not used.
    """

    def __init__(
        self,
        replica: Replica,
        flat: FlatModel,
        gradient: Tensor,
        loss: Loss,
        metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None,
        stream: object = None,
    ) -> None:
        device = replica.device
        weights, buffers = (tensor.to(device, copy=True) for tensor in (flat.vector, flat.buffers))
        self._replica = replica
        self._flat = flat
        self._device_flat = FlatModel(replica.module, flat.layout, weights, buffers)
        self._gradient = gradient
        loss, metrics = place_objective(loss, metrics, device)
        super().__init__(replica.module, flat.layout, torch.zeros_like(weights), loss, metrics, amp)

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        device = self._replica.device
        counters = torch.zeros(count_elements(self._flat.layout.counters), dtype=torch.int64, device="cpu")
        self._flat.gather(counters)
        self._device_flat.load(self._flat.vector, self._flat.buffers, counters.to(device))
        device_sums = torch.zeros(len(sums), dtype=sum_dtype(device), device=device)
        x, y = self._replica.moved((x, y))
        loss = super().__call__(x, y, device_sums, samples)
        self._gradient.copy_(self.gradients.vector)
        sums.add_(device_sums.to(sums.device))
        self._device_flat.gather(counters)
        self._flat.load(self._flat.vector, self._device_flat.buffers, counters)
        return loss
