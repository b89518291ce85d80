"""Plans the batches for training: numbered samples of files or a dataset, or a user's generator."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np

from nnlo.algos import Pattern
from nnlo.checkpoint.store import CheckpointStore
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_broadcast, run_on_all, try_call
from nnlo.comm.base import Transport
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.data.arrays.names import DataNames
from nnlo.data.base import Data
from nnlo.data.batches.sequential import plan_sequential_loader
from nnlo.data.buffer import count_most_samples, map_arrays
from nnlo.data.cut import BatchCut, warn_of_uneven_parts
from nnlo.data.datasets.layout import UNPREPARED, BatchLayout
from nnlo.data.datasets.loader import DatasetLoader, DatasetOrder, SampledOrder, count_epoch
from nnlo.data.datasets.reading import Reading
from nnlo.data.datasets.wrappers import DatasetData, IterableData, rows_of
from nnlo.data.fold import STRATIFIED_FLAG, Fold, StratifiedFold
from nnlo.data.h5 import H5Data
from nnlo.data.index import SampleIndex
from nnlo.data.loader import IndexedLoader, RowsLoader, mix_seed
from nnlo.data.order.balance import LabelSample, has_simple_labels, label_skew, read_label_groups
from nnlo.data.order.replay_check import ReplayCheck
from nnlo.data.order.shuffle import SequentialOrder, WindowShuffle, count_training_batches
from nnlo.data.partition import Classes, DataSplit, SampleSubset, read_classes, restrict_split, select_classes
from nnlo.data.plan import BatchRange, FileSource, ProbeBatch, TrainingDataPlan
from nnlo.data.scheduler import BatchLocator, even_share
from nnlo.data.sources import reorder_columns
from nnlo.data.split import FileSplit, split_index
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.manager.data_probe import (
    Inspection,
    choose_reading,
    count_dataset,
    count_files,
    cut_first_batch,
    read_first_rows,
    read_on_all,
)
from nnlo.manager.setup.generator_setup import plan_generator
from nnlo.manager.sharing import all_gather_tensors
from nnlo.model import user_code
from nnlo.training.job import BUFFER_BYTES
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed
from nnlo.validation.trained_rows import find_kept_splits

#: The classes of a split are compared in lists of up to this many files (it takes runs from each, so those of a long
#: list are many), in this many samples of each part. From this `label_skew` on, the user is warned.
_SPLIT_FILES = 16
_SPLIT_SAMPLES = 4096
_SPLIT_SKEW = 0.1
#: Checkpoints name the order of a dataset, or of unshuffled files, by this and the `stride` of the loader.
DATASET_ORDER = "dataset, stride "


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
        plan = await _plan_dataset(transport, job, data)
    else:
        data.file_names = job.train_files
        plan = await _plan_files(transport, job, data)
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


async def index_training_data(
    transport: Transport, job: JobPlan, data: Data, warns: bool = True
) -> tuple[SampleIndex, SampleIndex | None]:
    """The samples to train on, and those that a split holds out. Raises the same DataError on every rank."""
    if isinstance(data, DatasetData):
        await run_on_all(transport, partial(_start_dataset, job, data))
        index = await count_dataset(transport, data, "--train-data")
    else:
        try:
            inspection = Inspection.of_training(job)
            index = await count_files(transport, data, job.train_files, "--train-data", inspection, warns)
        except DataError as error:
            source = job.config.checkpoints.source
            if type(error) is DataError and source and CheckpointStore(source).list_names():
                error.args = (f"{error}; a resumed run needs all its samples, so put an intact copy in a file's place",)
            raise
    if job.config.data_loading.classes is not None and index.samples:
        index = await select_classes_on_all(transport, data, index, job.config.data_loading.classes)
    if job.config.train_split is None:
        return index, None
    if isinstance(job.config.train_split, StratifiedFold) and index.samples:
        return await _split_by_classes(transport, job, data, index, job.config.train_split)
    kept = {}
    if job.earlier_split.get("files"):  # the files that rank 0 recognizes keep their splits from earlier trainings
        splits = await run_and_broadcast(transport, partial(find_kept_splits, job, data, index))
        kept = {file: FileSplit(*split) for file, split in zip(index.files, splits, strict=True) if split}
    trained, held_out = await run_on_all(transport, partial(_split_samples, job, index, kept))
    if isinstance(data, DatasetData):
        return _scatter_split(job, index, held_out)
    return restrict_split(index, trained), restrict_split(index, held_out)


async def _split_by_classes(
    transport: Transport, job: JobPlan, data: Data, index: SampleIndex, fold: StratifiedFold
) -> tuple[SampleIndex, SampleIndex]:
    """The samples of all other folds, and those of this one. Raises the same DataError on every rank."""
    is_dataset = isinstance(data, DatasetData)
    if is_dataset:
        classes = await read_on_all(transport, partial(read_classes, data, index, STRATIFIED_FLAG))
    else:
        classes = await _share_classes(transport, data, index, STRATIFIED_FLAG)
    seed = derive_seed(job.held_out_seed, SeedPurpose.SPLIT)
    is_held_out = await run_on_all(transport, partial(fold.find_held_out, index, classes, seed, is_dataset))
    return SampleSubset.where(index, ~is_held_out), SampleSubset.where(index, is_held_out)


def _start_dataset(job: JobPlan, data: DatasetData) -> None:
    """Bring the dataset and its sampler to the first epoch. Raises OptionsError."""
    with user_code(f"set_epoch() of {type(data.dataset).__name__}"):
        data.set_epoch(0)
    if data.sampler is not None:
        data.sampler.start(derive_seed(job.seed, SeedPurpose.SHUFFLE), job.epochs)


def _scatter_split(job: JobPlan, index: SampleIndex, held_out: SampleIndex) -> tuple[SampleIndex, SampleIndex]:
    """Split a dataset by single samples, not by runs of them: it may be sorted, and any sample is as fast to read."""
    shuffled = np.random.default_rng(derive_seed(job.held_out_seed, SeedPurpose.SPLIT)).permutation(index.samples)
    is_held_out = np.isin(shuffled, rows_of(held_out.spans(0)))
    return SampleSubset.where(index, ~is_held_out), SampleSubset.where(index, is_held_out)


async def _plan_dataset(transport: Transport, job: JobPlan, data: DatasetData) -> TrainingDataPlan:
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
    await run_on_all(transport, partial(require_samples, index, _count_readers(job), "--train-data"))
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
    parts = await read_on_all(transport, partial(_partition_samples, job, data, index))
    pools, samples = zip(*(count_epoch(data, part.samples) for part in parts or [index]), strict=True)
    await run_on_all(transport, partial(require_full_batch, data, min(pools), "--train-data"))
    own_index = parts[data.worker] if parts else index
    seed = derive_seed(job.seed, SeedPurpose.SHUFFLE, data.worker if parts else 0)
    locator = _make_locator(job, data, pools)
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
    locator = replace(_make_locator(job, data, pools), count_batches=order.count_batches)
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


def _make_locator(job: JobPlan, data: Data, pools: tuple[int, ...]) -> BatchLocator:
    """The locator for this rank's batches, given those of the common pool or of each worker's own."""
    if len(pools) > 1:
        return BatchLocator(data.worker, data.num_workers, pools[data.worker])
    if job.splits_batches:
        return BatchLocator(data.worker, data.num_workers, pools[0])
    is_lockstep = job.algorithm.synchronous or job.algorithm.pattern is Pattern.COLLECTIVE
    return BatchLocator(data.worker, data.num_workers, pools[0], data.num_workers, is_lockstep)


def require_full_batch(data: Data, batches: int, flag: str) -> None:
    if not batches:
        raise DataError(f"{flag}: drop_last leaves no batch of {data.batch_size} samples: lower the batch size")


async def _plan_files(transport: Transport, job: JobPlan, data: Data) -> TrainingDataPlan:
    counted = LabelSample(len(job.train_files), is_classification(job))
    if job.inspector is not None and isinstance(data, H5Data) and job.find_inspected(job.data):
        data.swap_handles(job.inspector)
    data.label_observer = counted.add
    index, held_out = await index_training_data(transport, job, data)
    data.label_observer = None
    await run_on_all(transport, partial(require_samples, index, _count_readers(job), "--train-data"))
    labels = await _share_labels(transport, counted, index) if data.whole_files else None
    sample = await _share_first_rows(transport, data, index)
    if held_out and transport.rank == 0 and is_classification(job) and has_simple_labels(sample.y):
        _warn_of_uneven_split(job, data, labels, index, held_out)
    capacity = job.config.data.shuffle_buffer or count_buffer_capacity(data, index, sample)
    # Of whole batches by default, so that few batches or ranges span two blocks.
    buffer = job.config.data.shuffle_buffer or max(1, capacity // data.batch_size) * data.batch_size
    node = job.topology.nodes[transport.rank]
    classes = None
    if job.data_split and job.data_split.needs_classes:
        classes = await _share_classes(transport, data, index, f"--data-split {job.data_split}")
    parts = await run_on_all(transport, partial(_partition_samples, job, data, index, classes))
    own_index = parts[data.worker] if parts else index
    seed = derive_seed(job.seed, SeedPurpose.SHUFFLE, data.worker if parts else 0)
    drop_last = job.config.data.drop_last
    shuffle = WindowShuffle(own_index.samples, data.batch_size, min(buffer, own_index.samples), seed, drop_last)
    grain = max(1, min(buffer, index.samples) // data.batch_size)
    # A master measures the accuracy on all training samples, and a worker on its own or on an equal share.
    measured_index = own_index if node.worker else index
    in_order = SequentialOrder.of(measured_index.samples, data.batch_size, shuffle.buffer)
    part, count = (data.worker, data.num_workers) if node.worker and not parts else (0, 1)
    reader = copy.copy(data)  # threads may still be reading ahead through the original
    measure = plan_sequential_loader(reader, measured_index, in_order, sample.without_rows(), sample.bytes_per_sample)
    measured = BatchRange(measure, in_order.batches * part // count, in_order.batches * (part + 1) // count)
    pools = tuple(count_training_batches(part.samples, data.batch_size, drop_last) for part in parts or [index])
    samples = index.samples
    if drop_last:
        await run_on_all(transport, partial(require_full_batch, data, min(pools), "--train-data"))
        samples = min(samples, sum(pools) * data.batch_size)
    largest_part = max(part.samples for part in parts or [index])
    return TrainingDataPlan(
        samples,
        pools,
        grain,
        sample,
        partial(IndexedLoader, data, own_index, shuffle),
        measured,
        data.preloading * grain,
        held_out,
        index.digest,
        FileSource(data, own_index, shuffle, sample, buffer, capacity, largest_part, labels),
        locator=_make_locator(job, data, pools),
        index=index,
    )


def is_classification(job: JobPlan) -> bool:
    """Whether the labels are classes: the loss says so, or a loss of the user's comes with an accuracy."""
    return job.loss.classifies or any("acc" in metric.name for metric in job.metrics)


