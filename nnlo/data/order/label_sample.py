"""Keeps some labels of each file that is loaded whole when its samples are counted, to judge the mixing by them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Arrays, Span, as_list
from nnlo.data.index import SampleIndex
from nnlo.data.order.balance import has_simple_labels, label_values

#: The labels that are kept of all files together, and at least of each one.
_ALL_LABELS = 1 << 16
_LEAST_LABELS = 64


class LabelSample:
    """The `label_values` of some random rows of each file. The rows follow from a file's number of samples.

    Args:
        files: The number of files in the list.
        classifies: As for `label_values`.

    Attributes:
        by_file: The number of samples in each file, and the values. It can be sent as JSON.
    """

    def __init__(self, files: int, classifies: bool) -> None:
        self._most = max(_LEAST_LABELS, _ALL_LABELS // max(1, files))
        self._classifies = classifies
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
