"""Plans the batches of the data that are validated or tested, and finds the split that is stored with the weights."""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from torch import nn

from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.comm.agreement import all_gather_object, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.batches.sequential import plan_sequential_loader
from nnlo.data.datasets.loader import BatchOrder, DatasetLoader, RecutOrder, make_evaluation_order
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.index import SampleIndex
from nnlo.data.order.shuffle import SequentialOrder
from nnlo.data.plan import ProbeBatch, TrainingDataPlan, ValidationDataPlan, ValidationSource
from nnlo.data.sources import find_names, has_own_batches
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import raise_if_io_error, suppress_bad_file
from nnlo.logs import LOG
from nnlo.manager.data_probe import Inspection, choose_reading, count_dataset, count_files, read_first_rows, read_on_all
from nnlo.manager.data_setup.buffers import count_buffer_capacity, count_least_window
from nnlo.manager.data_setup.classes import select_classes_on_all
from nnlo.manager.data_setup.readers import copy_for_worker, order_columns
from nnlo.manager.data_setup.samples import require_full_batch, require_samples
from nnlo.manager.data_setup.training import plan_training_data
from nnlo.manager.provenance import check_held_out, fingerprint_training_data
from nnlo.manager.setup.generator_setup import plan_generator_validation
from nnlo.model import ModelPytorch
from nnlo.model.weight_files import read_provenance
from nnlo.runtime.rng import has_random_draws
from nnlo.storage.io.weights import get_provenance
from nnlo.storage.provenance import Provenance
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed
from nnlo.validation.trained_rows import keep_split

#: A worker that takes pieces of a validation reads about this many bytes at a time.
_PIECE_BYTES = 4 << 20


async def plan_validation_data(
    transport: Transport,
    job: JobPlan,
    held_out: SampleIndex | None,
    train_sample: ProbeBatch | None = None,
    epoch_samples: int = 0,
) -> ValidationDataPlan | None:
    """The validation data; None if there are none. Every rank must call this, and raises the same DataError.

    Args:
        held_out: The samples that a split has left for validation.
        train_sample: A few training samples; validation files must match their schema if one class reads both.
        epoch_samples: The samples in an epoch of the training, if there is one.
    """
    flag = job.config.scored_set.flag
    job = order_columns(job, find_names(job.data, train_sample))
    data = _copy_reader(job)
    if data.makes_batches:
        if not job.val_files and job.val_data is job.data:
            return None
        return await plan_generator_validation(transport, job, data, epoch_samples)
    if isinstance(data, DatasetData):
        if job.val_files:
            raise OptionsError(f"{flag} names files, and the data are a dataset: give a dataset to validate on instead")
        if held_out is None and job.val_data is job.data:
            return None
        data.drop_last = data.drop_last and held_out is None
        if data.sampler:
            if job.config.data_loading.classes is not None:
                raise OptionsError(f"--classes and the {data.sampler.name} both choose what to validate on: drop one")
            data.sampler.start(derive_seed(job.seeds.split, SeedPurpose.SPLIT), 1)
        index = held_out or await count_dataset(transport, data, flag)
        if job.config.data_loading.classes is not None and held_out is None:
            index = await select_classes_on_all(transport, data, index, job.config.data_loading.classes)
        return await read_on_all(transport, partial(_plan_dataset_validation, job, data, index))
    if not job.val_files and held_out is None:
        if job.val_data is not job.data:
            fault = f"the {type(data).__name__} reads files, and there are none"
            raise OptionsError(f"{job.config.scored_set.argument}: {fault}: give a val_list, or call set_file_names()")
        return None
    if held_out is not None:
        return await _plan_validation_files(transport, job, held_out, train_sample)
    try:
        return await _plan_validation_files(transport, job, None, train_sample)
    except DataError as error:
        return await _plan_on_rank_zero(transport, job, train_sample, error)


def _copy_reader(job: JobPlan) -> Data:
    """A copy of the job's reader that goes through all files, in batches of `val_batch` or of its search."""
    data = copy_for_worker(job.val_data, 0, 1, job.val_files)
    data.batch_size = job.config.data.val_batch or job.request.search_val_batch or data.batch_size
    return data


def _plan_dataset_validation(job: JobPlan, data: DatasetData, index: SampleIndex) -> ValidationDataPlan:
    seed = derive_seed(job.seeds.split, SeedPurpose.SPLIT)
    if data.drop_last and job.request.search_val_batch:  # the largest searched size must not leave all trials no batch
        data.batch_size = min(data.batch_size, max(1, index.samples))
    order = make_evaluation_order(data, index, seed)
    require_full_batch(data, order.batches, job.config.scored_set.flag)
    reading = choose_reading(job, data)
    sample = read_first_rows(data, index, reading=reading)
    may_draw = has_random_draws(partial(data.read_batch, order.rows(0, 0)))
    if reading and not (may_draw or data.processes.count):  # a thread reads it, beside the training
        reading = replace(reading, is_seeded=False)

    def plan_order(data: DatasetData, order: BatchOrder) -> ValidationDataPlan:
        make_loader = partial(DatasetLoader, data, order, may_draw=may_draw, reading=reading)
        source = ValidationSource(data, index, data.batch_size)
        return ValidationDataPlan(order.samples, make_loader, sample, order.batches, source=source)

    def in_batches_of(batch: int) -> ValidationDataPlan:
        smaller = copy.copy(data)
        smaller.batch_size = batch
        recut = RecutOrder(order, batch, seed) if data.sampler else make_evaluation_order(smaller, index, seed)
        return plan_order(smaller, recut)

    return replace(plan_order(data, order), in_batches_of=None if has_own_batches(data.loader) else in_batches_of)


