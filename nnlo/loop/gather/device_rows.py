"""Gathers tensors of any types and lengths by one collective of torch.distributed, so that they stay on the devices."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

#: A tensor's type by its name, and its shape.
Description = Sequence[Any]
#: Each tensor begins at a multiple of the size of the widest type.
_ALIGNMENT = 16


def describe(tensor: Tensor) -> Description:
    """What the other workers need to find a tensor in the table."""
    return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape)]


class RowTable:
    """Memory on a device with a row of bytes for each worker, which holds the tensors that this worker has described.

    Attributes:
        table: The memory, uint8 of shape (workers, n).
        tensors: Views of each worker's tensors.
    """

    def __init__(self, descriptions: Sequence[Sequence[Description]], device: torch.device) -> None:
        width = max(sum(map(_count_bytes, own)) for own in descriptions)
        self.table = torch.empty(len(descriptions), max(width, _ALIGNMENT), dtype=torch.uint8, device=device)
        self.tensors = [_view_tensors(row, own) for row, own in zip(self.table, descriptions, strict=True)]


def _count_bytes(description: Description) -> int:
    name, shape = description
    nbytes: int = math.prod(shape) * getattr(torch, name).itemsize
    return -(-nbytes // _ALIGNMENT) * _ALIGNMENT


def _view_tensors(row: Tensor, descriptions: Sequence[Description]) -> list[Tensor]:
    tensors = []
    start = 0
    for name, shape in descriptions:
        stop = start + _count_bytes([name, shape])
        tensors.append(row[start:stop].view(getattr(torch, name))[: math.prod(shape)].view(shape))
        start = stop
    return tensors
