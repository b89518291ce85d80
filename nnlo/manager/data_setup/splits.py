"""Holds samples out of the training for validation: a share of them, or a fold."""

from __future__ import annotations

from functools import partial

import numpy as np

from nnlo.comm.agreement import run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.datasets.wrappers import DatasetData, rows_of
from nnlo.data.fold import STRATIFIED_FLAG, Fold, StratifiedFold
from nnlo.data.index import SampleIndex
from nnlo.data.order.balance import LabelSample, label_skew, read_label_groups
from nnlo.data.partition import SampleSubset, read_classes
from nnlo.data.split import FileSplit, split_index
from nnlo.errors import DataError
from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.manager.data_probe import (
    read_on_all,
)
from nnlo.manager.data_setup.classes import share_classes
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed

#: The classes of a split are compared in lists of up to this many files (it takes runs from each, so those of a long
#: list are many), in this many samples of each part. From this `label_skew` on, the user is warned.
_SPLIT_FILES = 16
_SPLIT_SAMPLES = 4096
_SPLIT_SKEW = 0.1


def split_samples(job: JobPlan, index: SampleIndex, kept: dict[str, FileSplit]) -> tuple[SampleIndex, SampleIndex]:
    """Split the samples into those to train on and those to validate on, at least one each. Raises DataError."""
    seed = derive_seed(job.held_out_seed, SeedPurpose.SPLIT)
    if isinstance(job.config.train_split, Fold):
        fold = job.config.train_split
        if 0 < index.samples < fold.count:
            samples = f"the {index.samples} samples that the files hold"
            raise DataError(f"--n-fold {fold.count} is more than {samples}: lower it")
        return fold.split(index, seed)
    share = job.config.train_split or 1.0
    parts = split_index(index, share, seed, kept)
    if index.samples and not all(part.samples for part in parts):
        what = "validate" if parts[0].samples else "train"
        raise DataError(
            f"--train-split {share:g} leaves none of {index.samples} samples to {what} on: change the share"
        )
    return parts


async def split_by_classes(
    transport: Transport, job: JobPlan, data: Data, index: SampleIndex, fold: StratifiedFold
) -> tuple[SampleIndex, SampleIndex]:
    """The samples of all other folds, and those of this one. Raises the same DataError on every rank."""
    is_dataset = isinstance(data, DatasetData)
    if is_dataset:
        classes = await read_on_all(transport, partial(read_classes, data, index, STRATIFIED_FLAG))
    else:
        classes = await share_classes(transport, data, index, STRATIFIED_FLAG)
    seed = derive_seed(job.held_out_seed, SeedPurpose.SPLIT)
    is_held_out = await run_on_all(transport, partial(fold.find_held_out, index, classes, seed, is_dataset))
    return SampleSubset.where(index, ~is_held_out), SampleSubset.where(index, is_held_out)


def scatter_split(job: JobPlan, index: SampleIndex, held_out: SampleIndex) -> tuple[SampleIndex, SampleIndex]:
    """Split a dataset by single samples, not by runs of them: it may be sorted, and any sample is as fast to read."""
    shuffled = np.random.default_rng(derive_seed(job.held_out_seed, SeedPurpose.SPLIT)).permutation(index.samples)
    is_held_out = np.isin(shuffled, rows_of(held_out.spans(0)))
    return SampleSubset.where(index, ~is_held_out), SampleSubset.where(index, is_held_out)


def warn_of_uneven_split(job: JobPlan, data: Data, counted: LabelSample | None, *parts: SampleIndex) -> None:
    """Warn if the parts of a split have other classes, as in a sorted file with more classes than held-out runs."""
    if len(parts[0].files) > _SPLIT_FILES or isinstance(job.config.train_split, StratifiedFold):
        return
    labels = []
    for part in parts:
        if counted and (values := counted.select(part, [(0, part.samples)])).size:
            labels.append(np.random.default_rng(0).permutation(values)[:_SPLIT_SAMPLES])
            continue
        count = min(part.samples, _SPLIT_SAMPLES)
        spans = [(number * part.samples // count, number * part.samples // count + 1) for number in range(count)]
        try:
            labels += read_label_groups(data, part, [spans], classifies=True)
        except (DataError, OSError) as error:
            raise_if_io_error("--train-data", error)
            return  # the rank that needs these samples reports it
    if label_skew(labels, classifies=True) > _SPLIT_SKEW:
        is_fold = isinstance(job.config.train_split, Fold)
        LOG.warning(
            "%s holds out runs of consecutive samples, whose classes are far from the classes left to train on: "
            "shuffle the samples once beforehand, or %s",
            "--n-fold" if is_fold else "--train-split",
            f"give {STRATIFIED_FLAG}" if is_fold else "store each class in a file of its own",
        )
