"""Splits the samples of a file list into K equal folds: one to validate on, the others to train on.

Each file is cut into up to STRETCHES stretches, and each stretch into K runs of consecutive samples, one for each fold,
in random order. So each fold has samples from all over every file, even a sorted one, and can be read in few pieces.
The folds are a pure function of the seed, the files' sample counts and K.

Stratified folds cut the samples of each class in that way, and so depend on the labels too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Span
from nnlo.data.index import SampleIndex
from nnlo.data.split import SplitSet
from nnlo.errors import DataError, OptionsError

#: The most runs that a fold has in one file; more than a split has there, since folds are small.
STRETCHES = 64
#: The option that asks for a `StratifiedFold`.
STRATIFIED_FLAG = "--fold-by stratified"


@dataclass(frozen=True)
class FoldSet(SplitSet):
    """The training or validation set; fold `number` of `folds` is held out."""

    folds: Folds = field(compare=False)
    number: int

    def held_out(self, file_number: int, rng: np.random.Generator) -> list[Span]:
        owners, lengths = _draw_runs(self.folds.count_in_file(file_number), STRETCHES, rng)
        stops = lengths.cumsum()[owners == self.number]
        begins = stops - lengths[owners == self.number]
        return list(zip(begins.tolist(), stops.tolist(), strict=True))


def _draw_runs(
    sizes: NDArray[np.int64], most_stretches: int, rng: np.random.Generator
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Cut a row of samples into runs for folds of these sizes. Returns the fold and the length of each run."""
    stretches = max(1, min(most_stretches, int(sizes.max())))
    # Each row is a stretch. Columns are folds in `lengths`, and positions within the stretch in `orders`.
    lengths = np.diff(np.arange(stretches + 1)[:, None] * sizes // stretches, axis=0)
    orders = rng.permuted(np.tile(np.arange(len(sizes)), (stretches, 1)), axis=1)
    return orders.ravel(), np.take_along_axis(lengths, orders, axis=1).ravel()


@dataclass(frozen=True)
class Fold:
    """Fold `number`, from 0, of `count`. For one seed, folds are disjoint and their sizes differ by at most one."""

    number: int
    count: int

    def __post_init__(self) -> None:
        if self.count < 2 or not 0 <= self.number < self.count:
            raise OptionsError(f"--n-fold: there is no fold {self.number} of {self.count}: make 2 or more, from 0 on")

    def split(self, index: SampleIndex, seed: int) -> tuple[SplitSet, SplitSet]:
        """The training set, which is all other folds, and the validation set, which is this fold."""
        folds = Folds(index, self.count, seed)
        return folds.make_set(self.number, validates=False), folds.make_set(self.number, validates=True)


@dataclass(frozen=True)
class StratifiedFold(Fold):
    """A fold that has as many samples of each class as that of scikit-learn's `StratifiedKFold`."""

    def find_held_out(
        self, index: SampleIndex, classes: NDArray[np.int64], seed: int, scatters: bool
    ) -> NDArray[np.bool_]:
        """Whether each sample is in this fold, given its class. A repeated file holds out the same samples each time.

        With `scatters`, the fold consists of single samples, and otherwise of runs, which are faster to read of files.

        Raises:
            DataError: If no class has a sample for each fold, as with targets of a regression that are whole numbers.
        """
        numbers, counts = index.distinct_files()
        by_file = dict(zip(numbers, np.split(classes, index.ends[:-1]), strict=True))
        distinct = np.concatenate(list(by_file.values()))
        owners = self._assign_folds(distinct, STRETCHES * len(counts), seed, scatters)
        held_out = np.split(owners == self.number, np.cumsum(counts)[:-1])
        return np.concatenate([held_out[number] for number in numbers])

    def _assign_folds(self, classes: NDArray[np.int64], stretches: int, seed: int, scatters: bool) -> NDArray[np.int64]:
        """The fold of each sample. The folds take turns, through the classes in the order in which they appear."""
        _, sizes = np.unique(classes, return_counts=True)
        if sizes.max() < self.count:
            raise DataError(
                f"{STRATIFIED_FLAG}: no class has a sample for each of {self.count} folds: lower --n-fold, or drop "
                "it if the labels are no classes"
            )
        members_by_class = np.split(np.argsort(classes, kind="stable"), sizes.cumsum()[:-1])
        scatter_rng = np.random.default_rng([seed, 1])
        owners = np.empty(len(classes), np.int64)
        dealt = 0
        for members in sorted(members_by_class, key=lambda members: int(members[0])):
            shares = np.bincount(np.arange(dealt, dealt + len(members)) % self.count, minlength=self.count)
            dealt += len(members)
            # All classes draw the same orders, so that their runs overlap where the classes are mixed.
            folds = np.repeat(*_draw_runs(shares, stretches, np.random.default_rng(seed)))
            owners[members] = scatter_rng.permutation(folds) if scatters else folds
        return owners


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
