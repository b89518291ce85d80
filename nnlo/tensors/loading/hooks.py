"""Gives a model the effects of `load_state_dict` after nnlo has written its tensors directly.

A module may set flags or caches while it loads. So the model loads its exact tensors once, in the form of its own
`state_dict`. Hooks that change a tensor are undone as a whole.

A new model's `state_dict` may differ from the trained model's, even with equal tensors. A quantiser of brevitas saves
no scale before its first batch, and for some steps an estimate in its place. So checkpoints keep `SavedEntries`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, TypedDict

import torch
from torch import Tensor, nn

from nnlo.errors import describe_error
from nnlo.logs import LOG
from nnlo.tensors.attributes import ATTRIBUTE_PREFIX, read_attributes
from nnlo.tensors.loading.pruning import refresh_pruned_weights
from nnlo.tensors.module_state import ModelSnapshot, copy_entry, list_tensors, load_state_dict, read_state_dict
from nnlo.tensors.named import are_identical, saved_name
from nnlo.tensors.sharded import is_sharded
from nnlo.torch_compat import list_load_functions

#: The optional key under which a model's `SavedEntries` are stored beside its tensors.
ENTRIES_KEY = "nnlo.entries"


class SavedEntries(TypedDict):
    """What a model's `state_dict` had under the names of its parameters and buffers.

    Attributes:
        names: The names under which it had the tensor itself, or a copy.
        substitutes: The scales that brevitas was estimating. Version 0.13.0 has other entries here and in `names` too.
    """

    names: list[str]
    substitutes: dict[str, Tensor]


def has_load_hooks(model: nn.Module) -> bool:
    """Whether loading runs code of the user or of a library. The hooks of torch and nnlo only prepare the copying."""
    functions = (function for module in model.modules() for function in list_load_functions(module))
    return any(not str(getattr(function, "__module__", "")).startswith(("torch.", "nnlo.")) for function in functions)


def describe_entries(model: nn.Module) -> SavedEntries | None:
    """What `run_load_hooks` needs to know of the model as it is now; None if it needs nothing."""
    state = _read_hooked_state(model)
    if state is None:
        return None
    tensors = list_tensors(model)
    others = {name for name in state.keys() & tensors.keys() if _is_substitute(state[name], tensors[name])}
    # A quantiser whose count of steps is saved goes on estimating, and would apply an adopted estimate twice.
    counting = {f"{key.removeprefix(ATTRIBUTE_PREFIX).rpartition('.')[0]}.value" for key in read_attributes(model)}
    adopted = _list_quantisers(model).keys() & (others - set(map(saved_name, counting)))
    scales = {name: state[name].detach().to("cpu", copy=True) for name in sorted(adopted)}
    return {"names": [name for name in state if name in tensors and name not in others], "substitutes": scales}


def _read_hooked_state(model: nn.Module) -> dict[str, Any] | None:
    if not has_load_hooks(model):
        return None
    try:
        return read_state_dict(model)
    except Exception:  # such a model trains, and fails only where a file of weights is asked for
        return None


def _is_substitute(entry: Any, tensor: Tensor) -> bool:
    """Whether an entry would fit into the tensor, but is no copy of it, not even in another dtype."""
    if not isinstance(entry, Tensor) or entry.shape != tensor.shape:
        return False
    if any(one.layout is not torch.strided or one.is_quantized or is_sharded(one) for one in (entry, tensor)):
        return False
    return entry.data_ptr() != tensor.data_ptr() and not are_identical(entry, tensor.to(entry))


def _list_quantisers(model: nn.Module) -> dict[str, nn.Module]:
    """The modules of brevitas that may hold a scale or a zero point, by the name of that tensor."""
    modules = ((saved_name(f"{path}.value"), module) for path, module in model.named_modules())
    return {name: module for name, module in modules if type(module).__module__.startswith("brevitas.core.")}


def find_scales(model: nn.Module, saved: SavedEntries | None) -> dict[str, Tensor]:
    """The estimates of brevitas, which `run_load_hooks` makes the values of their parameters."""
    substitutes = saved["substitutes"] if saved else {}
    return {name: substitutes[name] for name in _list_quantisers(model) if name in substitutes}


def run_load_hooks(model: nn.Module, saved: SavedEntries | None = None, kept: Collection[str] = ()) -> None:
    """Run the model's load hooks and overrides on the tensors that it has, and refresh its pruned weights.

    Call this after writing the tensors, while no other rank changes their memory. If the hooks change a parameter, a
    persistent buffer, a dtype or a submodule, all their effects are undone. `requires_grad` and `training` always stay.

    Args:
        saved: The result of `describe_entries` from the time when the tensors were saved.
        kept: The names of further buffers that keep their values. The hooks may compute the other ones anew.
    """
    state = _read_hooked_state(model)
    if state is not None:
        saved = saved or {"names": [], "substitutes": {}}
        tensors = list_tensors(model)
        for name in state.keys() - tensors.keys():
            if not isinstance(state[name], Tensor):
                state[name] = copy_entry(state[name])  # `set_extra_state` may clear the object that it is given
        names = set(saved["names"]) - saved["substitutes"].keys()
        for name in tensors.keys() & (state.keys() | names):
            if name not in state or getattr(state[name], "shape", None) == tensors[name].shape:
                state[name] = tensors[name]
        _try_loading(model, state, kept)
        # The hooks of brevitas build its quantisers anew, and are undone. Loading a scale tells one that it is learnt.
        scales = {name: tensors[name] for name in tensors.keys() & names} | saved["substitutes"]
        for name, quantiser in _list_quantisers(model).items():
            if name in scales:
                quantiser.load_state_dict({"value": scales[name]}, strict=False)
    refresh_pruned_weights(model)


def _try_loading(model: nn.Module, state: dict[str, Any], kept: Collection[str]) -> None:
    snapshot = ModelSnapshot(model)
    caches = [buffer for name, buffer in model.named_buffers() if saved_name(name) in kept]
    modes = {module: module.training for module in model.modules()}
    trainable = {parameter: parameter.requires_grad for parameter in model.parameters()}
    try:
        load_state_dict(model, state)
    except Exception as error:  # no fault: its hooks may be meant for the files of another model
        LOG.info("the model has its saved tensors, but its load_state_dict() has failed (%s)", describe_error(error))
    if snapshot.has_changed():
        LOG.info("the model's load hooks change its tensors or submodules, so nnlo has undone the hooks")
        snapshot.restore()
    else:
        snapshot.restore_tensors(caches)
    for parameter, requires_grad in trainable.items():
        if parameter.requires_grad != requires_grad:
            parameter.requires_grad_(requires_grad)
    for module, training in modes.items():
        module.training = training
