"""Checks data against the job's model without training: does it accept the samples, and are all labels valid?"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.data.base import Arrays, part, rows
from nnlo.data.blocks import each
from nnlo.data.feed import as_batch, copied
from nnlo.data.partition import check_classes, one_file
from nnlo.errors import OptionsError
from nnlo.model import output_of
from nnlo.model.labels import LabelRule, LabelsError, Tensors, first, pairs
from nnlo.roles.inspect import SAMPLE_ROWS
from nnlo.roles.setup import built, laid_out, try_on
from nnlo.training.job import Job


class Trial:
    """Finds data that do not fit the model of `job`. Raises OptionsError if the model cannot be built."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._module = built(job)
        self._layout, _ = laid_out(job, self._module, None)
        self._outputs: list[Tensor] = []
        self._classes = None if job.classes is None else check_classes(job.classes)

    def __call__(self, x: Arrays, y: Arrays, at: int) -> str:
        """What is wrong with these samples, which start at row `at` of a file; empty if nothing is.

        The model is tried only on a file's first samples; the others are assumed to have the same form. Samples of
        classes that are not trained on are left out.
        """
        numbers = np.arange(at, at + rows(y))
        if self._classes is not None:
            classes = one_file(y, "these samples", f"--classes {self._job.classes}", self._job.data.ignore_label)
            chosen = np.isin(classes, self._classes)
            numbers = numbers[chosen]
            x, y = each(x, lambda array: np.asarray(array)[chosen]), each(y, lambda array: np.asarray(array)[chosen])
        if not len(numbers):
            return ""
        fresh = at == 0 or not self._outputs
        few = as_batch(part(x, 0, SAMPLE_ROWS), part(y, 0, SAMPLE_ROWS), self._layout.dtype)
        try:
            if fresh:
                output = output_of(self._module, few.x)
                self._outputs = [output] if isinstance(output, Tensor) else list(output)
            wrong = next(filter(None, (self._wrong(numbers, *one) for one in self._ruled(each(y, self._tensor)))), "")
            if fresh and not wrong:
                try_on(self._job, self._module, few)
        except OptionsError as error:
            return str(error)
        return wrong

    def _tensor(self, array: Any) -> Tensor:
        return copied(array, self._layout.dtype)

    def _ruled(self, y: Tensors) -> Iterator[tuple[LabelRule, Tensor, Tensor]]:
        """Each label rule, with an output of the model and the labels that must follow the rule."""
        y = self._job.loss.plain_labels(self._outputs, y)
        if self._job.loss.labels is not None:
            for output, labels in pairs(self._outputs, y):
                yield self._job.loss.labels, output, labels
        for metric in self._job.metrics:
            yield metric.labels, self._outputs[0], first(y)

    def _wrong(self, numbers: NDArray[np.int64], rule: LabelRule, output: Tensor, labels: Tensor) -> str:
        """The number of the first row with an invalid label, and what is wrong with it; empty if all are valid."""

        def fault(start: int, stop: int) -> str:
            return misfit(rule.inspect, output, labels[start:stop])

        if misfit(rule.prepare, output, torch.zeros_like(labels[:1])) or not fault(0, len(labels)):
            return ""  # `try_on` reports wrong shapes
        row = first_row(fault, len(labels))
        return f"row {numbers[row]}: {fault(row, row + 1)}"


def misfit(check: Callable[[Tensor, Tensor], object], output: Tensor, labels: Tensor) -> str:
    """What `check` says against labels, given zeros in the shape of `output` for as many samples; empty if nothing."""
    try:
        check(torch.zeros_like(output[:1]).expand(len(labels), *output.shape[1:]), labels)
    except LabelsError as error:
        return error.fault
    return ""


def first_row(fault: Callable[[int, int], str], count: int) -> int:
    """Bisect for the first of `count` rows with a fault; there must be one. `fault(start, stop)` checks a range."""
    low, high = 0, count
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if fault(low, middle) else (middle, high)
    return low
