"""Measures how far the labels in groups of samples, such as batches or shuffle buffers, are from those of all."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import groupby
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Arrays, Data, Span, as_list
from nnlo.data.index import Index
from nnlo.logs import LOG

#: The skew from which finer mixing is worth its cost, and that from which the user is warned. With two classes of
#: equal size, these are groups with shares of 61 to 39, and of 75 to 25.
NOTABLE_SKEW = 0.05
HARMFUL_SKEW = 0.25
#: The number of quantiles that stand in for classes where labels are continuous.
_QUANTILES = 10
#: Consecutive batches of a generator are judged together until they have this many samples.
_GROUP_SAMPLES = 32
#: The most samples of a generator that are watched.
_WATCHED_SAMPLES = 1 << 22


def has_simple_labels(labels: Arrays) -> bool:
    """Whether each sample's (first) label is a number or a vector, and not an image, say."""
    return np.ndim(as_list(labels)[0]) <= 2 and np.size(as_list(labels)[0][:1]) > 0


def label_values(labels: Arrays, classifies: bool) -> NDArray[Any]:
    """One number for each sample: its class if labels are one-hot, otherwise its first label."""
    array = np.asarray(as_list(labels)[0])
    array = array.reshape(len(array), -1)
    return np.array(array.argmax(1) if classifies and array.shape[1] > 1 else array[:, 0].real)


def read_label_groups(
    data: Data, index: Index, groups: Sequence[Sequence[Span]], classifies: bool
) -> list[NDArray[Any]]:
    """Read the labels of several groups of samples, in one pass over the files.

    Args:
        data: Reads the files.
        index: Numbers the samples.
        groups: For each group, the spans of its samples' numbers.
        classifies: As for `label_values`.

    Returns:
        The `label_values` of each group.

    Raises:
        DataError, OSError: If a file cannot be read.
    """
    spans = sorted((span, number) for number, group in enumerate(groups) for span in group)
    parts = ((part, number) for span, number in spans for part in index.parts(*span))
    values = []
    owners = []
    # Labels are read from the first row that is asked for to the last, so distant spans are asked for one by one.
    for (file, _), same in groupby(parts, lambda one: (one[0][0], data.whole_files or one[0][1] >> 14)):
        rows, numbers = zip(*((part[1:], number) for part, number in same), strict=True)
        values.append(label_values(data.read_labels(file, rows), classifies))
        owners.append(np.repeat(numbers, [stop - start for start, stop in rows]))
    found = np.concatenate(values)
    owner = np.concatenate(owners)
    return [found[owner == number] for number in range(len(groups))]


def label_skew(groups: Sequence[NDArray[Any]], classifies: bool) -> float:
    """Pearson's chi-squared per sample between group and class, less what chance can explain.

    Args:
        groups: The `label_values` of each group; none is empty.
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
    freedom = (len(groups) - 1) * (len(class_sizes) - 1)
    return max(0.0, per_sample - (freedom + 4 * math.sqrt(2 * freedom)) / len(values))


class BalanceMonitor:
    """Watches the classes in the first epoch of a user's generator, and warns once if its batches are not mixed.

    Args:
        name: The name of the generator's class.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._groups: list[NDArray[Any]] = []
        self._samples = 0
        self._next_check = 1024
        self._watching = True

    def observe(self, labels: Arrays) -> None:
        """Take note of a batch's labels. Long epochs are judged on the way, each time the samples have doubled."""
        if not self._watching or not has_simple_labels(labels):
            return
        values = label_values(labels, classifies=True)
        self._samples += len(values)
        if self._groups and len(self._groups[-1]) < _GROUP_SAMPLES:
            values = np.concatenate([self._groups.pop(), values])
        self._groups.append(values)
        if self._samples >= _WATCHED_SAMPLES:
            self.finish()
        elif self._samples >= self._next_check:
            self._next_check *= 2
            self._check()

    def finish(self) -> None:
        """Judge the batches seen, and stop watching."""
        self._check()
        self._watching = False
        self._groups = []

    def _check(self) -> None:
        if self._watching and self._groups and label_skew(self._groups, classifies=True) > HARMFUL_SKEW:
            self._watching = False
            LOG.warning(
                "the batches of generate_data() of %s are far from the overall shares of the classes, which harms "
                "training: shuffle the samples of all files together there, or override load_data() instead",
                self._name,
            )
