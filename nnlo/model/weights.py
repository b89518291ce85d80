"""Loads a model's weights from a file, and names the tensors that do not fit."""

from __future__ import annotations

import pickle
import textwrap
from collections.abc import Mapping, MutableMapping
from functools import cache
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.torch_version import TorchVersion

from nnlo.errors import DataError, describe
from nnlo.logs import LOG
from nnlo.runtime.launcher import launched_rank

#: The most tensors named in one error.
NAMED_TENSORS = 5
#: Usual endings of weights files; a file with another ending is read too if its content is of that kind.
ENDINGS = (".safetensors", ".pt", ".pth", ".bin")
FLAGS = "--weights, --evaluate"
FIT = f"give weights of this model ({FLAGS}), or the --model-params that they were made with"
WRITE = "write it with torch.save(model.state_dict(), ...)"


def load_weights(model: nn.Module, path: Path) -> None:
    """Load the model's weights from a .safetensors file, or from a state_dict that torch.save wrote.

    Every tensor must be in the file with the right shape; tied tensors may be stored once. Raises DataError, naming the
    tensors that do not fit.
    """
    state, own = read_state(path), model.state_dict()
    state.update(absent_twins(own, state))
    if faults := misfits(own, state):
        more = [f"and {len(faults) - NAMED_TENSORS} more"] if len(faults) > NAMED_TENSORS else []
        listed = "; ".join(faults[:NAMED_TENSORS] + more)
        raise DataError(f"weights file '{path}' does not fit the model: {listed}: {FIT}")
    try:
        model.load_state_dict(state)
    except Exception as error:  # from the module's own load_state_dict hooks
        reason = textwrap.shorten(str(error) or describe(error), width=400)
        raise DataError(f"weights file '{path}' does not fit the model: {reason}: {FIT}") from error


def read_state(path: Path) -> MutableMapping[str, Any]:
    """The tensors of a file by name, on the CPU. From torch 2.10 on, runs no code from the file. Raises DataError."""
    if not path.is_file():
        raise DataError(f"weights file '{path}' is not there: give a .safetensors or .pt file ({FLAGS})")
    try:
        if path.suffix == ".safetensors":
            return load_file(path)
        _warn_of_unsafe_torch(path)
        state = torch.load(path, map_location="cpu", weights_only=True)
    except Exception as error:
        raise unreadable(path, error) from error
    if not isinstance(state, MutableMapping) or not all(isinstance(name, str) for name in state):
        raise DataError(f"weights file '{path}' holds no state_dict: {WRITE}")
    return state


@cache
def _warn_of_unsafe_torch(path: Path) -> None:
    """Warn once in a job if this torch's `weights_only=True` can be made to run code."""
    if TorchVersion(torch.__version__) < "2.10.0" and launched_rank() == 0:
        LOG.warning(
            "with torch %s, a crafted file can run code when it is loaded (GHSA-63cw-57p8-fm3p): unless you trust "
            "'%s', use a .safetensors file or torch 2.10 or later",
            torch.__version__,
            path,
        )


def unreadable(path: Path, error: Exception) -> DataError:
    """The error for a file that cannot be read, without torch's advice to unpickle it, which would run its code."""
    if path.suffix not in ENDINGS:
        return DataError(f"'{path}' is no .safetensors or .pt file of weights: give one ({FLAGS})")
    if "TorchScript" in str(error):
        return DataError(f"'{path}' is a whole model in TorchScript: give the file of its weights ({FLAGS})")
    said = "" if isinstance(error, pickle.UnpicklingError) else f" ({describe(error)})"
    return DataError(f"weights file '{path}' is damaged, or holds more than tensors{said}: {WRITE} ({FLAGS})")


def absent_twins(own: Mapping[str, Any], state: Mapping[str, Any]) -> dict[str, Tensor]:
    """The tensors that `state` lacks because it stores tied ones under one name only, as safetensors files do."""
    present = {place(own[name]): value for name, value in state.items() if isinstance(own.get(name), Tensor)}
    missing = [name for name, value in own.items() if name not in state and isinstance(value, Tensor)]
    return {name: present[place(own[name])] for name in missing if own[name].numel() and place(own[name]) in present}


def place(tensor: Tensor) -> tuple[object, ...]:
    """A key that is equal for tensors that view the same memory in the same way."""
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def misfits(own: Mapping[str, Any], state: Mapping[str, Any]) -> list[str]:
    """A short text for each tensor that is missing, unknown or of another shape."""
    return [
        *(f"it lacks {name}" for name in own if name not in state),
        *(f"the model has no {name}" for name in state if name not in own),
        *(
            f"{name} is {size(state[name])} there, {size(value)} in the model"
            for name, value in own.items()
            if name in state and size(state[name]) != size(value)
        ),
    ]


def size(value: Any) -> str:
    """The shape of a tensor, the type of another value."""
    return str(tuple(value.shape)) if isinstance(value, Tensor) else type(value).__name__
