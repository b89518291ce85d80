"""Gives all ranks the tensors of one: the state of a model or an optimizer, and predictions."""

from __future__ import annotations

import io
from collections.abc import Iterator
from functools import partial
from pickle import PicklingError
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from nnlo.comm.agreement import run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.torch_group import count_group_ranks
from nnlo.errors import OptionsError
from nnlo.model import user_code
from nnlo.optim.saved_state import load_optimizer, save_optimizer
from nnlo.optim.wrappers import is_wrapper, keep_containers, list_states
from nnlo.storage.checkpoint.serialize import save_to_bytes
from nnlo.tensors.named import view_bytes
from nnlo.tensors.sharded import is_sharded
from nnlo.tensors.structure import map_leaves
from nnlo.torch_compat import is_initialized, own_buffers

#: A model travels in messages of about this size.
PIECE_BYTES = 1 << 22


async def all_gather_tensors(transport: Transport, value: Any) -> list[Any]:
    """Every rank's `value`, which may be anything that torch can save, in the order of the group."""
    parts = await transport.all_gather_bytes(save_to_bytes(value))
    return [torch.load(io.BytesIO(part), map_location="cpu", weights_only=False) for part in parts]


async def broadcast_model(transport: Transport, source: nn.Module | None, target: nn.Module, root: int = 0) -> None:
    """Load the state of rank `root`'s `source` into every rank's `target`; all ranks that are not lost call this.

    Dense tensors arrive piece by piece in the target's own memory, so no rank holds a second copy of the model.

    Raises:
        OptionsError: On every rank, if a target does not fit the source.
    """
    state: dict[str, Any] = {}
    outline = None
    if source is not None and transport.rank == root:
        state = _view_model_state(source)
        outline = _outline_state(state)
    names, outline = (await all_gather_tensors(transport, outline))[root]
    if transport.rank != root:
        own = _view_model_state(target)
        memory = {name: _find_room(outline[name], own.get(name)) for name in dict.fromkeys(names.values())}
        extra = {name: value for name, value in own.items() if not isinstance(value, Tensor)}
        state = extra | outline | {name: memory[first] for name, first in names.items()}
    await broadcast_tensors(transport, [state[name] for name in dict.fromkeys(names.values())], root)
    await run_on_all(transport, partial(set_model_state, target, state))


async def broadcast_optimizer(transport: Transport, optimizer: Optimizer) -> None:
    """Give every rank's optimizer the state and the settings of rank 0's, unless they are sharded or divided.

    They count as divided if the ranks optimize different parameters. With a process group, so does a state that
    several ranks have in an optimizer that is not torch's, which may keep only a rank's part.
    """
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    shapes = [tuple(parameter.shape) for parameter in parameters]
    has_state = any(list_states(optimizer))
    all_shapes, have_state = zip(*await all_gather_tensors(transport, (shapes, has_state)), strict=True)
    may_divide = count_group_ranks() and type(optimizer) not in vars(torch.optim).values() and any(have_state[1:])
    if may_divide or any(map(is_sharded, parameters)) or any(other != shapes for other in all_shapes):
        return
    tensors: list[Tensor] = []

    def describe(tensor: Tensor) -> Tensor:
        tensors.append(tensor.detach().contiguous())
        return torch.empty_like(tensor, device="meta")

    def allocate(wanted: Tensor) -> Tensor:
        tensors.append(_find_room(wanted, None))
        return tensors[-1]

    # A wrapper's `state_dict` may lack its slow weights. With a process group, its attributes may belong to the rank.
    sends_parts = not is_initialized(optimizer) or (is_wrapper(optimizer) and not count_group_ranks())
    own = save_optimizer(optimizer, parameters) if sends_parts else optimizer.state_dict()
    if sends_parts and count_group_ranks():
        own["attributes"] = {}
    outline = map_leaves(own, _is_dense, describe) if transport.rank == 0 else None
    first = (await all_gather_tensors(transport, outline if can_pickle(outline) else None))[0]
    if first is None:
        return
    if transport.rank:
        first = map_leaves(first, lambda part: isinstance(part, Tensor) and part.is_meta, allocate)
    await broadcast_tensors(transport, tensors, 0)
    if transport.rank and sends_parts:
        load_optimizer(optimizer, first, parameters)
    elif transport.rank and (any(have_state) or _list_numbers(first) != _list_numbers(own)):
        with keep_containers(optimizer):
            optimizer.load_state_dict(first)


def _list_numbers(optimizer_state: dict[str, Any]) -> list[Any]:
    groups = optimizer_state.get("param_groups", ())
    return [value for group in groups for value in group.values() if isinstance(value, int | float)]


