"""Splits the samples of a file list into K equal folds: one to validate on, the others to train on.

Each file is cut into up to STRETCHES stretches, and each stretch into K runs of consecutive samples, one for each fold,
in random order. So each fold has samples from all over every file, even a sorted one, and can be read in few pieces.
The folds are a pure function of the seed, the files' sample counts and K.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, islice

import numpy as np

from nnlo.data.base import Span
from nnlo.data.index import SampleIndex
from nnlo.data.split import SplitSet
from nnlo.errors import OptionsError

#: The most runs that a fold has in one file; more than a split has there, since folds are small.
STRETCHES = 64


@dataclass(frozen=True)
class FoldSet(SplitSet):
    """The training or validation set; `folds` holds each file's number of samples by fold, and `number` is held out."""

    folds: tuple[tuple[int, ...], ...]
    number: int

    def held_out(self, file_number: int, rng: np.random.Generator) -> list[Span]:
        sizes = self.folds[file_number]
        # Each row is a stretch. Columns are folds in `lengths`, and positions within the stretch in the other arrays.
        stretches = max(1, min(STRETCHES, max(sizes)))
        lengths = np.diff(np.arange(stretches + 1)[:, None] * np.array(sizes) // stretches, axis=0)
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
        numbers, counts = index.distinct_files()
        by_number = list(_fold_sizes_by_file(counts, self.count, seed))
        folds = tuple(by_number[number] for number in numbers)
        sizes = tuple((sum(file_sizes) - file_sizes[self.number], file_sizes[self.number]) for file_sizes in folds)
        train_ends, val_ends = (tuple(accumulate(file_sizes[side] for file_sizes in sizes)) for side in (0, 1))
        return (
            FoldSet(index.files, train_ends, sizes, numbers, seed, validates=False, folds=folds, number=self.number),
            FoldSet(index.files, val_ends, sizes, numbers, seed, validates=True, folds=folds, number=self.number),
        )


def _fold_sizes_by_file(counts: Sequence[int], folds: int, seed: int) -> Iterator[tuple[int, ...]]:
    """For each file, the number of samples in each fold: equal parts, with the remainder given to the folds in turn."""
    turns = _cycle_shuffled(folds, np.random.default_rng([seed, len(counts)]))  # [seed, i] is for file i
    for count in counts:
        rest = Counter(islice(turns, count % folds))
        yield tuple(count // folds + rest[fold] for fold in range(folds))


def _cycle_shuffled(folds: int, rng: np.random.Generator) -> Iterator[int]:
    """Yield all folds in random order, then again in another order, endlessly."""
    while True:
        yield from map(int, rng.permutation(folds))
