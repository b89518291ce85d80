"""The gradient of a batch as one flat vector, on the device of the model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.model.batch_step import StepResult
from nnlo.model.losses import Loss
from nnlo.model.metrics import Metric
from nnlo.model.precision import ScaledStep
from nnlo.model.step.gradient_step import GradientStep
from nnlo.tensors.flat import Layout

if TYPE_CHECKING:
    from nnlo.model.micro_batches.step import AccumulationPlan


class BatchGradient:
    """Computes the gradient of a batch's mean loss into the flat vector `gradient`, shape (layout.numel,).

    With `micro_batch`, `accumulation` says how the micro-batches add up. `GradientStep` describes the other arguments.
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

    @property
    def is_scaled(self) -> bool:
        """Whether the loss is scaled, as for float16."""
        return isinstance(self._step, ScaledStep)

    def abandon(self) -> None:
        """Forget a step that was given up, and free its graph."""
        self.step.abandon()
        self.gradients.abandon()

    def start(self, x: Any, y: Any, samples: int | None = None) -> StepResult:
        """Run the forward pass of a batch ahead; the next call goes on from its result."""
        return self.step.start(x, y, samples)

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        """Compute the gradient, and add to `sums`, float64 with an element for each of `sum_names`.

        Returns the value that was differentiated. Raises Overflow if the loss `is_scaled`.
        """
        self.gradients.begin()
        loss = self._step(x, y, sums, samples=samples)
        self.gradients.end()
        return loss

    def share_loss_scale(self, add_up: Callable[[Tensor], Tensor]) -> None:
        """If the loss is scaled, keep the same scale on all workers. `add_up` sums a vector over the workers."""
        if isinstance(self._step, ScaledStep):
            self._step.add_up = add_up

    def state_dict(self) -> dict[str, Any] | None:
        """The state of the loss scaling that float16 needs; None without it."""
        return self._step.state_dict() if isinstance(self._step, ScaledStep) else None

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        if isinstance(self._step, ScaledStep) and state is not None:
            self._step.load_state_dict(state)

    def close(self) -> None:
        """Detach the module's gradients from the flat vector."""
        self.gradients.close()
