"""Gives all ranks the tensors of one: a model's state before and after a training, and predictions."""

from __future__ import annotations

import io
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from nnlo.comm.agreement import run_on_all
from nnlo.comm.base import Transport
from nnlo.errors import OptionsError
from nnlo.model import user_code


async def all_gather_tensors(transport: Transport, value: Any) -> list[Any]:
    """Every rank's `value`, which may be anything that torch can save, in the order of the group."""
    buffer = io.BytesIO()
    torch.save(value, buffer)
    parts = await transport.all_gather_bytes(buffer.getvalue())
    return [torch.load(io.BytesIO(part), map_location="cpu", weights_only=False) for part in parts]


async def broadcast_model(transport: Transport, source: nn.Module | None, target: nn.Module) -> None:
    """Load the state of rank 0's `source` into every rank's `target`. Raises OptionsError on all if one differs."""
    state = get_model_state(source) if source is not None and transport.rank == 0 else None
    state = (await all_gather_tensors(transport, state))[0]
    await run_on_all(transport, partial(set_model_state, target, state))


def get_model_state(model: nn.Module) -> dict[str, Any]:
    """A copy of the state_dict and of the buffers that are not persistent, without tensors that have no shape yet."""
    state = dict(model.named_buffers(remove_duplicate=False)) | model.state_dict()
    return {
        name: value.detach().to("cpu", copy=True) if isinstance(value, Tensor) else value
        for name, value in state.items()
        if not is_lazy(value)
    }


def set_model_state(model: nn.Module, state: dict[str, Any]) -> None:
    """Load what `get_model_state` returns; parameters stay the same objects, on their devices. Raises OptionsError."""
    with user_code("the model differs from that of rank 0"), torch.no_grad():
        for path, owner in model.named_modules():
            for name, buffer in owner._buffers.items():
                value = state.get(f"{path}.{name}".lstrip("."))
                if value is None or is_lazy(buffer):
                    continue
                if buffer is not None and buffer.shape == value.shape and _is_writable(buffer):
                    buffer.copy_(value)
                else:
                    setattr(owner, name, value if buffer is None else value.to(buffer.device))
        own = model.state_dict()
        result = model.load_state_dict(state, strict=False)
        if missing := [name for name in result.missing_keys if not is_lazy(own[name])]:
            raise OptionsError(f"the model of rank 0 has no '{missing[0]}': build the same model on all ranks")


def _is_writable(buffer: Tensor) -> bool:
    """Whether values can be copied into it, unlike into a sparse tensor or what `expand` returns."""
    return buffer.layout is torch.strided and buffer.is_contiguous()
