"""Puts the state of an optimizer into memory that several processes share, so that any of them can take its steps."""

from __future__ import annotations

from torch import Tensor

from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.tensors.flat import align_up


def can_share_state(optimizer: FlatOptimizer) -> bool:
    """Whether the state can exist before the first step, as it must if several processes are to share it."""
    return optimizer.has_known_state and not any(group.get("dampening") for group in optimizer.optimizer.param_groups)


def state_bytes(optimizer: FlatOptimizer) -> int:
    """The memory that `share_state` needs, in bytes. The optimizer's state must exist, or its outline."""
    return sum(align_up(value.nbytes) for _, _, value in optimizer.state_tensors())


def share_state(optimizer: FlatOptimizer, memory: Tensor, keeps: bool) -> None:
    """Move the optimizer's state into shared memory.

    Args:
        optimizer: an optimizer whose state exists, or its outline.
        memory: uint8, of `state_bytes` bytes.
        keeps: whether to copy this optimizer's values there; otherwise it adopts those in `memory`.
    """
    start = 0
    for state, name, value in optimizer.state_tensors():
        view = memory[start : start + value.nbytes].view(value.dtype).view(value.shape)
        state[name] = view.copy_(value) if keeps else view
        start += align_up(value.nbytes)
