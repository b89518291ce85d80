"""The base of codecs with one scale per tensor, which map elements to evenly spaced levels from -scale to scale."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from nnlo.compress.base import SettingsT, SliceableCodec
from nnlo.compress.packing import cut_packed, packed_bytes, unpack
from nnlo.tensors.flat import Layout
from nnlo.tensors.ops import iter_blocks
from nnlo.tensors.slices import LayoutSlice


class ScaledLevels(SliceableCodec[SettingsT]):
    """Code c of an element stands for (c - half) / half times the scale of its tensor.

    T tensors with n elements in total take T scales of the layout's type and ceil(n bits / 8) bytes.
    """

    def __init__(self, settings: SettingsT, layout: Layout, bits: int, half: float) -> None:
        super().__init__(settings, layout)
        self.bits = bits
        self.half = half
        self._scale_bytes = len(layout.parameters) * layout.dtype.itemsize
        self._codes = torch.zeros(layout.numel, dtype=torch.uint8 if bits <= 8 else torch.int32)
        self.nbytes = self._scale_bytes + packed_bytes(layout.numel, bits)

    def _split_message(self, memory: Tensor) -> tuple[Tensor, Tensor]:
        """The scales, shape (T,), and the packed codes."""
        return memory[: self._scale_bytes].view(self.layout.dtype), memory[self._scale_bytes :]

    def _tensors(self, vector: Tensor) -> Iterator[tuple[int, Tensor]]:
        """The index and the elements of each tensor."""
        for index, slot in enumerate(self.layout.parameters):
            yield index, vector[slot.offset : slot.offset + slot.size]

    def _blocks_with_codes(self, index: int, part: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Blocks of a tensor's elements and of the memory for their codes, small enough for the cache."""
        start = self.layout.parameters[index].offset
        return iter_blocks(part, self._codes[start : start + len(part)])

    def decode(self, memory: Tensor, out: Tensor) -> None:
        scales, packed = self._split_message(memory)
        unpack(packed, self.bits, out)
        for index, part in self._tensors(out):
            for (block,) in iter_blocks(part):
                block.sub_(self.half).div_(self.half).mul_(scales[index])

    def cut(self, memory: Tensor, part: LayoutSlice, out: Tensor) -> int:
        scales, packed = self._split_message(memory)
        own = scales[part.parameters.start : part.parameters.stop].view(torch.uint8)
        out[: len(own)] = own
        cut_packed(packed, self.layout.numel, self.bits, part.start, part.stop, out[len(own) :])
        return len(out)


def store_codes(values: Tensor, codes: Tensor) -> None:
    """Store non-negative floats as integer codes, rounded down: numpy is three times as fast as torch at this."""
    np.copyto(codes.numpy(), values.numpy(), casting="unsafe")
