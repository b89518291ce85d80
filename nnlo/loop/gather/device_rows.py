"""Gathers tensors of any types and lengths by one collective of torch.distributed, so that they stay on the devices."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.tensors.rows import count_bytes, view_tensors

#: A tensor's type by its name, and its shape.
Description = Sequence[Any]
#: A collective needs something to send, also if no worker has a row.
_LEAST_BYTES = 16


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
        forms = [[(getattr(torch, name), shape) for name, shape in own] for own in descriptions]
        width = max(_LEAST_BYTES, *map(count_bytes, forms))
        self.table = torch.empty(len(forms), width, dtype=torch.uint8, device=device)
        self.tensors = [view_tensors(row, own) for row, own in zip(self.table, forms, strict=True)]
