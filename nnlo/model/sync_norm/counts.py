"""Keeps `num_batches_tracked` of synchronised layers at the number of global batches, as `momentum=None` needs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor


class BatchCounts:
    """The counts of those of the `layers` that have one."""

    def __init__(self, layers: Sequence[Any]) -> None:
        self._layers = [layer for layer in layers if getattr(layer, "num_batches_tracked", None) is not None]

    def read(self) -> Tensor:
        """A copy of the counts, on the model's device."""
        counts = [layer.num_batches_tracked for layer in self._layers]
        return torch.stack(counts) if counts else torch.zeros(0, dtype=torch.int64, device="cpu")

    def write(self, counts: Tensor) -> None:
        """Give the layers a result of `read`."""
        for layer, count in zip(self._layers, counts, strict=True):
            layer.num_batches_tracked.copy_(count)
