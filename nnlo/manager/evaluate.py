"""Evaluation without training: rank 0 goes through the validation data once.

Prepares the export of the trained model: example inputs, and a trial of each format before training.

Measures loss and metrics of a worker's final weights on its share of the training samples.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor, nn

from nnlo.comm.agreement import raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.loader import Tensors, as_batch
from nnlo.errors import DataError, OptionsError
from nnlo.manager.data_probe import ProbeBatch, first_batch
from nnlo.manager.data_setup import ValidationDataPlan, training_intake, validation_intake
from nnlo.manager.preflight import build_model
from nnlo.model import check_fit, evaluate, replica_of
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.validation import Validator
from nnlo.training.config.devices import CPU
from nnlo.training.io.export import Exports
from nnlo.training.job import Job


async def run_evaluation(
    transport: Transport, job: Job, module: nn.Module | None, device: str = CPU
) -> dict[str, float] | None:
    """Loss and metrics on the validation data, {"val_loss": 0.1, "val_acc": 0.98}, on rank 0; None on other ranks.

    module: the model that rank 0 evaluates, on `device`; None to have the job's builder build it. Raises the same
    OptionsError or DataError on every rank.
    """
    intake = await training_intake(transport, job) if job.train_split is not None else None
    held_out, trained = (intake.held_out, intake.sample) if intake else (None, None)
    validation = await validation_intake(transport, job, held_out, trained)
    if validation is None:
        await raise_on_all(
            transport, OptionsError("there is nothing to evaluate on: name a list of files (--val-data)")
        )
        return None
    found = partial(figures, job, validation, module, device)
    return await run_on_all(transport, found if transport.rank == 0 else nothing)


def figures(job: Job, validation: ValidationDataPlan, module: nn.Module | None, device: str) -> dict[str, float] | None:
    """Loss and metrics of the module over all validation data."""
    module = build_model(job) if module is None else module
    dtype = next((one.dtype for one in module.parameters() if one.is_floating_point()), torch.get_default_dtype())
    batch = validation.feed(dtype).read(0, 0)
    if batch is not None:
        check_fit(module, batch.x, batch.y, job.loss, job.metrics)
    replica = replica_of(module, device, (batch.x, batch.y) if batch else None, job.loss, job.metrics)
    return Validator(module, job.loss, job.metrics, validation.feed(dtype), replica=replica).evaluate()


def nothing() -> dict[str, float] | None:
    return None


def tried_exports(paths: Mapping[str, Path], job: Job, setup: RankContext) -> Exports:
    """The exports of the model to `paths`, by format, each tried once. Only for rank 0.

    Raises OptionsError if the model cannot be exported in one of the formats.
    """
    exports = Exports(paths, inputs(setup.train_data.sample or own_batch(job), setup.layout.dtype))
    exports.check(setup.module)
    return exports


def own_batch(job: Job) -> ProbeBatch:
    """The first batch of a user's generator, of which rank 0 has no sample yet. Raises DataError if there is none."""
    data = copy.copy(job.data)
    data.worker, data.num_workers, data.file_names = 0, 1, job.train_files
    found = first_batch(data)
    if found is None:
        raise DataError(f"generate_data() of {type(data).__name__} yields no sample to export the model with")
    return found


def inputs(sample: ProbeBatch, dtype: torch.dtype) -> list[Tensor]:
    """The inputs of a sample as the model's positional arguments."""
    x = as_batch(sample.x, sample.y, dtype).x
    return [x] if isinstance(x, Tensor) else list(x)


def measure_worker(job: Job, setup: RankContext) -> dict[str, float]:
    """Loss and metrics of this worker's final weights on its share of the training samples, and their number.

    If the share is empty, there is only the number, 0. Raises DataError.
    """
    batches, samples = setup.train_data.measured.batches(setup.layout.dtype), 0
    first = next(batches, None)
    if first is None:
        return {"samples": 0}

    def counted() -> Iterator[tuple[Tensors, Tensors]]:
        nonlocal samples
        for batch in chain([first], batches):
            samples += batch.samples
            yield batch.x, batch.y

    figures = (setup.replica.evaluate if setup.replica else evaluate)(setup.module, counted(), job.loss, job.metrics)
    return {"samples": samples, **figures}
