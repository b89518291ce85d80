"""Copies of a job's readers: over all files, over one worker's files, or with the columns in another order."""

from __future__ import annotations

import copy

from nnlo.data.arrays.names import DataNames
from nnlo.data.base import Data
from nnlo.data.sources import reorder_columns
from nnlo.training.plan.job_plan import JobPlan


def unsharded_copy(job: JobPlan, data: Data | None = None) -> Data:
    """A copy of `data`, by default the job's training data, as a single worker would read it: over all files."""
    return copy_for_worker(job.data if data is None else data, 0, 1, job.train_files)


def copy_for_worker(data: Data, worker: int, num_workers: int, files: list[str]) -> Data:
    """A copy of `data` for one of several workers, with its share of `files`."""
    shard = copy.copy(data)
    shard.worker = worker
    shard.num_workers = num_workers
    shard.file_names = files[worker::num_workers]
    return shard


def order_columns(job: JobPlan, known: DataNames) -> JobPlan:
    """Return the job whose training and validation data have their columns in the order of the `known` names."""
    data = reorder_columns(job.data, known)
    val_data = data if job.val_data is job.data else reorder_columns(job.val_data, known)
    return job.add(data=data, val_data=val_data)
