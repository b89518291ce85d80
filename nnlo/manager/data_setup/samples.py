"""Numbers the training samples, and checks that there are enough of them."""

from __future__ import annotations

from functools import partial

from nnlo.checkpoint.store import CheckpointStore
from nnlo.comm.agreement import run_and_broadcast, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.fold import StratifiedFold
from nnlo.data.index import SampleIndex
from nnlo.data.partition import restrict_split
from nnlo.data.split import FileSplit
from nnlo.errors import DataError
from nnlo.manager.data_probe import (
    Inspection,
    count_dataset,
    count_files,
)
from nnlo.manager.data_setup.classes import select_classes_on_all
from nnlo.manager.data_setup.splits import scatter_split, split_by_classes, split_samples
from nnlo.model import user_code
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed
from nnlo.validation.trained_rows import find_kept_splits


async def index_training_data(
    transport: Transport, job: JobPlan, data: Data, warns: bool = True
) -> tuple[SampleIndex, SampleIndex | None]:
    """The samples to train on, and those that a split holds out. Raises the same DataError on every rank."""
    if isinstance(data, DatasetData):
        await run_on_all(transport, partial(_start_dataset, job, data))
        index = await count_dataset(transport, data, "--train-data")
    else:
        try:
            inspection = Inspection.of_training(job)
            index = await count_files(transport, data, job.train_files, "--train-data", inspection, warns)
        except DataError as error:
            source = job.config.checkpoints.source
            if type(error) is DataError and source and CheckpointStore(source).list_names():
                error.args = (f"{error}; a resumed run needs all its samples, so put an intact copy in a file's place",)
            raise
    if job.config.data_loading.classes is not None and index.samples:
        index = await select_classes_on_all(transport, data, index, job.config.data_loading.classes)
    if job.config.train_split is None:
        return index, None
    if isinstance(job.config.train_split, StratifiedFold) and index.samples:
        return await split_by_classes(transport, job, data, index, job.config.train_split)
    kept = {}
    if job.earlier_split.get("files"):  # the files that rank 0 recognizes keep their splits from earlier trainings
        splits = await run_and_broadcast(transport, partial(find_kept_splits, job, data, index))
        kept = {file: FileSplit(*split) for file, split in zip(index.files, splits, strict=True) if split}
    trained, held_out = await run_on_all(transport, partial(split_samples, job, index, kept))
    if isinstance(data, DatasetData):
        return scatter_split(job, index, held_out)
    return restrict_split(index, trained), restrict_split(index, held_out)


def _start_dataset(job: JobPlan, data: DatasetData) -> None:
    """Bring the dataset and its sampler to the first epoch. Raises OptionsError."""
    with user_code(f"set_epoch() of {type(data.dataset).__name__}"):
        data.set_epoch(0)
    if data.sampler is not None:
        data.sampler.start(derive_seed(job.seed, SeedPurpose.SHUFFLE), job.epochs)


def require_samples(index: SampleIndex, workers: int, flag: str) -> SampleIndex:
    """The index, if it has a sample for each worker. Raises DataError otherwise."""
    if not index.files:
        raise DataError(
            f"{flag}: no files: name a list of files, or override generate_data(); a nnlo.Data also takes its files by "
            "set_file_names()"
        )
    if not index.samples:
        raise DataError(f"{flag}: the files hold no sample: list others")
    if index.samples < workers:
        shortage = f"there are {index.samples} samples, fewer than the {workers} workers"
        raise DataError(f"{flag}: {shortage}: start fewer ranks, or give more data")
    return index


def require_full_batch(data: Data, batches: int, flag: str) -> None:
    if not batches:
        raise DataError(f"{flag}: drop_last leaves no batch of {data.batch_size} samples: lower the batch size")
