"""Writes a model's weights to files."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor, nn

from nnlo.training.io.atomic import atomic_write, merge_write_errors, try_write


class WeightFiles(NamedTuple):
    """The paths of two files with the same weights: for safetensors' load_model, and for torch's load_state_dict."""

    safetensors: Path
    pt: Path


def write_weights(paths: WeightFiles, module: nn.Module) -> None:
    """Write all parameters and buffers, including frozen ones, as CPU tensors; tied ones are stored once and stay tied.

    Each file is replaced atomically, even if the other cannot be written. Raises WriteError.
    """
    state = copy_state_dict(module)

    def write_safetensors() -> None:
        with atomic_write(paths.safetensors) as temporary, _catch_disk_errors():
            save_file(drop_tied_tensors(state), temporary, metadata={"format": "pt"})

    def write_pt() -> None:
        with atomic_write(paths.pt) as temporary, open(temporary, "wb") as file, _catch_disk_errors():
            torch.save(state, file)

    if error := merge_write_errors(map(try_write, (write_safetensors, write_pt))):
        raise error


@contextmanager
def _catch_disk_errors() -> Iterator[None]:
    """Raise an OSError where safetensors and torch report a full disk in other ways."""
    try:
        yield
    except (SafetensorError, RuntimeError) as error:
        cause = error.__context__
        raise cause if isinstance(cause, OSError) else OSError(str(error).partition("\n")[0]) from error


def copy_state_dict(module: nn.Module) -> dict[str, Any]:
    """The module's state_dict on the CPU, with every tensor in memory of its own; tied tensors remain tied.

    Parameters that are views of one large tensor would otherwise each be saved with all of it.
    """
    state: dict[str, Any] = module.state_dict()
    copies: dict[tuple[object, ...], Tensor] = {}
    for name, value in state.items():
        if isinstance(value, Tensor):
            key = _memory_key(name, value)
            if key not in copies:
                copies[key] = value.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
            state[name] = copies[key]
    return state


def _memory_key(name: str, tensor: Tensor) -> tuple[object, ...]:
    """A key that is equal for tensors that view the same memory in the same way."""
    if tensor.numel() == 0:
        return (name,)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def drop_tied_tensors(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Each tensor once, under the first of its names in alphabetical order, as in safetensors; without other values."""
    names: dict[int, str] = {}
    for name in sorted(state):
        if isinstance(state[name], Tensor):
            names.setdefault(id(state[name]), name)
    return {name: state[name] for name in names.values()}
