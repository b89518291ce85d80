"""Decides whether `fit` all-gathers outputs and labels, so that the loss sees the whole global batch.

The global batch, of the effective batch size, is cut into a part for each worker, or into micro-batches for gradient
accumulation. That is harmless only for a loss that is a mean over samples; any other loss is gathered or warned of.

nnlo decides before training whether to gather, by a probe that usually calls the model 6 times on up to 32 samples. If
the parts of a later batch cannot be joined, the loss of that batch is called on each part, and nnlo warns once. With
`gather_loss=True`, such a batch ends the job with an error.

If the probe is skipped because its changes could not be undone, the loss is gathered, with a warning unless
`gather_loss=True`. If the probe fails, the loss gets each part with a warning, and `gather_loss=True` is an error. A
Keras loss does not count as a known mean if the model has several outputs and also uses a mask, `ignore_class` or the
reduction `mean_with_sample_weight`.

Outputs of more than 256 MiB are gathered only with `gather_loss=True`. With `batch="all"`, the inputs count too, unless
the probe has shown that the loss is not a mean. Without `micro_batch`, such a gathered batch runs in micro-batches of
256 samples, but in one forward pass in these cases:

- The model has BatchNorm, or a random generator object of its own.
- The step function calls `nnlo.gather`.
- The batch does not have one row for each sample, or the step function fails on a slice of it.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.combinations import AVERAGING, SUMMED_LOSS
from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import DEFAULT_MICRO_BATCH, Data
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.plan import ProbeBatch, TrainingDataPlan
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.manager.facts import check_facts
from nnlo.manager.setup.loss_trial import (
    LossFindings,
    observe_added_terms,
    observe_joining,
    observe_labels,
    observe_no_mean,
    observe_no_mean_gradient,
)
from nnlo.manager.setup.probe import StepFacts, has_sample_rows, repeat_samples
from nnlo.manager.setup.reachable import SavedMembers, find_irreversible, has_generator, list_reachable
from nnlo.manager.setup.step_kinds import list_fixes_for_pausing
from nnlo.manager.setup.trial_passes import TrialPasses
from nnlo.model.global_batch.gathered_loss import LossRule
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.walker import Member
from nnlo.model.manual.trial import TrialStep
from nnlo.model.scores.pairing import Pairing
from nnlo.model.sync_norm import list_norms
from nnlo.observer import Feature, Observer
from nnlo.roles.compute.loss_joiner import FOR_MEAN
from nnlo.roles.plan import ExchangePlan
from nnlo.tensors.named import parameter_dtype
from nnlo.text.formatting import format_size
from nnlo.training.job import Job

#: Above this size, a global batch is gathered only if the user asks for it.
_MOST_BYTES = 256 << 20

_GATHER_IN_STEP = "compute the loss from output, labels = nnlo.gather((output, labels))"
_GATHER_INPUTS = "or return model(**nnlo.gather(batch)).loss, for which each worker computes the whole batch"


async def choose_loss_rule(
    transport: Transport, job: Job, state: SavedState, data: TrainingDataPlan, facts: StepFacts | None
) -> Job:
    """Decide whether the loss is computed on the all-gathered global batch; return the job with that `loss_rule`.

    Every rank must call this. It may run the step on a few samples, to see whether the loss is a mean over samples.

    Args:
        transport: All ranks of the job.
        job: The job, with its adapted step.
        state: This rank's saved model.
        data: This rank's training data.
        facts: What this rank has found of the training step; None if it does not train.

    Raises:
        OptionsError: On every rank, if the loss cannot get the samples that it needs.
    """
    if not (_averages(job) or job.step_batches > 1 or job.data.is_full_batch):
        return job
    worker = job.topology.nodes[transport.rank].worker - 1
    own = facts and [asdict(facts), asdict(_try_loss(job, state, data, facts, worker))]
    gathered = [entry for entry in await all_gather_object(transport, own) if entry]
    steps = [StepFacts(**step) for step, _ in gathered]
    growth = Observer.growth if Observer.current else 1.0
    findings = [LossFindings(**found).shrink(growth) for _, found in gathered]
    rule = await run_on_all(transport, partial(_decide, job, data, steps, findings, warns=transport.rank == 0))
    if job.data.is_full_batch and rule.gathers and not (rule.calls_gather or _accumulates(job)):
        can_cut = all(found.can_repeat for found in findings) and not any(step.failure_on_part for step in steps)
        if can_cut and data.samples > DEFAULT_MICRO_BATCH:
            job = job.with_micro_batches(DEFAULT_MICRO_BATCH)
    job = plan_joining(job, steps, rule.calls_gather)
    return replace(job, loss_rule=replace(rule, most_bytes=rule.most_bytes * growth))


def plan_joining(job: Job, steps: Sequence[StepFacts], calls_gather: bool) -> Job:
    """Return the job with a step that knows whether an evaluation has to join the outputs of its micro-batches."""
    cutter = job.loss.step.micro_batching
    if cutter is None:
        return job
    cutter = replace(cutter, needs_whole=needs_whole_batch(job, steps, calls_gather))  # type: ignore[type-var]
    return replace(job, loss=job.loss.with_step(replace(job.loss.step, micro_batching=cutter)))


def needs_whole_batch(job: Job, steps: Sequence[StepFacts], calls_gather: bool) -> bool:
    """Return whether the loss of a batch may differ from the mean over the losses of its parts."""
    is_mean = job.loss.reduction is LossReduction.MEAN or not all(_can_defer(job, step) for step in steps)
    is_mean &= job.loss.step.reduction is None  # a mean of Keras may be masked
    return calls_gather or not is_mean


def count_global_batch(job: Job, data: TrainingDataPlan) -> int:
    """Return the number of samples in a full batch, before it is split among workers or into micro-batches."""
    return data.samples if job.data.is_full_batch else min(data.generated_size or job.data.batch_size, data.samples)


def _can_defer(job: Job, facts: StepFacts) -> bool:
    """Return whether nnlo computes the loss from outputs and labels, and so can gather these before the loss."""
    return not facts.gives_loss or job.loss.step.reduction is not None


def _has_own_loss(job: Job, facts: StepFacts) -> bool:
    """Return whether a torch model computes the loss, without a step of the user's."""
    return not (_can_defer(job, facts) or job.loss.step.training)


