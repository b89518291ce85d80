"""Chooses how training samples from files are shuffled: with the least reading that still mixes the labels well.

Files that are sorted by class still give mixed batches. Before training, nnlo reads some labels to see how well the
buffer mixes them. If they mix badly, nnlo takes a larger buffer, and then shorter stretches. It may then read each
chunk up to 16 times as often, and logs the factor, so store sorted data in small chunks. Rereading is more likely for a
model with buffers, such as BatchNorm's, since each worker's own samples then have to be mixed.

Split batches get longer stretches, so that reads are long and a long list of files needs few opens. A global batch
joins the windows of all streams. If each of these small windows had as many stretches as the large window of a run
without streams, the batch would come from many more files than it needs, in tiny reads. So a window gets fewer
stretches. Where a worker needs samples of many files, as for a model with buffers, the window keeps its stretches and
grows instead. Large samples need both remedies. The buffer grows less for short lists of files, and stretches stay
short if the files differ in their shares of the classes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from math import ceil
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from nnlo.checkpoint.take_over import StoredOrder, read_order_entries, read_stored_fingerprint, record_settings
from nnlo.comm.agreement import run_and_broadcast, run_and_gather, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data.buffer import KEPT_WINDOWS, can_keep_all, storage_dtype
from nnlo.data.datasets.order_digest import spread_evenly
from nnlo.data.index import SampleIndex, SpanTable
from nnlo.data.loader import IndexedLoader
from nnlo.data.order.aligned_shuffle import AlignedShuffle
from nnlo.data.order.balance import HARMFUL_SKEW, has_simple_labels, label_skew, read_label_groups
from nnlo.data.order.shuffle import USUAL_STRETCHES, FileOrder, WindowShuffle, divide_streams
from nnlo.data.plan import FileSource, TrainingDataPlan
from nnlo.data.share_scheduler import EPOCH_SHARES, count_share
from nnlo.errors import DataError
from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.manager.data_setup.buffers import count_least_window
from nnlo.manager.data_setup.classes import is_classification
from nnlo.manager.data_setup.datasets import DATASET_ORDER
from nnlo.manager.order.order_choices import OrderChoice, OrderChoices
from nnlo.manager.order.read_factor import (
    describe_large_shards,
    describe_large_units,
    describe_reading,
    describe_shared_shards,
    estimate_reads,
)
from nnlo.model.sync_norm.layers import list_norms
from nnlo.roles.context import RankContext
from nnlo.training.plan.job_plan import JobPlan

#: The name of the order of data that are shuffled as a whole.
_WHOLE = "whole"
#: What a dry run says of data that stay in memory.
_READ_ONCE = "each worker reads its files once, and keeps the samples in memory"
#: Assigned spans do not end where aligned windows do. With this many in a span, few are read by two workers.
_ASSIGNED_WINDOWS = 8
#: To judge the mixing, the labels of enough shuffle buffers are read to reach both of these numbers.
_PROBED_BUFFERS = 8
_PROBED_SAMPLES = 1024
#: An aligned window may be a single file, so it takes more of them to meet the files of a rare class.
_PROBED_ALIGNED_WINDOWS = 64
#: The numbers of stretches in a window that are tried before the usual one.
_FEWER_STRETCHES = (1, 2, 4, 8)
#: With so many, sorted samples are still mixed as well as in an unsplit batch.
_LEAST_UNJUDGED = 4
#: The files are counted in so many batches.
_COUNTED_BATCHES = 64
#: A window grows until its stretches have so many samples. The threads that decode them then all have work.
_STRETCH_SAMPLES = 16
#: The usual stretches also grow to this size. Copying them then takes about as long as the rest of a read.
_STRETCH_BYTES = 1 << 20
#: Several workers read some windows. A larger window may add this share to the reading of an epoch.
_MOST_REREAD = 0.25
#: With this many windows in a stream, that share is never exceeded.
_ENOUGH_WINDOWS = 8


async def choose_order(
    transport: Transport, job: JobPlan, context: RankContext, cleanup: ExitStack
) -> TrainingDataPlan:
    """Choose how the training samples are shuffled, and return the data plan for that order.

    Every rank must call this, once the checkpoint to resume from is known. A checkpoint or record that names no order
    was begun in blocks of consecutive samples, and keeps that order. `cleanup` frees large shuffle buffers.

    Raises:
        DataError: On every rank, if a file or the record to replay cannot be read.
    """
    source = context.train_data.source
    if source is None and context.train_data.order is None:
        return context.train_data
    stored = None
    if context.resuming or job.config.replay.replay is not None:
        entries = await run_and_broadcast(transport, partial(read_order_entries, job, context))
        stored = StoredOrder.parse(entries, job) if entries else None
    if source is not None and job.config.keeps_order:
        stride = context.train_data.locator.stride
        window = await _count_rows_in_order(transport, source, source.order.buffer)
        make_loader = partial(_make_ordered_loader, source, window, stride=stride)
        plan = replace(context.train_data, make_loader=make_loader, order=f"{DATASET_ORDER}{stride}")
        return _keep_stride(plan, stored.name if stored else None)
    if source is None:
        return _keep_stride(context.train_data, stored.name if stored else None)
    if stored and stored.name is None:
        if source.largest_part > source.buffer and await _measure_skew(transport, job, context, None) > HARMFUL_SKEW:
            _warn(transport, job, "this run goes on in the order it began in: train anew to have the samples mixed")
        return context.train_data
    plan = await _mix(transport, job, context, stored, cleanup)
    is_within_epoch = context.restored is not None and context.restored.has_open_epoch
    if stored and stored.name != plan.order and is_within_epoch and len(plan.epoch_batches) == 1:
        LOG.warning("--restore: the training files have other chunks: samples of this epoch may count twice")
    if job.config.data.shuffle_shards and plan.reading == _READ_ONCE and transport.rank == 0:
        LOG.warning("--shuffle-shards has no effect, since each worker keeps all samples in memory: drop it")
    return await _plan_shares(transport, job, context, plan)


def _make_ordered_loader(source: FileSource, window: int, dtype: torch.dtype, stride: int) -> IndexedLoader:
    order = FileOrder(source.index.samples, source.data.batch_size, window, stride, source.order.drop_last)
    return IndexedLoader(source.data, source.index, order, dtype)


def _keep_stride(plan: TrainingDataPlan, stored: str | None) -> TrainingDataPlan:
    """Return `plan` with unshuffled batches numbered as in the resumed run, even if the worker count changed."""
    if stored is None or not stored.startswith(DATASET_ORDER):
        return plan
    make_loader = partial(plan.make_loader, stride=int(stored.removeprefix(DATASET_ORDER)))  # type: ignore[call-arg]
    return replace(plan, make_loader=make_loader, order=stored)


async def _mix(
    transport: Transport, job: JobPlan, context: RankContext, stored: StoredOrder | None, cleanup: ExitStack
) -> TrainingDataPlan:
    """Return the data plan that shuffles all samples at once if memory and options allow, else buffer by buffer.

    `stored` is the order of the run that is resumed or replayed.
    """
    plan = replace(context.train_data, reading=_READ_ONCE)
    source = plan.source
    assert source is not None
    was_buffered = stored is not None and stored.choice is not None
    if source.largest_part <= source.buffer and not was_buffered:
        return replace(plan, order=_WHOLE)
    batch = source.data.batch_size
    dtype = context.layout.input_dtype
    sample_bytes = sum(array[:1].size * storage_dtype(array.dtype, dtype).itemsize for array in source.sample.arrays)
    nbytes = source.largest_part * sample_bytes
    stays_in_memory = can_keep_all(nbytes) or source.largest_part <= KEPT_WINDOWS * source.capacity
    has_own_parts = len(plan.epoch_batches) > 1
    # A worker's own part may have grown since, and a full batch may have had a larger buffer.
    stays_whole = stored is not None and stored.name == _WHOLE and not (has_own_parts or job.data.is_full_batch)
    if (stays_in_memory or stays_whole) and job.config.data.shuffle_buffer is None and not was_buffered:
        samples = source.index.samples
        whole = WindowShuffle(samples, batch, samples, source.order.seed, source.order.drop_last)
        rows = await _count_rows_in_order(transport, source, source.capacity)
        make_loader = partial(IndexedLoader, source.data, source.index, whole, rows_per_read=rows)
        return replace(plan, make_loader=make_loader, order=_WHOLE)

    assert plan.index is not None
    chunk_rows = await _share_chunk_rows(transport, source)
    shards = job.config.data.shuffle_shards
    choices = OrderChoices(job, source, plan.index, chunk_rows, sample_bytes, stays_in_memory, has_own_parts, shards)
    choice = choices.find(stored.name, stored.choice) if stored else None
    is_new = choice is None
    choice = choice or await _choose_by_labels(transport, job, context, choices)
    await run_on_rank_zero(transport, partial(_warn_of_costs, choices, choice, is_new))
    if stored and stored.grain:
        plan = replace(plan, batches_per_assignment=stored.grain)
    return replace(
        plan,
        make_loader=partial(_open_loader, source, choices.build(choice), cleanup),
        order=choices.name(choice),
        order_settings=record_settings(choice, job),
        longest_assignment=_ASSIGNED_WINDOWS * choice.window // batch if choice.is_aligned else 0,
        window_batches=0 if stays_in_memory else -(-choice.window // batch),
        reading=plan.reading if stays_in_memory else describe_reading(choices, choice),
    )


def _warn_of_costs(choices: OrderChoices, choice: OrderChoice, is_new: bool) -> None:
    """Warn if the order reads or holds much more than it has to, or has other shards than the user has asked for."""
    if choices.stays_in_memory:
        return
    if choices.shards not in (None, choice.streams):
        reason = "each shard fills at least one row of a batch" if is_new else "it keeps the order that it began in"
        LOG.warning("--shuffle-shards: this run has %d, since %s: give that number", choice.streams, reason)
    reading = describe_large_units(choices, choices.list_for_new_run()[0]) if is_new else ""
    reading = reading or describe_shared_shards(choices, choice)
    if reading:
        LOG.warning("--train-data: %s", reading)
    if memory := describe_large_shards(choices, choice):
        LOG.warning("--shuffle-shards: %s", memory)


def _open_loader(source: FileSource, order: WindowShuffle, cleanup: ExitStack, dtype: torch.dtype) -> IndexedLoader:
    return cleanup.enter_context(closing(IndexedLoader(source.data, source.index, order, dtype)))


async def _choose_by_labels(
    transport: Transport, job: JobPlan, context: RankContext, choices: OrderChoices
) -> OrderChoice:
    """Return the cheapest order that mixes the labels well, or else the one that mixes them best."""
    skews = {}
    for choice in choices.list_for_new_run():
        skews[choice] = await _measure_skew(transport, job, context, choices.build(choice))
        if skews[choice] <= choice.level.tolerance:
            break
    choice = min(skews, key=skews.__getitem__)
    if len(skews) == 1:  # longer stretches are faster, unless the samples may be sorted in a way that would harm
        for longer in _list_longer_stretches(job, context, choices, choice):
            skew = await _measure_skew(transport, job, context, choices.build(longer), longer.level.stretches)
            if skew <= longer.level.tolerance:
                return longer
    fix = f"store the samples in smaller {'files' if choices.source.data.whole_files else 'chunks'}"
    cuts_units = choice.level.reads > 1 and choices.unit > max(1, choice.window // choice.level.stretches)
    if skews[choice] > HARMFUL_SKEW:
        _warn(transport, job, f"raise --shuffle-buffer, {fix}, or shuffle them once beforehand")
    elif cuts_units and transport.rank == 0:
        reads = estimate_reads(choices, choice)
        LOG.info("--train-data: sorted samples are read about %.1f times to mix them; to read faster, %s", reads, fix)
    return choice


def _list_longer_stretches(
    job: JobPlan, context: RankContext, choices: OrderChoices, usual: OrderChoice
) -> list[OrderChoice]:
    """Return the ways to lengthen the stretches of `usual`, from the fastest on."""
    fewer = None
    # With fewer stretches, BatchNorm would see very few files, whose features may differ though their labels are alike.
    if not _has_batch_statistics(context):
        fewer = _lengthen_stretches(choices, usual, has_simple_labels(choices.source.sample.y))
    ways = [fewer]
    if job.config.data.shuffle_buffer is None:
        ways = [fewer and enlarge_windows(choices, fewer), fewer, enlarge_windows(choices, usual)]
    return [way for way in ways if way is not None]


async def _count_rows_in_order(transport: Transport, source: FileSource, usual: int) -> int:
    """Return how many consecutive samples to read at once: the `usual` number, or more for large chunks."""
    least = await run_on_all(transport, partial(count_least_window, source.data, source.index, source.sample))
    return max(usual, least)


async def _share_chunk_rows(transport: Transport, source: FileSource) -> dict[str, int]:
    """Return the rows per storage chunk of each file, 0 if it is loaded whole. All ranks share the work."""
    files = source.index.files
    if source.data.whole_files:
        return dict.fromkeys(files, 0)
    own_files = files[transport.rank :: transport.size]
    shares = await run_and_gather(transport, lambda: [source.data.chunk_rows(file) for file in own_files])
    return {file: shares[number % transport.size][number // transport.size] for number, file in enumerate(files)}


def _has_batch_statistics(context: RankContext) -> bool:
    """Whether the model may take statistics of a worker's own samples, as BatchNorm does."""
    return bool(context.layout.buffers or list_norms(context.module, includes_plain=True))


