"""Measures loss and metrics of a worker's final weights on its share of the training samples."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from nnlo.data.loader import Tensors
from nnlo.model import evaluate
from nnlo.roles.context import RankContext
from nnlo.training.job import Job


def measure_worker(job: Job, setup: RankContext) -> dict[str, float]:
    """Loss and metrics of this worker's final weights on its share of the training samples, and their number.

    If the share is empty, there is only the number, 0. Raises DataError.
    """
    batches, samples = setup.intake.measured.batches(setup.layout.dtype), 0
    first = next(batches, None)
    if first is None:
        return {"samples": 0}

    def counted() -> Iterator[tuple[Tensors, Tensors]]:
        nonlocal samples
        for batch in chain([first], batches):
            samples += batch.samples
            yield batch.x, batch.y

    figures = (setup.replica.evaluate if setup.replica else evaluate)(setup.module, counted(), job.loss, job.metrics)
    return {"samples": samples, **figures}
