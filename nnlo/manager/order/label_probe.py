"""Measures on some labels how well an order mixes the samples of files.

Files that are sorted by class still give mixed batches. Before training, nnlo reads some labels to see how well the
buffer mixes them. If that is not enough, it takes a larger buffer, and then shorter stretches. It may then read each
chunk up to 16 times as often, and logs the factor, so store sorted data in small chunks. That is more likely for a
model with buffers, such as BatchNorm's, since each worker's own samples then have to be mixed.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.order.aligned_shuffle import AlignedShuffle
from nnlo.data.order.balance import has_simple_labels, label_skew, read_label_groups
from nnlo.data.order.shuffle import WindowShuffle
from nnlo.data.order.stretches import USUAL_STRETCHES
from nnlo.data.plan import FileSource
from nnlo.errors import DataError
from nnlo.io_errors import raise_if_io_error

#: To judge the mixing, the labels of enough shuffle buffers are read to reach both of these numbers.
_PROBED_BUFFERS = 8
_PROBED_SAMPLES = 1024
#: An aligned window may be a single file, so it takes more of them to meet the files of a rare class.
_PROBED_ALIGNED_WINDOWS = 64


def probe_skew(
    source: FileSource, order: WindowShuffle, classifies: bool, joins_streams: bool, stretches: int
) -> float:
    """Return the `label_skew` of the windows of `order`; with `joins_streams`, of those that a batch draws on.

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
        labels = _read_labels(source, order, _spread(count, order.num_windows), classifies)
        skew = label_skew(list(labels.values()), classifies) if labels else 0.0
        return skew / order.streams if joins_streams else skew  # these streams are independent
    except (DataError, OSError) as error:
        raise_if_io_error("--train-data", error)
        return 0.0  # the worker that reads these samples reports it, as --on-bad-file says


def _read_labels_in_use(
    source: FileSource, order: WindowShuffle, count: int, classifies: bool, joins_streams: bool
) -> list[NDArray[Any]]:
    """Return the labels of the windows that are in use at `count` times of an epoch: of each time, or each window."""
    times = [order.batch_pieces(0, k) for k in _spread(count, max(1, order.batches - 1))]  # the last batch is short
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
    """Return a sample of the labels in each of these windows, unless that is empty."""
    spans = [order.spans(window) for window in windows]
    if source.labels:
        groups = [source.labels.select(source.index, window_spans) for window_spans in spans]
    else:
        groups = read_label_groups(source.data, source.index, spans, classifies)
    return {window: values for window, values in zip(windows, groups, strict=True) if len(values)}


def _spread(count: int, stop: int) -> list[int]:
    """Return `count` evenly spaced numbers below `stop`, or all of them."""
    return [int(number) for number in np.linspace(0, stop - 1, min(count, stop))]
