"""The buffer for one torch.distributed all-gather of tensors of any dtypes and lengths, which stay on the GPUs."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from nnlo.tensors.rows import Form, count_bytes, view_tensors

#: A collective needs something to send, also if no worker has a row.
_LEAST_BYTES = 16


class RowTable:
    """A device buffer for an all-gather, with one row of bytes per worker that holds all of that worker's tensors.

    Attributes:
        table: The memory, uint8 of shape (workers, n).
        tensors: Views of each worker's tensors.
    """

    def __init__(self, forms: Sequence[Sequence[Form]], device: torch.device) -> None:
        width = max(_LEAST_BYTES, *map(count_bytes, forms))
        self.table = torch.empty(len(forms), width, dtype=torch.uint8, device=device)
        self.tensors = [view_tensors(row, own) for row, own in zip(self.table, forms, strict=True)]
