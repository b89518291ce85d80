"""Longer stretches for split batches, so that reads are long and a long list of files needs few opens.

A global batch joins the windows of all streams. If each of these small windows had as many stretches as the large
window of a run without streams, the batch would come from many more files than it needs, in tiny reads.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from nnlo.data.index import SampleIndex, SpanTable
from nnlo.data.order.shuffle import WindowShuffle
from nnlo.manager.order.order_choices import OrderChoice, OrderChoices

#: The numbers of stretches in a window that are tried before the usual one.
_FEWER_STRETCHES = (1, 2, 4, 8)
#: With so many, sorted samples are still mixed as well as in an unsplit batch.
_LEAST_UNJUDGED = 4
#: The files are counted in so many batches.
_COUNTED_BATCHES = 64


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


def _count_files(index: SampleIndex, order: WindowShuffle) -> float:
    """Return the mean number of files that a batch of the first epoch has samples of."""
    ends = np.array(index.ends)
    counts = []
    for k in range(0, order.batches, -(-order.batches // _COUNTED_BATCHES)):
        pieces = order.batch_pieces(0, k)
        samples = np.concatenate([SpanTable(order.spans(piece.window)).rows_at(piece.rows) for piece in pieces])
        counts.append(len(np.unique(ends.searchsorted(samples, side="right"))))
    return float(np.mean(counts))
