"""The base of codecs with one scale per tensor, which map elements to evenly spaced levels from -scale to scale.

The norms that give the scales are right for all finite values: a sum that overflows or underflows is redone on a
scaled copy. They take a `part` of shape (n,). A norm is inf or nan if `part` holds such a value, and 0 if `part` is
empty. On an accelerator, the norm stays on the device, as a tensor of shape ().
"""

from __future__ import annotations

import math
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
        self.tensor_cost = 8 * layout.dtype.itemsize // bits
        self.nbytes = self._scale_bytes + packed_bytes(layout.numel, bits)

    def _split_message(self, memory: Tensor) -> tuple[Tensor, Tensor]:
        """The scales, shape (T,), and the packed codes."""
        return memory[: self._scale_bytes].view(self.layout.dtype), memory[self._scale_bytes :]

    def _room_for_codes(self, packed: Tensor) -> Tensor:
        """Memory for a code of each element; `packed` itself if a code is a byte."""
        if self.bits == 8:
            return packed
        return packed.new_empty(self.layout.numel, dtype=torch.uint8 if self.bits < 8 else torch.int32)

    def _tensors(self, vector: Tensor) -> Iterator[tuple[int, Tensor]]:
        """The index and the elements of each tensor."""
        for index, slot in enumerate(self.layout.parameters):
            yield index, vector[slot.offset : slot.offset + slot.size]

    def _blocks_with_codes(self, index: int, part: Tensor, codes: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Blocks of a tensor's elements and of their place in `codes`, shape (n,), small enough for the cache."""
        start = self.layout.parameters[index].offset
        return iter_blocks(part, codes[start : start + len(part)])

    def decode(self, memory: Tensor, out: Tensor) -> None:
        for block, codes, scale in self._unpack_blocks(memory, out):
            self._write_levels(codes, scale, block)

    def add_decoded(self, memory: Tensor, out: Tensor, factor: float) -> None:
        for block, codes, scale in self._unpack_blocks(memory, out):
            block.add_(self._write_levels(codes, scale, torch.empty_like(block)), alpha=factor)

    def _unpack_blocks(self, memory: Tensor, vector: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """The blocks of `vector`, each with its codes and its scale in `memory`."""
        scales, packed = self._split_message(memory)
        all_codes = self._room_for_codes(packed)
        if all_codes is not packed:
            unpack(packed, self.bits, all_codes)
        for index, part in self._tensors(vector):
            scale = scales[index]
            for block, codes in self._blocks_with_codes(index, part, all_codes):
                yield block, codes, scale

    def _write_levels(self, codes: Tensor, scale: Tensor, out: Tensor) -> Tensor:
        if not out.is_cpu:
            # CUDA divides by a number by multiplying with its reciprocal, which a CPU at the other end does not.
            return out.copy_(codes).sub_(self.half).div_(out.new_full((), self.half)).mul_(scale)
        levels = out.numpy()  # whose calls cost less than torch's
        levels[:] = codes.numpy()
        levels -= self.half
        levels /= self.half
        levels *= scale.item()
        return out

    def cut(self, memory: Tensor, part: LayoutSlice, out: Tensor) -> int:
        scales, packed = self._split_message(memory)
        own = scales[part.parameters.start : part.parameters.stop].view(torch.uint8)
        out[: len(own)] = own
        cut_packed(packed, self.layout.numel, self.bits, part.start, part.stop, out[len(own) :])
        return len(out)


def store_codes(values: Tensor, codes: Tensor) -> None:
    """Store non-negative floats as integer codes, rounded down: numpy is three times as fast as torch at this."""
    if codes.is_cpu:
        np.copyto(codes.numpy(), values.numpy(), casting="unsafe")
    else:
        codes.copy_(values)


def max_abs(vector: Tensor) -> float | Tensor:
    """max |x|."""
    if len(vector) == 0:
        return 0.0
    low, high = torch.aminmax(vector)
    if not vector.is_cpu:
        return torch.where(high > -low, high, -low)
    return max(-low.item(), high.item())


def mean_abs(vector: Tensor) -> float | Tensor:
    """sum |x| / n."""
    if len(vector) and not vector.is_cpu:
        sizes = vector.abs()
        mean = sizes.sum() / len(vector)
        largest = sizes.max()
        return torch.where(mean.isinf(), sizes.div_(largest).mean() * largest, mean)
    total = sum(block.abs().sum().item() for (block,) in iter_blocks(vector))
    if total == math.inf and (maximum := float(max_abs(vector))) < math.inf:
        return maximum * mean_abs(vector / maximum)
    return total / max(1, len(vector))


def l2_norm(vector: Tensor) -> float | Tensor:
    """sqrt(sum x^2), at least max |x| and at most the largest number of the type."""
    info = torch.finfo(vector.dtype)
    if len(vector) and not vector.is_cpu:
        largest = as_divisor(max_abs(vector))
        return torch.clamp(torch.linalg.vector_norm(vector / largest) * largest, max=info.max)
    squares = torch.dot(vector, vector).item()
    if info.tiny / info.eps < squares < math.inf:
        return math.sqrt(squares)
    if not 0.0 < (maximum := float(max_abs(vector))) < math.inf:
        return maximum
    scaled = vector / maximum
    return min(maximum * math.sqrt(torch.dot(scaled, scaled).item()), info.max)


def as_divisor(norm: float | Tensor) -> float | Tensor:
    """The norm, or 1 in place of 0."""
    return norm.masked_fill(norm == 0, 1.0) if isinstance(norm, Tensor) else norm or 1.0