def _may_need_batch(job: Job, facts: StepFacts) -> bool:
    """Return whether gathering may be needed: the batch is split, and nnlo computes a loss that is no known mean."""
    is_cut = job.data.is_full_batch or (job.splits_batches and job.batch_parts > 1)
    is_cut |= _accumulates(job) and job.topology.processes == 1
    return is_cut and _can_defer(job, facts) and job.loss.reduction is not LossReduction.MEAN


def _can_read_one_batch(job: Job) -> bool:
    """Return False only if the job has `--batch all`, and its data cannot be loaded as a single global batch."""
    has_own_samples = job.data_split is not None and job.data_split.name != "shared"
    return not (job.data.is_full_batch and (job.data.makes_batches or has_own_samples or job.topology.processes > 1))


def _try_loss(job: Job, state: SavedState, data: TrainingDataPlan, facts: StepFacts, worker: int) -> LossFindings:
    """Return what this worker can tell about the loss: from the probe's `facts`, and from the trials that it needs."""
    module = state.module
    may_join = _may_need_batch(job, facts) and _can_read_one_batch(job)
    may_be_no_mean = _may_be_no_mean(job, facts)
    may_add_terms = adapter_of(module).is_keras and not job.loss.step.training
    findings = LossFindings(is_no_mean=job.loss.reduction is LossReduction.SEVERAL_MEANS)
    if may_join:
        obstacle = (
            "the outputs or labels are not tensors with a row for each sample" if facts.output_bytes is None else ""
        )
        findings = LossFindings(
            obstacle=obstacle, gathers_itself=facts.calls_gather, output_bytes=facts.output_bytes or 0
        )
    if job.config.ranks.gather_loss is False or not (may_join or may_be_no_mean or may_add_terms):
        return findings
    assert data.sample is not None
    members = list_reachable(job, module)
    with warnings.catch_warnings(action="ignore"):
        if irreversible := find_irreversible(members, module):
            findings = replace(findings, irreversible=irreversible)
        else:
            passes = TrialPasses(job.loss, state, SavedMembers(members, module), worker)
            if may_join:
                samples = count_global_batch(job, data)
                whole = repeat_samples(data.sample, module, samples) if facts.failure_on_part else None
                findings = observe_joining(passes, data, whole)
            elif may_be_no_mean and _has_own_loss(job, facts):
                findings = LossFindings(observe_no_mean_gradient(job, passes, data))
            elif may_be_no_mean:
                findings = LossFindings(observe_no_mean(job, passes, data, gives_loss=not _can_defer(job, facts)))
            findings = replace(findings, adds_no_mean=may_add_terms and observe_added_terms(job, passes, data))
            passes.members.restore()
        if may_join:
            findings = observe_labels(job, module, findings, facts.ignored_label)
    return replace(findings, can_repeat=job.data.is_full_batch and _can_repeat(module, members, data.sample))


