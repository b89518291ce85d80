"""Longer stretches for split batches, so that reads are long and a long list of files needs few opens.

A global batch joins the windows of all streams. If each of these small windows had as many stretches as the large
window of a run without streams, the batch would come from many more files than it needs, in tiny reads.
There are two remedies. A window can have fewer stretches. Where a worker needs samples of many files, as BatchNorm
does, the window keeps its stretches and grows instead. Large samples need both remedies.

A model with registered buffers counts like one with BatchNorm. The buffer grows less for short lists of files, and
stretches stay short if the files differ in their shares of the classes.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from nnlo.data.index import SampleIndex, SpanTable
from nnlo.data.order.shuffle import WindowShuffle, divide_streams
from nnlo.manager.order.order_choices import OrderChoice, OrderChoices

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


def lengthen_stretches(choices: OrderChoices, usual: OrderChoice, is_judged: bool) -> OrderChoice | None:
    """Return `usual` with the fewest stretches at which its batches come from as many files as unsplit ones do.

    There is no such order for an aligned one, whose stretches are large chunks or whole files already.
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
