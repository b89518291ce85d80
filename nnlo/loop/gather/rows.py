"""Joins the workers' parts of a tensor along its first axis."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.errors import DataError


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
    def lengths(self) -> list[int]:
        """The rows that each worker has in the global batch."""
        return [len(part) * is_counted for part, is_counted in zip(self.rows, self.counts, strict=True)]

    @property
    def are_equal(self) -> bool:
        """Whether all workers have the same part."""
        first = self.rows[0]
        return all(other.device == first.device and torch.equal(other, first) for other in self.rows[1:])

    def join(self, own: Tensor, cure: str) -> Tensor:
        """The rows of the global batch, whose gradient flows back to `own`, this worker's part.

        Raises:
            DataError: With the `cure`, if the parts differ in more than their length.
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
        """Put the rows of the padding batches into their places in a result of `join`, if they fit."""
        if any(len(part) and part.shape[1:] != joined.shape[1:] for part in self.rows):
            return joined
        pieces = zip(torch.split(joined, self.lengths), self.rows, self.counts, strict=True)
        return torch.cat([piece if is_counted else padding.to(joined) for piece, padding, is_counted in pieces])


def interleave_samples(rows: Tensor, lengths: list[int], samples: list[int]) -> Tensor:
    """Put joined rows into the order of a `DistributedSampler`, if each of the workers' samples has equally many."""
    each = len(rows) // max(1, sum(samples))
    if not each or lengths != [each * count for count in samples]:
        return rows
    return rows[torch.cat([torch.arange(length, device="cpu") // each for length in lengths]).argsort(stable=True)]
