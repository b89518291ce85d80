"""Decides whether BatchNorm layers normalise over the samples of all workers."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from nnlo.algos.allreduce import Allreduce
from nnlo.logs import LOG
from nnlo.model.sync_norm import list_norms
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.training.job import Job


def plan_norms(job: Job, plan: ExchangePlan, module: nn.Module, warns: bool) -> ExchangePlan:
    """The plan in which `SyncBatchNorm` is synchronised, if it can be; with `warns`, says so if it cannot."""
    is_alone = job.topology.workers == 1 and job.topology.processes == 1
    if is_alone or not list_norms(module, bool(job.config.ranks.sync_batchnorm)):
        return plan
    obstacles = {
        "give --mode allreduce": not isinstance(job.algorithm, Allreduce),
        "drop --n-processes, and start more workers": job.topology.processes > 1,
        "drop --compile": job.config.devices.compile,
        "give --amp bf16 instead of fp16": job.amp is torch.float16,
        "choose an optimizer that needs no closure": plan.step is StepKind.CLOSURE,
    }
    fixes = [fix for fix, applies in obstacles.items() if applies]
    if not fixes and job.loop:  # `Run.prepare` has seen to it
        return plan
    if not fixes:  # buckets would be summed between the layers' sums, of which an idle worker knows no order
        return replace(plan, syncs_norms=True, bucket_bytes=0)
    if warns:
        LOG.warning(
            "SyncBatchNorm normalises each rank's batch by itself here: to synchronise it, %s", "; ".join(fixes)
        )
    return plan
