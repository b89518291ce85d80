"""Describes the validation data for a checkpoint, so that a resumed run can tell whether its old scores still count.

Sums over all validation samples are taken of up to `_MOST_SUMMED_BYTES` in arrays, a `TensorDataset`, or HDF5 files
that no code of the user's reads.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from nnlo.comm.base import Transport
from nnlo.data.datasets.wrappers import DatasetData, rows_of
from nnlo.data.index import SampleIndex
from nnlo.data.plan import ValidationDataPlan
from nnlo.data.sample_sums import sum_samples
from nnlo.io_errors import suppress_unless_io_error
from nnlo.manager.data_probe import reads_with_rank_zero
from nnlo.manager.evaluation.split_files import is_plain_h5
from nnlo.manager.provenance import PLACES, fingerprint_data, fingerprint_files
from nnlo.storage.provenance import Provenance, take_stable_fingerprint
from nnlo.tensors.structure import list_arrays
from nnlo.training.job import Job

#: Validation data up to this size are summed up as a whole, in pieces of the second size.
_MOST_SUMMED_BYTES = 128 << 20
_SUMMED_PIECE_BYTES = 1 << 20


def describe_validation(transport: Transport, job: Job, plan: ValidationDataPlan | None) -> Provenance | None:
    """On rank 0 of a run with checkpoints, what tells its validation from another. Every rank must call this."""
    checkpoints = job.config.checkpoints
    is_compared = (checkpoints.checkpoint or checkpoints.source) and not job.config.is_trial  # a search compares data
    if not is_compared or plan is None or plan.source is None:
        return None
    data, index, batch, sample_bytes = plan.source
    if not (reads_with_rank_zero(transport) if isinstance(data, DatasetData) else transport.rank == 0):
        return None
    if index is None:
        fingerprints = [fingerprint_data(data)]
    elif isinstance(data, DatasetData):
        fingerprints = [take_stable_fingerprint(partial(data.fingerprint_samples, _choose_keys(data, index)))]
    else:
        fingerprints = [fingerprint_files(data, order, sample_bytes) for order in _list_file_orders(index)]
    size = None if data.is_full_batch and not job.config.data.val_batch else min(batch, plan.samples or batch)
    description: dict[str, Any] = {"samples": plan.samples, "batch": size, "data": fingerprints}
    if isinstance(data, DatasetData) and index and plan.samples and data.drop_last and not data.sampler:
        description["dropped"] = index.samples - plan.samples
    if transport.rank == 0 and (sums := _sum_validation(plan)):
        description["all_samples"] = sums
    return description


def _sum_validation(plan: ValidationDataPlan) -> dict[str, Any] | None:
    """The `sum_samples` of validation data that are small, and that no code of the user's reads; else None.

    Such code might add noise or padding that depends on the order, and it may take long.
    """
    assert plan.source is not None
    data, index, _, file_sample_bytes = plan.source
    if index is None or plan.sample is None:
        return None
    probed = list_arrays([plan.sample.x, plan.sample.y])
    sample_bytes = file_sample_bytes or sum(array[:1].nbytes for array in probed if array.ndim)
    if sample_bytes * index.samples > _MOST_SUMMED_BYTES:
        return None
    step = max(1, _SUMMED_PIECE_BYTES // max(1, sample_bytes))
    if isinstance(data, DatasetData) and data.indexes_arrays and not data.takes_batches:
        keys = np.asarray(_list_keys(data, index))
        pieces = (keys[start : start + step] for start in range(0, len(keys), step))
        batches: Iterator[tuple[Any, int]] = ((data.read_batch(rows), len(rows)) for rows in pieces)
    elif is_plain_h5(data):
        reader = copy.copy(data)
        spans = ((start, min(start + step, index.samples)) for start in range(0, index.samples, step))
        batches = ((index.read(reader, start, stop), stop - start) for start, stop in spans)
    else:
        return None
    with suppress_unless_io_error("reading the validation data"):  # a validation reports what is wrong
        return sum_samples(batches)
    return None


def _choose_keys(data: DatasetData, index: SampleIndex) -> list[Any]:
    """The keys of a few validated samples at each of some places, whatever the order and the size of the batches."""
    keys = _list_keys(data, index)
    starts = sorted({place * len(keys) // PLACES for place in range(PLACES)})
    length = PLACES if data.indexes_arrays else 1
    return [keys[start : start + length] for start in starts]


def _list_keys(data: DatasetData, index: SampleIndex) -> Any:
    """The keys of all validated samples, in the order in which the underlying dataset has them."""
    keys: Any = rows_of(index.spans(0))
    if data.sampler:
        batches = (rows.tolist() if isinstance(rows, np.ndarray) else rows for rows in data.sampler.batches(0))
        keys = [key for rows in batches for key in rows]
        with suppress(TypeError, ValueError, RuntimeError):  # a sampler's keys may be any objects
            keys = sorted(keys)
    elif data.subset_rows is not None:
        keys = keys[np.argsort(data.subset_rows[keys])]
    return keys


def _list_file_orders(index: SampleIndex) -> list[SampleIndex]:
    """The files as they are listed and, if all their rows count, by name: their order does not change the data."""
    if type(index) is not SampleIndex:
        return [index]
    listed = list(zip(index.files, np.diff([0, *index.ends]).tolist(), strict=True))
    by_name = sorted(listed, key=lambda entry: Path(entry[0]).parts[::-1])
    if by_name == listed:
        return [index]
    return [index, SampleIndex.of([file for file, _ in by_name], [samples for _, samples in by_name])]
