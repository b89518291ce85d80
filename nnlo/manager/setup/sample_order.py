"""Chooses how training samples from files are shuffled: with the least reading that still mixes the labels well."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from nnlo.comm.agreement import run_and_broadcast, run_and_gather
from nnlo.comm.base import Transport
from nnlo.data.balance import HARMFUL_SKEW, has_simple_labels, label_skew, read_label_groups
from nnlo.data.buffer import KEPT_WINDOWS, can_keep_all, storage_dtype
from nnlo.data.loader import IndexedLoader
from nnlo.data.plan import FileSource, TrainingDataPlan
from nnlo.data.shuffle import FileOrder, StratifiedShuffle, StreamedShuffle, WindowShuffle
from nnlo.data.stretches import MIXING_LEVELS, stretch_edges
from nnlo.errors import DataError
from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.manager.data_setup import DATASET_ORDER, is_classification
from nnlo.roles.context import RankContext
from nnlo.training.job import Job
from nnlo.training.replay import read_recorded_run

#: To judge the mixing, the labels of enough shuffle buffers are read to reach both of these numbers.
_PROBED_BUFFERS = 8
_PROBED_SAMPLES = 1024
#: The name of the order of data that are shuffled as a whole.
_WHOLE = "whole"


async def choose_order(transport: Transport, job: Job, context: RankContext) -> RankContext:
    """Choose how the training samples are shuffled, and return `context` with a data plan for that order.

    Every rank must call this, once the checkpoint to resume from is known. A checkpoint or record that names no order
    was begun in blocks of consecutive samples, and keeps that order.

    Raises:
        DataError: On every rank, if a file or the record to replay cannot be read.
    """
    source = context.train_data.source
    if source is None and context.train_data.order is None:
        return context
    stored = []
    if context.resuming or job.config.replay.replay is not None:
        stored = await run_and_broadcast(transport, partial(_stored_order, job, context))
    if source is not None and job.config.keeps_order:
        stride = context.train_data.locator.stride
        make_loader = partial(_make_ordered_loader, source, stride=stride)
        plan = replace(context.train_data, make_loader=make_loader, order=f"{DATASET_ORDER}{stride}")
        context = replace(context, train_data=plan)
    if source is None or job.config.keeps_order:
        return _keep_stride(context, stored[0] if stored else None)
    if stored == [None]:
        if source.largest_part > source.buffer and await _measure_skew(transport, job, context, None) > HARMFUL_SKEW:
            _warn(transport, job, "this run goes on in the order it began in: train anew to have the samples mixed")
        return context
    plan = await _mix(transport, job, context, source)
    if stored and stored != [plan.order] and context.restored and len(plan.epoch_batches) == 1:
        LOG.warning("--restore: the training files have other chunks or labels: samples of this epoch may count twice")
    return replace(context, train_data=plan)


def _make_ordered_loader(source: FileSource, dtype: torch.dtype, stride: int) -> IndexedLoader:
    order = FileOrder(source.index.samples, source.data.batch_size, source.order.buffer, stride)
    return IndexedLoader(source.data, source.index, order, dtype)


def _keep_stride(context: RankContext, stored: str | None) -> RankContext:
    """Return `context` with unshuffled batches numbered as in the resumed run, even if the worker count changed."""
    if stored is None or not stored.startswith(DATASET_ORDER):
        return context
    make_loader = partial(context.train_data.make_loader, stride=int(stored.removeprefix(DATASET_ORDER)))  # type: ignore[call-arg]
    return replace(context, train_data=replace(context.train_data, make_loader=make_loader, order=stored))


def _stored_order(job: Job, context: RankContext) -> list[str | None]:
    """Return [name of the sample order] from the checkpoint or replayed run, [None] if unnamed; [] for a new run."""
    if context.restored:
        return [context.restored.checkpoint.manifest["job"].get("order")]
    if job.config.replay.replay:
        return [read_recorded_run(job.config.replay.replay).job_info.get("order")]
    return []


async def _mix(transport: Transport, job: Job, context: RankContext, source: FileSource) -> TrainingDataPlan:
    """Return the data plan that shuffles all samples at once if memory and options allow, else buffer by buffer."""
    plan = context.train_data
    if source.largest_part <= source.buffer:
        return replace(plan, order=_WHOLE)
    batch = source.data.batch_size
    nbytes = source.largest_part * _stored_bytes(source, context.layout.input_dtype)
    stays_in_memory = can_keep_all(nbytes) or source.largest_part <= KEPT_WINDOWS * source.capacity
    if stays_in_memory and job.config.data.shuffle_buffer is None:
        whole = WindowShuffle(source.index.samples, batch, source.index.samples, source.order.seed)
        make_loader = partial(IndexedLoader, source.data, source.index, whole, rows_per_read=source.capacity)
        return replace(plan, make_loader=make_loader, order=_WHOLE)

    chunk_rows = await _share_chunk_rows(transport, source)
    # A file that can only be loaded whole would be loaded for each stream.
    has_streams = job.splits_batches and not (stays_in_memory or source.data.whole_files)
    shuffle = StreamedShuffle if has_streams else StratifiedShuffle
    window = -(-source.order.buffer // shuffle.streams)
    windows = WindowShuffle(source.order.samples, batch, window, source.order.seed)
    # A batch joins the windows of all streams, but the statistics of BatchNorm may come from a single window.
    joined = 1 if context.layout.buffers else shuffle.streams
    candidates = []
    for level in MIXING_LEVELS:
        edges = stretch_edges(source.index, chunk_rows, windows, level)
        redraws = not stays_in_memory
        order = shuffle(edges, batch, window, source.order.seed, redraws)
        skew = await _measure_skew(transport, job, context, order) / joined
        candidates.append((skew, level, order))
        if skew <= level.tolerance:
            break
    skew, level, order = min(candidates, key=lambda candidate: candidate[0])
    fix = "store the samples in smaller files" if source.data.whole_files else "store the samples in smaller chunks"
    cuts_chunks = level.reads > 1 and any(
        not 0 < rows * level.stretches <= order.buffer for rows in chunk_rows.values()
    )
    if skew > HARMFUL_SKEW:
        _warn(transport, job, f"raise --shuffle-buffer, {fix}, or shuffle them once beforehand")
    elif cuts_chunks and transport.rank == 0:
        LOG.info("--train-data: sorted samples are read several times to mix them; to read faster, %s", fix)
    description = repr((level.stretches, level.reads, order.redraws, list(chunk_rows.values())))
    name = f"stratified ({hashlib.sha256(description.encode()).hexdigest()[:12]})"
    return replace(plan, make_loader=partial(IndexedLoader, source.data, source.index, order), order=name)


def _stored_bytes(source: FileSource, dtype: torch.dtype) -> int:
    """Return the number of bytes that one sample takes in the shuffle buffer."""
    return sum(array[:1].size * storage_dtype(array.dtype, dtype).itemsize for array in source.sample.arrays)


async def _share_chunk_rows(transport: Transport, source: FileSource) -> dict[str, int]:
    """Return the rows per storage chunk of each file, 0 if it is loaded whole. All ranks share the work."""
    files = source.index.files
    if source.data.whole_files:
        return dict.fromkeys(files, 0)
    own_files = files[transport.rank :: transport.size]
    shares = await run_and_gather(transport, lambda: [source.data.chunk_rows(file) for file in own_files])
    return {file: shares[number % transport.size][number // transport.size] for number, file in enumerate(files)}


async def _measure_skew(transport: Transport, job: Job, context: RankContext, order: WindowShuffle | None) -> float:
    """Return how unevenly `order` spreads the labels over shuffle buffers: 0 is random. All ranks must call it.

    With None, buffers hold consecutive samples. If workers have separate data, the worst value is returned.
    """
    source = context.train_data.source
    assert source is not None
    probes = transport.rank == 0
    if len(context.train_data.epoch_batches) > 1:
        probes = transport.rank in job.topology.leads
    probe = partial(_probe, source, order or source.order, is_classification(job))
    skews: list[float] = await run_and_gather(transport, probe if probes else lambda: 0.0)
    return max(skews)


def _probe(source: FileSource, order: WindowShuffle, classifies: bool) -> float:
    if order.num_windows == 1 or not has_simple_labels(source.sample.y):
        return 0.0
    count = min(order.num_windows, max(_PROBED_BUFFERS, _PROBED_SAMPLES // order.buffer))
    groups = [order.spans(block) for block in np.linspace(0, order.num_windows - 1, count).astype(int).tolist()]
    try:
        return label_skew(read_label_groups(source.data, source.index, groups, classifies), classifies)
    except (DataError, OSError) as error:
        raise_if_io_error("--train-data", error)
        return 0.0  # the worker that reads these samples reports it, as --on-bad-file says


def _warn(transport: Transport, job: Job, fix: str) -> None:
    if transport.rank == 0 and is_classification(job):
        LOG.warning(
            "--train-data: batches are far from the overall shares of the classes, which harms training: %s", fix
        )
