"""Gives all ranks the tensors of one: the state of a model or an optimizer, and predictions."""

from __future__ import annotations

import io
from contextlib import ExitStack, suppress
from pickle import PicklingError
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.torch_group import count_group_ranks
from nnlo.open_loop import is_loop_training
from nnlo.optim.saved_state import load_optimizer, save_optimizer
from nnlo.optim.wrappers import is_wrapper, keep_containers, list_states
from nnlo.roles.broadcast import broadcast_state, broadcast_tensors, find_room
from nnlo.storage.serialize import save_to_bytes
from nnlo.tensors.loading.hooks import describe_entries, run_load_hooks
from nnlo.tensors.module_state import check_parameters, keep_state, list_tensors, read_extra, write_extra, write_tensors
from nnlo.tensors.named import compute_checksum, find_owner, list_persistent_buffers
from nnlo.tensors.sharded import is_sharded
from nnlo.tensors.structure import is_dense, make_outline
from nnlo.torch_compat import is_initialized


async def all_gather_tensors(transport: Transport, value: Any) -> list[Any]:
    """Every rank's `value`, which may be anything small that torch can save, in the order of the group."""
    parts = await transport.all_gather_bytes(save_to_bytes(value))
    return [torch.load(io.BytesIO(part), map_location="cpu", weights_only=False) for part in parts]


async def broadcast_model(
    transport: Transport, model: nn.Module, root: int = 0, is_trained: bool = False, is_loaded: bool = False
) -> None:
    """Give each rank's model the tensors and the extra state of rank `root`'s; all ranks that are not lost call this.

    Dense tensors arrive piece by piece in the model's own memory, so no rank holds a second copy of the model. An
    extra entry that cannot be pickled, as with a lambda in it, is left out: each rank keeps its own.

    If the root's model `is_loaded`, from a checkpoint or with the best weights, the others run their load hooks too.

    Raises:
        OptionsError: On every rank, if the models have other parameters; unless it `is_trained`, which may resize them.
    """
    is_root = transport.rank == root
    extra = {name: value for name, value in read_extra(model).items() if can_pickle(value)} if is_root else {}
    tensors = list_tensors(model) if is_root else {}
    entries = describe_entries(model) if is_root and is_loaded else None
    buffers = list(list_persistent_buffers(model)) if is_root and is_trained else []
    message = (*_outline_tensors(tensors), buffers, extra, is_loaded, entries) if is_root else None
    names, outline, buffers, extra, is_loaded, entries = (await all_gather_tensors(transport, message))[root]
    if not is_root:
        own = list_tensors(model)  # only now, since a root in this process may have moved them meanwhile
        memory = {name: find_room(outline[name], own.get(name)) for name in dict.fromkeys(names.values())}
        tensors = outline | {name: memory[first] for name, first in names.items()}
    await broadcast_tensors(transport, [tensors[name] for name in dict.fromkeys(names.values())], is_root)

    def adopt() -> None:
        if not is_trained:
            check_parameters(model, tensors, "the model of rank 0")
        if not is_root:
            _register_buffers(model, buffers)
            write_tensors(model, tensors)
            write_extra(model, extra)
            if is_loaded and not transport.shares_process:  # else it has the model of rank 0
                run_load_hooks(model, entries, kept=tensors.keys())

    await run_on_all(transport, adopt)


def _register_buffers(model: nn.Module, names: list[str]) -> None:
    """Make room for the buffers that training has registered, on a rank that has not trained or not come so far."""
    for name in names:
        with suppress(AttributeError):  # the buffer of a new layer, which only the script could add
            owner, leaf = find_owner(model, name)
            if not hasattr(owner, leaf):
                owner.register_buffer(leaf, None)


async def lend_model(transport: Transport, model: nn.Module, loan: ExitStack) -> None:
    """As `broadcast_model`, but while a custom loop trains, each rank gets its own state back when `loan` is closed.

    A rank copies only the tensors that differ from rank 0's: in `allreduce`, hardly any.
    """
    if not transport.is_one_process and any(await all_gather_object(transport, is_loop_training())):
        own = {name: compute_checksum(tensor) for name, tensor in list_tensors(model).items()}
        first = (await all_gather_object(transport, {} if transport.rank else own))[0]
        if transport.rank:
            loan.enter_context(keep_state(model, [name for name in own if own[name] != first.get(name)]))
    await broadcast_model(transport, model)


async def broadcast_optimizer(transport: Transport, optimizer: Optimizer) -> None:
    """Give every rank's optimizer the state and the settings of rank 0's, unless they are sharded or divided.

    They count as divided if the ranks optimize different parameters. With a process group, so does a state that
    several ranks have in an optimizer that is not torch's, which may keep only a rank's part.
    """
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    shapes = [None if is_lazy(parameter) else tuple(parameter.shape) for parameter in parameters]
    has_state = any(list_states(optimizer))
    all_shapes, have_state = zip(*await all_gather_tensors(transport, (shapes, has_state)), strict=True)
    may_divide = count_group_ranks() and type(optimizer) not in vars(torch.optim).values() and any(have_state[1:])
    if may_divide or any(map(is_sharded, parameters)) or any(other != shapes for other in all_shapes):
        return
    # A wrapper's `state_dict` may lack its slow weights. With a process group, its attributes may belong to the rank.
    sends_parts = not is_initialized(optimizer) or (is_wrapper(optimizer) and not count_group_ranks())
    own = save_optimizer(optimizer, parameters) if sends_parts else optimizer.state_dict()
    if sends_parts and count_group_ranks():
        own["attributes"] = {}
    is_root = transport.rank == 0
    if is_root and not can_pickle(make_outline(own)[0]):
        await broadcast_state(transport, None, is_root)
        return
    first = await broadcast_state(transport, own, is_root)
    if first is None:
        return
    if transport.rank and sends_parts:
        load_optimizer(optimizer, first, parameters)
    elif transport.rank and (any(have_state) or _list_numbers(first) != _list_numbers(own)):
        with keep_containers(optimizer):
            optimizer.load_state_dict(first)


def _list_numbers(optimizer_state: dict[str, Any]) -> list[Any]:
    groups = optimizer_state.get("param_groups", ())
    return [value for group in groups for value in group.values() if isinstance(value, int | float)]


def _outline_tensors(tensors: dict[str, Tensor]) -> tuple[dict[str, str], dict[str, Tensor]]:
    """For each dense tensor, the first name that it has; and all tensors, with the dense ones on the meta device."""
    first_names: dict[tuple[object, ...], str] = {}
    names = {}
    for name, value in tensors.items():
        if is_dense(value):
            identity = (value.device, value.data_ptr(), value.dtype, value.shape, value.stride())
            names[name] = first_names.setdefault(identity, name)
    return names, tensors | {name: torch.empty_like(tensors[name], device="meta") for name in names}


def can_pickle(value: object) -> bool:
    """Whether `all_gather_tensors` can send the value."""
    try:
        save_to_bytes(value)
    except (PicklingError, AttributeError, TypeError):
        return False
    return True