async def _measure_skew(
    transport: Transport,
    job: JobPlan,
    context: RankContext,
    order: WindowShuffle | None,
    stretches: int = USUAL_STRETCHES,
) -> float:
    """Return how unevenly `order` spreads the labels over shuffle buffers: 0 is random. All ranks must call it.

    With None, buffers hold consecutive samples. If workers have separate data, the worst value is returned.
    `stretches` is the number of stretches in a window of `order`.
    """
    source = context.train_data.source
    assert source is not None
    probes = transport.rank == 0
    if len(context.train_data.epoch_batches) > 1:
        probes = transport.rank in job.topology.leads
    # A batch joins the windows of all streams, but the statistics of BatchNorm may come from a single window.
    # Long stretches are judged by single windows too, so that sorted files keep the usual ones.
    joins_streams = stretches >= USUAL_STRETCHES and not _has_batch_statistics(context)
    probe = partial(_probe_skew, source, order or source.order, is_classification(job), joins_streams, stretches)
    skews: list[float] = await run_and_gather(transport, probe if probes else lambda: 0.0)
    return max(skews)


def _warn(transport: Transport, job: JobPlan, fix: str) -> None:
    if transport.rank == 0 and is_classification(job):
        LOG.warning(
            "--train-data: batches are far from the overall shares of the classes, which harms training: %s", fix
        )


