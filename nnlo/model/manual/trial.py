"""Runs a manual step without training, for the checks before training and for validation."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.model.inspect.state import preserve_state
from nnlo.model.inspect.trial_modes import differentiable_rnns
from nnlo.model.manual.averaging import averaging_by
from nnlo.optim.optimizer_set import as_list, describe_unfrozen


def takes_optimizers(function: object) -> bool:
    """Whether a step has a third parameter that is required, or is named `optimizers`."""
    try:
        third = list(inspect.signature(function).parameters.values())[2]  # type: ignore[arg-type]
    except (IndexError, TypeError, ValueError):
        return False
    is_positional = third.kind in (third.POSITIONAL_ONLY, third.POSITIONAL_OR_KEYWORD)
    return is_positional and (third.default is third.empty or third.name == "optimizers")


def with_loss(returned: Any) -> dict[str, Any]:
    """What a manual step returns, with a "loss": by default the sum of the entries whose names end in it, else NaN."""
    returned = {} if returned is None else returned
    entries = returned if isinstance(returned, Mapping) else {"loss": returned}
    losses = [value for name, value in entries.items() if str(name).endswith("loss")]
    loss = entries.get("loss", sum(losses) if losses else math.nan)
    if isinstance(loss, int | float):
        loss = torch.tensor(loss, dtype=torch.float64, device="cpu")
    return {**entries, "loss": loss.detach() if isinstance(loss, Tensor) else loss}


@dataclass(frozen=True)
class TrialStep:
    """A manual step as a function of (model, batch), with optimizers whose `step` does nothing.

    It leaves no gradients. Where these are disabled, as in validation, it leaves no other trace either.

    `create_optimizers` makes the third argument of `function` for a model.
    """

    function: Callable[[Any, Any, Any], Any]
    create_optimizers: Callable[[nn.Module], Any]

    def __call__(self, module: nn.Module, batch: Any) -> dict[str, Any]:
        before = [(parameter, parameter.requires_grad, parameter.grad) for parameter in module.parameters()]
        frozen = {parameter: name for name, parameter in module.named_parameters() if not parameter.requires_grad}
        preservation = nullcontext() if torch.is_grad_enabled() else preserve_state(module, is_model_only=True)
        recurrence = nullcontext() if module.training else differentiable_rnns(module)  # the step calls backward()
        with preservation, recurrence, torch.enable_grad():
            try:
                module.zero_grad()
                optimizers = self.create_optimizers(module)
                for optimizer in as_list(optimizers):
                    vars(optimizer)["step"] = partial(_skip_step, optimizer, frozen if module.training else {})
                with averaging_by(partial(_drop_overflows, as_list(optimizers)), optimizers):
                    return with_loss(self.function(module, batch, optimizers))
            finally:
                for parameter, requires_grad, gradient in before:
                    parameter.requires_grad = requires_grad
                    parameter.grad = gradient


def _drop_overflows(optimizers: list[torch.optim.Optimizer], index: int) -> None:
    """Stands in for `nnlo.average_gradients`, after which a `GradScaler` must see the same on all ranks.

    The ranks try the step on different samples, or not at all. An overflow would lower the scale of one rank alone.
    """
    for group in optimizers[index].param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None and not parameter.grad.is_sparse:
                parameter.grad = parameter.grad.nan_to_num(0.0, 0.0, 0.0)


def _skip_step(
    optimizer: torch.optim.Optimizer, frozen: Mapping[nn.Parameter, str], closure: Callable[[], Any] | None = None
) -> Any:
    """Stands in for `optimizer.step`. Raises OptionsError if that would train one of `frozen`."""
    loss = closure() if closure else None
    if fault := describe_unfrozen(optimizer, frozen):
        raise OptionsError(fault)
    return loss
