"""Chooses how training samples from files are shuffled: with the least reading that still mixes the labels well."""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

import torch

from nnlo.checkpoint.take_over import StoredOrder, read_order_entries, record_settings
from nnlo.comm.agreement import run_and_broadcast, run_and_gather, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data.buffer import KEPT_WINDOWS, can_keep_all, storage_dtype
from nnlo.data.loader import IndexedLoader
from nnlo.data.order.balance import HARMFUL_SKEW, has_simple_labels
from nnlo.data.order.shuffle import FileOrder, WindowShuffle
from nnlo.data.order.stretches import USUAL_STRETCHES
from nnlo.data.plan import FileSource, TrainingDataPlan
from nnlo.logs import LOG
from nnlo.manager.data_setup import DATASET_ORDER, count_least_window, is_classification
from nnlo.manager.order.epoch_shares import plan_shares
from nnlo.manager.order.label_probe import probe_skew
from nnlo.manager.order.long_stretches import enlarge_windows, lengthen_stretches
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
    if stored and stored.name != plan.order and context.restored and len(plan.epoch_batches) == 1:
        LOG.warning("--restore: the training files have other chunks: samples of this epoch may count twice")
    if job.config.data.shuffle_shards and plan.reading == _READ_ONCE and transport.rank == 0:
        LOG.warning("--shuffle-shards has no effect, since each worker keeps all samples in memory: drop it")
    return await plan_shares(transport, job, context, plan)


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
    sample_bytes = _stored_bytes(source, context.layout.input_dtype)
    nbytes = source.largest_part * sample_bytes
    stays_in_memory = can_keep_all(nbytes) or source.largest_part <= KEPT_WINDOWS * source.capacity
    has_own_parts = len(plan.epoch_batches) > 1
    # A worker's own part may have grown since, and a full batch may have had a larger buffer.
    stays_whole = stored is not None and stored.name == _WHOLE and not (has_own_parts or job.data.is_full_batch)
    if (stays_in_memory or stays_whole) and job.config.data.shuffle_buffer is None and not was_buffered:
        whole = WindowShuffle(
            source.index.samples, batch, source.index.samples, source.order.seed, source.order.drop_last
        )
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
    if len(skews) == 1 and (longer := await _try_longer_stretches(transport, job, context, choices, choice)):
        return longer
    fix = f"store the samples in smaller {'files' if choices.source.data.whole_files else 'chunks'}"
    cuts_units = choice.level.reads > 1 and choices.unit > max(1, choice.window // choice.level.stretches)
    if skews[choice] > HARMFUL_SKEW:
        _warn(transport, job, f"raise --shuffle-buffer, {fix}, or shuffle them once beforehand")
    elif cuts_units and transport.rank == 0:
        reads = estimate_reads(choices, choice)
        LOG.info("--train-data: sorted samples are read about %.1f times to mix them; to read faster, %s", reads, fix)
    return choice


async def _try_longer_stretches(
    transport: Transport, job: JobPlan, context: RankContext, choices: OrderChoices, usual: OrderChoice
) -> OrderChoice | None:
    """Return the `usual` order with longer stretches, unless the samples may be sorted in a way that would harm."""
    for longer in _list_longer_stretches(job, context, choices, usual):
        skew = await _measure_skew(transport, job, context, choices.build(longer), longer.level.stretches)
        if skew <= longer.level.tolerance:
            return longer
    return None


def _list_longer_stretches(
    job: JobPlan, context: RankContext, choices: OrderChoices, usual: OrderChoice
) -> list[OrderChoice]:
    """Return the ways to lengthen the stretches of `usual`, from the fastest on."""
    fewer = None
    # With fewer stretches, BatchNorm would see very few files, whose features may differ though their labels are alike.
    if not _has_batch_statistics(context):
        fewer = lengthen_stretches(choices, usual, has_simple_labels(choices.source.sample.y))
    ways = [fewer]
    if job.config.data.shuffle_buffer is None:
        ways = [fewer and enlarge_windows(choices, fewer), fewer, enlarge_windows(choices, usual)]
    return [way for way in ways if way is not None]


async def _count_rows_in_order(transport: Transport, source: FileSource, usual: int) -> int:
    """Return how many consecutive samples to read at once: the `usual` number, or more for large chunks."""
    least = await run_on_all(transport, partial(count_least_window, source.data, source.index, source.sample))
    return max(usual, least)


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
    probe = partial(probe_skew, source, order or source.order, is_classification(job), joins_streams, stretches)
    skews: list[float] = await run_and_gather(transport, probe if probes else lambda: 0.0)
    return max(skews)


def _warn(transport: Transport, job: JobPlan, fix: str) -> None:
    if transport.rank == 0 and is_classification(job):
        LOG.warning(
            "--train-data: batches are far from the overall shares of the classes, which harms training: %s", fix
        )
