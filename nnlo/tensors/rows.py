"""Tensors with rows, and their raw bytes in messages."""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.tensors.named import view_bytes
from nnlo.tensors.structure import list_held_tensors

#: Each tensor in a message begins at a multiple of this, so that it can be viewed as any type.
_ALIGNMENT = 16
#: The type and the shape of a tensor.
Form = tuple[torch.dtype, Sequence[int]]
#: Memory as a numpy array, since numpy copies small pieces faster than torch.
Bytes: TypeAlias = NDArray[np.uint8]


def list_rows(value: Any) -> list[Tensor]:
    """The tensors in any structure that have rows, in order. Scalars and other objects belong to no row."""
    return [tensor for tensor in list_held_tensors(value) if tensor.dim()]


def digest_rows(tensors: Sequence[Tensor]) -> int:
    """A number that is the same for lists of tensors that differ only in their numbers of rows."""
    return zlib.crc32(repr([(tensor.dtype, tensor.shape[1:]) for tensor in tensors]).encode())


def count_bytes(forms: Sequence[Form]) -> int:
    """The memory that `view_tensors` takes."""
    return sum(align(math.prod(shape) * dtype.itemsize) for dtype, shape in forms)


def view_tensors(memory: Tensor, forms: Sequence[Form]) -> list[Tensor]:
    """Tensors of these types and shapes, one after another in `memory`, which is uint8."""
    tensors = []
    start = 0
    for dtype, shape in forms:
        nbytes = math.prod(shape) * dtype.itemsize
        tensors.append(memory[start : start + nbytes].view(dtype).view(*shape))
        start += align(nbytes)
    return tensors


def as_array(tensor: Tensor) -> Bytes:
    """The raw bytes of a dense CPU tensor, shape (nbytes,). If they are its own memory, it can never be resized."""
    return view_bytes(tensor.detach().resolve_conj().resolve_neg()).numpy()


def view_tensor(data: Bytes, dtype: torch.dtype, shape: Sequence[int], start: int = 0) -> Tensor:
    """The tensor whose raw bytes begin at `start` in `data`."""
    count = math.prod(shape)
    if not count:  # which `frombuffer` refuses
        return torch.empty(shape, dtype=dtype, device="cpu")
    flat = torch.frombuffer(data, dtype=dtype, count=count, offset=start)
    return flat if len(shape) == 1 else flat.view(shape)


def align(nbytes: int) -> int:
    """The next size after which a tensor of any type can begin."""
    return -(-nbytes // _ALIGNMENT) * _ALIGNMENT