def _warn_of_uneven_split(job: JobPlan, data: Data, counted: LabelSample | None, *parts: SampleIndex) -> None:
    """Warn if the parts of a split have other classes, as in a sorted file with more classes than held-out runs."""
    if len(parts[0].files) > _SPLIT_FILES or isinstance(job.config.train_split, StratifiedFold):
        return
    labels = []
    for part in parts:
        if counted and (values := counted.select(part, [(0, part.samples)])).size:
            labels.append(np.random.default_rng(0).permutation(values)[:_SPLIT_SAMPLES])
            continue
        count = min(part.samples, _SPLIT_SAMPLES)
        spans = [(number * part.samples // count, number * part.samples // count + 1) for number in range(count)]
        try:
            labels += read_label_groups(data, part, [spans], classifies=True)
        except (DataError, OSError) as error:
            raise_if_io_error("--train-data", error)
            return  # the rank that needs these samples reports it
    if label_skew(labels, classifies=True) > _SPLIT_SKEW:
        is_fold = isinstance(job.config.train_split, Fold)
        LOG.warning(
            "%s holds out runs of consecutive samples, whose classes are far from the classes left to train on: "
            "shuffle the samples once beforehand, or %s",
            "--n-fold" if is_fold else "--train-split",
            f"give {STRATIFIED_FLAG}" if is_fold else "store each class in a file of its own",
        )


def _partition_samples(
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


def _split_samples(job: JobPlan, index: SampleIndex, kept: dict[str, FileSplit]) -> tuple[SampleIndex, SampleIndex]:
    """Split the samples into those to train on and those to validate on, at least one each. Raises DataError."""
    seed = derive_seed(job.held_out_seed, SeedPurpose.SPLIT)
    if isinstance(job.config.train_split, Fold):
        fold = job.config.train_split
        if 0 < index.samples < fold.count:
            samples = f"the {index.samples} samples that the files hold"
            raise DataError(f"--n-fold {fold.count} is more than {samples}: lower it")
        return fold.split(index, seed)
    share = job.config.train_split or 1.0
    parts = split_index(index, share, seed, kept)
    if index.samples and not all(part.samples for part in parts):
        what = "validate" if parts[0].samples else "train"
        raise DataError(
            f"--train-split {share:g} leaves none of {index.samples} samples to {what} on: change the share"
        )
    return parts


def count_buffer_capacity(data: Data, index: SampleIndex, sample: ProbeBatch) -> int:
    """The number of samples to hold in memory at once: at least the largest file if files can only be loaded whole."""
    fitting = max(data.batch_size, BUFFER_BYTES // max(1, sample.bytes_per_sample))
    return max(fitting, index.max_file_samples) if data.whole_files else fitting


def count_least_window(data: Data, index: SampleIndex, sample: ProbeBatch) -> int:
    """The smallest window for reading files in order without decoding a chunk many times, as far as memory allows."""
    return min(_read_first_unit(data, index), count_most_samples(sample.bytes_per_sample))


def _count_readers(job: JobPlan) -> int:
    """The workers that need samples of their own. Those that share each batch may rest instead."""
    return 1 if job.splits_batches else job.topology.workers


def require_samples(index: SampleIndex, workers: int, flag: str) -> SampleIndex:
    """The index, if it has a sample for each worker. Raises DataError otherwise."""
    if not index.files:
        raise DataError(
            f"{flag}: no files: name a list of files, or override generate_data(); a nnlo.Data also takes its files by "
            "set_file_names()"
        )
    if not index.samples:
        raise DataError(f"{flag}: the files hold no sample: list others")
    if index.samples < workers:
        shortage = f"there are {index.samples} samples, fewer than the {workers} workers"
        raise DataError(f"{flag}: {shortage}: start fewer ranks, or give more data")
    return index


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


# The few samples and labels that the set-up needs of files are shared, so that not every rank decodes them.


async def _share_first_rows(transport: Transport, data: Data, index: SampleIndex) -> ProbeBatch:
    """`read_first_rows`, as rank 0 reads them: they cost a whole chunk or file. Raises DataError on every rank."""

    def read() -> tuple[object, ...] | None:
        if transport.rank:
            _read_first_unit(data, index)  # which fails on a host that lacks the file
            return None
        sample = read_first_rows(data, index)
        clone = partial(map_arrays, function=lambda rows: np.asarray(rows).copy())  # a view keeps its whole file alive
        return clone(sample.x), clone(sample.y), sample.feature_names

    x, y, names = (await all_gather_tensors(transport, await run_on_all(transport, read)))[0]
    return ProbeBatch(x, y, data.schema, feature_names=names)


def _read_first_unit(data: Data, index: SampleIndex) -> int:
    """The number of samples that are decoded together: those of a chunk of the first file, or of the largest file."""
    if data.whole_files:
        return index.max_file_samples
    file, _, _ = next(index.parts(0, 1))
    return min(data.chunk_rows(file), index.max_file_samples)


async def _share_classes(transport: Transport, data: Data, index: SampleIndex, flag: str) -> Classes:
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
    classes = await _share_classes(transport, data, index, f"--classes {text}")
    return await run_on_all(transport, partial(select_classes, data, index, text, classes))


async def _share_labels(transport: Transport, labels: LabelSample, index: SampleIndex) -> LabelSample | None:
    """Complete `labels` with those of the files that other ranks have counted; None if those of a file are missing."""
    for share in await all_gather_object(transport, labels.by_file):
        labels.by_file.update(share)
    return labels if labels.covers(index) else None
