"""Lets the host of a `CollectiveWorker` read the results of a device's steps only when their window ends.

The device itself skips a step that is not finite, and keeps the sums in a `ResultTable`. Until the window ends, the
host counts every step as applied.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.messages import Flag
from nnlo.roles.compute.engine import GradientEngine
from nnlo.roles.compute.late_results import ResultTable
from nnlo.roles.compute.reducers import wait_for
from nnlo.roles.context import RankContext
from nnlo.roles.peers.step_settings import steps_by_optimizer
from nnlo.roles.peers.window import Round, has_windows
from nnlo.training.plan.job_plan import JobPlan


def can_read_late(job: JobPlan, context: RankContext, transport: Transport, is_cut: bool) -> bool:
    """Whether the host can queue the next step without the last step's result, since the device applies or skips it.

    `is_cut` says whether the workers share each batch.
    """
    if not (has_windows(job, transport) and steps_by_optimizer(job, context.plan)):
        return False
    is_one_batch = job.topology.workers == 1 or is_cut  # else the other workers' updates still count
    needs_host = job.has_teams or job.config.ranks.has_automatic_shares or context.layout.mutated
    return is_one_batch and not needs_host


async def complete_rounds(
    steps: Sequence[Round],
    results: ResultTable,
    engine: GradientEngine,
    workers: CollectiveTransport,
    waited_seconds: float,
) -> None:
    """Write every worker's sums and time into the statistics of `steps`, and flag the steps that the device skipped.

    All workers must call this. It takes one wait for the device and one exchange. `results` has a row for each step,
    and `waited_seconds` is how long the host has already waited for the device during the steps.
    """
    if timer := engine.device_timer:
        timer.stop()
    rows, seconds = engine.wait_for_device(results.take)
    seconds += waited_seconds
    if timer:  # it leaves out the time in which the device has only waited for other workers
        seconds = max(0.0, timer.read_seconds() - sum(each.stats[workers.rank].busy for each in steps))
    table = torch.cat([rows.new_full((len(rows), 1), seconds / len(rows)), rows], 1)[None]
    if workers.size > 1:
        own, table = table, table.new_empty(workers.size, *table.shape[1:])
        await wait_for(workers, workers.all_gather(own.view(-1), table.view(len(table), -1)))
    for step, by_worker in zip(steps, table.transpose(0, 1).tolist(), strict=True):
        for stats, (busy, _, *sums) in zip(step.stats, by_worker, strict=True):
            stats.busy += busy
            stats.sums = sums
        is_finite = by_worker[0][1]
        step.flags = Flag.NONE if is_finite else Flag.NON_FINITE
