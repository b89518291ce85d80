"""Plans the training's batches by the kind of its data, and each rank's cut of a shared batch."""

from __future__ import annotations

import copy
from dataclasses import replace

from nnlo.comm.agreement import raise_on_all
from nnlo.comm.base import Transport
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.data.cut import BatchCut, warn_of_uneven_parts
from nnlo.data.datasets.wrappers import DatasetData, IterableData
from nnlo.data.plan import TrainingDataPlan
from nnlo.errors import OptionsError
from nnlo.manager.data_setup.classes import is_classification
from nnlo.manager.data_setup.datasets import plan_dataset
from nnlo.manager.data_setup.files import plan_files
from nnlo.manager.data_setup.readers import unsharded_copy
from nnlo.manager.setup.generator_setup import plan_generator
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed


async def plan_training_data(transport: Transport, job: JobPlan) -> TrainingDataPlan:
    """Inspect the training data and plan their batches. Raises the same DataError or OptionsError on every rank."""
    data = copy.copy(job.data)
    data.skips = job.config.fault_tolerance.on_bad_file == "skip"
    data.worker = max(0, job.topology.nodes[transport.rank].worker - 1)
    data.num_workers = job.topology.workers
    if isinstance(data, DatasetData | IterableData):  # ranks compare their samples, and must see the same stream
        data.processes.seed = derive_seed(job.seed, SeedPurpose.LOADERS)
        data.processes.is_shared = isinstance(transport, VirtualTransport) and job.topology.size > 2
    if job.collates_whole:
        has_collation = data.makes_batches or (isinstance(data, DatasetData) and not data.indexes_arrays)
        fault = (
            "--collate-whole has no effect, since the batches are rows of arrays or files: drop it, or give a "
            "DataLoader with a collate_fn"
        )
        await raise_on_all(transport, None if has_collation else OptionsError(fault))
    if data.makes_batches:
        plan = await plan_generator(transport, job, data, unsharded_copy(job, data), is_classification(job))
    elif isinstance(data, DatasetData):
        data.shuffles = data.shuffles and not job.config.keeps_order
        plan = await plan_dataset(transport, job, data)
    else:
        data.file_names = job.train_files
        plan = await plan_files(transport, job, data)
    if not job.divides_batches:
        return plan
    shares = job.config.ranks.first_shares(job.topology.processes if job.has_teams else data.num_workers)
    place = job.topology.nodes[transport.rank].place_in_team if job.has_teams else data.worker
    fixed_size = job.config.ranks.micro_batch if job.config.ranks.fixed_micro_batches else None
    cut = BatchCut(job.data.batch_size, place, shares, fixed_size)
    cut.is_whole = bool(plan.whole_reason)
    if fixed_size and transport.rank == 0:
        warn_of_uneven_parts(min(job.data.batch_size, plan.samples), shares, fixed_size)
    return replace(plan, cut=cut)
