"""Direct calls of torch's fused steps: the same arithmetic on the same state, without torch's overhead around them.

On 1e4 elements, that overhead is 73 of the 86 us of a step of Adam. A kernel needs the state that an ordinary torch
step has created. These functions of torch are private, so a kernel is used only after it has given the same bits as
torch's own step on a small example (flat_optimizer.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeAlias

import torch
from torch import Tensor

#: `x` <- Opt(x, gradient), given torch's state of the parameter and torch's settings of its group.
Kernel: TypeAlias = "Callable[[Tensor, Tensor, dict[str, Any], dict[str, Any]], None]"


def sgd(x: Tensor, gradient: Tensor, state: dict[str, Any], group: dict[str, Any]) -> None:
    torch._fused_sgd_(
        [x], [gradient], [state["momentum_buffer"]] if group["momentum"] else [],
        weight_decay=group["weight_decay"], momentum=group["momentum"], lr=group["lr"], dampening=group["dampening"],
        nesterov=group["nesterov"], maximize=False, is_first_step=False,
    )  # fmt: skip


def adam(x: Tensor, gradient: Tensor, state: dict[str, Any], group: dict[str, Any], decoupled: bool = False) -> None:
    state["step"] += 1
    # Before torch 2.7, only the class tells whether the weight decay is decoupled.
    step = torch._fused_adamw_ if group.get("decoupled_weight_decay", decoupled) else torch._fused_adam_
    step(
        [x], [gradient], [state["exp_avg"]], [state["exp_avg_sq"]],
        [state["max_exp_avg_sq"]] if group["amsgrad"] else [], [state["step"]],
        amsgrad=group["amsgrad"], lr=group["lr"], beta1=group["betas"][0], beta2=group["betas"][1],
        weight_decay=group["weight_decay"], eps=group["eps"], maximize=False,
    )  # fmt: skip


KERNELS: Mapping[type[torch.optim.Optimizer], Kernel] = {
    torch.optim.SGD: sgd, torch.optim.Adam: adam, torch.optim.AdamW: partial(adam, decoupled=True),
}  # fmt: skip
