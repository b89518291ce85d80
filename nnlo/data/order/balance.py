"""Measures how far the labels in groups of samples, such as batches or windows, are from the labels of all samples."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import groupby
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Arrays, Data, Span, as_list
from nnlo.data.index import SampleIndex
from nnlo.errors import DataError

#: The `label_skew` above which the user is warned: with two classes of equal size, groups with shares of 75 to 25.
HARMFUL_SKEW = 0.25
#: The number of quantiles that stand in for classes where labels are continuous.
_QUANTILES = 10
#: Labels of more numbers than this are not examined.
_LONGEST_LABEL = 4096
#: Of larger groups in files, a random sample of about this size is examined.
_EXAMINED_SAMPLES = 16384
#: Spans that begin in the same range of this many rows are asked for together: the rows between them may be read too.
_NEARBY_ROWS = 4096
#: The labels that are kept of all files together, and at least of each one.
_ALL_LABELS = 1 << 16
_LEAST_LABELS = 64


def has_simple_labels(labels: Arrays) -> bool:
    """Whether each sample's (first) label is a number or a vector, and not an image, say."""
    shape = np.shape(as_list(labels)[0])
    return len(shape) <= 2 and 0 < math.prod(shape[1:]) <= _LONGEST_LABEL


def label_values(labels: Arrays, classifies: bool) -> NDArray[Any]:
    """One number for each sample: its class if labels are one-hot, otherwise its first label."""
    array = np.asarray(as_list(labels)[0])
    array = array.reshape(len(array), -1)
    return np.array(array.argmax(1) if classifies and array.shape[1] > 1 else array[:, 0].real)


def read_label_groups(
    data: Data, index: SampleIndex, groups: Sequence[Sequence[Span]], classifies: bool
) -> list[NDArray[Any]]:
    """The `label_values` of each group, which is spans of samples' numbers, in one pass over the files.

    Of a large group it takes a random sample, which is always the same. Raises DataError or OSError.
    """
    spans = sorted((span, number) for number, group in enumerate(groups) for span in group)
    parts = ((part, number) for span, number in spans for part in index.parts(*span))
    values = []
    owners = []
    rng = np.random.default_rng(0)
    fraction = _EXAMINED_SAMPLES * len(groups) / sum(stop - start for (start, stop), _ in spans)
    for (file, _), nearby in groupby(parts, lambda item: (item[0][0], data.whole_files or item[0][1] // _NEARBY_ROWS)):
        rows, numbers = zip(*((part[1:], number) for part, number in nearby), strict=True)
        labels = label_values(data.read_labels(file, rows), classifies)
        sizes = [stop - start for start, stop in rows]
        if len(labels) != sum(sizes):
            raise DataError(f"{file}: {len(labels)} labels where there were {sum(sizes)}: it has changed")
        is_sampled = rng.random(len(labels)) < fraction
        values.append(labels[is_sampled])
        owners.append(np.repeat(numbers, sizes)[is_sampled])
    all_values = np.concatenate(values)
    all_owners = np.concatenate(owners)
    return [all_values[all_owners == number] for number in range(len(groups))]


def label_skew(groups: Sequence[NDArray[Any]], classifies: bool) -> float:
    """Pearson's chi-squared per sample between group and class, less what chance can explain. No group is empty.

    Args:
        classifies: Whether the values are classes. If not, their quantiles are taken for classes.

    Returns:
        0 for groups that are random samples, and about C - 1 if each holds only one of C classes.
    """
    values = np.concatenate(groups)
    if not classifies:
        values = np.searchsorted(np.sort(values), values) * _QUANTILES // len(values)
    _, classes, class_sizes = np.unique(values, return_inverse=True, return_counts=True)
    group_sizes = np.array([len(group) for group in groups])
    owner = np.repeat(np.arange(len(groups)), group_sizes)
    cells, counts = np.unique(owner * len(class_sizes) + classes, return_counts=True)
    cell_group, cell_class = np.divmod(cells, len(class_sizes))
    per_sample = float(np.sum(counts / group_sizes[cell_group] * counts / class_sizes[cell_class])) - 1
    degrees_of_freedom = (len(groups) - 1) * (len(class_sizes) - 1)
    return max(0.0, per_sample - (degrees_of_freedom + 4 * math.sqrt(2 * degrees_of_freedom)) / len(values))


class LabelSample:
    """Keeps some labels of each file that is loaded whole when its samples are counted, to judge the mixing by them.

    It keeps the `label_values` of some random rows. The rows follow from a file's number of samples.
    """

    def __init__(self, files: int, classifies: bool) -> None:
        self._most = max(_LEAST_LABELS, _ALL_LABELS // max(1, files))
        self._classifies = classifies
        #: For each file, its number of samples and the kept values. It can be sent as JSON.
        self.by_file: dict[str, tuple[int, list[float]]] = {}

    def add(self, file: str, labels: Arrays) -> None:
        """Take the sample from all labels of a file."""
        first = np.asarray(as_list(labels)[0])
        if len(first) and first.dtype.kind in "biufc" and has_simple_labels(first):
            values = label_values(first[_choose_rows(len(first), self._most)], self._classifies)
            self.by_file[file] = len(first), values.astype(float).tolist()

    def select(self, index: SampleIndex, spans: Sequence[Span]) -> NDArray[Any]:
        """Kept values among these spans of samples' numbers, in which each sample has the same chance to be."""
        selected: list[float] = []
        weights: list[float] = []  # the number of samples that each value stands for
        for file, file_spans in index.locate(spans):
            samples, values = self.by_file[file]
            for first, stop in _choose_rows(samples, self._most).searchsorted(file_spans).tolist():
                selected += values[first:stop]
                weights += [samples / len(values)] * (stop - first)
        draws = np.random.default_rng(0).uniform(0, max(weights, default=1), len(weights))
        return np.compress(draws < np.array(weights), selected)

    def covers(self, index: SampleIndex) -> bool:
        """Whether it has labels of each file with samples. A subclass may count them without loading the file."""
        return all(file in self.by_file for file, _ in index.by_file(0, index.samples))


@lru_cache(maxsize=128)
def _choose_rows(samples: int, most: int) -> NDArray[np.int64]:
    return np.sort(np.random.default_rng(0).choice(samples, min(samples, most), replace=False))