def _may_be_no_mean(job: Job, facts: StepFacts) -> bool:
    """Return whether only a trial can tell if the loss is a mean. One with an unknown weight has its own warning."""
    reduction = job.loss.reduction
    is_known = reduction is LossReduction.SEVERAL_MEANS or (reduction is LossReduction.MEAN and _can_defer(job, facts))
    return not is_known and not isinstance(job.loss.step.training, TrialStep) and facts.is_weight_known


def _can_repeat(module: nn.Module, members: Sequence[Member], sample: ProbeBatch) -> bool:
    """Return whether two forward passes over micro-batches are safe: rows to slice, no BatchNorm, no private RNG."""
    if list_norms(module, includes_plain=True) or has_generator(members):
        return False
    return has_sample_rows(sample.to_batch(parameter_dtype(module)))


def _add_padding(rule: LossRule, facts: StepFacts, findings: Sequence[LossFindings]) -> LossRule:
    """Return `rule` with the padding for parts of unequal length, unless that would change the loss."""
    side = next((found.padded_side for found in findings if found.padded_side), "")
    # The output before a sample's first token is compared with its first label.
    reads_padded_output = side == "start" and facts.pairing == Pairing.NEXT
    if not side or reads_padded_output:
        return rule
    compared = tuple((output, labels) for output, labels in facts.compared_inputs)
    return replace(rule, ignored_label=facts.ignored_label, compared_inputs=compared, pads_at_start=side == "start")


