"""Divides a flat vector into consecutive slices, one for each parameter server."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from torch import Tensor

from nnlo.tensors.flat import Layout, TensorSlot

#: Slices begin at multiples of this where they can, so that vector instructions round each element as in the whole.
_ALIGNMENT = 64
#: Up to this number of slices, all are about equally long.
_FEW_SLICES = 8


@dataclass(frozen=True)
class LayoutSlice:
    """The elements [start, stop) of a flat vector.

    Attributes:
        parameters: the positions in the whole layout of the parameters that lie in it, whole or in part.
        layout: its own layout, in which a part of a parameter has one axis. The first slice has all buffers.
    """

    start: int
    stop: int
    parameters: range
    layout: Layout

    @classmethod
    def of(cls, whole: Layout, start: int, stop: int) -> LayoutSlice:
        offsets = [slot.offset for slot in whole.parameters]
        members = range(bisect_right(offsets, start) - 1, bisect_left(offsets, stop))
        slots = []
        for slot in whole.parameters[members.start : members.stop]:
            first = max(slot.offset, start)
            size = min(slot.offset + slot.size, stop) - first
            slots.append(TensorSlot(slot.name, slot.shape if size == slot.size else (size,), first - start))
        layout = replace(whole, parameters=tuple(slots), mutated=())
        return cls(start, stop, members, replace(layout, buffers=(), counters=(), norms=()) if start else layout)

    def view(self, vector: Tensor) -> Tensor:
        """This slice's elements of a whole vector."""
        return vector[self.start : self.stop]

    def clip(self, ranges: Iterable[Sequence[int]]) -> tuple[tuple[int, int], ...]:
        """What lies in it of these ranges [start, stop) of the whole vector, counted from its own start."""
        inside = ((max(start, self.start), min(stop, self.stop)) for start, stop in ranges)
        return tuple((start - self.start, stop - self.start) for start, stop in inside if start < stop)


def cut_parameters(whole: Layout, slices: Iterable[LayoutSlice]) -> dict[TensorSlot, TensorSlot]:
    """The parts of the parameters that lie in several slices, each with its parameter; all in the whole vector."""
    return {
        TensorSlot(own.name, own.shape, part.start + own.offset): whole.parameters[index]
        for part in slices
        for index, own in zip(part.parameters, part.layout.parameters, strict=True)
        if own.size < whole.parameters[index].size
    }


def first_share(count: int) -> float:
    """The share of the weights in the first of `count` slices.

    Among many it is short, since rank 0 also sends orders to all servers. The others grow by about 3 % at most.
    """
    length = min(1.0, _FEW_SLICES / count)
    return length / (length + count - 1)


def split_layout(layout: Layout, count: int, keeps_tensors: bool, runs: Iterable[int] = ()) -> tuple[LayoutSlice, ...]:
    """Divide a layout into slices, none of them empty.

    Args:
        count: the number of slices; there are fewer if the layout does not allow so many.
        keeps_tensors: whether slices end only where parameters do.
        runs: where the ranges begin that an optimizer steps one by one; a border is aligned within its range.
    """
    total = layout.numel
    step = min(_ALIGNMENT, 1 << max(1, total // count).bit_length() - 1)
    places = [slot.offset for slot in layout.parameters if slot.size] if keeps_tensors else range(0, total, step)
    count = min(count, len(places))
    chosen = [0]
    for remaining in range(count - 1, 0, -1):
        start = places[chosen[-1]]
        ideal = start + (total - start) / (remaining + 1) if start else total * first_share(count)
        above = min(bisect_left(places, ideal), len(places) - 1)
        nearest = above if places[above] - ideal <= ideal - places[above - 1] else above - 1
        chosen.append(min(max(nearest, chosen[-1] + 1), len(places) - remaining))
    edges = [places[index] for index in chosen]
    if not keeps_tensors:
        starts = sorted({0, *runs})
        edges = [edge - (edge - starts[bisect_right(starts, edge) - 1]) % step for edge in edges]
    return tuple(LayoutSlice.of(layout, start, stop) for start, stop in pairwise([*edges, total]))
