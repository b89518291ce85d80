"""Loss and metrics outside the training loop: of a model on the validation data, and of a worker's final weights."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import nn

from nnlo.adapter import adapter_of
from nnlo.comm.agreement import raise_on_all, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data.arrays.names import check_names
from nnlo.data.plan import ProbeBatch, ValidationDataPlan
from nnlo.data.sources import find_names, reorder_columns
from nnlo.errors import OptionsError
from nnlo.manager.data_setup import plan_training_data, plan_validation_data
from nnlo.manager.setup.collation import plan_validation_collation
from nnlo.manager.setup.loss_rule import plan_joining
from nnlo.manager.setup.own_model import build_model
from nnlo.manager.setup.probe import adapt_job, probe_validation
from nnlo.manager.weighting import has_balanced_weights, resolve_weights
from nnlo.model.replica import evaluate_on_device, place_model, place_objective
from nnlo.model.weight_files import get_trained_names
from nnlo.roles.context import RankContext
from nnlo.roles.validation.validator import Validator
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.ownership import BorrowedModel
from nnlo.tensors.placement import device_of
from nnlo.training.config.devices import CPU
from nnlo.training.job import Job


async def run_evaluation(
    transport: Transport, job: Job, module: nn.Module | None, device: str = CPU
) -> dict[str, float] | None:
    """Go through the validation data once, on rank 0.

    Args:
        transport: All ranks of the job.
        job: The job, with its files.
        module: The model; None to have the job's builder build it.
        device: Where to compute.

    Returns:
        Loss and metrics on rank 0, such as {"val_loss": 0.1, "val_acc": 0.98}; None elsewhere.

    Raises:
        OptionsError: On every rank, if there are no validation data, or they do not fit the model.
        DataError: On every rank, if they cannot be read.
    """
    held_out = None
    train_sample = None
    if job.config.train_split is not None:
        train_data = await plan_training_data(transport, job)
        held_out = train_data.held_out
        train_sample = train_data.sample
    val_data = await plan_validation_data(transport, job, held_out, train_sample)
    if val_data is None:
        await raise_on_all(
            transport, OptionsError("there is nothing to evaluate on: name a list of files (--val-data)")
        )
        return None

    def get_model() -> nn.Module:
        if module is None and (transport.rank == 0 or has_balanced_weights(job)):
            return build_model(job)
        return module or nn.Module()

    own = await run_on_all(transport, get_model)
    with ExitStack() as loan:
        if transport.rank == 0:
            loan.callback(BorrowedModel(own).give_back)
        await run_on_rank_zero(transport, partial(place_model, own, torch.device(device)))
        job = await resolve_weights(transport, job, own, trains=False)
        results: dict[str, float] | None = await run_on_rank_zero(transport, partial(_validate, job, val_data, own))
    return results


def _validate(job: Job, val_data: ValidationDataPlan, module: nn.Module) -> dict[str, float] | None:
    """Loss and metrics of the module over all validation data."""
    trained = get_trained_names(module) or find_names(job.data)
    reorder_columns(job.val_data, trained)
    check_names([("val_data", find_names(job.val_data, val_data.sample))], trained, "the training data")
    dtype = parameter_dtype(module)
    batch = val_data.make_loader(dtype).read(0, 0)
    if batch is not None:
        sample = val_data.sample or ProbeBatch(batch.x, batch.y, batch=batch)
        job = adapter_of(module).adapt_job(job, sample)
        loss, metrics = place_objective(job.loss, job.metrics, device_of(module), module)
        job = replace(job, loss=loss, metrics=metrics)
        facts = probe_validation(job, module, sample)
        job = plan_joining(adapt_job(job, facts), [facts], facts.calls_gather)
        val_data = plan_validation_collation(job, val_data)
    return Validator(module, job.loss, job.metrics, val_data.make_loader(dtype), None, True, job.seed).evaluate()


def measure_worker(job: Job, context: RankContext) -> dict[str, float]:
    """Loss and metrics of this worker's final weights on its share of the training samples, and their number.

    If the share is empty, there is only the number, 0. Raises DataError.
    """
    batches = context.train_data.accuracy_batches.batches(context.layout.input_dtype)
    samples = 0
    first = next(batches, None)
    if first is None:
        return {"samples": 0}

    def count_samples() -> Iterator[tuple[Any, Any, int]]:
        nonlocal samples
        for batch in chain([first], batches):
            samples += batch.samples
            yield batch.x, batch.y, batch.samples

    metrics = evaluate_on_device(context.module, count_samples(), job.loss, job.metrics)
    return {"samples": samples, **metrics}
