"""Calls the hooks by which a Lightning module changes each batch before its step, as Lightning's `Trainer` does.

They run as the first part of the step, so the set-up's trials see what they do to the parts of a split batch.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from nnlo.runtime.rng import RngState
from nnlo.tensors.placement import HOST, device_of
from nnlo.tensors.structure import clone_batch, to_device

_BEFORE = "on_before_batch_transfer"
_TRANSFER = "transfer_batch_to_device"
_AFTER = "on_after_batch_transfer"
BATCH_HOOKS = (_BEFORE, _TRANSFER, _AFTER)

#: For each step function, the hooks that it calls by itself. The keys are weak, so that no function is kept alive.
_hooks_of_steps = WeakIdKeyDictionary()


def find_lightning_base(module: object) -> type | None:
    """Return the class `LightningModule` if `module` is an instance of it, else None, without importing Lightning."""
    packages = filter(None, map(sys.modules.get, ("lightning.pytorch", "pytorch_lightning")))
    return next((each.LightningModule for each in packages if isinstance(module, each.LightningModule)), None)


def has_batch_hooks(module: nn.Module) -> bool:
    """Whether this is a Lightning module, or a compiled one, that overrides one of `BATCH_HOOKS`."""
    if "lightning.pytorch" not in sys.modules and "pytorch_lightning" not in sys.modules:
        return False
    return bool(_list_overridden(module))


def _list_overridden(module: nn.Module) -> set[str]:
    owner = getattr(getattr(module, "log", None), "__self__", None)  # torch.compile's wrapper passes attributes on
    base = find_lightning_base(owner)
    if base is None:
        return set()
    return {name for name in BATCH_HOOKS if getattr(getattr(owner, name), "__func__", None) is not getattr(base, name)}


def apply_batch_hooks(module: Any, batch: Any, step: Callable[[Any, Any], Any] | None) -> Any:
    """Return the batch as the module's hooks make it for `step`. Hooks that the step calls by itself are left to it."""
    hooks = _list_overridden(module) - (_find_hooks_of_step(step, module, batch) if step else set())
    device = device_of(module)
    batch = clone_batch(batch)  # a hook may write to the batch, which a closure or a second pass needs again
    with torch.autocast(device.type, enabled=False):
        if hooks & {_BEFORE, _TRANSFER}:
            batch = to_device(batch, HOST)
        if _BEFORE in hooks:
            batch = module.on_before_batch_transfer(batch, 0)
        batch = module.transfer_batch_to_device(batch, device, 0) if _TRANSFER in hooks else to_device(batch, device)
        return module.on_after_batch_transfer(batch, 0) if _AFTER in hooks else batch


def _find_hooks_of_step(step: Callable[[Any, Any], Any], module: nn.Module, batch: Any) -> set[str]:
    """Return the hooks that a step calls before it runs the model. Calling those too would scale a batch twice."""
    step = inspect.unwrap(step)  # as from torch.compile
    can_be_key = bool(type(step).__weakrefoffset__)
    if can_be_key and step in _hooks_of_steps:
        return set(_hooks_of_steps[step])
    called: set[str] = set()
    with RngState(), suppress(Exception):  # the real call reports the errors of the step
        step(_ModelStandIn(module, called), clone_batch(batch))
    if can_be_key:
        _hooks_of_steps[step] = called
    return called


class _ReachedModel(Exception):
    """Ends a step that has got a `_ModelStandIn`."""


class _ModelStandIn:
    """Takes the place of the model in a step, to note the hooks that the step calls.

    It ends the step at its first call of the model, a layer or a method with arguments, so the model does not run.
    """

    def __init__(self, target: Any, called: set[str]) -> None:
        self._target = target
        self._called = called

    def __getattr__(self, name: str) -> Any:
        def note_hook(batch: Any, *arguments: Any, **keywords: Any) -> Any:
            self._called.add(name)
            return batch

        if name in BATCH_HOOKS:
            return note_hook
        value = getattr(self._target, name)
        return _ModelStandIn(value, self._called) if callable(value) else value

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        if arguments or keywords:
            raise _ReachedModel
        return self._target()