async def _plan_on_rank_zero(
    transport: Transport, job: JobPlan, train_sample: ProbeBatch | None, error: DataError
) -> ValidationDataPlan:
    """The plan for validation files that only rank 0 can read. If it cannot either, all ranks raise `error`."""

    def refuse(_: object) -> NoReturn:
        raise error

    plan = None
    colour = None if transport.rank else 0
    if alone := await transport.split(colour):
        with suppress_bad_file(job.config.scored_set.flag):
            plan = await _plan_validation_files(alone, job, None, train_sample)
    samples = (await all_gather_object(transport, plan and plan.samples))[0]
    if samples is None:
        raise error
    if plan is None:
        return ValidationDataPlan(samples, refuse)
    LOG.info("rank 0 validates alone, since not all ranks can read its files (%s)", error)
    return ValidationDataPlan(samples, plan.make_loader, source=plan.source, in_batches_of=plan.in_batches_of)


async def _plan_validation_files(
    transport: Transport, job: JobPlan, held_out: SampleIndex | None, train_sample: ProbeBatch | None
) -> ValidationDataPlan:
    flag = job.config.scored_set.flag
    data = _copy_reader(job)
    data.schema = None
    if train_sample and type(job.val_data) is type(job.data):
        data.adopt_schema(train_sample.schema)
    index = held_out or await count_files(transport, data, job.val_files, flag, Inspection.of_validation(job))
    if job.config.data_loading.classes is not None and held_out is None and index.samples:
        index = await select_classes_on_all(transport, data, index, job.config.data_loading.classes)
    sample = await run_on_all(transport, partial(_read_validation_sample, data, index, flag))
    form = sample.without_rows()
    sample_bytes = sample.bytes_per_sample
    least = await run_on_all(transport, partial(count_least_window, data, index, sample))
    capacity = max(least, count_buffer_capacity(data, index, sample))
    piece_capacity = capacity if data.whole_files else max(least, _PIECE_BYTES // max(1, sample_bytes))

    def in_batches_of(size: int) -> ValidationDataPlan:
        order = SequentialOrder.of(index.samples, size, capacity)
        piece_order = SequentialOrder.of(index.samples, size, piece_capacity)
        make_loader = plan_sequential_loader(data, index, order, form, sample_bytes)
        make_piece_loader = plan_sequential_loader(data, index, piece_order, form, sample_bytes)
        source = ValidationSource(data, index, size, sample_bytes)
        return ValidationDataPlan(index.samples, make_loader, form, order.batches, make_piece_loader, source)

    return replace(in_batches_of(data.batch_size), sample=sample, in_batches_of=in_batches_of)


def _read_validation_sample(data: Data, index: SampleIndex, flag: str) -> ProbeBatch:
    try:
        return read_first_rows(data, require_samples(index, 1, flag))
    except OSError as error:  # of a user's class, on another rank than that which has inspected the file
        raise_if_io_error(flag, error)
        raise DataError(f"{flag}: {error}") from error


async def find_training_split(transport: Transport, job: JobPlan) -> dict[str, Any]:
    """Return the split of the job's checkpoint, or else of its initial weights. Every rank must call this."""

    def read() -> Provenance | None:
        resumed = earlier_fingerprint(job.config.checkpoints.source, None) or {}
        return resumed.get("provenance") or read_stored_provenance(job.builder) or job.request.model_provenance

    return {} if job.kind.is_loop else await keep_split(transport, read)


async def plan_stored_split(
    transport: Transport, job: JobPlan, given: nn.Module | None
) -> tuple[JobPlan, TrainingDataPlan]:
    """The job with the split that is stored with its weights, and its training data. Every rank must call this.

    `given` is on rank 0 the model that this job has trained; None if the weights are those of the job's builder.

    Raises:
        OptionsError: On every rank, if the weights were trained on samples that would be scored.
    """

    def read() -> Provenance | None:
        provenance = read_stored_provenance(job.builder) if given is None else get_provenance(given)
        if given is None and provenance is not None and "split" not in provenance:
            LOG.warning(
                "--train-split: the weights do not store their split, so samples that were trained on are scored "
                "unless --train-split and --seed, now %d, are those of the training", job.seeds.split,
            )  # fmt: skip
        return provenance

    job = job.add(earlier_split=await keep_split(transport, read))
    plan = await plan_training_data(transport, job)
    earlier = job.earlier_split
    if earlier and plan.held_out:
        fingerprint = fingerprint_training_data(transport, job, plan)
        await run_on_rank_zero(transport, partial(check_held_out, job, plan, fingerprint))
        has_other_share = earlier["share"] and earlier["share"] != job.config.train_split
        if has_other_share and earlier["held_out"] == plan.held_out.samples and transport.rank == 0:
            LOG.warning("--train-split: the split of the training is used, with the share %g", earlier["share"])
    return job, plan


def read_stored_provenance(builder: object) -> Provenance | None:
    """That of the weights which a builder loads; None if it loads none."""
    if not isinstance(builder, ModelPytorch):
        return None
    stored = builder.read_provenance()
    model_file = builder.source.weights_file
    return read_provenance(model_file) if stored is None and model_file else stored
