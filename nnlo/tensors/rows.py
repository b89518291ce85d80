"""The rows of a worker's tensors as one message."""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.tensors.placement import read_on_host
from nnlo.tensors.structure import map_tensors

#: Each tensor in a message begins at a multiple of this, so that it can be viewed as any type.
_ALIGNMENT = 16
#: The type and the shape of a tensor.
Form = tuple[torch.dtype, Sequence[int]]


def list_rows(value: Any) -> list[Tensor]:
    """The tensors in any structure that have rows, in order. Scalars and other objects belong to no row."""
    tensors: list[Tensor] = []
    map_tensors(value, tensors.append)
    return [tensor for tensor in tensors if tensor.dim()]


def digest_rows(tensors: Sequence[Tensor]) -> int:
    """A number that is the same for lists of tensors that differ only in their numbers of rows."""
    return zlib.crc32(repr([(tensor.dtype, tensor.shape[1:]) for tensor in tensors]).encode())


def list_forms(tensors: Sequence[Tensor]) -> list[Form]:
    """The type and the shape of each tensor."""
    return [(tensor.dtype, tensor.shape) for tensor in tensors]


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


def count_message_bytes(tensors: Sequence[Tensor]) -> int:
    """The size of the message of these tensors."""
    return align(8 * len(tensors)) + count_bytes(list_forms(tensors))


def write_rows(tensors: Sequence[Tensor], message: Tensor) -> None:
    """Write the numbers of rows, and then the values, to `message`, which is uint8 on the CPU."""
    message.numpy()[: 8 * len(tensors)].view("int64")[:] = [len(tensor) for tensor in tensors]
    for place, tensor in zip(read_rows(message, list_forms(tensors)), tensors, strict=True):
        place.copy_(read_on_host(tensor).detach())


def read_rows(message: Tensor, like: Sequence[Form]) -> list[Tensor]:
    """Views of the tensors in a message, which have the forms `like`, except for their numbers of rows."""
    lengths = message.numpy()[: 8 * len(like)].view("int64").tolist()
    forms = [(dtype, (rows, *shape[1:])) for rows, (dtype, shape) in zip(lengths, like, strict=True)]
    return view_tensors(message[align(8 * len(like)) :], forms)


def align(nbytes: int) -> int:
    """The next size after which a tensor of any type can begin."""
    return -(-nbytes // _ALIGNMENT) * _ALIGNMENT
