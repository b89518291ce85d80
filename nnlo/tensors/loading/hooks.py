"""Gives a model the effects of `load_state_dict` after nnlo has written its tensors directly.

A checkpoint holds the exact parameters and buffers, and not what the model's `state_dict` makes of them, which may be
rounded or incomplete. But a module may set further state while it loads: a quantiser of brevitas then takes its scale
for learnt. So the model loads its own `state_dict` once, and the tensors get their exact values back afterwards.

A new model's `state_dict` may differ from the trained model's, even with equal tensors. That quantiser saves no scale
before its first batch, and for some steps an estimate in the place of the scale. So checkpoints keep `SavedEntries`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypedDict

import torch
from torch import Tensor, nn

from nnlo.errors import describe_error
from nnlo.logs import LOG
from nnlo.tensors.loading.pruning import refresh_pruned_weights
from nnlo.tensors.loading.structure import keep_structure
from nnlo.tensors.module_state import copy_entry, list_tensors, load_state_dict, read_state_dict, write_tensors
from nnlo.tensors.named import are_identical, saved_name
from nnlo.tensors.sharded import is_sharded
from nnlo.torch_compat import list_load_functions, non_persistent_buffers, own_buffers, own_parameters

#: The optional key under which a model's `SavedEntries` are stored beside its tensors.
ENTRIES_KEY = "nnlo.entries"


class SavedEntries(TypedDict):
    """What a model's `state_dict` had under the names of its parameters and buffers.

    Attributes:
        names: The names that it had.
        substitutes: The entries that had other values than the tensor of their name.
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
    names = [name for name in state if name in tensors]
    substitutes = {name: state[name] for name in names if _is_substitute(state[name], tensors[name])}
    copies = {name: entry.detach().to("cpu", copy=True) for name, entry in substitutes.items()}
    return {"names": names, "substitutes": copies}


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


def run_load_hooks(
    model: nn.Module, saved: SavedEntries | None = None, kept: Collection[str] = ()
) -> dict[str, Tensor]:
    """Run the model's load hooks and overrides on the tensors that it has, and refresh its pruned weights.

    Call this after writing the tensors, while no other rank changes their memory. Parameters and persistent buffers
    keep their places, their objects, their memory, their values and `requires_grad`.

    Args:
        model: The model.
        saved: The result of `describe_entries` from the time when the tensors were saved.
        kept: The names of further buffers that keep their values. The hooks may compute the other ones anew.

    Returns:
        The saved substitutes that have become the values of their tensors, as they would by `load_state_dict`.
    """
    adopted: dict[str, Tensor] = {}
    state = _read_hooked_state(model)
    if state is not None:
        tensors = list_tensors(model)
        substitutes = saved["substitutes"] if saved else {}
        for name in state.keys() - tensors.keys():
            if not isinstance(state[name], Tensor):
                state[name] = copy_entry(state[name])  # `set_extra_state` may clear the object that it is given
        for name in saved["names"] if saved else ():
            if name in tensors and name not in state:
                state[name] = substitutes.get(name, tensors[name])
        with _keep_tensors(model, kept), keep_structure(model):
            _try_loading(model, state)
        adopted = _adopt_substitutes(model, substitutes)
    refresh_pruned_weights(model)
    return adopted


def _try_loading(model: nn.Module, state: Mapping[str, Any]) -> None:
    try:
        load_state_dict(model, state)
    except Exception as error:  # no fault: its hooks may be meant for the files of another model
        LOG.info("the model has its saved tensors, but its load_state_dict() has failed (%s)", describe_error(error))


def _adopt_substitutes(model: nn.Module, substitutes: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Write the substitutes for which the loaded model saves the tensor itself, and so computes with the tensor."""
    if not substitutes:
        return {}
    state = read_state_dict(model)
    tensors = list_tensors(model)
    names = substitutes.keys() & state.keys() & tensors.keys()
    plain = [name for name in names if isinstance(state[name], Tensor)]
    adopted = {name: substitutes[name] for name in plain if state[name].data_ptr() == tensors[name].data_ptr()}
    write_tensors(model, adopted)
    return adopted


@contextmanager
def _keep_tensors(model: nn.Module, kept: Collection[str]) -> Iterator[None]:
    """A context after which parameters, persistent buffers and `kept` buffers are as before. Copies are on the CPU."""
    places = []
    for path, owner in model.named_modules(remove_duplicate=False):
        for read_table in (own_parameters, own_buffers):
            for leaf, tensor in read_table(owner).items():
                name = saved_name(f"{path}.{leaf}".lstrip("."))
                if tensor is not None and (leaf not in non_persistent_buffers(owner) or name in kept):
                    places.append((path, read_table, leaf, tensor))
    shaped = {tensor for *_, tensor in places if not nn.parameter.is_lazy(tensor)}
    memory = {tensor: tensor.data for tensor in shaped}
    values = {tensor: _local_part(data).to("cpu", copy=True) for tensor, data in memory.items()}
    trainable = {tensor: tensor.requires_grad for tensor in shaped}
    yield
    for tensor, requires_grad in trainable.items():
        if tensor.is_leaf and tensor.requires_grad != requires_grad:
            tensor.requires_grad_(requires_grad)
    owners = dict(model.named_modules(remove_duplicate=False))  # a hook may have built a submodule anew
    for path, read_table, leaf, tensor in places:
        if path in owners:
            read_table(owners[path])[leaf] = tensor
    for tensor, data in memory.items():
        if tensor.layout is torch.strided and not is_sharded(tensor):
            tensor.data = data
        if not are_identical(_local_part(data), values[tensor]):  # a constant may be read-only memory
            with torch.inference_mode(data.is_inference()):
                _local_part(data).copy_(values[tensor])


def _local_part(tensor: Any) -> Tensor:
    part: Tensor = tensor.to_local() if is_sharded(tensor) else tensor
    return part