def _decide(
    job: Job, data: TrainingDataPlan, steps: Sequence[StepFacts], findings: Sequence[LossFindings], warns: bool
) -> LossRule:
    """Return the `LossRule` that follows from all workers' trials; warn or raise if the loss lacks samples it needs."""
    wanted = job.config.ranks.gather_loss
    calls_gather = any(step.calls_gather for step in steps)
    rule = LossRule(calls_gather=calls_gather and (job.batch_parts > 1 or job.data.is_full_batch or _accumulates(job)))
    gathers_itself = any(found.gathers_itself for found in findings)
    needs_batch = all(_may_need_batch(job, step) for step in steps)
    samples = count_global_batch(job, data)
    nbytes = samples * max(found.output_bytes for found in findings)
    reason = "the micro-batches of these data cannot be joined"
    if not (needs_batch and _can_read_one_batch(job)) or (gathers_itself and wanted is not False):
        if wanted and not calls_gather:
            _check_idle_option(job, steps[0], warns)
    elif reason := _find_reason_to_stay_local(job, samples, steps[0], findings):
        part = "micro-batch" if job.data.is_full_batch or _accumulates(job) else "part"
        summary = f"the loss gets each {part}: {reason}"
        rule = replace(rule, summary=summary, decision="part")
    else:
        most_bytes = math.inf if wanted or nbytes > _MOST_BYTES else 2 * _MOST_BYTES  # with the labels
        summary = f"the loss gets the global batch, with {format_size(nbytes)} of outputs: {FOR_MEAN}"
        rule = LossRule(most_bytes, bool(wanted), calls_gather, summary, "batch")
    rule = _add_padding(rule, steps[0], findings)
    rule = replace(rule, has_sample_sizes=job.config.sample_sizes is not None)
    if rule.calls_gather and (job.topology.processes > 1 or not _can_read_one_batch(job)):
        size = ", and give a batch size" if job.data.is_full_batch else ""
        raise OptionsError(
            "nnlo.gather() cannot join the parts of --n-processes, or the micro-batches of --batch all from a stream "
            f"or with --data-split: {job.splitting_advice}{size}"
        )
    sees_batch = rule.gathers or (rule.calls_gather and (gathers_itself or not _can_defer(job, steps[0])))
    if not sees_batch and (failure := next((step.failure_on_part for step in steps if step.failure_on_part), "")):
        raise OptionsError(failure)
    lacks_batch = needs_batch and not sees_batch
    sees_batch &= job.step_batches == 1 or job.data.is_full_batch
    if not sees_batch:
        is_sum = job.loss.reduction is LossReduction.SUM
        check_facts(job, {SUMMED_LOSS: is_sum, AVERAGING: _averages(job), "loss": job.loss.name})
    fault = "is not a mean over samples, so nnlo trains the mean of the batches' losses, not that of the global batch"
    cure = _name_cure(job, steps[0], findings, is_optional=rule.decision == "part")
    if Observer.current and (any(found.obstacle for found in findings) or not _can_defer(job, steps[0])):
        Observer.current.see_obstacles(Feature.GATHER_LOSS, [cure])
    masked = "for a masked mean, a step can return {'loss': loss, 'samples': mask.sum()} instead"
    is_no_mean = any(found.is_no_mean for found in findings)
    irreversible = next((found.irreversible for found in findings if found.irreversible), "")
    if warns and any(found.adds_no_mean for found in findings) and not (sees_batch and job.topology.workers == 1):
        LOG.warning("a term of add_loss or of an activity regulariser %s: %s", fault, cure)
    elif warns and lacks_batch and wanted is None:
        LOG.warning("the loss may need the global batch, and does not get it (%s): %s; %s", reason, cure, FOR_MEAN)
    elif warns and not (lacks_batch or sees_batch) and is_no_mean:
        LOG.warning("the loss %s: %s; %s", fault, cure, masked)
    elif warns and irreversible and wanted is None and not (sees_batch and calls_gather):
        otherwise = "if it needs the global batch, as it gets now, give --gather-loss (gather_loss=True)"
        LOG.warning(
            "nnlo cannot try the loss before training, since it could not undo a change to %s: %s; %s",
            irreversible,
            FOR_MEAN,
            otherwise if rule.gathers else f"otherwise, {cure}",
        )
    return rule


def _name_cure(job: Job, facts: StepFacts, findings: Sequence[LossFindings], is_optional: bool = False) -> str:
    """Return advice on how to give the loss the global batch; `is_optional` if nnlo itself chose not to gather."""
    cures = ["drop --sync-every, and raise the batch size"] if job.algorithm.sync_every > 1 else []
    is_alone = job.topology.workers == 1 and (job.topology.processes == 1 or _accumulates(job))
    if not _can_read_one_batch(job):
        cures = [f"{job.splitting_advice}, with the number of samples as the batch size"]
    elif not (job.splits_batches or job.data.is_full_batch or is_alone):
        cures.append(job.splitting_advice)
    if any(found.adds_no_mean for found in findings):
        cures.append("in a layer, add the term of rows = nnlo.gather(x), or else regularizer(rows) / len(rows)")
    elif _has_own_loss(job, facts):
        cures.append(f"in a step, {_GATHER_IN_STEP}, {_GATHER_INPUTS}")
    elif not _can_defer(job, facts):
        cures.append(f"in a step, {_GATHER_IN_STEP}")
    elif any(found.needs_whole_collation for found in findings) and job.config.sample_sizes is None:
        cures.append("give --collate-whole (collate_whole=True)")
    elif any(found.obstacle for found in findings) and facts.has_single_value:
        cures.append("return an output of the shape (1,), such as a temperature, as a scalar, by .squeeze()")
    elif any(found.obstacle or found.doubt for found in findings):
        cures.append(f"give the loss only tensors with a row for each sample, or in a step, {_GATHER_IN_STEP}")
    elif is_optional:
        cures.append("give --gather-loss (gather_loss=True)")
    return ", and ".join(cures)


