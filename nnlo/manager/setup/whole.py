"""Has `fit` compute each split batch whole, for a program whose parts do not give the result of one process.

The first worker then reads, collates and computes all rows, with the random numbers of one process. The other workers
rest, and get its gradient and its buffers in the usual exchange. So each of them can take over if the first is lost.
"""

from __future__ import annotations

from dataclasses import replace

from nnlo.data.plan import TrainingDataPlan
from nnlo.logs import LOG
from nnlo.model.global_batch.gathered_loss import LossRule
from nnlo.training.job import Job


def compute_whole(job: Job, reason: str) -> Job:
    """Return the job with a first worker that computes each batch whole. Every rank must make the same call.

    A job stays as it is if its batches are not divided among workers, as after an earlier call.

    Args:
        job: The job, at any point of the set-up before `apply_whole`.
        reason: The cause and the cure, as "cause: cure", for the warning.
    """
    if not job.splits_batches or job.batch_parts == 1:
        return job
    return replace(job, whole_reason=reason)


def apply_whole(job: Job, data: TrainingDataPlan, warns: bool) -> Job:
    """If batches are computed whole, tell this worker's cut, and warn; returns the job without what parts need."""
    if not job.whole_reason:
        return job
    assert data.cut is not None
    data.cut.is_whole = True
    if warns:
        LOG.warning("one worker computes each batch whole, so more ranks bring no speed: %s", job.whole_reason)
    has_micro_batches = job.loss.step.micro_batching is not None or job.data.is_full_batch
    return job if has_micro_batches or job.step_batches > 1 else replace(job, loss_rule=LossRule())
