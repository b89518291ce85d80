"""The buffer for one torch.distributed all-gather of tensors of any dtypes and lengths, which stay on the GPUs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.tensors.rows import count_bytes, view_tensors

#: The name of a tensor's dtype, and its shape.
Description = Sequence[Any]
#: A collective needs something to send, also if no worker has a row.
_LEAST_BYTES = 16


def describe(tensor: Tensor) -> Description:
    """Return the tensor's dtype name and shape, from which the other workers locate it in a `RowTable`."""
    return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape)]


class RowTable:
    """A device buffer for an all-gather, with one row of bytes per worker that holds all of that worker's tensors.

    Attributes:
        table: The memory, uint8 of shape (workers, n).
        tensors: Views of each worker's tensors.
    """

    def __init__(self, descriptions: Sequence[Sequence[Description]], device: torch.device) -> None:
        forms = [[(getattr(torch, name), shape) for name, shape in own] for own in descriptions]
        width = max(_LEAST_BYTES, *map(count_bytes, forms))
        self.table = torch.empty(len(forms), width, dtype=torch.uint8, device=device)
        self.tensors = [view_tensors(row, own) for row, own in zip(self.table, forms, strict=True)]
