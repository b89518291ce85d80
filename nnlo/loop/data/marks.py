"""Tells whether a script has changed a batch, without keeping its tensors alive."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.weak import WeakIdRef

from nnlo.model.inspect.state import read_version
from nnlo.model.inspect.walker import SCALARS, list_slots, walk
from nnlo.tensors.named import compute_checksum


def mark_batch(batch: Any) -> list[Any]:
    """A value that is equal for the same batch as long as nothing in it has changed. A list equals a tuple."""
    return [(member.path, _mark(member.value)) for member in walk({"batch": batch}, _list_contents)]


def _list_contents(_: str, part: Any) -> Mapping[Any, Any]:
    if isinstance(part, Mapping):
        return part
    if isinstance(part, list | tuple):
        return {} if _are_scalars(part) else dict(enumerate(part))
    return {} if isinstance(part, Tensor) or callable(part) else getattr(part, "__dict__", {}) | list_slots(part)


def _mark(part: Any) -> Any:
    if isinstance(part, Tensor):  # the checksum sees writes through `.data` and NumPy, but would wait for a GPU
        checksum = compute_checksum(part) if part.is_cpu and not part.is_nested else None
        return WeakIdRef(part), read_version(part), part.requires_grad, checksum
    if isinstance(part, np.ndarray | np.generic):
        return part.dtype, part.shape, zlib.crc32(part.tobytes())
    if isinstance(part, list | tuple):
        return list if type(part) is tuple else type(part), list(part) if _are_scalars(part) else len(part)
    return type(part), part if type(part) in SCALARS else None


def _are_scalars(items: Any) -> bool:
    return set(map(type, items)).issubset(SCALARS)
