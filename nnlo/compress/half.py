"""Half precision: two bytes per element, rounded to nearest even."""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor

from nnlo.compress.base import Scope, SliceableCodec, State
from nnlo.options import Options
from nnlo.tensors.flat import Layout
from nnlo.tensors.ops import iter_blocks
from nnlo.tensors.slices import LayoutSlice


class Half(SliceableCodec[Options]):
    """The vector in a narrower type; values out of its range become the largest that it has."""

    needs_feedback = False
    is_cast = True
    scope = Scope.ELEMENT
    narrow: ClassVar[torch.dtype]

    def __init__(self, settings: Options, layout: Layout) -> None:
        super().__init__(settings, layout)
        self.nbytes = 2 * layout.numel

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        limit = torch.finfo(self.narrow).max
        for part, target in iter_blocks(vector, memory.view(self.narrow)):
            target.copy_(part.clamp(-limit, limit))

    def decode(self, memory: Tensor, out: Tensor) -> None:
        out.copy_(memory.view(self.narrow))

    def add_decoded(self, memory: Tensor, out: Tensor, factor: float) -> None:
        for target, part in iter_blocks(out, memory.view(self.narrow)):
            target.add_(part, alpha=factor)

    def cut(self, memory: Tensor, part: LayoutSlice, out: Tensor) -> int:
        return len(out.copy_(memory[2 * part.start : 2 * part.stop]))


class Fp16(Half):
    """IEEE half precision: 11 bits of mantissa, up to 65504."""

    narrow = torch.float16


class Bf16(Half):
    """bfloat16: 8 bits of mantissa, the range of float32."""

    narrow = torch.bfloat16