async def _plan_shares(
    transport: Transport, job: JobPlan, context: RankContext, plan: TrainingDataPlan
) -> TrainingDataPlan:
    """Return `plan` with shares if asynchronous workers read the same buffered files. Every rank must call this.

    The workers then reserve shares of each epoch, as `nnlo.data.share_scheduler` describes.
    """
    if not plan.window_batches or len(plan.epoch_batches) > 1 or job.algorithm.synchronous:
        return plan
    if not await run_and_broadcast(transport, partial(_allows_shares, job, context)):
        return replace(plan, reading="")  # the estimate holds only with shares
    share = count_share(plan.epoch_batches[0], job.topology.workers, context.plan.sync_every)
    return replace(plan, locator=replace(plan.locator, share=share))


def _allows_shares(job: JobPlan, context: RankContext) -> bool:
    """A run that began without shares, as all did up to version 0.9.0, resumes and replays without them."""
    stored = read_stored_fingerprint(job, context)
    return stored is None or EPOCH_SHARES in stored


def _probe_skew(
    source: FileSource, order: WindowShuffle, classifies: bool, joins_streams: bool, stretches: int
) -> float:
    """Measure how badly `order` mixes the labels: return the `label_skew` of its windows.

    With `joins_streams`, the windows that a batch draws on are judged together.
    If a window has fewer `stretches` than usual, more windows are read, so as to meet the files of a rare class.
    """
    if order.num_windows == 1 or not has_simple_labels(source.sample.y):
        return 0.0
    windows = _PROBED_BUFFERS * max(1, USUAL_STRETCHES // stretches)
    count = min(order.num_windows, max(windows, _PROBED_SAMPLES // order.buffer))
    try:
        if isinstance(order, AlignedShuffle):
            count = max(count, min(2 * order.num_windows, _PROBED_ALIGNED_WINDOWS) // order.streams)
            groups = _read_labels_in_use(source, order, count, classifies, joins_streams)
            return label_skew(groups, classifies) if groups else 0.0
        labels = _read_labels(source, order, spread_evenly(order.num_windows, count).tolist(), classifies)
        skew = label_skew(list(labels.values()), classifies) if labels else 0.0
        return skew / order.streams if joins_streams else skew  # these streams are independent
    except (DataError, OSError) as error:
        raise_if_io_error("--train-data", error)
        return 0.0  # the worker that reads these samples reports it, as --on-bad-file says


def _read_labels_in_use(
    source: FileSource, order: WindowShuffle, count: int, classifies: bool, joins_streams: bool
) -> list[NDArray[Any]]:
    """Return the labels of the windows that are in use at `count` times of an epoch: of each time, or each window."""
    full_batches = max(1, order.batches - 1)  # the last batch is short
    times = [order.batch_pieces(0, k) for k in spread_evenly(full_batches, count).tolist()]
    labels = _read_labels(source, order, sorted({piece.window for pieces in times for piece in pieces}), classifies)
    if not (joins_streams and labels):
        return list(labels.values())
    # A window counts by its rows in the batch, whatever its size.
    labels_per_row = np.median([len(values) for values in labels.values()]) * order.streams / order.batch
    rng = np.random.default_rng(0)
    groups = []
    # The same windows at a second time would double what chance has done to them.
    distinct_times = {tuple(piece.window for piece in pieces): pieces for pieces in times}
    for pieces in distinct_times.values():
        known = [piece for piece in pieces if piece.window in labels]
        parts = [rng.permutation(labels[piece.window])[: ceil(labels_per_row * len(piece.rows))] for piece in known]
        if parts:
            groups.append(np.concatenate(parts))
    return groups


def _read_labels(
    source: FileSource, order: WindowShuffle, windows: Sequence[int], classifies: bool
) -> dict[int, NDArray[Any]]:
    """Return a sample of the labels in each of these windows. Windows without labels are left out."""
    spans = [order.spans(window) for window in windows]
    if source.labels:
        groups = [source.labels.select(source.index, window_spans) for window_spans in spans]
    else:
        groups = read_label_groups(source.data, source.index, spans, classifies)
    return {window: values for window, values in zip(windows, groups, strict=True) if len(values)}


def _lengthen_stretches(choices: OrderChoices, usual: OrderChoice, is_judged: bool) -> OrderChoice | None:
    """Return `usual` with the fewest stretches at which its batches come from as many files as unsplit batches do.

    An aligned order gives None, since its stretches are large chunks or whole files already.
    `is_judged` says whether the labels will show if the samples are sorted.
    """
    if usual.streams == 1 or usual.is_aligned:
        return None
    index = choices.source.index
    unsplit = replace(usual, window=choices.source.buffer, streams=1)
    least_files = _count_files(index, choices.build(unsplit))
    for stretches in _FEWER_STRETCHES:
        if not is_judged and stretches < _LEAST_UNJUDGED:
            continue
        choice = replace(usual, level=replace(usual.level, stretches=stretches))
        if _count_files(index, choices.build(choice)) >= least_files:
            return choice
    return None


def enlarge_windows(choices: OrderChoices, choice: OrderChoice) -> OrderChoice | None:
    """Return `choice` with windows that hold as many stretches, but long ones; None if they cannot get longer.

    The windows of all streams together stay within the default limit of memory, since one rank may hold them all.
    """
    if choice.streams == 1 or choice.is_aligned:
        return None
    index = choices.index
    file_samples = math.ceil(index.samples / len(choices.units))
    stretch = _STRETCH_SAMPLES
    if choice.level.stretches not in _FEWER_STRETCHES:
        stretch = max(stretch, math.ceil(_STRETCH_BYTES / max(1, choices.sample_bytes)))
    stretch = min(stretch, file_samples)
    if stretch == 1 or stretch * choice.level.stretches <= choice.window:
        return None
    limit = choices.default_limit // choice.streams
    wanted = min(stretch * choice.level.stretches, limit)

    # Short streams need smaller windows, or windows that end where the streams do.
    batch = choices.source.data.batch_size
    stream_samples = index.samples // batch * math.ceil(batch / choice.streams)
    windows = [wanted, *(stream_samples // count for count in range(1, _ENOUGH_WINDOWS + 1))]
    least = max(choice.window, choice.level.stretches)
    windows = [window for window in windows if least < window <= min(2 * wanted, limit)]
    windows = [window for window in windows if _estimate_rereading(choices, window, choice.streams) <= _MOST_REREAD]
    if not windows:
        return None
    return replace(choice, window=min((window for window in windows if window >= wanted), default=max(windows)))


def _estimate_rereading(choices: OrderChoices, window: int, streams: int) -> float:
    """Return the share of the samples that an epoch reads again, if each stream has a worker of its own."""
    batch = choices.source.data.batch_size
    full_batches, rest = divmod(choices.index.samples, batch)
    later_streams = divide_streams(batch, streams)[1:]
    # Two streams share the window at their border, and all workers need the window of a short last batch.
    windows: int = sum(rows.start * full_batches % window > 0 for rows in later_streams)
    if rest and not choices.source.order.drop_last:
        windows += len(later_streams)
    return windows * window / choices.index.samples


def _count_files(index: SampleIndex, order: WindowShuffle) -> float:
    """Return the mean number of files that a batch of the first epoch has samples of."""
    ends = np.array(index.ends)
    counts = []
    for k in range(0, order.batches, -(-order.batches // _COUNTED_BATCHES)):
        pieces = order.batch_pieces(0, k)
        samples = np.concatenate([SpanTable(order.spans(piece.window)).rows_at(piece.rows) for piece in pieces])
        counts.append(len(np.unique(ends.searchsorted(samples, side="right"))))
    return float(np.mean(counts))
