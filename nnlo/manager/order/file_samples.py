"""Shares the few samples and labels that the set-up needs of files, so that not every rank decodes them."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import numpy as np

from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all, try_call
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.buffer import map_arrays
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.index import SampleIndex
from nnlo.data.order.balance import LabelSample
from nnlo.data.partition import Classes, read_classes, select_classes
from nnlo.data.plan import ProbeBatch
from nnlo.manager.data_probe import read_first_rows, read_on_all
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


async def share_classes(transport: Transport, data: Data, index: SampleIndex, flag: str) -> Classes:
    """`read_classes`, with each file read by the rank that has inspected it. Raises DataError on every rank."""
    own_files = list(enumerate(pairwise((0, *index.ends))))[transport.rank :: transport.size]

    def read() -> dict[int, Classes]:
        return {number: read_classes(data, index, flag, span) for number, span in own_files if span[0] < span[1]}

    results, fault = await run_on_all(transport, partial(try_call, read))
    has_failed = await all_gather_object(transport, fault is not None)
    if any(has_failed):  # usually all files have the same fault, so one rank reports it
        await raise_on_all(transport, fault if transport.rank == has_failed.index(True) else None)
    by_file: dict[int, Classes] = {}
    for share in await all_gather_tensors(transport, results[0]):
        by_file.update(share)
    return np.concatenate([by_file[number] for number in sorted(by_file)])


async def select_classes_on_all(transport: Transport, data: Data, index: SampleIndex, text: str) -> SampleIndex:
    """`select_classes`, for which the ranks share the reading of files. Raises DataError on every rank."""
    if isinstance(data, DatasetData):
        return await read_on_all(transport, partial(select_classes, data, index, text))
    classes = await share_classes(transport, data, index, f"--classes {text}")
    return await run_on_all(transport, partial(select_classes, data, index, text, classes))


async def share_labels(transport: Transport, labels: LabelSample, index: SampleIndex) -> LabelSample | None:
    """Complete `labels` with those of the files that other ranks have counted; None if those of a file are missing."""
    for share in await all_gather_object(transport, labels.by_file):
        labels.by_file.update(share)
    return labels if labels.covers(index) else None
