"""Joins the workers' parts of tensors by rows, and leads the gradients back to each worker's own rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.errors import DataError

#: Given which tensors have a gradient on this worker, tells which have one on any worker.
FindUsed = Callable[[list[bool]], list[bool]]


class TensorParts(NamedTuple):
    """The workers' parts of one tensor.

    Attributes:
        rows: The part of each worker, without a gradient.
        counts: For each worker, False if it has a padding batch.
        worker: This worker.
    """

    rows: list[Tensor]
    counts: list[bool]
    worker: int

    @property
    def counted(self) -> list[Tensor]:
        return [part for part, is_counted in zip(self.rows, self.counts, strict=True) if is_counted]

    @property
    def lengths(self) -> list[int]:
        """The rows that each worker has in the global batch."""
        return [len(part) * is_counted for part, is_counted in zip(self.rows, self.counts, strict=True)]

    def join(self, keeps_padding: bool) -> Tensor:
        """The rows of the global batch; with `keeps_padding`, also those of the padding batches, if they fit.

        Raises:
            DataError: If the parts differ in more than their length.
        """
        shapes = _list_row_shapes(self.counted)
        if len(shapes) > 1:
            first, second = (", ".join(map(str, ["n", *shape])) for shape in shapes[:2])
            raise DataError(
                f"gather: the workers' parts have the shapes ({first}) and ({second}), which cannot be joined by rows: "
                "if collate_fn pads each part by itself, give nnlo.init() collate_whole=True"
            )
        parts = self.rows if keeps_padding and len(_list_row_shapes(self.rows)) == 1 else self.counted
        own = self.rows[self.worker]
        filled = [part for part in parts if len(part)] or parts[:1] or [own[:0]]
        device = filled[0].device if all(part.device == filled[0].device for part in filled) else own.device
        return torch.cat([part.to(device) for part in filled])


def _list_row_shapes(parts: list[Tensor]) -> list[torch.Size]:
    return list(dict.fromkeys(part.shape[1:] for part in parts if len(part)))


class Backflow(NamedTuple):
    """What the backward pass of gathered tensors needs.

    Attributes:
        lengths: For each tensor, the rows that each worker has in the global batch.
        worker: This worker.
        is_counted: False if this worker has a padding batch, whose loss counts for nothing.
        find_used: The first of the two collectives.
        add_up: The second: replaces a vector by its sum over the workers.
    """

    lengths: list[list[int]]
    worker: int
    is_counted: bool
    find_used: FindUsed
    add_up: Callable[[Tensor], None]


class GatheredRows(torch.autograd.Function):
    """Joined tensors as a function of this worker's parts, which get the sum of all workers' gradients for their rows.

    The gradients of all tensors travel in one vector. A tensor that no worker's loss has used gets none.
    """

    @staticmethod
    def forward(ctx: Any, flow: Backflow, joined: list[Tensor], *own: Tensor) -> tuple[Tensor, ...]:
        ctx.set_materialize_grads(False)
        ctx.flow = flow
        ctx.own = [(part.shape, part.dtype, part.device) for part in own]
        ctx.row_shapes = [tensor.shape[1:] for tensor in joined]
        return tuple(joined)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        flow: Backflow = ctx.flow
        are_used = flow.find_used([gradient is not None for gradient in gradients])
        used = [number for number, is_used in enumerate(are_used) if is_used]
        results: list[Tensor | None] = [None] * len(gradients)
        if not used:
            return None, None, *results
        shapes = [torch.Size([sum(flow.lengths[number]), *ctx.row_shapes[number]]) for number in used]
        dtype = reduce(torch.promote_types, (ctx.own[number][1] for number in used))
        vector = torch.zeros(sum(shape.numel() for shape in shapes), dtype=dtype, device=ctx.own[used[0]][2])
        totals = _view_as_tensors(vector, shapes)
        for number, total in zip(used, totals, strict=True):
            if flow.is_counted and (gradient := gradients[number]) is not None:
                total.copy_(gradient)
        flow.add_up(vector)
        for number, total in zip(used, totals, strict=True):
            shape, dtype, device = ctx.own[number]
            rows = torch.split(total, flow.lengths[number])[flow.worker]
            rows = rows if dtype.is_complex else rows.real
            results[number] = rows.to(device) if len(rows) else torch.zeros(shape, dtype=dtype, device=device)
        return None, None, *results


def _view_as_tensors(vector: Tensor, shapes: Sequence[torch.Size]) -> list[Tensor]:
    pieces = torch.split(vector, [shape.numel() for shape in shapes])
    return [piece.view(shape) for piece, shape in zip(pieces, shapes, strict=True)]


def interleave_samples(rows: Tensor, lengths: list[int], samples: list[int]) -> Tensor:
    """Put joined rows into the order of a `DistributedSampler`, if each of the workers' samples has equally many."""
    each = len(rows) // max(1, sum(samples))
    if not each or lengths != [each * count for count in samples]:
        return rows
    return rows[torch.cat([torch.arange(length, device="cpu") // each for length in lengths]).argsort(stable=True)]
