"""Lets a model load weights whose training has created or resized buffers.

A file of weights names such *new* buffers in its provenance. Only these may differ from the model as it is built, so
the weights of another model are still refused.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from nnlo.tensors.module_state import load_state_dict, write_tensors
from nnlo.tensors.named import find_owner, list_persistent_buffers, uncompiled
from nnlo.tensors.placement import device_of

#: The entry of a provenance that names the new buffers.
NEW_BUFFERS_KEY = "new_buffers"
#: For each model, the shapes of its buffers when nnlo first saw it; None for a lazy buffer.
_BUILT_SHAPES: WeakKeyDictionary[nn.Module, dict[str, torch.Size | None]] = WeakKeyDictionary()


def note_built_buffers(model: nn.Module) -> None:
    """Note the buffers of a model before it trains or loads weights. Later calls change nothing."""
    _BUILT_SHAPES.setdefault(uncompiled(model), _list_shapes(model))


def note_copy(model: nn.Module, copy: nn.Module) -> None:
    """Let a copy of the model have the same new buffers."""
    note_built_buffers(model)
    _BUILT_SHAPES[uncompiled(copy)] = _BUILT_SHAPES[uncompiled(model)]


def list_new_buffers(model: nn.Module) -> list[str]:
    """The names of the buffers that have been created or resized since `note_built_buffers`."""
    built = _BUILT_SHAPES.get(uncompiled(model))
    if built is None:
        return []
    shapes = _list_shapes(model)
    return [name for name in shapes if name not in built or built[name] not in (None, shapes[name])]


def _list_shapes(model: nn.Module) -> dict[str, torch.Size | None]:
    buffers = list_persistent_buffers(model)
    return {name: None if is_lazy(one) else one.shape for name, one in buffers.items() if one is not None}


def load_with_new_buffers(model: nn.Module, state: Mapping[str, Any], names: Collection[str]) -> None:
    """As `load_state_dict`, where the buffers of these names may be new to the model or have another shape."""
    try:
        load_state_dict(model, state)  # first, since the model's own load hooks may see to these buffers
    except RuntimeError:
        if not names:
            raise
        _adopt_buffers(model, state, names)
        load_state_dict(model, state)
    else:  # a model that loads with `strict=False` has passed over the buffers that it lacks
        if lacking := set(names) - _list_shapes(model).keys():
            _adopt_buffers(model, state, lacking)


def _adopt_buffers(model: nn.Module, state: Mapping[str, Any], names: Collection[str]) -> None:
    """Give the model's buffers of these names the shapes and values in `state`, and register those that it lacks."""
    tensors = {name: state[name].to(device_of(model)) for name in names if isinstance(state.get(name), Tensor)}
    for name in tensors:
        with suppress(AttributeError):  # loading reports a missing submodule
            owner, leaf = find_owner(model, name)
            if not hasattr(owner, leaf):
                owner.register_buffer(leaf, None)
    write_tensors(model, {name: tensors[name] for name in list_persistent_buffers(model) if name in tensors})
