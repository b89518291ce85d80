"""Tells the user why a batch cannot be divided or its loss cannot be gathered, and what to change."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.logs import LOG
from nnlo.manager.setup.division.conditions import can_defer, can_read_one_batch
from nnlo.manager.setup.division.loss_inputs import LossFindings
from nnlo.manager.setup.division.trial import PartsVerdict, Relation
from nnlo.manager.setup.probe import StepFacts
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.manual.trial import TrialStep
from nnlo.roles.compute.loss_joiner import FOR_TOKENS
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.training.plan.job_plan import JobPlan

GATHER_IN_STEP = "compute the loss from output, labels = nnlo.gather((output, labels))"
_IN_FORWARD = "let the model take what depends on the batch from nnlo.gather(x)"
_IN_LAYER = "in a layer, compute add_loss from rows = nnlo.gather(x), and a regulariser as its value / len(rows)"
_FOR_MASKS = "for a masked mean, a step can return {'loss': loss, 'samples': mask.sum()} instead"
_FOR_PADDING = "build masks from x.size(1), not lengths.max(), and pass total_length=x.size(1) to pad_packed_sequence"
_GATHER_INPUTS = "or return model(**nnlo.gather(batch)).loss, for which each worker computes the whole batch"


def describe_fault(job: JobPlan, facts: StepFacts, verdict: PartsVerdict, sees_batch: bool, loss_cure: str) -> str:
    """Return why batches are computed whole, and the cure.

    Args:
        sees_batch: Whether the loss has got the rows of all parts in the trial.
        loss_cure: The advice of `name_cure`, which applies if the loss is at fault.
    """
    if verdict.relation is Relation.UNKNOWN:
        return (
            f"nnlo cannot compare a batch with its parts ({verdict.detail}): if the loss is a mean over samples, give "
            "--no-gather-loss (gather_loss=False)"
        )
    if verdict.relation is Relation.PADDING:
        return f"the step fails on a part of a batch that is collated whole ({verdict.detail}): {_FOR_PADDING}"
    if verdict.relation is Relation.FAILURE:
        cure = f"; {_FOR_PADDING}" if job.collates_whole else ""
        return f"the step fails on a part of a batch ({verdict.detail}): let it take any number of samples{cure}"
    if verdict.relation is Relation.RANDOM_COLLATION:
        return "collate_fn draws random numbers: draw them in the dataset's __getitem__"
    if verdict.relation is Relation.ITERATOR:
        return (
            f"the iterator {verdict.detail} keeps nnlo from comparing a batch with its parts: put its items into the "
            "batches, or give --no-gather-loss if the loss is a mean over samples"
        )
    if verdict.relation is Relation.VARIABLE:
        kind = "variable" if verdict.detail.startswith(("step.", "loss.")) else "attribute"
        return (
            f"the {kind} '{verdict.detail}' depends on which samples are computed together: compute it from "
            "nnlo.gather(x), or register it as a buffer if the workers' mean is right"
        )
    if verdict.relation is Relation.BUFFER and is_of_loss(verdict.detail):
        cure = loss_cure or _IN_FORWARD
        return f"the buffer '{verdict.detail}' depends on which samples are computed together: {cure}"
    if verdict.relation is Relation.BUFFER:
        return (
            f"the model's buffer '{verdict.detail}' depends on which samples are computed together: {_IN_FORWARD}, or "
            "derive a layer that calls F.batch_norm from torch's BatchNorm"
        )
    if verdict.relation is Relation.LOSS and verdict.detail:
        return verdict.detail
    if verdict.has_unequal_rows:
        return f"the outputs of the parts differ in more than their first axis, and cannot be gathered: {FOR_TOKENS}"
    is_loss_right = sees_batch or (can_defer(job, facts) and job.loss.reduction is LossReduction.MEAN)
    return _describe_related_samples(job, verdict, is_loss_right, loss_cure)


def _describe_related_samples(job: JobPlan, verdict: PartsVerdict, is_loss_right: bool, loss_cure: str) -> str:
    """Return the fault and the cure if the parts give another loss or gradient, and the trial has shown no cause."""
    cure = f"{loss_cure}; {_FOR_MASKS}" if loss_cure and not is_loss_right else _IN_FORWARD
    if job.loss.step.reduction is not None and is_loss_right:  # of Keras
        cure = _IN_LAYER
    if verdict.may_be_collation and job.config.sample_sizes is not None:  # which rules out collating whole
        cure = f"if the model depends on its padding, mask the padding or drop sample_sizes; if not, {cure}"
    if verdict.relation is Relation.GRADIENT:
        is_manual = isinstance(job.loss.step.training, TrialStep)
        clip = "call nnlo.average_gradients(optimizer) first" if is_manual else "give clip_norm or clip_value instead"
        return (
            f"the gradient of {verdict.detail} is not the mean over a batch's parts: if a hook or the step clips it, "
            f"{clip}; otherwise, {cure}"
        )
    subject = "the model" if is_loss_right else "the loss or the model"
    return f"{subject} relates the samples of a batch to each other: {cure}"


def name_cure(job: JobPlan, facts: StepFacts, findings: Sequence[LossFindings], is_optional: bool = False) -> str:
    """Return advice on how to give the loss the global batch; `is_optional` if nnlo itself chose not to gather."""
    cures = ["drop --sync-every, and raise the batch size"] if job.algorithm.sync_every > 1 else []
    averages_teams = job.has_teams and job.step_batches > job.algorithm.sync_every
    if not can_read_one_batch(job):
        cures = [*filter(None, [advise_splitting(job)]), "give the number of samples as the batch size"]
    elif not (job.divides_batches or job.data.is_full_batch or job.topology.workers == 1) or averages_teams:
        cures.append(job.splitting_advice)
    if cure := _name_code_cure(job, facts, findings, is_optional):
        cures.append(cure)
    return ", and ".join(cures)


def _name_code_cure(job: JobPlan, facts: StepFacts, findings: Sequence[LossFindings], is_optional: bool) -> str:
    """Return what to change about the step, the loss or their options so that the loss can be gathered, if any."""
    if job.loss.step.reduction is LossReduction.MEAN:  # of Keras, so only an added term can be at fault
        return _IN_LAYER
    if not (can_defer(job, facts) or job.loss.step.training):  # a torch model computes the loss
        return f"in a step, {GATHER_IN_STEP}, {_GATHER_INPUTS}"
    if not can_defer(job, facts):
        return f"in a step, {GATHER_IN_STEP}"
    if any(found.needs_whole_collation for found in findings) and job.config.sample_sizes is None:
        return "give --collate-whole (collate_whole=True)"
    if any(found.obstacle for found in findings):
        if facts.has_single_value:
            return "return an output of the shape (1,), such as a temperature, as a scalar, by .squeeze()"
        return f"give the loss only tensors with a row for each sample, or in a step, {GATHER_IN_STEP}"
    return "give --gather-loss (gather_loss=True)" if is_optional else ""


def advise_splitting(job: JobPlan) -> str:
    """Return the advice to split batches; empty if the user has asked for split batches already."""
    return "" if job.config.ranks.split_batches else job.splitting_advice


def warn_of_no_mean(loss_cure: str) -> None:
    """Warn that the job averages losses that are no means. `loss_cure` is the advice of `name_cure`."""
    fault = "so nnlo trains the mean of the batches' losses, not that of the global batch"
    LOG.warning("the loss is not a mean over samples, %s: %s; %s", fault, loss_cure or _IN_FORWARD, _FOR_MASKS)
