"""Sets up what makes the parts of a global batch unequal: --batch-shares and --sample-sizes."""

from __future__ import annotations

import copy
import zlib
from dataclasses import replace
from functools import partial
from itertools import compress, filterfalse

import h5py
import numpy as np
from numpy.typing import NDArray
from torch import nn

from nnlo.combinations import OTHER_SIZES, SHARE_COUNT, refuse
from nnlo.comm.agreement import all_gather_object, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.cut import LEAST_PART, SampleSizes, estimate_size_gain
from nnlo.data.datasets.loader import PREFETCH_FACTOR, DatasetLoader
from nnlo.data.datasets.order_digest import to_numpy
from nnlo.data.datasets.wrappers import DatasetData, rows_of
from nnlo.data.h5 import H5Data
from nnlo.data.index import SampleIndex
from nnlo.data.loader import IndexedLoader
from nnlo.data.plan import TrainingDataPlan
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.manager.data_probe import Inspection, count_files
from nnlo.model.sync_norm.layers import list_norms
from nnlo.roles.compute.prefetch import DEPTH
from nnlo.roles.context import RankContext
from nnlo.text.formatting import pluralize
from nnlo.training.plan.job_plan import JobPlan

_NAME_FIX = "drop it, or give fit() an array"


async def prepare_shares(transport: Transport, job: JobPlan, context: RankContext) -> int:
    """Check `--batch-shares`; return the most batches that any worker prefetches if shares are automatic, else 0.

    Every rank must call this, once the checkpoint to resume from is known.

    Raises:
        OptionsError: On every rank, if a new run does not have a share for each worker.
    """
    if job.config.ranks.fixed_shares:
        await run_on_rank_zero(transport, partial(_check_share_count, job, context.resuming))
    if job.kind.is_loop or not job.config.ranks.has_automatic_shares:
        return 0
    processes = job.data.processes.count if isinstance(job.data, DatasetData) else 0
    return int(DEPTH + PREFETCH_FACTOR * max(await all_gather_object(transport, processes)))


def _check_share_count(job: JobPlan, is_resumed: bool) -> None:
    """Raise OptionsError unless there is a share for each worker. A resumed run, which may have lost hosts, warns."""
    count = len(job.config.ranks.fixed_shares)
    if count == job.topology.workers:
        return
    shares = pluralize(count, "share")
    workers = pluralize(job.topology.workers, "worker")
    if not is_resumed:
        refuse(SHARE_COUNT, shares=shares, workers=workers)
    LOG.warning("--batch-shares has %s for %s: the run resumes with equal shares", shares, workers)


async def prepare_sizes(transport: Transport, job: JobPlan, context: RankContext) -> TrainingDataPlan:
    """Read and check --sample-sizes, give them to this worker's cut, and return the data with the expected gain.

    Every rank must call this, once the order of the samples is chosen. Bad sizes raise NnloError on every rank.
    """
    plan = context.train_data
    given = job.config.sample_sizes
    if plan.cut is None:
        return plan
    await _require_same(transport, given)
    if given is None:
        return plan
    if plan.source is None or plan.index is None:
        sizes = await run_on_all(transport, partial(_find_dataset_sizes, given, job.data))
    else:
        data = copy.copy(job.data)
        files = list(given.files) if isinstance(given, SampleSizes) and given.files else job.train_files
        whole = await count_files(
            transport, data, files, "--train-data", Inspection(known=job.find_inspected(job.data)), warns=False
        )
        sizes = await run_on_all(transport, partial(_find_file_sizes, given, data, whole, plan.index))
        await _require_same(transport, sizes)
    plan.cut.sizes = sizes = with_least_part(sizes, context.module)
    loader = plan.make_loader(context.layout.input_dtype)
    assert isinstance(loader, DatasetLoader | IndexedLoader)
    batches = (loader.list_keys(0, k) for k in range(plan.batches))
    estimate = partial(estimate_size_gain, sizes, batches, plan.cut.shares(0, 0), job.config.ranks.micro_batch)
    return replace(plan, size_gain=await run_on_all(transport, estimate))


async def _require_same(transport: Transport, sizes: SampleSizes | str | None) -> None:
    digest = zlib.crc32(sizes.values.data) if isinstance(sizes, SampleSizes) else sizes
    if len(set(await all_gather_object(transport, digest))) > 1:
        await run_on_all(transport, partial(refuse, OTHER_SIZES))


def with_least_part(sizes: SampleSizes, module: nn.Module) -> SampleSizes:
    """The sizes with the least part that the model can train on: BatchNorm refuses a single sample."""
    return replace(sizes, least_part=LEAST_PART if list_norms(module, includes_plain=True) else 1)


def _find_dataset_sizes(given: SampleSizes | str, data: Data) -> SampleSizes:
    """The sizes by the indices of `data.dataset`. Raises OptionsError."""
    assert isinstance(data, DatasetData)
    if isinstance(given, str):
        raise OptionsError(f"--sample-sizes names a dataset in HDF5 files, and none are read: {_NAME_FIX}")
    given.require_count(len(data.dataset.dataset if data.is_loaders_subset else data.dataset))
    return SampleSizes(given.values[to_numpy(data.dataset.indices)]) if data.is_loaders_subset else given


def _find_file_sizes(given: SampleSizes | str, data: Data, whole: SampleIndex, index: SampleIndex) -> SampleSizes:
    """The sizes of the samples in `index`, which are all or some of those in the `whole` files. Raises NnloError."""
    if isinstance(given, SampleSizes):
        files = pluralize(len(whole.files), "file")
        given.require_count(whole.samples, f"give one for each sample of {files}, in order")
        by_file = np.split(given.values, whole.ends[:-1])
        if given.files:
            by_file = list(compress(by_file, given.files.values()))
    else:
        if data.whole_files and (other := next(filterfalse(h5py.is_hdf5, whole.files), None)):
            raise OptionsError(f"--sample-sizes names a dataset in HDF5 files, and {other} is not one: {_NAME_FIX}")
        reader = data if isinstance(data, H5Data) else H5Data(data.batch_size)
        by_file = list(map(partial(_read_sizes, reader, given), whole.files, np.diff(whole.ends, prepend=0)))
    return SampleSizes(np.concatenate([sizes[rows_of([(0, 0), *index.spans(n)])] for n, sizes in enumerate(by_file)]))


def _read_sizes(data: H5Data, name: str, file: str, samples: int) -> NDArray[np.float64]:
    sizes = SampleSizes.of(data.read_sizes(file, name), f"{file}: '{name}' (--sample-sizes)").values
    data.drop_handles()
    if len(sizes) != samples:
        counts = f"{len(sizes)} numbers for {samples} samples"
        raise DataError(f"{file}: '{name}' has {counts}: give --sample-sizes a dataset with one for each sample")
    return sizes
