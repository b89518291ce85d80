"""Mixed precision: workers compute in a 16-bit type where torch deems it safe; weights and gradients stay float32.

Micikevicius et al. 2018, "Mixed precision training", arXiv 1710.03740. bf16 has the range of float32; fp16 does not,
so the loss is scaled up before the backward pass and the gradient scaled down after it (section 3.2).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.model.step import GradientStep, eval_mode, training_mode
from nnlo.registry import Registry
from nnlo.tensors.ops import flag_finite

AMP: Registry[torch.dtype] = Registry("mixed precision (--amp)")
AMP.register("bf16", torch.bfloat16, aliases=("bfloat16",))
AMP.register("fp16", torch.float16, aliases=("float16",))

INITIAL_SCALE = 2.0**16
#: Batches in a row without an overflow after which the scale is doubled.
GROWTH_INTERVAL = 2000


def get_amp(name: str | None) -> torch.dtype | None:
    """The 16-bit type of that name; None stays None. Raises OptionsError."""
    return None if name is None else AMP[name]


class ScaledStep:
    """A GradientStep with loss scaling, so that small gradients do not underflow in fp16.

    A batch whose gradient overflows is computed again with half the scale, so that no sample is lost. If the
    loss itself is not finite, no scale would help: the gradient is left as it is, for the caller to check.
    `gradient`, shape (n,), is the memory that holds the gradients of all parameters. `scale` is the initial scale.
    """

    def __init__(self, step: GradientStep, gradient: Tensor, scale: float | None = None) -> None:
        self._step = step
        self._gradient = gradient
        self.scale = scale or INITIAL_SCALE
        self.good = 0

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        before = sums.clone()
        while True:
            loss = self._step(x, y, sums, self.scale, samples)
            self._gradient.div_(self.scale)
            if self._update_scale(loss):
                return loss
            sums.copy_(before)
            self._gradient.zero_()

    def state_dict(self) -> dict[str, float]:
        return {"scale": self.scale, "good": self.good}

    def load_state_dict(self, state: dict[str, float]) -> None:
        self.scale = state["scale"]
        self.good = int(state["good"])

    def _update_scale(self, loss: Tensor) -> bool:
        """Adjust the scale for the next attempt or batch; returns whether to use this gradient."""
        if flag_finite(self._gradient):
            self.good += 1
            if self.good % GROWTH_INTERVAL == 0:
                self.scale *= 2.0
            return True
        self.good = 0
        if self.scale <= 1.0 or not bool(torch.isfinite(loss)):
            return True
        self.scale /= 2.0
        return False


def check_amp(step: GradientStep, x: Any, y: Any) -> None:
    """Compute one gradient in mixed precision before training begins. Raises OptionsError if that fails."""
    if any(parameter.dtype != torch.float32 for parameter in step.module.parameters()):
        raise OptionsError("--amp needs a model of float32: drop --amp, or build the model in torch.float32")
    try:
        _try_backward(step, x, y)
    except RuntimeError as error:
        reason = str(error).partition("\n")[0]
        raise OptionsError(
            f"--amp: torch cannot compute this model in this precision ({reason}): choose another type, or none"
        ) from error
    finally:
        step.module.zero_grad(set_to_none=True)


def _try_backward(step: GradientStep, x: Any, y: Any) -> None:
    try:
        # BatchNorm raises ValueError for a single sample, which says nothing about the precision.
        with suppress(ValueError), training_mode(step.module):
            step.backward(x, y)
    except RuntimeError:
        if step.loss.step.training:
            raise
        with eval_mode(step.module):  # in training mode, the model may need more samples
            step.backward(x, y)
