"""The rows that a gather has brought from all workers, and their concatenation along dim 0."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.placement import upload


class TensorParts:
    """The parts of one gathered tensor.

    Args:
        rows: Each worker's part, without a gradient.
        counts: For each worker, whether its rows count: False if it has a padding (dummy) batch, or no batch.
        worker: This worker's index in these lists.
        is_tracked: Whether some worker's part requires a gradient.

    Attributes:
        lengths: The number of rows that each worker contributes to the global batch.
        row_shapes: The different shapes of these rows. Only rows of one shape can be joined.
    """

    def __init__(self, rows: Sequence[Tensor], counts: Sequence[bool], worker: int, is_tracked: bool = False) -> None:
        self.rows = rows
        self.counts = counts
        self.worker = worker
        self.is_tracked = is_tracked
        self.lengths = [part.shape[0] * is_counted for part, is_counted in zip(rows, counts, strict=True)]
        self.row_shapes = list(dict.fromkeys([part.shape[1:] for part in compress(rows, self.lengths)]))

    def select(self, own: Tensor) -> Tensor:
        """Return the rows of this worker's tensor that count.

        Even without any, the backward pass has to reach the earlier layers, which may wait for all workers.
        """
        if self.lengths[self.worker]:
            return own
        shape = (0, *(self.row_shapes[0] if self.row_shapes else own.shape[1:]))
        if own.is_sparse:  # which cannot be sliced
            return own.new_empty(shape)
        return own[:0].reshape(shape)

    def join(self, own: Tensor) -> Tensor:
        """Concatenate the parts in new memory on the device of `own`, which is this worker's result of `select`."""
        pieces = list(compress(self.rows, self.lengths))
        if not pieces:
            return own.clone()
        if not (own.is_cpu or own.is_sparse) and all(piece.is_cpu for piece in pieces):
            joined = upload(torch.cat(pieces), own.device)  # one copy for all
            start = sum(self.lengths[: self.worker])
            joined[start : start + len(own)] = own
            return joined
        if self.lengths[self.worker]:
            pieces[sum(map(bool, self.lengths[: self.worker]))] = own
        return torch.cat([piece.to(own.device) for piece in pieces])

    def insert_padding(self, joined: Tensor) -> Tensor:
        """Return a result of `join` with the rows of dummy batches inserted at their workers' places, if shapes fit."""
        if any(len(part) and part.shape[1:] != joined.shape[1:] for part in self.rows):
            return joined
        pieces = zip(torch.split(joined, self.lengths), self.rows, self.counts, strict=True)
        return torch.cat([piece if is_counted else padding.to(joined) for piece, padding, is_counted in pieces])


class Parts(NamedTuple):
    """The parts of a global batch, as one worker has received them.

    Attributes:
        tensors: The packed tensors of each worker.
        own: This worker's index.
        weights: The weight of each worker's part in means over the batch.
        joining: What has packed the tensors.
        counts: As in `TensorParts`.
        tracked: The positions of the fields that require a gradient on some worker.
    """

    tensors: Sequence[Sequence[Tensor]]
    own: int
    weights: Sequence[float]
    joining: Joining
    counts: Sequence[bool]
    tracked: Collection[int] = ()

    @property
    def can_join(self) -> bool:
        """Whether the workers' tensors differ only in their numbers of rows."""
        return len({tuple([(tensor.dtype, tensor.shape[1:]) for tensor in tensors]) for tensors in self.tensors}) == 1

    def by_tensor(self) -> list[TensorParts]:
        """Return the parts of each packed tensor. All workers must have equally many tensors."""
        by_position = enumerate(zip(*self.tensors, strict=True))
        return [TensorParts(rows, self.counts, self.own, position in self.tracked) for position, rows in by_position]


def interleave_samples(rows: Tensor, lengths: list[int], samples: list[int]) -> Tensor:
    """Reorder rows that are concatenated by worker into dataset order, undoing a `DistributedSampler`'s sharding.

    `lengths` and `samples` are each worker's rows and samples. Unless all samples have equally many rows, `rows` is
    returned unchanged.
    """
    each = len(rows) // max(1, sum(samples))
    if not each or lengths != [each * count for count in samples]:
        return rows
    return rows[torch.cat([torch.arange(length, device="cpu") // each for length in lengths]).argsort(stable=True)]
