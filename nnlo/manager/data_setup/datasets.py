"""Plans the training's batches of a map-style dataset, in nnlo's order or in that of a sampler."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from nnlo.algos import Pattern
from nnlo.comm.agreement import raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.datasets.layout import UNPREPARED, BatchLayout
from nnlo.data.datasets.loader import DatasetLoader, DatasetOrder, SampledOrder, count_epoch
from nnlo.data.datasets.reading import Reading
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.index import SampleIndex
from nnlo.data.loader import RowsLoader, mix_seed
from nnlo.data.order.replay_check import ReplayCheck
from nnlo.data.plan import BatchRange, ProbeBatch, TrainingDataPlan
from nnlo.data.scheduler import even_share
from nnlo.errors import DataError, OptionsError
from nnlo.manager.data_probe import (
    choose_reading,
    cut_first_batch,
    read_first_rows,
    read_on_all,
)
from nnlo.manager.data_setup.pools import count_readers, make_locator, partition_samples
from nnlo.manager.data_setup.samples import index_training_data, require_full_batch, require_samples
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed

#: Checkpoints name the order of a dataset, or of unshuffled files, by this and the `stride` of the loader.
DATASET_ORDER = "dataset, stride "


async def plan_dataset(transport: Transport, job: JobPlan, data: DatasetData) -> TrainingDataPlan:
    """The plan for a map-style dataset: its batches are numbered like those of files."""
    fault = "--train-data is for files, and the training data are a dataset: drop it"
    await raise_on_all(transport, OptionsError(fault) if job.train_files else None)
    index, held_out = await index_training_data(transport, job, data)
    collates_whole = job.collates_whole and job.divides_batches
    reader = 0 if collates_whole and job.splits_batches else data.worker
    data.process_seed = derive_seed(job.seed, SeedPurpose.LOADERS, reader)
    shares = job.config.ranks.first_shares(job.batch_parts)
    way = f"drop --collate-whole if collate_fn neither pads nor mixes samples, or in a custom loop {UNPREPARED}"
    layout = BatchLayout(way, data.stacks_samples, warns=not transport.rank)
    reading = choose_reading(job, data, is_for_team=job.has_teams)
    read_shares = (1,) if collates_whole else shares
    sample = await read_on_all(transport, partial(read_first_rows, data, index, read_shares, reading))
    if collates_whole:
        sample = await run_on_all(transport, partial(cut_first_batch, data, index, sample, shares, layout))
    await run_on_all(transport, partial(require_samples, index, count_readers(job), "--train-data"))
    if data.sampler:
        plan = await run_on_all(transport, partial(_plan_sampler, job, data, index, sample, reading, transport.rank))
    else:
        plan = replace(await _plan_order(transport, job, data, index, sample, reading), held_out=held_out)
    plan = replace(plan, files_digest=index.digest, order=f"{DATASET_ORDER}{plan.locator.stride}")
    if not collates_whole:
        return plan
    if job.has_teams:
        layout.flag = "--n-processes"
        return replace(plan, make_loader=partial(RowsLoader, plan.make_loader, layout))
    alone = replace(plan.locator, worker=0, workers=1)
    return replace(plan, make_loader=partial(RowsLoader, plan.make_loader, layout, locator=alone), is_replicated=True)


async def _plan_order(
    transport: Transport,
    job: JobPlan,
    data: DatasetData,
    index: SampleIndex,
    sample: ProbeBatch,
    reading: Reading | None,
) -> TrainingDataPlan:
    """The plan for a dataset whose order nnlo decides."""
    parts = await read_on_all(transport, partial(partition_samples, job, data, index))
    pools, samples = zip(*(count_epoch(data, part.samples) for part in parts or [index]), strict=True)
    await run_on_all(transport, partial(require_full_batch, data, min(pools), "--train-data"))
    own_index = parts[data.worker] if parts else index
    seed = derive_seed(job.seed, SeedPurpose.SHUFFLE, data.worker if parts else 0)
    locator = make_locator(job, data, pools)
    trained = DatasetOrder(data, own_index, seed)
    is_worker = job.topology.nodes[transport.rank].worker
    order = DatasetOrder(data, own_index if is_worker else index, seed, trains=False)
    share = (0, order.batches)
    if is_worker and not parts:
        share = even_share(order.batches, data.worker, data.num_workers)
    return TrainingDataPlan(
        samples=min(sum(samples), index.samples),
        epoch_batches=pools,
        batches_per_assignment=max(1, index.samples // data.batch_size),
        sample=sample,
        make_loader=partial(DatasetLoader, data, trained, stride=locator.stride, locator=locator, reading=reading),
        accuracy_batches=BatchRange(partial(DatasetLoader, data, order, reading=reading), *share),
        locator=locator,
        index=index,
    )


def _plan_sampler(
    job: JobPlan, data: DatasetData, index: SampleIndex, sample: ProbeBatch, reading: Reading | None, rank: int
) -> TrainingDataPlan:
    """The plan for the batches of a sampler. Workers that cycle need pools of their own, and take them in turn."""
    sampler = data.sampler
    assert sampler is not None
    seed = derive_seed(job.seed, SeedPurpose.SHUFFLE)
    whole = SampledOrder(sampler, seed, trains=False)
    job.data.batch_size = max(map(len, sampler.batches(0)))
    order = SampledOrder(sampler, seed)
    pools: tuple[int, ...] = (whole.batches,)
    if job.cycles_data:
        if whole.batches < data.num_workers:
            kind = "nodes" if job.algorithm.pattern is Pattern.GOSSIP else "workers"
            shortage = f"{whole.batches} batches, fewer than the {data.num_workers} {kind}"
            raise DataError(f"--train-data: the {sampler.name} yields {shortage}: start fewer ranks")
        order = SampledOrder(sampler, mix_seed(seed, data.worker), turn=(data.worker, data.num_workers))
        pools = tuple(len(range(node, whole.batches, data.num_workers)) for node in range(data.num_workers))
    locator = replace(make_locator(job, data, pools), count_batches=order.count_batches)
    share = (0, whole.batches)
    if job.topology.nodes[rank].worker:
        share = even_share(whole.batches, data.worker, data.num_workers)
    return TrainingDataPlan(
        samples=whole.samples,
        epoch_batches=pools,
        batches_per_assignment=whole.batches,
        sample=sample,
        make_loader=partial(DatasetLoader, data, order, stride=locator.stride, locator=locator, reading=reading),
        accuracy_batches=BatchRange(partial(DatasetLoader, data, whole, reading=reading), *share),
        locator=locator,
        digest_order=sampler.digest,
        replay_check=ReplayCheck(),
        sampler=sampler,
    )
