"""Splits the samples of a file list into K equal folds: one to validate on, the others to train on.

Each file is cut into up to STRETCHES stretches, and each stretch into K runs of consecutive samples, one for each fold,
in random order. So each fold has samples from all over every file, even a sorted one, and can be read in few pieces.
The folds are a pure function of the seed, the files' sample counts and K.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Span
from nnlo.data.index import SampleIndex
from nnlo.data.split import SplitSet
from nnlo.errors import OptionsError

#: The most runs that a fold has in one file; more than a split has there, since folds are small.
STRETCHES = 64


@dataclass(frozen=True)
class FoldSet(SplitSet):
    """The training or validation set; fold `number` of `folds` is held out."""

    folds: Folds = field(compare=False)
    number: int

    def held_out(self, file_number: int, rng: np.random.Generator) -> list[Span]:
        sizes = self.folds.count_in_file(file_number)
        # Each row is a stretch. Columns are folds in `lengths`, and positions within the stretch in the other arrays.
        stretches = max(1, min(STRETCHES, int(sizes.max())))
        lengths = np.diff(np.arange(stretches + 1)[:, None] * sizes // stretches, axis=0)
        orders = rng.permuted(np.tile(np.arange(len(sizes)), (stretches, 1)), axis=1)
        stops = np.take_along_axis(lengths, orders, axis=1).cumsum()[orders.ravel() == self.number]
        begins = stops - lengths[:, self.number]
        return list(zip(begins.tolist(), stops.tolist(), strict=True))


@dataclass(frozen=True)
class Fold:
    """Fold `number`, from 0, of `count`. For one seed, folds are disjoint and their sizes differ by at most one.

    Raises:
        OptionsError: If there is no such fold.
    """

    number: int
    count: int

    def __post_init__(self) -> None:
        if self.count < 2 or not 0 <= self.number < self.count:
            raise OptionsError(f"--n-fold: there is no fold {self.number} of {self.count}: make 2 or more, from 0 on")

    def split(self, index: SampleIndex, seed: int) -> tuple[SplitSet, SplitSet]:
        """The training set, which is all other folds, and the validation set, which is this fold."""
        folds = Folds(index, self.count, seed)
        return folds.make_set(self.number, validates=False), folds.make_set(self.number, validates=True)


class Folds:
    """All `count` folds of an index. Each is made when it is asked for, since a worker keeps only its own."""

    def __init__(self, index: SampleIndex, count: int, seed: int) -> None:
        self._index = index
        self._count = count
        self._seed = seed
        self._numbers, counts = index.distinct_files()
        self._samples = np.array(counts, np.int64)[list(self._numbers)]
        self._remainders = _deal_remainders(counts, count, seed)[list(self._numbers)]

    def count_in_file(self, file_number: int) -> NDArray[np.int64]:
        """The number of samples that each fold has in a file."""
        return np.asarray(self._samples[file_number] // self._count + self._remainders[file_number].astype(np.int64))

    def make_set(self, number: int, validates: bool) -> FoldSet:
        """Fold `number` if it `validates`, and otherwise all other folds together."""
        held_out = self._samples // self._count + self._remainders[:, number]
        others = self._samples - held_out
        sizes = tuple(zip(others.tolist(), held_out.tolist(), strict=True))
        ends = tuple(np.cumsum(held_out if validates else others).tolist())
        index = self._index
        return FoldSet(
            index.files, ends, sizes, self._numbers, self._seed, validates, self, number, real_paths=index.real_paths
        )


def _deal_remainders(counts: Sequence[int], folds: int, seed: int) -> NDArray[np.uint8]:
    """The samples that each fold gets of each file beyond an equal part. The folds take turns, in random orders."""
    rng = np.random.default_rng([seed, len(counts)])  # [seed, i] is for file i
    remainders = np.zeros((len(counts), folds), np.uint8)
    turns: NDArray[np.int64] = np.empty(0, np.int64)
    for file_number, count in enumerate(counts):
        rest = count % folds
        if len(turns) < rest:
            turns = np.concatenate([turns, rng.permutation(folds)])
        remainders[file_number] = np.bincount(turns[:rest], minlength=folds)
        turns = turns[rest:]
    return remainders
