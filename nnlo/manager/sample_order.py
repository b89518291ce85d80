"""Chooses how the training samples of files are mixed, at the least cost in reading that their labels allow."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.balance import HARMFUL_SKEW, has_simple_labels, label_skew, read_label_groups
from nnlo.data.buffer import KEPT_BLOCKS, can_keep_all, stored_type
from nnlo.data.loader import IndexedLoader
from nnlo.data.shuffle import Shuffle, StratifiedShuffle
from nnlo.data.stretches import MIXING_LEVELS, MixingLevel, stretch_edges
from nnlo.errors import DataError
from nnlo.logs import LOG
from nnlo.manager.data_setup import FileSource, TrainingDataPlan, is_classification
from nnlo.roles.context import RankContext
from nnlo.training.job import Job
from nnlo.training.replay import read_record

#: The labels of this many shuffle buffers are looked at, or of as many as hold this many samples, if those are more.
_PROBED_BUFFERS = 8
_PROBED_SAMPLES = 1024
#: The name of the order of data that are shuffled as a whole.
_WHOLE = "whole"


async def choose_order(transport: Transport, job: Job, setup: RankContext) -> RankContext:
    """Choose the order of the training samples. Every rank calls this, once the checkpoint to resume from is known.

    A checkpoint or record that names no order was begun in blocks of consecutive samples, and goes on in those.

    Returns:
        `setup` with an intake that reads the samples in that order.

    Raises:
        DataError: On every rank, if a file or the record to replay cannot be read.
    """
    source = setup.train_data.source
    if source is None:
        return setup
    stored = []
    if setup.resuming or job.replay.replay is not None:
        found = await run_on_all(transport, lambda: [] if transport.rank else _stored_order(job, setup))
        stored = (await all_gather_object(transport, found))[0]
    if stored == [None]:
        if source.largest_part > source.buffer and await _measure_skew(transport, job, setup, None) > HARMFUL_SKEW:
            _warn(transport, job, "this run goes on in the order it began in: train anew to have the samples mixed")
        return setup
    intake = await _mix(transport, job, setup, source)
    if stored and stored != [intake.order] and setup.restored and len(intake.pools) == 1:
        LOG.warning("--restore: the training files have other chunks or labels: samples of this epoch may count twice")
    return replace(setup, train_data=intake)


def _stored_order(job: Job, setup: RankContext) -> list[str | None]:
    """The order that the checkpoint, or else the record, names; empty if there is neither."""
    if setup.restored:
        return [setup.restored.saved.about["job"].get("order")]
    return [read_record(job.replay.replay).about.get("order")] if job.replay.replay else []


async def _mix(transport: Transport, job: Job, setup: RankContext, source: FileSource) -> TrainingDataPlan:
    """The intake in the order of a new run."""
    intake = setup.train_data
    if source.largest_part <= source.buffer:
        return replace(intake, order=_WHOLE)
    batch = source.data.batch_size
    nbytes = source.largest_part * _stored_bytes(source, setup.layout.dtype)
    stays_in_memory = can_keep_all(nbytes) or source.largest_part <= KEPT_BLOCKS * source.capacity
    if stays_in_memory and job.shuffle_buffer is None:
        whole = Shuffle(source.index.samples, batch, source.index.samples, source.order.seed)
        feed = partial(IndexedLoader, source.data, source.index, whole, rows_per_read=source.capacity)
        return replace(intake, feed=feed, order=_WHOLE)

    chunk_rows = await _share_chunk_rows(transport, source)
    tried = []
    for level in MIXING_LEVELS:
        order = _stratify(source, chunk_rows, level, redraws=not stays_in_memory)
        skew = await _measure_skew(transport, job, setup, order)
        tried.append((skew, level, order))
        if skew <= level.tolerance:
            break
    skew, level, order = min(tried, key=lambda one: one[0])
    fix = "store the samples in smaller files" if source.data.whole_files else "store the samples in smaller chunks"
    cuts_chunks = level.reads > 1 and any(
        not 0 < rows * level.stretches <= order.buffer for rows in chunk_rows.values()
    )
    if skew > HARMFUL_SKEW:
        _warn(transport, job, f"raise --shuffle-buffer, {fix}, or shuffle them once beforehand")
    elif cuts_chunks and transport.rank == 0:
        LOG.info("--train-data: sorted samples are read several times to mix them; to read faster, %s", fix)
    described = repr((level.stretches, level.reads, order.redraws, list(chunk_rows.values())))
    name = f"stratified ({hashlib.sha256(described.encode()).hexdigest()[:12]})"
    return replace(intake, feed=partial(IndexedLoader, source.data, source.index, order), order=name)


def _stored_bytes(source: FileSource, dtype: torch.dtype) -> int:
    """The size of a sample in a shuffle buffer."""
    return sum(array[:1].size * stored_type(array.dtype, dtype).itemsize for array in source.sample.arrays)


def _stratify(
    source: FileSource, chunk_rows: Mapping[str, int], level: MixingLevel, redraws: bool
) -> StratifiedShuffle:
    edges = stretch_edges(source.index, chunk_rows, source.order, level)
    return StratifiedShuffle(edges, source.order.batch, source.order.buffer, source.order.seed, redraws)


async def _share_chunk_rows(transport: Transport, source: FileSource) -> dict[str, int]:
    """The rows of a chunk in each file, 0 if it is loaded whole. Each rank looks at its share of the files."""
    files = source.index.files
    if source.data.whole_files:
        return dict.fromkeys(files, 0)
    own = files[transport.rank :: transport.size]
    found = await run_on_all(transport, lambda: [source.data.chunk_rows(file) for file in own])
    shares = await all_gather_object(transport, found)
    return {file: shares[at % transport.size][at // transport.size] for at, file in enumerate(files)}


async def _measure_skew(transport: Transport, job: Job, setup: RankContext, order: Shuffle | None) -> float:
    """The `label_skew` of the shuffle buffers of `order`, or of the consecutive ones; the worst of all data splits."""
    source = setup.train_data.source
    assert source is not None
    probes = transport.rank in job.topology.leads if len(setup.train_data.pools) > 1 else transport.rank == 0
    probe = partial(_probe, source, order or source.order, is_classification(job))
    skews: list[float] = await all_gather_object(
        transport, await run_on_all(transport, probe if probes else lambda: 0.0)
    )
    return max(skews)


def _probe(source: FileSource, order: Shuffle, classifies: bool) -> float:
    if order.blocks == 1 or not has_simple_labels(source.sample.y):
        return 0.0
    count = min(order.blocks, max(_PROBED_BUFFERS, _PROBED_SAMPLES // order.buffer))
    groups = [order.spans(block) for block in np.linspace(0, order.blocks - 1, count).astype(int).tolist()]
    try:
        return label_skew(read_label_groups(source.data, source.index, groups, classifies), classifies)
    except (DataError, OSError):  # the worker that reads these samples reports it, as --on-bad-file says
        return 0.0


def _warn(transport: Transport, job: Job, fix: str) -> None:
    if transport.rank == 0 and is_classification(job):
        LOG.warning(
            "--train-data: batches are far from the overall shares of the classes, which harms training: %s", fix
        )
