"""Evaluation without training: rank 0 goes through the validation data once."""

from __future__ import annotations

from functools import partial

import torch
from torch import nn

from nnlo.comm.agreement import raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.errors import OptionsError
from nnlo.manager.data_setup import ValidationDataPlan, training_intake, validation_intake
from nnlo.model import check_fit, replica_of
from nnlo.roles.context import build_model
from nnlo.roles.validator import Validator
from nnlo.training.config.devices import CPU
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
