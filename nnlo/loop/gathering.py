"""The statistics of all workers within the forward pass of a `SyncBatchNorm`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor, nn


class NormForward:
    """Stands for the `forward` of a prepared `SyncBatchNorm`. A copy or a pickle of the layer gets torch's own."""

    def __init__(self, layer: nn.SyncBatchNorm, normalize: Callable[[nn.SyncBatchNorm, Tensor], Tensor]) -> None:
        self._layer = layer
        self._normalize = normalize

    def __call__(self, x: Tensor) -> Tensor:
        return self._normalize(self._layer, x)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (type(self._layer).forward, self._layer)
