"""Saves and restores the state of an algorithm for checkpoints."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from torch import Tensor

from nnlo.algos import Algorithm
from nnlo.algos.base import State


def algorithm_state_dict(algorithm: Algorithm, state: State, update: Tensor | None = None) -> State:
    """The state as plain values and tensors, without `fixed` entries and those that lie in the update's memory."""
    return {
        name: value.state_dict() if hasattr(value, "state_dict") else value
        for name, value in state.items()
        if name not in algorithm.fixed and not same_memory(value, update)
    }


def load_algorithm_state(state: State, saved: State) -> None:
    """Restore a saved state; tensors are overwritten in place, since others may use their memory."""
    for name, value in saved.items():
        if hasattr(state.get(name), "load_state_dict"):
            state[name].load_state_dict(value)
        elif isinstance(value, Tensor) and isinstance(state.get(name), Tensor):
            state[name].copy_(value)
        else:
            state[name] = value


def split_replicated(saved: State, alike: Collection[str]) -> tuple[State, State]:
    """Split a saved state into a worker's own entries and those that are `alike` on all workers."""
    own = {name: value for name, value in saved.items() if name not in alike}
    return own, {name: value for name, value in saved.items() if name in alike}


def same_memory(value: Any, update: Tensor | None) -> bool:
    return isinstance(value, Tensor) and update is not None and value.data_ptr() == update.data_ptr()
