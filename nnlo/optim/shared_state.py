"""Puts the state of an optimizer into memory that several processes share, so that any of them can take its steps."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import Tensor

from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.tensors.flat import aligned


def can_share(optimizer: FlatOptimizer) -> bool:
    """Whether the state can exist before the first step, as it must if several processes are to share it."""
    return not any(group.get("dampening") for group in optimizer.optimizer.param_groups)


def tensors(optimizer: FlatOptimizer) -> Iterator[tuple[dict[str, Any], str, Tensor]]:
    """The tensors of the state, and where torch looks for them, in an order that is the same in all processes."""
    for state in optimizer.optimizer.state.values():
        for name in sorted(state):
            if isinstance(state[name], Tensor):
                yield state, name, state[name]


def state_bytes(optimizer: FlatOptimizer) -> int:
    """The memory that `share` needs, in bytes. The optimizer must have begun."""
    return sum(aligned(value.nbytes) for _, _, value in tensors(optimizer))


def share(optimizer: FlatOptimizer, memory: Tensor, keeps: bool) -> None:
    """Move the state into `memory`, uint8. keeps: with its values, which other processes then find there."""
    start = 0
    for state, name, value in list(tensors(optimizer)):
        place = memory[start : start + value.nbytes].view(value.dtype).view(value.shape)
        state[name] = place.copy_(value) if keeps else place
        start += aligned(value.nbytes)
