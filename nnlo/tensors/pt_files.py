"""Reads the .pt files of weights without running the code of the objects in them.

Where the model's `load_state_dict` accepts it, nnlo stores extra state in a plain form that `torch.load` reads: a NumPy
array as a tensor, an object as a dict, and a function as its name. Lambdas, and objects of classes that a model file
defines, are always stored in the plain form.
"""

from __future__ import annotations

import pickle
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor, serialization
from torch.torch_version import TorchVersion

from nnlo.errors import DataError
from nnlo.tensors.extra_state import EXTRA_KEY
from nnlo.torch_compat import get_metadata

#: Before this version, a crafted file can run code in spite of `weights_only=True` (GHSA-63cw-57p8-fm3p).
SAFE_TORCH = "2.10"


@dataclass
class PickledEntry:
    """An entry of a `state_dict` that `torch.load(weights_only=False)` unpickles, and `read_pt` leaves as bytes.

    The pickle `is_trusted`, and may be loaded, if this process has made it.
    """

    content: bytes
    is_trusted: bool = False

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self.content,)


class _Placeholder:
    """Stands for any class, function or object of a file."""

    def __init__(self, *arguments: Any) -> None:
        """Ignore the arguments."""

    def __setstate__(self, state: Any) -> None:
        """Ignore the state."""


def _is_torch_safe() -> bool:
    """Whether the installed torch loads a .pt file without running its code."""
    return not TorchVersion(torch.__version__) < f"{SAFE_TORCH}.0"


def choose_readable(path: Path) -> Path:
    """Which of its own weights nnlo reads: the .pt file `path`, or its .safetensors twin if torch is too old."""
    return path if _is_torch_safe() else path.with_suffix(".safetensors")


def read_pt(file: Path | BinaryIO, mmap: bool = False) -> Any:
    """`torch.load(weights_only=True)` to the CPU, also for a file in which nnlo has written objects.

    Such objects are not built: `load_stored_state` restores them from the metadata. Raises DataError for a path if
    torch is too old.
    """
    if isinstance(file, Path) and not _is_torch_safe():
        twin = file.with_suffix(".safetensors")
        other_way = f"give '{twin}', or " if twin.is_file() else ""
        raise DataError(
            f"'{file}' is not loaded, since torch {torch.__version__} could run code from it: {other_way}install "
            f"torch {SAFE_TORCH} or later"
        )
    try:
        return torch.load(file, map_location="cpu", weights_only=True, mmap=mmap)
    except pickle.UnpicklingError:
        with suppress(ValueError):  # the file is no archive
            state = read_with_placeholders(file, mmap)
            if EXTRA_KEY in get_metadata(state):
                return state
        raise


def read_with_placeholders(file: Path | BinaryIO, mmap: bool = False) -> Any:
    """`torch.load(weights_only=True)` with placeholders for the classes and functions that torch does not allow."""
    # The user's allow-list is suspended, apart from kinds of tensors: a real object may refuse placeholders as parts.
    allowed = serialization.get_safe_globals()
    serialization.clear_safe_globals()
    try:
        serialization.add_safe_globals(list(filter(_builds_tensors, allowed)))
        names = serialization.get_unsafe_globals_in_checkpoint(_rewind(file))
        harmless = {"pickle.loads": _keep_pickled, "builtins.bytes": _make_empty_bytes}
        substitutes: list[Any] = [(harmless.get(name, _Placeholder), name) for name in names]
        with serialization.safe_globals(substitutes):
            return torch.load(_rewind(file), map_location="cpu", weights_only=True, mmap=mmap)
    finally:
        serialization.add_safe_globals(allowed)


def _builds_tensors(item: Any) -> bool:
    is_torchs = str(getattr(item, "__module__", "")).startswith("torch")
    return is_torchs or (isinstance(item, type) and issubclass(item, Tensor))


def _keep_pickled(content: bytes) -> PickledEntry:
    return PickledEntry(content)


def _make_empty_bytes(*arguments: Any) -> bytes:
    """Stands for `bytes`, which pickle calls only for b""."""
    return b""


def _rewind(file: Path | BinaryIO) -> Path | BinaryIO:
    if not isinstance(file, Path):
        file.seek(0)
    return file
