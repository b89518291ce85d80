"""Checks data against the job's model without training: does it accept the samples, and are all labels valid?"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray

from nnlo.data.base import Arrays, rows
from nnlo.data.buffer import each
from nnlo.data.loader import Batch, as_batch
from nnlo.data.partition import check_classes, one_file
from nnlo.data.schema import Schema
from nnlo.errors import OptionsError
from nnlo.manager.data_probe import SAMPLE_ROWS, add_data_hint
from nnlo.manager.preflight import build_model, make_layout, try_on
from nnlo.model import check_fit
from nnlo.training.job import Job


class DataCheck:
    """Finds data that do not fit the model of `job`. Raises OptionsError if the model cannot be built."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._module = build_model(job)
        self._layout, _ = make_layout(job, self._module, None)
        self._classes = None if job.classes is None else check_classes(job.classes)

    @property
    def dtype(self) -> torch.dtype:
        """The model's type."""
        return self._layout.dtype

    def __call__(self, x: Arrays, y: Arrays, at: int, schema: Schema | None = None) -> str:
        """Pass samples through the model, the loss and the metrics, with the checks that a training begins with.

        Args:
            x: Their features.
            y: Their labels. Samples of classes that are not trained on are left out.
            at: The row of the first of them in its file.
            schema: That of their files.

        Returns:
            What is wrong with them; empty if nothing is.
        """
        places = np.arange(rows(y))
        if self._classes is not None:
            classes = one_file(y, "these samples", f"--classes {self._job.classes}", self._job.data.ignore_label)
            places = places[np.isin(classes, self._classes)]
        fault = partial(self._find_fault, x, y)
        size = max(SAMPLE_ROWS, self._job.data.batch_size)
        for start in range(0, len(places), size):
            batch = places[start : start + size]
            if not fault(batch):
                continue
            if at == start == 0 and fault(batch[:SAMPLE_ROWS]) and fault(batch[-1:]) and fault(batch[:1]):
                break  # no fault of single rows: `try_on` reports it as a training does
            place = _first_bad(fault, batch)
            return f"row {at + place[0]}: {(fault(place) or fault(batch)).partition('; ')[0]}"
        if at == 0 and len(places):
            try:
                with add_data_hint(schema):
                    try_on(self._job, self._module, self._batch(x, y, places[:SAMPLE_ROWS]))
            except OptionsError as error:
                return str(error)
        return ""

    def _find_fault(self, x: Arrays, y: Arrays, places: NDArray[np.int64]) -> str:
        batch = self._batch(x, y, places)
        try:
            check_fit(self._module, batch.x, batch.y, self._job.loss, self._job.metrics)
        except OptionsError as error:
            return str(error)
        return ""

    def _batch(self, x: Arrays, y: Arrays, places: NDArray[np.int64]) -> Batch:
        """The samples in these places; a single one twice, since a model may squeeze its axis away."""
        chosen = np.resize(places, max(SAMPLE_ROWS, len(places)))
        x, y = (each(arrays, lambda array: np.asarray(array)[chosen]) for arrays in (x, y))
        with np.errstate(over="ignore"):  # the report names values that are too large
            return as_batch(x, y, self.dtype)


def _first_bad(fault: Callable[[NDArray[np.int64]], str], places: NDArray[np.int64]) -> NDArray[np.int64]:
    """Bisect for the first of `places` with a fault; it is returned as an array of one."""
    while len(places) > 1:
        half = places[: len(places) // 2]
        places = half if fault(half) else places[len(half) :]
    return places
