"""Plans the batches of training and of validation together."""

from __future__ import annotations

from dataclasses import replace

from torch import nn

from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.data.arrays.names import DataNames, has_other_order
from nnlo.data.plan import TrainingDataPlan, ValidationDataPlan
from nnlo.manager.data_setup.training import plan_training_data
from nnlo.manager.setup.collation import plan_training_collation, plan_validation_collation
from nnlo.manager.setup.generator_setup import collate_stream_whole
from nnlo.model.weight_files import get_trained_names
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.data import plan_validation_data


async def plan_data(transport: Transport, job: JobPlan) -> tuple[TrainingDataPlan, ValidationDataPlan | None]:
    """Plan the batches of training and of validation."""
    train = await (job.kind.plan_data or plan_training_data)(transport, job)
    if job.request.validate_every == 0:  # which turns validation off
        return train, None
    return train, await plan_validation_data(transport, job, train.held_out, train.sample, train.samples)


async def find_earlier_order(transport: Transport, job: JobPlan, module: nn.Module, names: DataNames) -> DataNames:
    """Return the names of an earlier training whose columns were in another order than in `names`; else nothing.

    The earlier training is the run that the job resumes, or else the run that the weights of `module` are from.
    Every rank must call this.
    """

    def find() -> DataNames:
        if not names:
            return {}
        resumed = earlier_fingerprint(job.config.checkpoints.source, job.config.replay.replay) or {}
        known: DataNames = resumed.get("provenance", {}).get("names") or get_trained_names(module)
        return known if has_other_order(names, known) else {}

    earlier: DataNames = await run_and_broadcast(transport, find)
    return earlier


async def plan_collation(
    transport: Transport, job: JobPlan, train_data: TrainingDataPlan, val_data: ValidationDataPlan | None
) -> tuple[TrainingDataPlan, ValidationDataPlan | None]:
    """Return the plans of the data for the division that the trials have chosen, and without the trials' samples."""
    collates_anew = job.collates_whole and not job.request.config.ranks.collate_whole
    if collates_anew and job.data.makes_batches:
        train_data = collate_stream_whole(job, train_data, warns=transport.rank == 0)
    elif collates_anew or job.needs_all_samples:
        train_data, val_data = await plan_data(transport, job)
    train_data = plan_training_collation(job, replace(train_data, first_batch=None, first_samples=()))
    return train_data, val_data and plan_validation_collation(job, val_data).without_sample_rows()
