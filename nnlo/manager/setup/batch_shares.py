"""Checks --batch-shares against the workers, and agrees on how soon a change of the shares can take effect."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from nnlo.comm.agreement import all_gather_object, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.compatibility import SHARE_COUNT, refuse
from nnlo.data.datasets.loader import PREFETCH_FACTOR
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.logs import LOG
from nnlo.roles.compute.prefetch import DEPTH
from nnlo.roles.context import RankContext
from nnlo.text.formatting import pluralize
from nnlo.training.job import Job


async def prepare_shares(transport: Transport, job: Job, context: RankContext) -> RankContext:
    """Check `--batch-shares`; for automatic shares, add to `context` the most batches that any worker prefetches.

    Every rank must call this, once the checkpoint to resume from is known.

    Raises:
        OptionsError: On every rank, if a new run does not have a share for each worker.
    """
    if job.config.ranks.fixed_shares:
        await run_on_rank_zero(transport, partial(_check_share_count, job, context.resuming))
    if job.loop or not job.config.ranks.has_automatic_shares:
        return context
    processes = job.data.processes.count if isinstance(job.data, DatasetData) else 0
    return replace(context, read_ahead=DEPTH + PREFETCH_FACTOR * max(await all_gather_object(transport, processes)))


def _check_share_count(job: Job, is_resumed: bool) -> None:
    """Raise OptionsError unless `--batch-shares` has one share per worker.

    A resumed run only gets a warning, since it may have lost hosts.
    """
    count = len(job.config.ranks.fixed_shares)
    if count == job.topology.workers:
        return
    shares = pluralize(count, "share")
    workers = pluralize(job.topology.workers, "worker")
    if not is_resumed:
        refuse(SHARE_COUNT, shares=shares, workers=workers)
    LOG.warning("--batch-shares has %s for %s: the run resumes with equal shares", shares, workers)
