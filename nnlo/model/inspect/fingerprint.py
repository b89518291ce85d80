"""Records the state of a model, to find out whether callbacks or forward passes change it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import Tensor, nn

from nnlo.model.inspect.saved_tensors import LARGE, has_escaped, read_version
from nnlo.model.inspect.walker import CONTAINERS, count_items, list_members, walk
from nnlo.tensors.hooks import list_users_hooks
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.named import compute_checksum, named_tensors
from nnlo.tensors.structure import is_dense


def _identify(value: object) -> tuple[int, object]:
    """A key that is equal only for the same object, whatever its `==` does. It keeps the object, and so its id."""
    return id(value), value


class ModelFingerprint:
    """Records a module's submodules, tensors, hooks and modes, to find later changes. It ignores `requires_grad`."""

    def __init__(self, module: nn.Module) -> None:
        self._parts: dict[str, Any] = {}
        self._modes: dict[str, bool] = {}
        for path, part in module.named_modules():
            prefix = f"{path}." if path else ""
            self._modes[f"{prefix}training"] = part.training
            self._parts[path] = _identify(part)
            self._parts[f"{prefix}hooks"] = list_users_hooks(part)
        for name, tensor in named_tensors(module).items():
            if not is_of_loss(name):  # `AttributeWatcher` follows those
                self._parts[name] = compute_checksum(tensor)

    def find_change(self, before: ModelFingerprint, names: Sequence[str] | None = None) -> str | None:
        """The name of something that has changed since `before`, among `names` if they are given; None if nothing has.

        `eval()` and `train()` of the whole model do not count: callbacks use them to compute predictions.
        """
        for name in names or self._parts | before._parts:
            if self._parts.get(name) != before._parts.get(name):
                return name
        mode = self._modes["training"]
        return next((name for name, own in self._modes.items() if own not in (mode, before._modes[name])), None)


def describe_state(module: nn.Module) -> list[object]:
    """A cheap value that changes if the module counts its batches, collects their results or writes to its buffers."""
    state: list[object] = []
    for member in walk(dict(module.named_modules()), lambda _, value: list_members(value)):
        value = member.value
        if isinstance(value, (int, float)):
            state.append(value)
        elif isinstance(value, CONTAINERS):
            state.append(count_items(value))
        elif isinstance(value, Tensor) and not isinstance(value, nn.Parameter):
            state.append((_identify(value), read_version(value)))
            # A write through `.data` leaves the version as it is.
            if is_dense(value) and value.numel() < LARGE and not has_escaped(value):
                state.append(compute_checksum(value))
        elif type(value) is np.ndarray and value.size < LARGE:
            state.append(hash(value.tobytes()))
    return state
