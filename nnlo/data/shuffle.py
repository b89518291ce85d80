"""The order of an epoch's samples: a pure function of seed and epoch.

Samples are numbered across the whole file list and divided into blocks of up to `buffer` samples: consecutive ones in
`Shuffle`, stretches from all over the list in `StratifiedShuffle`. Each epoch visits the blocks in random order, and
the samples within each block in random order. Batch k is the k-th slice of that order. The last batch may be short, but
a single sample joins the batch before it, since layers such as BatchNorm cannot train on one.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Span
from nnlo.data.index import within
from nnlo.data.scheduler import BatchSpan

#: Multiples of this number, modulo 1, are spread evenly however few of them are taken.
_GOLDEN_RATIO = (5**0.5 - 1) / 2


def training_batches(samples: int, batch: int) -> int:
    """The number of batches in an epoch of training: a single sample that is left over makes none of its own."""
    whole, left = divmod(samples, batch)
    return whole + (left > 1 or samples == 1 < batch)


@dataclass(frozen=True)
class Piece:
    """Samples of one block: numbers `start` to `stop - 1` of the `order` in which all of the block's are used.

    The order holds positions relative to the block's start.
    """

    block: int
    order: NDArray[np.int64]
    start: int
    stop: int

    @property
    def rows(self) -> NDArray[np.int64]:
        return self.order[self.start : self.stop]


class Order(ABC):
    """An order of `samples` samples, which are read in blocks of `buffer` and used in batches of `batch`."""

    samples: int
    batch: int
    buffer: int

    @property
    def batches(self) -> int:
        """Batches in an epoch."""
        return -(-self.samples // self.batch)

    def span(self, first: int, count: int = 1) -> tuple[int, int]:
        """The positions [start, stop) in an epoch's order of `count` batches from number `first`."""
        return self._start(first), self._start(first + count)

    def _start(self, k: int) -> int:
        return k * self.batch if k < self.batches else self.samples

    @property
    def blocks(self) -> int:
        return -(-self.samples // self.buffer)

    @property
    def shortest(self) -> int:
        """The number of samples in the shortest block."""
        return self.samples % self.buffer or self.buffer

    def bounds(self, block: int) -> tuple[int, int]:
        """The positions [start, stop) of a block's samples among those of all blocks."""
        return block * self.buffer, min((block + 1) * self.buffer, self.samples)

    def spans(self, block: int) -> list[Span]:
        """The numbers of a block's samples in the file list, in ascending order."""
        return [self.bounds(block)]

    @abstractmethod
    def batch_pieces(self, epoch: int, k: int) -> list[Piece]:
        """The pieces of blocks that make up batch k, in order."""

    def blocks_of(self, dealt: BatchSpan) -> Iterable[int]:
        """The blocks that a range of batches reads, in order, each once."""
        start, stop = self.span(dealt.first, dealt.count)
        return self._blocks_between(dealt.epoch, start, stop) if start < stop else ()

    @abstractmethod
    def _blocks_between(self, epoch: int, start: int, stop: int) -> Iterable[int]:
        """The blocks that hold the positions [start, stop) of an epoch's order, an interval that is not empty."""


@dataclass(frozen=True)
class InOrder(Order):
    """Every epoch in the order of the file list, as for validation. A block is a whole number of batches."""

    samples: int
    batch: int
    buffer: int

    @classmethod
    def of(cls, samples: int, batch: int, buffer: int) -> InOrder:
        """With blocks of about `buffer` samples."""
        return cls(samples, batch, max(1, buffer // batch) * batch)

    def batch_pieces(self, epoch: int, k: int) -> list[Piece]:
        start, stop = self.span(k)
        block = start // self.buffer
        begin = block * self.buffer
        return [Piece(block, counted(min(self.buffer, self.samples)), start - begin, stop - begin)]

    def _blocks_between(self, epoch: int, start: int, stop: int) -> Iterable[int]:
        return range(start // self.buffer, -(-stop // self.buffer))


@lru_cache(maxsize=2)
def counted(samples: int) -> NDArray[np.int64]:
    """The positions of so many samples, in order; not to be changed."""
    return np.arange(samples)


class Shuffle(Order):
    """A new random order in each epoch, shuffled in blocks of `buffer` consecutive samples."""

    def __init__(self, samples: int, batch: int, buffer: int, seed: int) -> None:
        self.samples, self.batch, self.buffer, self.seed = samples, batch, buffer, seed
        self._block_order = lru_cache(maxsize=2)(self._permute_blocks)
        self._sample_order = lru_cache(maxsize=4)(self._permute_samples)

    @property
    def batches(self) -> int:
        return training_batches(self.samples, self.batch)

    def batch_pieces(self, epoch: int, k: int) -> list[Piece]:
        order, ends = self._block_order(epoch)
        start, stop = self.span(k)
        pieces = []
        at = bisect_right(ends, start)
        while start < stop:
            block, end = order[at], ends[at]
            low, high = self.bounds(block)
            begin = end - (high - low)
            until = min(stop, end)
            pieces.append(Piece(block, self._sample_order(epoch, block), start - begin, until - begin))
            start, at = until, at + 1
        return pieces

    def _blocks_between(self, epoch: int, start: int, stop: int) -> Iterable[int]:
        order, ends = self._block_order(epoch)
        return order[bisect_right(ends, start) : bisect_right(ends, stop - 1) + 1]

    def _permute_blocks(self, epoch: int) -> tuple[list[int], list[int]]:
        """The blocks in the epoch's order, and the position at which each of them ends."""
        order = np.random.default_rng([self.seed, epoch]).permutation(self.blocks).tolist()
        sizes = (high - low for low, high in map(self.bounds, order))
        return order, list(accumulate(sizes))

    def _permute_samples(self, epoch: int, block: int) -> NDArray[np.int64]:
        low, high = self.bounds(block)
        return np.random.default_rng([self.seed, epoch, block + 1]).permutation(high - low)


class StratifiedShuffle(Shuffle):
    """A new random order in each epoch, in which every block is a stratified sample of the whole list.

    The stretches form a table, filled row by row, with as many columns as there are blocks. So each row, a stratum, is
    one region of the list. Each row is rotated at random, and the blocks are cut from the columns, one column after
    another. The rows are taken in an order in which any part of a column is spread over the list, too.

    All blocks are full, so that they match the ranges dealt to workers, except for the last two of an epoch. These
    share the rest, which might otherwise be a single stretch.

    Args:
        edges: The first sample of each stretch, in ascending order, and at the end the number of samples.
        batch: The number of samples in a batch.
        buffer: The most samples in a block.
        seed: Determines the order.
        redraws: Whether other stretches meet in each epoch; blocks are then numbered on through the epochs. Without
            it, blocks that stay in memory need not be read again.
    """

    def __init__(self, edges: NDArray[np.int64], batch: int, buffer: int, seed: int, redraws: bool) -> None:
        super().__init__(int(edges[-1]), batch, buffer, seed)
        self.redraws = redraws
        strata = -(-(len(edges) - 1) // self.blocks)
        self._edges = np.pad(edges, (0, strata * self.blocks + 1 - len(edges)), mode="edge")
        self._strata = np.argsort(np.argsort(np.arange(strata) * _GOLDEN_RATIO % 1))
        self._table = lru_cache(maxsize=2)(self._rotate_strata)
        self._full_blocks = max(0, self.blocks - 2)
        rest = self.samples - self._full_blocks * buffer
        half = rest // 2 // batch * batch
        if not half or rest - half > buffer:
            half = rest // 2
        self._last_start = self.samples - rest + half if self.blocks > 1 else 0

    @property
    def shortest(self) -> int:
        return min(high - low for low, high in map(self.bounds, range(self._full_blocks, self.blocks)))

    def bounds(self, block: int) -> tuple[int, int]:
        block %= self.blocks
        if block == self.blocks - 1:
            return self._last_start, self.samples
        return block * self.buffer, min((block + 1) * self.buffer, self._last_start)

    def spans(self, block: int) -> list[Span]:
        rotations, ends = self._table(block // self.blocks)
        start, stop = self.bounds(block)
        first, last = np.searchsorted(ends, (start, stop - 1), side="right")
        columns = np.arange(first, last + 1)[:, None]
        stretches = (self._strata * self.blocks + (columns + rotations) % self.blocks).ravel()
        spans = list(zip(self._edges[stretches].tolist(), self._edges[stretches + 1].tolist(), strict=True))
        skipped = int(ends[first - 1]) if first else 0
        return sorted(within(spans, start - skipped, stop - skipped))

    def _rotate_strata(self, epoch: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """The rotation of each row, and the position at which each column ends."""
        rotations = np.random.default_rng([self.seed, epoch, 0, 1]).integers(self.blocks, size=len(self._strata))
        sizes = np.zeros(self.blocks, np.int64)
        for begin, rotation in zip(self._strata * self.blocks, rotations, strict=True):
            sizes += np.roll(np.diff(self._edges[begin : begin + self.blocks + 1]), -rotation)
        return rotations, np.cumsum(sizes)

    def _permute_blocks(self, epoch: int) -> tuple[list[int], list[int]]:
        full = np.random.default_rng([self.seed, epoch]).permutation(self._full_blocks).tolist()
        first = epoch * self.blocks if self.redraws else 0
        order = [first + block for block in (*full, *range(self._full_blocks, self.blocks))]
        return order, list(accumulate(high - low for low, high in map(self.bounds, order)))
