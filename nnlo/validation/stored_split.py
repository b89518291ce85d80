"""Finds the split of the weights that a job goes on from, and evaluates weights on the samples that were held out."""

from __future__ import annotations

from functools import partial
from typing import Any

from torch import nn

from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.comm.agreement import run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data.plan import TrainingDataPlan
from nnlo.logs import LOG
from nnlo.manager.data_setup import plan_training_data
from nnlo.manager.provenance import check_held_out, fingerprint_training_data
from nnlo.model import ModelPytorch
from nnlo.model.weight_files import read_provenance
from nnlo.storage.io.weights import get_provenance
from nnlo.storage.provenance import Provenance
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.trained_rows import keep_split


async def find_training_split(transport: Transport, job: JobPlan) -> dict[str, Any]:
    """Return the split of the job's checkpoint, or else of its initial weights. Every rank must call this."""

    def read() -> Provenance | None:
        resumed = earlier_fingerprint(job.config.checkpoints.source, None) or {}
        return resumed.get("provenance") or _read_stored(job) or job.request.model_provenance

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
        provenance = _read_stored(job) if given is None else get_provenance(given)
        if given is None and provenance is not None and "split" not in provenance:
            LOG.warning(
                "--train-split: the weights do not store their split, so samples that were trained on are scored "
                "unless --train-split and --seed, now %d, are those of the training", job.split_seed,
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


def _read_stored(job: JobPlan) -> Provenance | None:
    if not isinstance(job.builder, ModelPytorch):
        return None
    stored = job.builder.read_provenance()
    model_file = job.builder.source.weights_file
    return read_provenance(model_file) if stored is None and model_file else stored
