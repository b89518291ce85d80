"""Concatenates the workers' slices of a tensor along dim 0, keeping the gradient of this worker's slice."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.errors import DataError


class TensorParts(NamedTuple):
    """The slices of one tensor that an all-gather has brought from all workers.

    Attributes:
        rows: Each worker's slice, without a gradient.
        counts: For each worker, whether its rows count: False if it has a padding (dummy) batch.
        worker: This worker's index in these lists.
    """

    rows: list[Tensor]
    counts: list[bool]
    worker: int

    @property
    def lengths(self) -> list[int]:
        """The number of rows that each worker contributes to the global batch; 0 for a padding (dummy) batch."""
        return [len(part) * is_counted for part, is_counted in zip(self.rows, self.counts, strict=True)]

    @property
    def are_equal(self) -> bool:
        """Whether all workers have sent the same tensor."""
        first = self.rows[0]
        return all(other.device == first.device and torch.equal(other, first) for other in self.rows[1:])

    def join(self, own: Tensor, cure: str) -> Tensor:
        """Concatenate the workers' slices along dim 0, using `own` for this worker's so that gradients reach it.

        Raises:
            DataError: If the slices differ in another dimension than the first; `cure` is the message's advice.
        """
        filled = {worker: self.rows[worker] for worker, length in enumerate(self.lengths) if length}
        shapes = list(dict.fromkeys(part.shape[1:] for part in filled.values())) or [own.shape[1:]]
        if len(shapes) > 1:
            first, second = (", ".join(map(str, ["n", *shape])) for shape in shapes[:2])
            raise DataError(
                f"gather: the workers' parts have the shapes ({first}) and ({second}), which cannot be joined by rows: "
                + cure
            )
        if self.worker in filled:
            filled[self.worker] = own
        elif own.requires_grad or not filled:  # the backward pass has to reach the layers that wait for all workers
            filled[self.worker] = own[:0].reshape(0, *shapes[0])
        return torch.cat([filled[worker].to(own.device) for worker in sorted(filled)])

    def insert_padding(self, joined: Tensor) -> Tensor:
        """Return a result of `join` with the rows of dummy batches inserted at their workers' places, if shapes fit."""
        if any(len(part) and part.shape[1:] != joined.shape[1:] for part in self.rows):
            return joined
        pieces = zip(torch.split(joined, self.lengths), self.rows, self.counts, strict=True)
        return torch.cat([piece if is_counted else padding.to(joined) for piece, padding, is_counted in pieces])


def interleave_samples(rows: Tensor, lengths: list[int], samples: list[int]) -> Tensor:
    """Reorder rows that are concatenated by worker into dataset order, undoing a `DistributedSampler`'s sharding.

    `lengths` and `samples` are each worker's rows and samples. Unless all samples have equally many rows, `rows` is
    returned unchanged.
    """
    each = len(rows) // max(1, sum(samples))
    if not each or lengths != [each * count for count in samples]:
        return rows
    return rows[torch.cat([torch.arange(length, device="cpu") // each for length in lengths]).argsort(stable=True)]
