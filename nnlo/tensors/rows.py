"""The rows of a worker's tensors as one message, and the tensors of the global batch from all workers' messages."""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.runtime.accelerator import has_streams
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


def replace_rows(value: Any, tensors: Sequence[Tensor]) -> Any:
    """The structure of `value`, with these tensors in the places of `list_rows(value)`."""
    remaining = iter(tensors)
    return map_tensors(value, lambda tensor: next(remaining) if tensor.dim() else tensor)


def digest_rows(tensors: Sequence[Tensor]) -> int:
    """A number that is the same for lists of tensors that differ only in their numbers of rows."""
    return zlib.crc32(repr([(tensor.dtype, tensor.shape[1:]) for tensor in tensors]).encode())


def count_bytes(forms: Sequence[Form]) -> int:
    """The memory that `view_tensors` takes."""
    return sum(_align(math.prod(shape) * dtype.itemsize) for dtype, shape in forms)


def view_tensors(memory: Tensor, forms: Sequence[Form]) -> list[Tensor]:
    """Tensors of these types and shapes, one after another in `memory`, which is uint8."""
    tensors = []
    start = 0
    for dtype, shape in forms:
        nbytes = math.prod(shape) * dtype.itemsize
        tensors.append(memory[start : start + nbytes].view(dtype).view(*shape))
        start += _align(nbytes)
    return tensors


def count_message_bytes(tensors: Sequence[Tensor]) -> int:
    """The size of the message of these tensors."""
    return _align(8 * len(tensors)) + count_bytes([(tensor.dtype, tensor.shape) for tensor in tensors])


def write_rows(tensors: Sequence[Tensor], message: Tensor) -> None:
    """Write the numbers of rows, and then the values, to `message`, which is uint8 on the CPU."""
    message.numpy()[: 8 * len(tensors)].view("int64")[:] = [len(tensor) for tensor in tensors]
    for place, tensor in zip(read_rows(message, tensors), tensors, strict=True):
        place.copy_(read_on_host(tensor).detach())


def read_rows(message: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Views of the tensors in a message, which have the `digest_rows` of `like`."""
    lengths = message.numpy()[: 8 * len(like)].view("int64").tolist()
    forms = [(own.dtype, (rows, *own.shape[1:])) for rows, own in zip(lengths, like, strict=True)]
    return view_tensors(message[_align(8 * len(like)) :], forms)


class Parts(NamedTuple):
    """The parts of a global batch, as one worker has received them.

    Attributes:
        tensors: The tensors of each part, in the order of the batch.
        own: The position of this worker's own part.
        weights: The weight of each part in means over the batch.
    """

    tensors: Sequence[Sequence[Tensor]]
    own: int
    weights: Sequence[float]

    def join(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """The tensors of the global batch, in new memory; gradients flow back to `tensors`, this worker's part."""
        joined = []
        for position, tensor in enumerate(tensors):
            pieces = [part[position] for part in self.tensors]
            if tensor.is_cpu:
                pieces[self.own] = tensor
                joined.append(torch.cat(pieces))
                continue
            rows = torch.cat(pieces).to(tensor.device, non_blocking=has_streams(tensor.device))  # one copy for all
            start = sum(map(len, pieces[: self.own]))
            rows[start : start + len(tensor)] = tensor
            joined.append(rows)
        return joined


def _align(nbytes: int) -> int:
    return -(-nbytes // _ALIGNMENT) * _ALIGNMENT
