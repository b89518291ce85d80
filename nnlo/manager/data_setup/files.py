"""Plans the training's batches of files."""

from __future__ import annotations

import copy
from functools import partial

import numpy as np

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.batches.sequential import plan_sequential_loader
from nnlo.data.buffer import map_arrays
from nnlo.data.h5 import H5Data
from nnlo.data.index import SampleIndex
from nnlo.data.loader import IndexedLoader
from nnlo.data.order.balance import LabelSample, has_simple_labels
from nnlo.data.order.shuffle import SequentialOrder, WindowShuffle, count_training_batches
from nnlo.data.plan import BatchRange, FileSource, ProbeBatch, TrainingDataPlan
from nnlo.manager.data_probe import (
    read_first_rows,
)
from nnlo.manager.data_setup.buffers import count_buffer_capacity, read_first_unit
from nnlo.manager.data_setup.classes import is_classification, share_classes
from nnlo.manager.data_setup.pools import count_readers, make_locator, partition_samples
from nnlo.manager.data_setup.samples import index_training_data, require_full_batch, require_samples
from nnlo.manager.data_setup.splits import warn_of_uneven_split
from nnlo.manager.sharing import all_gather_tensors
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed


async def plan_files(transport: Transport, job: JobPlan, data: Data) -> TrainingDataPlan:
    counted = LabelSample(len(job.train_files), is_classification(job))
    if job.inspector is not None and isinstance(data, H5Data) and job.find_inspected(job.data):
        data.swap_handles(job.inspector)
    data.label_observer = counted.add
    index, held_out = await index_training_data(transport, job, data)
    data.label_observer = None
    await run_on_all(transport, partial(require_samples, index, count_readers(job), "--train-data"))
    labels = await _share_labels(transport, counted, index) if data.whole_files else None
    sample = await _share_first_rows(transport, data, index)
    if held_out and transport.rank == 0 and is_classification(job) and has_simple_labels(sample.y):
        warn_of_uneven_split(job, data, labels, index, held_out)
    capacity = job.config.data.shuffle_buffer or count_buffer_capacity(data, index, sample)
    # Of whole batches by default, so that few batches or ranges span two blocks.
    buffer = job.config.data.shuffle_buffer or max(1, capacity // data.batch_size) * data.batch_size
    node = job.topology.nodes[transport.rank]
    classes = None
    if job.data_split and job.data_split.needs_classes:
        classes = await share_classes(transport, data, index, f"--data-split {job.data_split}")
    parts = await run_on_all(transport, partial(partition_samples, job, data, index, classes))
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
        locator=make_locator(job, data, pools),
        index=index,
    )


async def _share_first_rows(transport: Transport, data: Data, index: SampleIndex) -> ProbeBatch:
    """`read_first_rows`, as rank 0 reads them: they cost a whole chunk or file. Raises DataError on every rank."""

    def read() -> tuple[object, ...] | None:
        if transport.rank:
            read_first_unit(data, index)  # which fails on a host that lacks the file
            return None
        sample = read_first_rows(data, index)
        clone = partial(map_arrays, function=lambda rows: np.asarray(rows).copy())  # a view keeps its whole file alive
        return clone(sample.x), clone(sample.y), sample.feature_names

    x, y, names = (await all_gather_tensors(transport, await run_on_all(transport, read)))[0]
    return ProbeBatch(x, y, data.schema, feature_names=names)


async def _share_labels(transport: Transport, labels: LabelSample, index: SampleIndex) -> LabelSample | None:
    """Complete `labels` with those of the files that other ranks have counted; None if those of a file are missing."""
    for share in await all_gather_object(transport, labels.by_file):
        labels.by_file.update(share)
    return labels if labels.covers(index) else None
