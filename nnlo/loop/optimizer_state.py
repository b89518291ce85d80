"""Saves and loads a prepared optimizer, also a wrapper whose `state_dict` is incomplete or does not work.

The state of a wrapper lies under the key "nnlo.wrapper". It has the keys of `nnlo.optim.saved_state`, and:

- "groups": the parameter groups of each inner optimizer, by its path.
- "own": the wrapper's `state_dict`, if the wrapper can load it and "optimizer" does not hold it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from nnlo.checkpoint.shards import split_shards
from nnlo.optim.saved_state import (
    casting_loaded_state,
    list_attributes,
    load_optimizer,
    number_parameters,
    read_state_dict,
    save_optimizer,
)
from nnlo.optim.wrappers import is_plain, keep_containers, named_optimizers
from nnlo.storage.serialize import SerializedTree, Tree
from nnlo.torch_compat import is_initialized

_WRAPPER = "nnlo.wrapper"


def read_saved_groups(state: Tree) -> list[dict[str, Any]]:
    """Return the parameter groups in a result of `OptimizerState.read`; none if it is not of torch's form."""
    if not isinstance(state, dict):
        return []
    return list((state[_WRAPPER]["optimizer"] if _WRAPPER in state else state).get("param_groups", ()))


class OptimizerState:
    """Saves and loads the state of a prepared optimizer, which may be a wrapper around other optimizers.

    A number in a wrapper's attributes is saved only if it has changed since `prepare`. The others are settings, or
    belong to the rank.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        attributes = list_attributes(optimizer)
        self._given = {path: value for path, value in attributes.items() if isinstance(value, int | float)}

    def read(self) -> Tree:
        """Return the optimizer's state for a checkpoint. Its tensors are not copied."""
        optimizer = self._optimizer
        if is_plain(optimizer):
            return optimizer.state_dict()
        saved = save_optimizer(optimizer, self._list_parameters())
        saved["attributes"] = {
            path: value
            for path, value in saved["attributes"].items()
            if not (isinstance(value, int | float) and value == self._given.get(path))
        }
        saved["groups"] = {path: number_parameters(part) for path, part in named_optimizers(optimizer).items() if path}
        if read_state_dict(optimizer) is None and type(optimizer).load_state_dict is not Optimizer.load_state_dict:
            with suppress(AttributeError, TypeError):  # it needs `Optimizer.__init__`, or no checkpoint can hold it
                own = optimizer.state_dict()
                SerializedTree(split_shards(own, {}))
                saved["own"] = own
        return {_WRAPPER: saved}

    def load(self, state: Tree, keeps_dtypes: bool = True) -> None:
        """Load a result of `read`, or any plain `state_dict` of the optimizer.

        Without `keeps_dtypes`, a plain optimizer's state gets the dtype of its parameters, as in torch.
        """
        optimizer = self._optimizer
        if not (isinstance(state, dict) and _WRAPPER in state):
            with keep_containers(optimizer), casting_loaded_state():
                optimizer.load_state_dict(state)
            if keeps_dtypes and type(optimizer).load_state_dict is Optimizer.load_state_dict:
                _undo_casts(optimizer, state)
            return
        saved = state[_WRAPPER]
        if "own" in saved:
            needs_init = () if is_initialized(optimizer) else (AttributeError,)  # as torch's `load_state_dict` does
            with keep_containers(optimizer), suppress(*needs_init):
                optimizer.load_state_dict(saved["own"])
        load_optimizer(optimizer, saved | {"attributes": self._given | saved["attributes"]}, self._list_parameters())
        parts = named_optimizers(optimizer)
        for path, groups in saved["groups"].items():
            for group, settings in zip(parts[path].param_groups, groups, strict=True):
                group.update(settings, params=group["params"])

    def _list_parameters(self) -> list[Tensor]:
        groups = (group for part in named_optimizers(self._optimizer).values() for group in part.param_groups)
        return list(dict.fromkeys(parameter for group in groups for parameter in group["params"]))


def _undo_casts(optimizer: Optimizer, saved: Tree) -> None:
    """Put back the saved tensors that torch's `load_state_dict` has converted to the dtype of their parameter."""
    for group, saved_group in zip(optimizer.param_groups, read_saved_groups(saved), strict=False):
        for parameter, number in zip(group["params"], saved_group["params"], strict=False):
            entry = saved["state"].get(number)
            if not isinstance(entry, dict):
                continue
            for name, value in entry.items():
                loaded = optimizer.state[parameter].get(name)
                if name == "step" or not (isinstance(value, Tensor) and isinstance(loaded, Tensor)):
                    continue
                if loaded.dtype != value.dtype:
                    optimizer.state[parameter][name] = value.to(loaded.device, copy=True)
