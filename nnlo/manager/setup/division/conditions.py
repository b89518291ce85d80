"""The conditions on a job by which `manager/setup/loss_rule.py` chooses how a batch is divided."""

from __future__ import annotations

from nnlo.manager.setup.norms import find_whole_micro_batch
from nnlo.manager.setup.probe import StepFacts
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.inspect.state import SavedState
from nnlo.model.sync_norm.layers import list_norms
from nnlo.training.plan.job_plan import JobPlan


def averages(job: JobPlan) -> bool:
    """Return whether an update averages the gradients of several batches, parts or micro-batches."""
    return job.averages_batches or job.batch_parts > 1 or accumulates(job)


def accumulates(job: JobPlan) -> bool:
    """Return whether a worker computes its samples in micro-batches."""
    return job.loss.step.micro_batching is not None


def has_several_batches(job: JobPlan) -> bool:
    """Return whether a step averages several batches, each of which has a loss of its own."""
    return job.step_batches > 1 and not job.data.is_full_batch


def is_cut(job: JobPlan) -> bool:
    """Return whether a forward pass gets less than the global batch."""
    return job.data.is_full_batch or job.batch_parts > 1 or accumulates(job)


def divides(job: JobPlan) -> bool:
    """Return whether batches have parts, for ranks or as micro-batches, that are to give the batch's result."""
    return job.divides_batches and not job.data.is_full_batch and (job.batch_parts > 1 or accumulates(job))


def can_compute_whole(job: JobPlan, state: SavedState) -> bool:
    """Return whether giving each batch to one worker could change the result.

    It cannot if the workers compute whole micro-batches, since a micro-batch gives the same on any worker.
    """
    has_whole_ones = job.config.ranks.fixed_micro_batches or find_whole_micro_batch(job, state.module)
    return divides(job) and job.batch_parts > 1 and not has_whole_ones


def pools_norms(job: JobPlan, state: SavedState) -> bool:
    """Return whether BatchNorm gets the rows of all workers, so that a probe's failure on one row means nothing."""
    is_wanted = job.sync_batchnorm is not False and can_compute_whole(job, state)
    return is_wanted and bool(list_norms(state.module, includes_plain=True))


def can_collate_whole(job: JobPlan) -> bool:
    """Return whether the options allow a batch to be collated whole, and then cut by its rows."""
    return divides(job) and job.config.sample_sizes is None and not job.config.ranks.fixed_micro_batches


def can_try_whole_collation(job: JobPlan, state: SavedState) -> bool:
    """Return whether collating each batch whole could be tried, so that one worker need not compute it alone."""
    return can_compute_whole(job, state) and can_collate_whole(job)


def can_defer(job: JobPlan, facts: StepFacts) -> bool:
    """Return whether nnlo computes the loss from outputs and labels, and so can gather these before the loss."""
    return not facts.gives_loss or job.loss.step.reduction is not None


def may_need_batch(job: JobPlan, facts: StepFacts) -> bool:
    """Return whether gathering may be needed: the batch is split, and nnlo computes a loss that is no known mean."""
    return is_cut(job) and can_defer(job, facts) and job.loss.reduction is not LossReduction.MEAN


def can_read_one_batch(job: JobPlan) -> bool:
    """Return False only if the job has `--batch all`, and its data cannot be loaded as a single global batch."""
    has_own_samples = job.data_split is not None and job.data_split.name != "shared"
    return not (job.data.is_full_batch and (job.data.makes_batches or has_own_samples))
