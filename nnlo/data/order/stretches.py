"""Cuts a file list into stretches: runs of consecutive samples that are read in one piece."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from nnlo.data.index import SampleIndex
from nnlo.data.order.shuffle import WindowShuffle


@dataclass(frozen=True)
class MixingLevel:
    """How finely the samples are mixed.

    Attributes:
        stretches: The number of stretches in a window, if the chunks allow so many.
        reads: How many times as often as in sequential reading a chunk may be read for that.
        tolerance: The `label_skew` of the windows above which the next level is tried. With two classes of equal
            size, 0.005 stands for windows with shares of 54 to 46, and 0.05 for 61 to 39.
    """

    stretches: int
    reads: int
    tolerance: float


#: The number of stretches in a window, unless sorted samples need more, or split batches do with fewer.
USUAL_STRETCHES = 16
#: From the cheapest to the finest. Each stretch costs a read, and in a long list the opening of a file.
MIXING_LEVELS = (
    MixingLevel(stretches=USUAL_STRETCHES, reads=1, tolerance=0.005),
    MixingLevel(stretches=128, reads=1, tolerance=0.05),
    MixingLevel(stretches=256, reads=4, tolerance=0.05),
    MixingLevel(stretches=1024, reads=16, tolerance=0.05),
)


def stretch_edges(
    index: SampleIndex, chunk_rows: Mapping[str, int], order: WindowShuffle, level: MixingLevel
) -> NDArray[np.int64]:
    """Where the stretches begin. None of them spans two files.

    Args:
        index: The samples to cut.
        chunk_rows: For each file, the number of rows that can only be read together; 0 for all of its rows.
        order: Gives the size and the number of the windows.
        level: How finely to cut.

    Returns:
        The number of each stretch's first sample, in ascending order, and at the end the number of samples.
    """
    edges = [np.array([index.samples])]
    for file_number, (begin, end) in enumerate(zip((0, *index.ends), index.ends, strict=False)):
        count = end - begin
        if not count:
            continue
        pieces = min(count, max(1, round(count * level.stretches / order.buffer)))
        spans = index.span_table(file_number)
        rows = spans.rows_at(np.arange(pieces) * count // pieces)
        is_loaded_whole = not chunk_rows[index.files[file_number]]
        chunk = chunk_rows[index.files[file_number]] or int(spans.stops[-1])
        cuts = level.reads * max(1, round(chunk / order.buffer))
        # No window loads a file twice, so from one cut for each window on, more of them cost nothing.
        step = 1 if is_loaded_whole and level.reads > 1 and cuts >= order.num_windows else -(-chunk // cuts)
        edges.append(begin + spans.positions_of(rows - rows % chunk % step))
    return np.unique(np.concatenate(edges))
