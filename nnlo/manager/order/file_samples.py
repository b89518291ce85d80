"""Shares the few samples and labels that the set-up needs of files, so that not every rank decodes them."""

from __future__ import annotations

from functools import partial

import numpy as np

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.buffer import map_arrays
from nnlo.data.index import SampleIndex
from nnlo.data.order.label_sample import LabelSample
from nnlo.data.plan import ProbeBatch
from nnlo.manager.data_probe import read_first_rows
from nnlo.manager.sharing import all_gather_tensors


async def share_first_rows(transport: Transport, data: Data, index: SampleIndex) -> ProbeBatch:
    """`read_first_rows`, as rank 0 reads them: they cost a whole chunk or file. Raises DataError on every rank."""

    def read() -> tuple[object, ...] | None:
        if transport.rank:
            read_first_unit(data, index)  # which fails on a host that lacks the file
            return None
        sample = read_first_rows(data, index)
        copy = partial(map_arrays, function=lambda rows: np.asarray(rows).copy())  # a view has its whole file behind it
        return copy(sample.x), copy(sample.y), sample.feature_names

    x, y, names = (await all_gather_tensors(transport, await run_on_all(transport, read)))[0]
    return ProbeBatch(x, y, data.schema, feature_names=names)


def read_first_unit(data: Data, index: SampleIndex) -> int:
    """The number of samples that are decoded together: those of a chunk of the first file, or of the largest file."""
    if data.whole_files:
        return index.max_file_samples
    file, _, _ = next(index.parts(0, 1))
    return min(data.chunk_rows(file), index.max_file_samples)


async def share_labels(transport: Transport, labels: LabelSample, index: SampleIndex) -> LabelSample | None:
    """Complete `labels` with those of the files that other ranks have counted; None if those of a file are missing."""
    for share in await all_gather_object(transport, labels.by_file):
        labels.by_file.update(share)
    return labels if labels.covers(index) else None