def _outline_state(state: dict[str, Any]) -> tuple[dict[str, str], dict[str, Any]]:
    """For each dense tensor, the first name that it has; and the state with these tensors on the meta device.

    An entry that cannot be pickled, as with a lambda in it, is left out: each rank keeps its own.
    """
    first_names: dict[tuple[object, ...], str] = {}
    names = {}
    for name, value in state.items():
        if _is_dense(value):
            identity = (value.device, value.data_ptr(), value.dtype, value.shape, value.stride())
            names[name] = first_names.setdefault(identity, name)
    sent = {name: value for name, value in state.items() if isinstance(value, Tensor) or can_pickle(value)}
    return names, sent | {name: torch.empty_like(state[name], device="meta") for name in names}


def can_pickle(value: object) -> bool:
    """Whether `all_gather_tensors` can send the value."""
    try:
        save_to_bytes(value)
    except (PicklingError, AttributeError, TypeError):
        return False
    return True


def _is_dense(value: object) -> TypeGuard[Tensor]:
    """Whether `value` is a tensor that its type, shape and bytes describe fully."""
    if type(value) is not Tensor or value.layout is not torch.strided:
        return False
    return not (value.is_quantized or value.is_nested or value.is_meta or value.is_conj() or value.is_neg())


def _find_room(wanted: Tensor, own: object) -> Tensor:
    """Contiguous memory with the type and shape of `wanted`: `own` if that fits, or else new memory."""
    if _is_dense(own) and own.is_contiguous() and (own.dtype, own.shape) == (wanted.dtype, wanted.shape):
        return own
    return torch.empty(wanted.shape, dtype=wanted.dtype, device="cpu")


async def broadcast_tensors(transport: Transport, tensors: list[Tensor], root: int) -> None:
    """Overwrite the other ranks' contiguous `tensors` with those of rank `root`; lost ranks are left out."""
    for pieces in _cut_into_messages(tensors):
        if transport.rank == root:
            await transport.all_gather_bytes(b"".join(piece.cpu().numpy().data for piece in pieces))
            continue
        message = bytearray((await transport.all_gather_bytes(b""))[root])
        parts = torch.split(torch.frombuffer(message, dtype=torch.uint8), [len(piece) for piece in pieces])
        for piece, part in zip(pieces, parts, strict=True):
            piece.copy_(part)


def _cut_into_messages(tensors: list[Tensor]) -> Iterator[list[Tensor]]:
    """The bytes of the tensors, as lists of pieces that together have less than twice PIECE_BYTES."""
    pieces: list[Tensor] = []
    nbytes = 0
    for tensor in tensors:
        memory = view_bytes(tensor)
        for start in range(0, len(memory), PIECE_BYTES):
            pieces.append(memory[start : start + PIECE_BYTES])
            nbytes += len(pieces[-1])
            if nbytes >= PIECE_BYTES:
                yield pieces
                pieces = []
                nbytes = 0
    if pieces:
        yield pieces


def _view_model_state(model: nn.Module) -> dict[str, Any]:
    """The state_dict and the buffers that are not persistent, without tensors that have no shape yet."""
    state = dict(model.named_buffers(remove_duplicate=False)) | model.state_dict()
    return {
        name: value.detach() if isinstance(value, Tensor) else value
        for name, value in state.items()
        if not (is_lazy(value) or is_sharded(value))
    }


def get_model_state(model: nn.Module) -> dict[str, Any]:
    """A copy of the state_dict and of the buffers that are not persistent, without tensors that have no shape yet."""
    return {
        name: value.to("cpu", copy=True) if isinstance(value, Tensor) else value
        for name, value in _view_model_state(model).items()
    }


def set_model_state(model: nn.Module, state: dict[str, Any]) -> None:
    """Load what `get_model_state` returns; parameters stay the same objects, on their devices. Raises OptionsError."""
    with user_code("the model differs from the model of rank 0"), torch.no_grad():
        for path, owner in model.named_modules():
            for name, buffer in own_buffers(owner).items():
                value = state.get(f"{path}.{name}".lstrip("."))
                if value is None or is_lazy(buffer):
                    continue
                if buffer is not None and buffer.shape == value.shape and _is_writable(buffer):
                    buffer.copy_(value)
                else:
                    if buffer is not None:
                        value = value.to(buffer.device)
                    setattr(owner, name, value)
        own = model.state_dict()
        shards = {name: value for name, value in own.items() if is_sharded(value)}
        result = model.load_state_dict(shards | state, strict=False)
        if missing := [name for name in result.missing_keys if not (name in own and is_lazy(own[name]))]:
            raise OptionsError(f"the model of rank 0 has no '{missing[0]}': build the same model on all ranks")


def _is_writable(buffer: Tensor) -> bool:
    """Whether values can be copied into `buffer`, unlike into a sparse tensor or what `expand` returns."""
    return buffer.layout is torch.strided and buffer.is_contiguous()
