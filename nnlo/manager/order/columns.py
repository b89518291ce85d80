"""Has a job read named columns in the order that its model has learnt."""

from __future__ import annotations

from torch import nn

from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.data.arrays.names import DataNames, has_other_order
from nnlo.data.sources import reorder_columns
from nnlo.model.weight_files import get_trained_names
from nnlo.training.plan.job_plan import JobPlan


def order_columns(job: JobPlan, known: DataNames) -> JobPlan:
    """Return the job whose training and validation data have their columns in the order of the `known` names."""
    data = reorder_columns(job.data, known)
    val_data = data if job.val_data is job.data else reorder_columns(job.val_data, known)
    return job.add(data=data, val_data=val_data)


async def find_earlier_order(transport: Transport, job: JobPlan, module: nn.Module, names: DataNames) -> DataNames:
    """Return the names of an earlier training whose columns were in another order than in `names`; else nothing.

    The earlier training is the run that the job resumes, or else the one that the weights of `module` are from.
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
