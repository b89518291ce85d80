"""Decides whether asynchronous workers reserve shares of each epoch, as `nnlo.data.share_scheduler` describes."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from nnlo.checkpoint.take_over import read_stored_fingerprint
from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.data.plan import TrainingDataPlan
from nnlo.data.share_scheduler import EPOCH_SHARES, count_share
from nnlo.roles.context import RankContext
from nnlo.training.plan.job_plan import JobPlan


async def plan_shares(
    transport: Transport, job: JobPlan, context: RankContext, plan: TrainingDataPlan
) -> TrainingDataPlan:
    """Return `plan` with shares if asynchronous workers read the same buffered files. Every rank must call this."""
    if not plan.window_batches or len(plan.epoch_batches) > 1 or job.algorithm.synchronous:
        return plan
    if not await run_and_broadcast(transport, partial(_allows_shares, job, context)):
        return replace(plan, reading="")  # the estimate holds only with shares
    share = count_share(plan.epoch_batches[0], job.topology.workers, context.plan.sync_every)
    return replace(plan, locator=replace(plan.locator, share=share))


def _allows_shares(job: JobPlan, context: RankContext) -> bool:
    """A run that began without shares, as all did up to version 0.9.0, resumes and replays without them."""
    stored = read_stored_fingerprint(job, context)
    return stored is None or EPOCH_SHARES in stored
