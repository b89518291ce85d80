"""Gives the workers their batches: from one common pool, or each from samples of its own."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.algos import Pattern
from nnlo.data.base import Data
from nnlo.data.index import SampleIndex
from nnlo.data.partition import Classes, DataSplit
from nnlo.data.scheduler import BatchLocator
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed


def partition_samples(
    job: JobPlan, data: Data, index: SampleIndex, classes: Classes | None = None
) -> Sequence[SampleIndex]:
    """Each worker's own samples; empty if all share one pool of batches. Raises DataError.

    Workers that cycle always have samples of their own; with `--data-split shared`, each of them has all.
    """
    default_split = "even" if job.cycles_data else "shared"
    split = job.data_split or DataSplit(default_split)
    if split.name == "shared" and not job.cycles_data:
        return []
    return split.parts(data, index, job.topology.workers, derive_seed(job.seeds.split, SeedPurpose.PARTS), classes)


def make_locator(job: JobPlan, data: Data, pools: tuple[int, ...]) -> BatchLocator:
    """The locator for this rank's batches, given those of the common pool or of each worker's own."""
    if len(pools) > 1:
        return BatchLocator(data.worker, data.num_workers, pools[data.worker])
    if job.splits_batches:
        return BatchLocator(data.worker, data.num_workers, pools[0])
    is_lockstep = job.algorithm.synchronous or job.algorithm.pattern is Pattern.COLLECTIVE
    return BatchLocator(data.worker, data.num_workers, pools[0], data.num_workers, is_lockstep)


def count_readers(job: JobPlan) -> int:
    """The workers that need samples of their own. Those that share each batch may rest instead."""
    return 1 if job.splits_batches else job.topology.workers
