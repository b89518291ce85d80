"""Mixed precision: workers compute in a 16-bit type where torch deems it safe; weights and gradients stay float32.

Micikevicius et al. 2018, "Mixed precision training", arXiv 1710.03740. bf16 has the range of float32; fp16 does not,
so the loss is scaled up before the backward pass and the gradient scaled down after it (section 3.2).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.model.step.gradient_step import GradientStep
from nnlo.model.step.modes import eval_mode, training_mode
from nnlo.registry import Registry
from nnlo.runtime.out_of_memory import OutOfDeviceMemory
from nnlo.tensors.named import parameter_dtype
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


def refuse_idle_amp(module: nn.Module, amp: torch.dtype | None) -> None:
    """Raise OptionsError if `amp` is given for a model of float64, on which autocast has no effect."""
    if amp is not None and parameter_dtype(module) is torch.float64:
        raise OptionsError("--amp has no effect on a model of float64: drop it")


class Overflow(Exception):
    """The gradient of a batch has overflown. The loss scale is lower now, and the batch has to be computed again."""


class ScaledStep:
    """A GradientStep with loss scaling, so that small gradients do not underflow in fp16.

    A batch whose gradient overflows raises `Overflow`, and adds nothing to the sums. So no sample is lost. If the
    loss itself is not finite, no scale would help: the gradient is left as it is, for the caller to check.
    `gradient`, shape (n,), is the memory that holds the gradients of all parameters. `scale` is the initial scale.

    Attributes:
        add_up: Sums a vector over the workers, if their backward passes exchange gradients. They then need the same
            scale, and repeat a batch together.
    """

    def __init__(self, step: GradientStep, gradient: Tensor, scale: float | None = None) -> None:
        self._step = step
        self._gradient = gradient
        self.scale = scale or INITIAL_SCALE
        self.good = 0
        self.add_up: Callable[[Tensor], Tensor] | None = None

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        before = sums.clone()
        loss, is_final = self._attempt(x, y, sums, samples)
        if not is_final:
            sums.copy_(before)
            self._gradient.zero_()
            raise Overflow
        return loss

    def state_dict(self) -> dict[str, float]:
        return {"scale": self.scale, "good": self.good}

    def load_state_dict(self, state: dict[str, float]) -> None:
        self.scale = state["scale"]
        self.good = int(state["good"])

    def _attempt(self, x: Any, y: Any, sums: Tensor, samples: int | None) -> tuple[Tensor, bool]:
        """Compute the gradient, and adjust the scale; returns the loss, and whether to use this gradient."""
        loss = self._step(x, y, sums, self.scale, samples)
        self._gradient.div_(self.scale)
        overflows = not flag_finite(self._gradient)
        is_hopeless = overflows and not bool(torch.isfinite(loss))
        if self.add_up is None:
            return loss, self._update_scale(overflows, is_hopeless)
        power = math.floor(math.log2(self.scale))
        own = torch.tensor([1, overflows, is_hopeless, self.good, power, power**2], dtype=torch.float64, device="cpu")
        workers, overflown, hopeless, good, powers, squares = self.add_up(own).tolist()
        self.good = math.ceil(good / workers)
        if workers * squares != powers**2:  # a worker without samples has missed a change of the scale
            self.scale *= 2.0 ** (powers // workers - power)
            return loss, False
        return loss, self._update_scale(overflown > 0, hopeless > 0)

    def _update_scale(self, overflows: bool, is_hopeless: bool) -> bool:
        """Adjust the scale for the next attempt or batch; returns whether to use this gradient."""
        if not overflows:
            self.good += 1
            if self.good % GROWTH_INTERVAL == 0:
                self.scale *= 2.0
            return True
        self.good = 0
        if self.scale <= 1.0 or is_hopeless:
            return True
        self.scale /= 2.0
        return False


def check_amp(step: GradientStep, x: Any, y: Any) -> None:
    """Compute one gradient in mixed precision before training begins. Raises OptionsError if that fails."""
    if any(parameter.dtype != torch.float32 for parameter in step.module.parameters()):
        raise OptionsError("--amp needs a model of float32: drop --amp, or build the model in torch.float32")
    try:
        _try_backward(step, x, y)
    except torch.OutOfMemoryError as error:
        raise OutOfDeviceMemory.in_step(error) from error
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
