"""What the line of times advises if the workers have waited long for their training data."""

from __future__ import annotations

import sys
from contextlib import suppress

from nnlo.data.base import Data
from nnlo.data.datasets.wrappers import DatasetData, IterableData
from nnlo.data.h5 import H5Data
from nnlo.data.plan import TrainingDataPlan
from nnlo.errors import DataError
from nnlo.training.plan.job_plan import JobPlan

#: Filters that cost little beside a compression.
_LIGHT_FILTERS = ("shuffle", "fletcher32")
_STORE_PLAIN = "store the files without compression"


def advise_on_reading(job: JobPlan, plan: TrainingDataPlan) -> str:
    """What would deliver the training data faster; empty if nnlo knows of nothing."""
    data = plan.source.data if plan.source else job.data
    advice = ""
    if plan.source and isinstance(data, H5Data) and not data.whole_files:
        with suppress(DataError, OSError):  # the training is done, so a file that has gone must not fail the job
            advice = _advise_on_file(data, plan.source.index.files[0])
    else:
        advice = _advise_on_own_code(data)
    return advice and f"to wait less for data, {advice}"


def _advise_on_file(data: H5Data, file: str) -> str:
    """The advice for HDF5 files, of which `file` stands for all."""
    decoding = data.describe_decoding(file)
    compressions = [name for name in decoding.filters if name not in _LIGHT_FILTERS]
    fixes = ["move the work of the function for features or labels into the model"] if data.applies_functions() else []
    if compressions:
        fixes.append(_advise_on_compression(data, file, compressions, decoding.threads))
    else:
        fixes += _advise_on_plain_file(data, file)
    return ", or ".join(fixes) or "give each rank more cores"


def _advise_on_compression(data: H5Data, file: str, compressions: list[str], threads: int) -> str:
    if threads:
        return f"{_suggest_threads(data, threads)}, or {_STORE_PLAIN}"
    if compressions != ["deflate"]:
        cause = f"HDF5 decodes {compressions[0]} on one core"
        return f"{_STORE_PLAIN}, or with gzip, which nnlo decodes on all cores ({cause})"
    if data.get_decoding_threads() == 0:
        return f"leave out --read-threads 0, so that all cores decode, or {_STORE_PLAIN}"
    chunks = data.suggest_chunks(file, sys.maxsize)
    return f"{_STORE_PLAIN}, or store {chunks} (small chunks are decoded on one core)"


def _suggest_threads(data: H5Data, threads: int) -> str:
    fix = "raise --read-threads" if data.get_decoding_threads() else "give each rank more cores"
    return f"{fix} (gzip was decoded by {threads} {'thread' if threads == 1 else 'threads'})"


def _advise_on_plain_file(data: H5Data, file: str) -> list[str]:
    fixes = []
    if not data.cached:
        fixes.append("copy the files to a local disk with --cache-data")
    if data.chunk_rows(file) > 1:
        fixes.append("store the files without chunks")
    return fixes


def _advise_on_own_code(data: Data) -> str:
    if isinstance(data, DatasetData) and data.indexes_arrays:
        return ""
    if isinstance(data, DatasetData | IterableData):
        return "raise num_workers of a DataLoader, and give each rank a core for each of its processes"
    return "let your own code do less for each sample, or read with a DataLoader that has num_workers"