def _find_reason_to_stay_local(job: Job, samples: int, facts: StepFacts, findings: Sequence[LossFindings]) -> str:
    """Return why the loss is computed on each worker's own samples, or "" if outputs and labels are gathered.

    Raises OptionsError if `--gather-loss` is given, but gathering is impossible.
    """
    wanted = job.config.ranks.gather_loss
    obstacle = next((found.obstacle for found in findings if found.obstacle), "")
    if wanted and obstacle:
        raise OptionsError(f"--gather-loss: loss '{job.loss.name}': {obstacle}: {_name_cure(job, facts, findings)}")
    if wanted is not None:
        return "" if wanted else "as asked for"
    outputs = samples * max(found.output_bytes for found in findings)
    # One batch holds all inputs, which need not fit into memory otherwise. A loss that is evidently no mean gets it.
    total = outputs + job.data.is_full_batch * samples * max(found.input_bytes for found in findings)
    if job.loss_rule.decision == "part":
        return "as in the run that this one continues"
    if obstacle or job.loss_rule.decision == "batch":
        return obstacle
    nbytes = outputs if any(found.is_no_mean for found in findings) else total
    if nbytes > _MOST_BYTES:
        return f"a batch takes {format_size(nbytes)}, which is more than {format_size(_MOST_BYTES)}"
    return next((found.doubt for found in findings if found.doubt), "")


def _check_idle_option(job: Job, facts: StepFacts, warns: bool) -> None:
    """For a loss that is not gathered, raise OptionsError if `--gather-loss` cannot work, or warn if it is needless."""
    if not _can_defer(job, facts):
        raise OptionsError(f"--gather-loss: the step or the model computes the loss: drop it, and {_GATHER_IN_STEP}")
    if not _can_read_one_batch(job):
        raise OptionsError("--gather-loss cannot read these data as one batch for --batch all: give a batch size")
    if warns and job.loss.reduction is LossReduction.MEAN:
        LOG.warning("--gather-loss has no effect, since loss '%s' is a mean over samples: drop it", job.loss.name)


def _averages(job: Job) -> bool:
    return job.round_batches > 1 or job.batch_parts > 1 or _accumulates(job)


def _accumulates(job: Job) -> bool:
    return job.loss.step.micro_batching is not None


def with_one_batch(job: Job, samples: int) -> Job:
    """Return the job with `samples` as its batch size, so that `--batch all` loads one unshuffled batch."""

    def enlarge(data: Data) -> Data:
        data = copy.copy(data)
        data.batch_size = samples
        if isinstance(data, DatasetData):
            data.shuffles = False
        return data

    data = enlarge(job.data)
    if job.val_data is job.data:
        return replace(job, data=data, val_data=data)
    is_cut = job.val_data.is_full_batch and not job.val_data.makes_batches
    return replace(job, data=data, val_data=enlarge(job.val_data) if is_cut else job.val_data)


def plan_gathers(job: Job, plan: ExchangePlan) -> ExchangePlan:
    """Return the exchange plan, adapted if the step calls `nnlo.gather`; raise OptionsError if it cannot block."""
    if not job.loss_rule.calls_gather or job.batch_parts == 1:
        return plan
    if fixes := list_fixes_for_pausing(plan):
        raise OptionsError(f"nnlo.gather() cannot wait for the other workers in this step: {'; '.join(fixes)}")
    return replace(plan, calls_gather=True)
