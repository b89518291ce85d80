"""Splits the samples of a file list into a training set and a validation set.

Each file is cut into up to RUNS stretches, and from each stretch a run of consecutive samples at a random
position is held out for validation. So both sets have samples from all over every file, even a sorted one,
and both can be read in few pieces. The split is a pure function of the seed, the files' sample counts and
the fraction. If the list repeats a file, the same samples of it are held out each time. A file that an earlier
training has split can keep that split, by its `FileSplit`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate, chain, pairwise
from math import floor
from typing import NamedTuple

import numpy as np

from nnlo.data.base import Span
from nnlo.data.index import SampleIndex

#: Runs held out of each file, or one for each held-out sample if there are fewer.
RUNS = 16


class FileSplit(NamedTuple):
    """What decides, with the seed, which rows of a file are held out: its random stream, and the rows to train on."""

    stream: int
    trained: int


@dataclass(frozen=True)
class SplitSet(SampleIndex):
    """The training or the validation set of a split; its samples are numbered from 0.

    Attributes:
        sizes: The numbers of training and validation samples in each file.
        numbers: The number of each file's random stream.
        seed: Determines which samples are held out.
        validates: Whether this is the validation set.
    """

    sizes: tuple[tuple[int, int], ...]
    numbers: tuple[int, ...]
    seed: int
    validates: bool

    def spans(self, file_number: int) -> list[Span]:
        runs = self.held_out(file_number, np.random.default_rng([self.seed, self.numbers[file_number]]))
        if self.validates:
            return runs
        borders = [0, *chain.from_iterable(runs), sum(self.sizes[file_number])]
        return [(low, high) for low, high in zip(borders[::2], borders[1::2], strict=True) if low < high]

    def held_out(self, file_number: int, rng: np.random.Generator) -> list[Span]:
        """The rows of a file that are held out for validation, in order."""
        train_samples, val_samples = self.sizes[file_number]
        count = min(RUNS, val_samples)
        borders = [(i * train_samples // count, i * val_samples // count) for i in range(count + 1)] if count else []
        runs = []
        for (train_begin, val_begin), (train_end, val_end) in pairwise(borders):
            begin = train_begin + val_begin + int(rng.integers(0, train_end - train_begin, endpoint=True))
            runs.append((begin, begin + val_end - val_begin))
        return runs


def split_index(
    index: SampleIndex, fraction: float, seed: int, kept: Mapping[str, FileSplit] | None = None
) -> tuple[SplitSet, SplitSet]:
    """The training set, with `fraction` of all samples (rounded), and the validation set, with the rest.

    The files that are named in `kept` are split as it says.
    """
    numbers, counts = index.distinct_files()
    train_ends = [floor(fraction * end + 0.5) for end in (0, *accumulate(counts))]
    splits = [FileSplit(number, stop - begin) for number, (begin, stop) in enumerate(pairwise(train_ends))]
    for file, number in zip(index.files, numbers, strict=True):
        if kept and file in kept:
            splits[number] = kept[file]
    sizes = tuple((splits[number].trained, counts[number] - splits[number].trained) for number in numbers)
    streams = tuple(splits[number].stream for number in numbers)
    ends = [tuple(accumulate(file_sizes[side] for file_sizes in sizes)) for side in (0, 1)]
    return (
        SplitSet(index.files, ends[0], sizes, streams, seed, validates=False, real_paths=index.real_paths),
        SplitSet(index.files, ends[1], sizes, streams, seed, validates=True, real_paths=index.real_paths),
    )
