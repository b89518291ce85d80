"""Finds the classes of the samples; the ranks share the reading of files."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import numpy as np

from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all, try_call
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.index import SampleIndex
from nnlo.data.partition import Classes, read_classes, select_classes
from nnlo.manager.data_probe import (
    read_on_all,
)
from nnlo.manager.sharing import all_gather_tensors
from nnlo.training.plan.job_plan import JobPlan


def is_classification(job: JobPlan) -> bool:
    """Whether the labels are classes: the loss says so, or a loss of the user's comes with an accuracy."""
    return job.loss.classifies or any("acc" in metric.name for metric in job.metrics)


async def share_classes(transport: Transport, data: Data, index: SampleIndex, flag: str) -> Classes:
    """`read_classes`, with each file read by the rank that has inspected it. Raises DataError on every rank."""
    own_files = list(enumerate(pairwise((0, *index.ends))))[transport.rank :: transport.size]

    def read() -> dict[int, Classes]:
        return {number: read_classes(data, index, flag, span) for number, span in own_files if span[0] < span[1]}

    results, fault = await run_on_all(transport, partial(try_call, read))
    has_failed = await all_gather_object(transport, fault is not None)
    if any(has_failed):  # usually all files have the same fault, so one rank reports it
        await raise_on_all(transport, fault if transport.rank == has_failed.index(True) else None)
    by_file: dict[int, Classes] = {}
    for share in await all_gather_tensors(transport, results[0]):
        by_file.update(share)
    return np.concatenate([by_file[number] for number in sorted(by_file)])


async def select_classes_on_all(transport: Transport, data: Data, index: SampleIndex, text: str) -> SampleIndex:
    """`select_classes`, for which the ranks share the reading of files. Raises DataError on every rank."""
    if isinstance(data, DatasetData):
        return await read_on_all(transport, partial(select_classes, data, index, text))
    classes = await share_classes(transport, data, index, f"--classes {text}")
    return await run_on_all(transport, partial(select_classes, data, index, text, classes))
