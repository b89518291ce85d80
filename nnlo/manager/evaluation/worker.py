"""Loss and metrics of a worker's final weights, for --worker-accuracy."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from nnlo.model.replica import evaluate_on_device
from nnlo.roles.context import RankContext
from nnlo.training.plan.job_plan import JobPlan


def measure_worker(job: JobPlan, context: RankContext) -> dict[str, float]:
    """Loss and metrics of this worker's final weights on its share of the training samples, and their number.

    If the share is empty, there is only the number, 0. Raises DataError.
    """
    batches = context.train_data.accuracy_batches.batches(context.layout.input_dtype)
    samples = 0
    first = next(batches, None)
    if first is None:
        return {"samples": 0}

    def count_samples() -> Iterator[tuple[Any, Any, int]]:
        nonlocal samples
        for batch in chain([first], batches):
            samples += batch.samples
            yield batch.x, batch.y, batch.samples

    metrics = evaluate_on_device(context.module, count_samples(), job.loss, job.metrics)
    return {"samples": samples, **metrics}
