"""Estimates from the shapes alone how often all workers together decode the training files in an epoch.

`order_choices.py` explains units, windows and streams.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from nnlo.data.buffer import KEPT_WINDOWS
from nnlo.data.cut import divide_rows
from nnlo.data.h5 import H5Data
from nnlo.data.index import SampleIndex
from nnlo.data.order.shuffle import divide_streams
from nnlo.manager.order.order_choices import OrderChoice, OrderChoices
from nnlo.text.formatting import format_size

#: The user is warned if the size of the chunks or files multiplies the reading by this factor.
_WARNED_FACTOR = 2


def estimate_reads(choices: OrderChoices, choice: OrderChoice) -> float:
    """Return how often an epoch decodes each sample, on average; 1 if nothing is decoded twice."""
    readers = _count_fixed_readers(choices) or _count_window_readers(choices, choice)
    return readers * _count_unit_windows(choices, choice)


def _count_fixed_readers(choices: OrderChoices) -> float | None:
    """The mean number of workers that read a unit, if the options fix that number; None if it depends on the order."""
    workers = choices.job.topology.workers
    if choices.job.config.sample_sizes is not None:
        return workers  # any sample of a batch may go to any worker
    if choices.has_own_parts:
        return max(1, workers * _count_units(choices, choices.source.index) / _count_units(choices, choices.index))
    return None


def _count_units(choices: OrderChoices, index: SampleIndex) -> int:
    """The number of units that hold the samples of `index`."""
    count = 0
    for file, spans in index.by_file(0, index.samples):
        starts, stops = np.array(spans).T
        firsts = starts // choices.units[file]
        lasts = (stops - 1) // choices.units[file]
        count += int(np.sum(lasts - firsts + 1) - np.sum(firsts[1:] == lasts[:-1]))
    return count


def _count_window_readers(choices: OrderChoices, choice: OrderChoice) -> float:
    """The mean number of workers that read a window."""
    job = choices.job
    workers = job.topology.workers
    windows = choices.index.samples / choice.window
    # The window at the border between the samples of two workers is read by both.
    borders = (min(workers, choice.streams) if job.splits_batches else workers) - 1
    return min(workers, _count_stream_readers(choices, choice.streams) * (1 + borders / windows))


def _count_stream_readers(choices: OrderChoices, streams: int) -> float:
    """The mean number of workers that take rows of a stream."""
    if not choices.job.splits_batches:
        return 1
    batch = choices.source.data.batch_size
    parts = divide_rows(batch, [1] * choices.job.topology.workers)
    rows_read: int = sum(
        stream.stop - stream.start
        for stream in divide_streams(batch, streams)
        for part in parts
        if max(stream.start, part.start) < min(stream.stop, part.stop)
    )
    return rows_read / batch


def _count_unit_windows(choices: OrderChoices, choice: OrderChoice) -> float:
    """The mean number of windows that have samples of a unit. Each of these windows decodes the whole unit."""
    unit = choices.unit
    fewest = float(math.ceil(unit / choice.window))  # a unit that is larger than a window fills several
    # To mix the samples, a unit is cut into stretches, each of which goes to another window. A stretch has at least
    # one sample, and the mixing level limits how much more reading the stretches may cause.
    stretches = unit * choice.level.stretches / choice.window
    windows = max(fewest, min(fewest * choice.level.reads, stretches, unit))
    if not choice.is_aligned:  # each border between two samples of the unit may also be the border of a window
        windows += (unit - 1) / choice.window
    all_windows = math.ceil(choices.source.largest_part / choice.window)
    return min(windows, all_windows)


def describe_reading(choices: OrderChoices, choice: OrderChoice) -> str:
    """The factor and the memory, for the report of a dry run."""
    factor = estimate_reads(choices, choice)
    samples = choice.window * choice.streams
    shards = f" in {choice.streams} shards" if choice.streams > 1 else ""
    return f"an epoch reads the files about {factor:.1f} times, through a shuffle buffer of {samples:,} samples{shards}"


def describe_shared_shards(choices: OrderChoices, choice: OrderChoice) -> str:
    """A warning if there are more workers than shards; else an empty string."""
    if not _has_too_few_shards(choices, choice):
        return ""
    factor = estimate_reads(choices, choice)
    shards = "one shard" if choice.streams == 1 else f"{choice.streams} shards"
    cause = f"{choices.job.topology.workers} workers share {shards} of the shuffle buffer"
    return f"an epoch reads the files about {factor:.1f} times, since {cause}: {_suggest_shards(choices)}"


def describe_large_shards(choices: OrderChoices, choice: OrderChoice) -> str:
    """A warning if so few workers hold the shards that each exceeds the usual memory; else an empty string."""
    config = choices.job.config
    holders = choices.job.topology.workers if config.sample_sizes is None else 1
    shards = math.ceil(choice.streams / holders)
    samples = min(shards * choice.window, choices.index.samples)
    # Rounding up each window may exceed the limit by a sample.
    if config.data.shuffle_buffer or samples <= choices.default_limit + shards:
        return ""
    memory = format_size(KEPT_WINDOWS * samples * choices.sample_bytes)
    return f"a worker holds {shards} shards, which take up to {memory}: start a new run with fewer if memory is short"


def _has_too_few_shards(choices: OrderChoices, choice: OrderChoice) -> bool:
    config = choices.job.config
    reads_own_shards = bool(config.ranks.split_batches) and config.sample_sizes is None
    return reads_own_shards and choices.job.topology.workers > choice.streams


def _suggest_shards(choices: OrderChoices) -> str:
    workers = choices.job.topology.workers
    wider = replace(choices, shards=workers)
    factor = estimate_reads(wider, wider.list_for_new_run()[0])
    return f"start a new run with --shuffle-shards {workers} (about {factor:.1f} times, unless the files are sorted)"


def describe_large_units(choices: OrderChoices, cheapest: OrderChoice) -> str:
    """A warning if even the `cheapest` order reads much more than it would with small units; else an empty string."""
    if not cheapest.is_aligned:
        return ""
    factor = estimate_reads(choices, cheapest)
    unavoidable = _count_fixed_readers(choices) or _count_stream_readers(choices, choices.most_streams)
    if factor < _WARNED_FACTOR * unavoidable:
        return ""
    file = max(choices.units, key=choices.units.__getitem__)
    fixes = [_suggest_storage(choices, file)]
    if _has_too_few_shards(choices, cheapest):
        fixes.insert(0, _suggest_shards(choices))
    for doublings in range((2 * choices.most_streams - 1).bit_length()):
        buffer = choices.unit << doublings
        if estimate_reads(choices, choices.list_aligned(buffer)[0]) < _WARNED_FACTOR * unavoidable:
            memory = format_size(KEPT_WINDOWS * buffer * choices.sample_bytes)
            fixes.insert(0, f"give --shuffle-buffer {buffer}, which takes up to {memory}")
            break
    what = f"{file}, which is loaded whole," if choices.source.data.whole_files else f"a chunk of {file}"
    cause = f"{what} spans {choices.unit:,} samples"
    return f"an epoch reads the files about {factor:.1f} times, since {cause}: {', or '.join(fixes)}"


def _suggest_storage(choices: OrderChoices, file: str) -> str:
    data = choices.source.data
    parts = max(choices.most_streams, choices.job.topology.workers)
    rows = max(1, min(choices.most_samples // choices.most_streams, choices.index.samples // (2 * parts)))
    if isinstance(data, H5Data) and not data.whole_files:
        return f"store {data.suggest_chunks(file, rows)}"
    return f"store at most {rows:,} samples in each {'file' if data.whole_files else 'chunk'}"
