"""The codec of updates that are gathered without compression."""

from __future__ import annotations

import torch
from torch import Tensor

from nnlo.compress.base import Codec, State
from nnlo.options import Options
from nnlo.tensors.flat import Layout


class Identity(Codec[Options]):
    """The bytes of the vector as they are."""

    needs_feedback = False
    types = (torch.float16, torch.bfloat16, torch.float32, torch.float64)

    def __init__(self, layout: Layout) -> None:
        super().__init__(Options(), layout)
        self.nbytes = layout.numel * layout.dtype.itemsize

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        memory.view(self.layout.dtype).copy_(vector)

    def decode(self, memory: Tensor, out: Tensor) -> None:
        out.copy_(memory.view(self.layout.dtype))
