"""The state of a learning rate scheduler that may hold other schedulers, as a warm-up often does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from nnlo.storage.serialize import Tree, load_object_state
from nnlo.tensors.structure import map_leaves

#: These keys are part of the format of checkpoints.
_NESTED = "nested schedulers"
_REFERENCE = "scheduler's object"


class SchedulerState:
    """Saves and loads a scheduler and the schedulers within it, which all stay the objects that they are.

    torch's `state_dict` has a nested scheduler as an object, whose copy would drive a copy of the optimizer. Here
    schedulers and optimizers are numbers, so create this for a scheduler as it is before the training.
    """

    def __init__(self, scheduler: Any) -> None:
        self._schedulers = [scheduler]
        self._objects = [scheduler]
        for each in self._schedulers:  # which grows
            if hasattr(each, "state_dict"):
                map_leaves(each.state_dict(), _is_leaf, self._register)

    def _register(self, value: Any) -> None:
        if any(value is known for known in self._objects):
            return
        if isinstance(value, Optimizer):
            self._objects.append(value)
        elif _is_scheduler(value) and hasattr(value, "load_state_dict"):
            self._objects.append(value)
            self._schedulers.append(value)

    def state_dict(self) -> Tree:
        """The scheduler's `state_dict`, with those of any nested schedulers."""
        references = {id(value): {_REFERENCE: number} for number, value in enumerate(self._objects)}
        states = [scheduler.state_dict() for scheduler in self._schedulers]
        own, *nested = map_leaves(states, _is_leaf, lambda value: references.get(id(value), value))
        return {**own, _NESTED: nested} if nested else own

    def load_state_dict(self, state: Tree) -> None:
        """Load a copy of the state into each scheduler."""
        own = map_leaves(state, _is_leaf, self._resolve)
        nested = own.pop(_NESTED, []) if len(self._schedulers) > 1 else []
        for scheduler, saved in zip(self._schedulers, [own, *nested], strict=False):
            load_object_state(scheduler, saved, shared=[*self._objects, scheduler.optimizer])

    def _resolve(self, value: Any) -> Any:
        if isinstance(value, dict):
            return self._objects[value[_REFERENCE]]
        if _is_scheduler(value):  # it has no number, as it was created during the training or has no state dict
            value.optimizer = self._schedulers[0].optimizer
        return value


def filter_entries(state: Tree, keeps: Callable[[Any], bool]) -> Tree:
    """A `SchedulerState.state_dict()` with only those attributes of each scheduler whose values `keeps` accepts."""
    kept = {key: value for key, value in state.items() if keeps(value)}
    if _NESTED in state:
        kept[_NESTED] = [filter_entries(nested, keeps) for nested in state[_NESTED]]
    return kept


def _is_leaf(value: object) -> bool:
    return _REFERENCE in value if isinstance(value, dict) else not isinstance(value, list | tuple)


def _is_scheduler(value: object) -> bool:
    return isinstance(getattr(value, "optimizer", None), Optimizer) and hasattr(value, "step")
