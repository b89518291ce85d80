"""Integers from -K to K, packed without loss into as few bits as possible.

There are 2 K of them without zero, otherwise 2 K + 1: with K = 2**(b - 1), that takes b or b + 1 bits each.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from nnlo.compress.base import Codec, Scope, SliceableCodec, State
from nnlo.compress.packing import LookupDecoder, cut_packed, pack, packed_bytes, unpack
from nnlo.errors import OptionsError
from nnlo.options import Options, option
from nnlo.tensors.flat import Layout
from nnlo.tensors.fused import run_fused
from nnlo.tensors.ops import iter_blocks, scratch_for
from nnlo.tensors.placement import HOST
from nnlo.tensors.slices import LayoutSlice

#: Types of integers, the smallest first.
_INTEGER_TYPES = (torch.int8, torch.int16, torch.int32, torch.int64)


@dataclass(frozen=True, kw_only=True)
class LevelSettings(Options):
    """K is `most`; `zeros`: whether zero is one of the levels."""

    most: int = option(1, help="the largest level", at_least=1)
    zeros: bool = option(True, help="whether zero is a level")

    @property
    def bits(self) -> int:
        return (2 * self.most + self.zeros - 1).bit_length()


class PackedLevels(SliceableCodec[LevelSettings]):
    """For vectors that hold only levels; their type has to hold each of them exactly."""

    Settings = LevelSettings
    needs_feedback = False
    scope = Scope.ELEMENT
    types = (torch.float16, torch.bfloat16, torch.float32, torch.float64)

    def __init__(self, settings: LevelSettings, layout: Layout) -> None:
        super().__init__(settings, layout)
        if settings.most > (limit := round(1 / torch.finfo(layout.dtype).eps)):
            raise OptionsError(f"{layout.dtype} cannot count levels beyond {limit}: lower --num-bits")
        self.nbytes = packed_bytes(layout.numel, settings.bits)
        self._codes = torch.empty(layout.numel, dtype=torch.uint8 if settings.bits <= 8 else torch.int32, device="cpu")
        self._integer_type = smallest_int_type(settings.most)
        self._tables = {}
        if 8 % settings.bits == 0:
            levels = self._decode_codes(torch.arange(1 << settings.bits, device="cpu"))
            self._tables = {dtype: LookupDecoder(levels.to(dtype)) for dtype in (self._integer_type, layout.dtype)}

    def room(self, device: torch.device = HOST) -> Tensor:
        return torch.empty(self.layout.numel, dtype=self._integer_type, device=device)

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        """Level l has code l + K; without zero, the codes of positive levels are one lower."""
        if self._run_fused("pack", vector, memory):
            return
        if self.settings.bits == 1:
            pack(torch.gt(vector, 0), 1, memory)
            return
        all_codes = scratch_for(vector, self._codes)
        for part, codes in iter_blocks(vector, all_codes):
            level = part.to(torch.int32) + self.settings.most
            if not self.settings.zeros:
                level.sub_(torch.gt(part, 0).int())
            codes.copy_(level)
        pack(all_codes, self.settings.bits, memory)

    def decode(self, memory: Tensor, out: Tensor) -> None:
        if self._run_fused("unpack", out, memory) or self._run_fused("unpack_small", out, memory):
            return
        if self._tables and out.is_cpu:
            self._tables[out.dtype].read(memory, out)
            return
        all_codes = scratch_for(out, self._codes)
        unpack(memory, self.settings.bits, all_codes)
        for codes, target in iter_blocks(all_codes, out):
            target.copy_(self._decode_codes(codes.to(self._integer_type)))

    def cut(self, memory: Tensor, part: LayoutSlice, out: Tensor) -> int:
        cut_packed(memory, self.layout.numel, self.settings.bits, part.start, part.stop, out)
        return len(out)

    def _run_fused(self, name: str, levels: Tensor, memory: Tensor) -> bool:
        settings = self.settings
        return settings.most < 128 and run_fused(name, (levels, memory), settings.bits, settings.most, settings.zeros)

    def _decode_codes(self, codes: Tensor) -> Tensor:
        """Turn codes into the levels that they stand for, in place."""
        levels = codes.sub_(self.settings.most)
        return levels if self.settings.zeros else levels.add_(torch.ge(levels, 0))


class IntegerLevels(Codec[LevelSettings]):
    """Stores each level as one integer, not packed, for shared memory, where other ranks read them in place."""

    Settings = LevelSettings
    needs_feedback = False
    types = PackedLevels.types

    def __init__(self, settings: LevelSettings, layout: Layout) -> None:
        super().__init__(settings, layout)
        self._integer_type = smallest_int_type(settings.most)
        self.nbytes = layout.numel * self._integer_type.itemsize

    def levels(self, memory: Tensor) -> Tensor:
        """The levels, shape (n,), in the same memory."""
        return memory.view(self._integer_type)

    def room(self, device: torch.device = HOST) -> Tensor:
        return torch.empty(self.layout.numel, dtype=self._integer_type, device=device)

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        self.levels(memory).copy_(vector)

    def decode(self, memory: Tensor, out: Tensor) -> None:
        out.copy_(self.levels(memory))


def smallest_int_type(most: int) -> torch.dtype:
    """The smallest integer type that holds -most to most."""
    return next(dtype for dtype in _INTEGER_TYPES if torch.iinfo(dtype).max >= most)
