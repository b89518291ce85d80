"""Encodes a vector slice by slice, so that each slice can go to another worker."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any

from torch import Tensor

from nnlo.compress.base import Codec, SliceableCodec, State
from nnlo.compress.bins import Bins, BinsOptions
from nnlo.compress.topk import Topk
from nnlo.options import Options
from nnlo.tensors.flat import Layout
from nnlo.tensors.slices import LayoutSlice


class SlicedCodec(Codec[Options]):
    """Encodes consecutive slices by a codec each, into rows of equal length. All slices share one sender's state.

    Attributes:
        parts: The codec of each slice.
        row_bytes: The length of a row, which begins with its slice's encoding.
    """

    def __init__(self, layout: Layout, parts: Sequence[SliceableCodec[Any]]) -> None:
        self.settings = parts[0].settings
        self.layout = layout
        self.parts = parts
        longest = max(part.nbytes for part in parts)
        self.row_bytes = longest + -longest % layout.dtype.itemsize
        self.nbytes = len(parts) * self.row_bytes

    @classmethod
    def of(cls, codec: SliceableCodec[Any], count: int) -> SlicedCodec:
        """`codec` for `count` slices whose encodings are about equally long; there must be as many elements."""
        if isinstance(codec, Topk):
            return _SlicedTopk(codec, count)
        slices = (LayoutSlice.of(codec.layout, start, stop) for start, stop in pairwise(_find_edges(codec, count)))
        return cls(codec.layout, [type(codec)(codec.settings, part.layout) for part in slices])

    def for_means(self) -> SlicedCodec:
        """The codec for the means of the same slices."""
        return SlicedCodec(self.layout, [part.for_means() for part in self.parts])

    def split(self, vector: Tensor) -> Sequence[Tensor]:
        """The slices of a vector, as views."""
        return vector.split_with_sizes([part.layout.numel for part in self.parts])

    def init(self, seed: int, feedback: bool = False) -> State:
        return self.parts[0].init(seed, feedback)

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        for part, values, row in self._pair(vector, memory):
            part.encode(values, row, state)

    def decode(self, memory: Tensor, out: Tensor) -> None:
        for part, values, row in self._pair(out, memory):
            part.decode(row, values)

    def add_decoded(self, memory: Tensor, out: Tensor, factor: float) -> None:
        for part, values, row in self._pair(out, memory):
            part.add_decoded(row, values, factor)

    def _pair(self, vector: Tensor, memory: Tensor) -> Iterator[tuple[Codec[Any], Tensor, Tensor]]:
        rows = memory.view(-1, self.row_bytes)
        for part, values, row in zip(self.parts, self.split(vector), rows, strict=True):
            yield part, values, row[: part.nbytes]


class _SlicedTopk(SlicedCodec):
    """The largest elements of the whole vector, and zeros, in bins of 8 bits.

    The largest elements crowd in a few slices, and an equal number from each slice trains worse. The mean of many
    workers' elements is dense anyway.
    """

    def __init__(self, codec: Topk, count: int) -> None:
        super().__init__(codec.layout, SlicedCodec.of(Bins(BinsOptions(), codec.layout), count).parts)
        self._topk = codec

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        super().encode(self._topk.sparsify(vector), memory, state)


def _find_edges(codec: SliceableCodec[Any], count: int) -> list[int]:
    """Where the slices begin and end. A slice with many small tensors is shorter, since each tensor has a scale."""
    slots = codec.layout.parameters
    numel = codec.layout.numel
    costs = [0, *accumulate(codec.tensor_cost + slot.size for slot in slots)]
    edges = [0]
    for number in range(1, count):
        cost = costs[-1] * number // count
        index = bisect_right(costs, cost) - 1
        edge = slots[index].offset + max(0, cost - costs[index] - codec.tensor_cost)
        edges.append(min(max(edge, edges[-1] + 1), numel - (count - number)))
    return [*edges, numel]
