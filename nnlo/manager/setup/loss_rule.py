"""Decides how `fit` gets the result of a whole batch from its parts.

The global batch, of the effective batch size, is cut into a part for each worker or each rank of a team, or into
micro-batches for gradient accumulation. The mean over the parts is right only if the program treats each sample by
itself, and its loss is a mean. A trial before training (`division/`) chooses among the other ways:

1. A loss function that is no known mean gets the gathered outputs and labels, if they give its value. If the parts of a
   later batch cannot be joined, one worker computes that batch whole, and nnlo warns once. With `gather_loss=True`,
   such a batch ends the job with an error. A Keras loss does not count as a known mean if the model has several outputs
   and also uses a mask, `ignore_class` or the reduction `mean_with_sample_weight`.
2. A batch is compared with its parts. Its parts are then averaged or added, or it is collated or computed whole.
   Where the user has asked for a mean, as over micro-batches or in a named mode, a difference gets a warning.

Outputs of more than 256 MiB are gathered only with `gather_loss=True`. With `batch="all"`, the inputs count too, unless
the trial has shown that the loss is not a mean. Without `micro_batch`, such a gathered batch runs in micro-batches of
256 samples, but in one forward pass in these cases:

- The model has BatchNorm, or a random generator object of its own.
- The step function calls `nnlo.gather`.
- The batch does not have one row for each sample, or the step function fails on a slice of it.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, NamedTuple

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.combinations import AVERAGING, SUMMED_LOSS
from nnlo.comm.agreement import all_gather_object, run_and_gather, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import DEFAULT_MICRO_BATCH, Data
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.plan import TrainingDataPlan
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.manager.data_probe import has_sample_rows
from nnlo.manager.facts import check_facts
from nnlo.manager.setup.division.loss_inputs import LossFindings, gathers_itself, observe_labels
from nnlo.manager.setup.division.samples import TRYING_WORKERS, TrialSamples, count_global_batch
from nnlo.manager.setup.division.trial import (
    OTHER_LOSS,
    READS_MORE,
    SINGLE_SAMPLE,
    PartsVerdict,
    Relation,
    follow_changes,
    try_parts,
)
from nnlo.manager.setup.norms import find_whole_micro_batch
from nnlo.manager.setup.probe import StepFacts
from nnlo.manager.setup.step_kinds import list_fixes_for_pausing
from nnlo.manager.setup.variables.plan import find_obstacle
from nnlo.manager.setup.whole import compute_whole
from nnlo.model.batch_step import BatchStep, BatchWeight
from nnlo.model.global_batch.gathered_loss import Division, LossRule
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.inspect.reachable import list_generators
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.inspect.walker import is_users
from nnlo.model.manual.trial import TrialStep
from nnlo.model.scores.pairing import Pairing
from nnlo.model.sync_norm.layers import list_norms
from nnlo.observer import Feature, Observer
from nnlo.roles.compute.loss_joiner import FOR_MEAN, FOR_TOKENS
from nnlo.roles.plan import ExchangePlan
from nnlo.tensors.flat import Layout
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.structure import list_arrays
from nnlo.text.formatting import format_size
from nnlo.training.plan.job_plan import JobPlan

#: Above this size, a global batch is gathered only if the user asks for it.
_MOST_BYTES = 256 << 20
#: From this size on, the log says how to do without gathering.
_COSTLY_BYTES = 1 << 20

_GATHER_IN_STEP = "compute the loss from output, labels = nnlo.gather((output, labels))"
_IN_FORWARD = "let the model take what depends on the batch from nnlo.gather(x)"
_IN_LAYER = "in a layer, compute add_loss from rows = nnlo.gather(x), and a regulariser as its value / len(rows)"
_FOR_MASKS = "for a masked mean, a step can return {'loss': loss, 'samples': mask.sum()} instead"
_FOR_PADDING = "build masks from x.size(1), not lengths.max(), and pass total_length=x.size(1) to pad_packed_sequence"
_GATHER_INPUTS = "or return model(**nnlo.gather(batch)).loss, for which each worker computes the whole batch"


class _Gathering(NamedTuple):
    """A job whose `loss_rule` says whether the loss is gathered, and what the workers have found to decide that."""

    job: JobPlan
    steps: Sequence[StepFacts]
    findings: Sequence[LossFindings]

    @property
    def sees_batch(self) -> bool:
        """Whether the loss gets the rows of all parts, from nnlo or by the user's own calls of `nnlo.gather`."""
        rule = self.job.loss_rule
        is_gathered = any(found.gathers_itself for found in self.findings)
        return rule.gathers or (rule.calls_gather and (is_gathered or not _can_defer(self.job, self.steps[0])))

    @property
    def failure_on_part(self) -> str:
        """The error with which the probe has failed on a worker's part, and not on a whole batch; or empty."""
        return next((step.failure_on_part for step in self.steps if step.failure_on_part), "")


async def choose_loss_rule(
    transport: Transport,
    job: JobPlan,
    layout: Layout,
    state: SavedState,
    data: TrainingDataPlan,
    facts: StepFacts | None,
    calls_gather: bool,
) -> JobPlan:
    """Decide which samples the loss sees, and whether batches have to be collated or computed whole.

    Every rank must call this, once the ranks have agreed on the loss and the `layout`. It may run the step on a few
    samples. `facts` are what this rank has found of the training step; None if it does not train. `calls_gather` is
    whether the step does so on any rank. Raises OptionsError on every rank.
    """
    if job.gather_loss is False and _divides(job):
        job = job.add(division=Division())
    if not (_averages(job) or job.step_batches > 1 or job.data.is_full_batch):
        return job
    if job.division and job.division.collates_whole and _can_collate_whole(job):
        job = job.add(collates_whole=True)
    if job.gather_loss is not False and not job.whole_reason and _can_compute_whole(job, state):
        job = job.add(whole_reason=find_obstacle(job, state.module, data, calls_gather))
    compare = partial(_compare_parts, transport, state, data, facts, layout)
    choose = partial(_choose_gathering, transport, state, data, facts, compare)
    gathering, verdict = await choose(job)
    if _divides(job) and job.division:  # a resumed run keeps its division, and compares only the step's numbers
        verdict = PartsVerdict(summed_numbers=verdict.summed_numbers)
    collates_whole = False
    may_help = verdict.needs_whole_collation or verdict.chooses_samples
    if may_help and _can_compute_whole(job, state) and _can_collate_whole(job):
        collated, second = await choose(job.add(collates_whole=True))
        if second.relation is Relation.FAILURE and verdict.relation is not Relation.FAILURE:
            second = second._replace(relation=Relation.PADDING)
        if verdict.needs_whole_collation or second.is_exact:  # a mere doubt must not stop a program that works
            verdict = second
            if collates_whole := not second.is_fault:
                gathering = collated
    if verdict.has_unequal_rows and verdict.relation is Relation.MEAN:
        gathering = _stay_local(gathering)
    conclude = partial(_conclude, gathering, verdict, collates_whole, state, warns=transport.rank == 0)
    job = await run_on_all(transport, conclude)
    signatures = tuple(signature for _, signature in verdict.forms)
    job = job.add(loss_signatures=signatures)
    follow_changes(state.module, verdict)
    if _divides(job) and job.algorithm.sync_every == 1:  # else an update has several batches
        job = job.with_step(summed_numbers=tuple(verdict.summed_numbers))
    rule = job.loss_rule
    if job.data.is_full_batch and rule.gathers and not (rule.calls_gather or _accumulates(job)):
        can_cut = all(found.can_repeat for found in gathering.findings) and not gathering.failure_on_part
        if can_cut and data.samples > DEFAULT_MICRO_BATCH:
            job = job.with_micro_batches(DEFAULT_MICRO_BATCH)
    return plan_joining(job, gathering.steps, rule.calls_gather)


async def _choose_gathering(
    transport: Transport,
    state: SavedState,
    data: TrainingDataPlan,
    facts: StepFacts | None,
    compare: Callable[[_Gathering], Awaitable[PartsVerdict]],
    job: JobPlan,
) -> tuple[_Gathering, PartsVerdict]:
    """Try the gathered loss, and if that fails the loss on each part; return the choice and the verdict on it."""
    own = facts and [asdict(facts), asdict(_inspect_loss(job, state, data, facts))]
    gathered = [entry for entry in await all_gather_object(transport, own) if entry]
    steps = [StepFacts(**step) for step, _ in gathered]
    growth = Observer.growth if Observer.current else 1.0  # by the float64 of `nnlo check`, which must not decide
    first = [
        replace(found, input_bytes=found.input_bytes / growth, output_bytes=found.output_bytes / growth)
        for found in (LossFindings(**fields) for _, fields in gathered)
    ]

    async def decide(**shown: Any) -> _Gathering:
        findings = [replace(found, **shown) for found in first]
        rule = await run_on_all(transport, partial(_decide, job, data, steps, findings, warns=transport.rank == 0))
        rule = _with_terms(replace(rule, most_bytes=rule.most_bytes * growth), job, steps[0])
        return _Gathering(job.add(loss_rule=rule), steps, findings)

    async def judge(gathering: _Gathering) -> PartsVerdict:
        return await compare(gathering) if _needs_verdict(gathering, state) else PartsVerdict()

    gathering = await decide()
    if not gathering.job.loss_rule.gathers:
        verdict = await judge(gathering)
        is_too_large = job.data.is_full_batch and gathering.job.loss_rule.decision == "part"
        if not (is_too_large and verdict.is_no_mean and (gathering := await decide(is_no_mean=True)).sees_batch):
            return gathering, verdict
    if job.loss_rule.decision == "batch" and job.step_batches == 1:  # a resumed run has tried that
        return gathering, await judge(gathering)
    verdict = await compare(gathering)
    obstacle = verdict.obstacle or next((found.doubt for found in first if found.doubt and not verdict.has_joined), "")
    if obstacle == READS_MORE and (job.gather_loss or steps[0].loss_draws):
        obstacle = ""
    may_collate = verdict.may_be_collation and _can_compute_whole(job, state) and _can_collate_whole(job)
    if job.gather_loss and may_collate and (obstacle or verdict.is_fault):  # no refusal before that cure has been tried
        return gathering, verdict if verdict.is_fault else verdict._replace(relation=Relation.LOSS)
    has_several = job.step_batches > 1 and not job.data.is_full_batch  # whose losses are averaged, even if gathered
    if not obstacle and verdict.relation is not Relation.FAILURE and (verdict.is_fault or has_several):
        local = await compare(_stay_local(gathering, reads_form=not has_several))
        if verdict.is_fault and local.is_exact:  # as with outputs that number the rows of their part
            obstacle = OTHER_LOSS
        elif has_several and local.is_no_mean and not verdict.is_fault:
            gathering = await decide(is_no_mean=True)
    if obstacle and job.loss_rule.decision != "batch":
        gathering = await decide(obstacle=obstacle)
        return gathering, await judge(gathering)
    cutter = job.loss.step.micro_batching
    is_used = _needs_verdict(gathering, state) and not (cutter and cutter.most == 1)
    return gathering, verdict if is_used else PartsVerdict()


def _with_terms(rule: LossRule, job: JobPlan, facts: StepFacts) -> LossRule:
    """Return `rule` with whether the graph of the loss is to be read."""
    step = job.loss.step
    is_of_user = facts.gives_loss or (job.loss.reduction is LossReduction.UNKNOWN and not keeps_parts(job, rule))
    if not (_divides(job) and is_of_user and type(step) is BatchStep) or isinstance(step.training, TrialStep):
        return rule
    is_one_pass = not (_accumulates(job) or job.config.ranks.fixed_micro_batches or job.config.devices.compile)
    return replace(rule, reads_form=True, may_weigh_terms=is_one_pass and step.weight is not BatchWeight.GIVEN)


def keeps_parts(job: JobPlan, rule: LossRule) -> bool:
    """Return whether the loss function is to be averaged over the parts, as asked for or as in the earlier run."""
    return rule.decision == "part" and job.division is not None and not job.division.is_tried


def _stay_local(gathering: _Gathering, reads_form: bool = True) -> _Gathering:
    """Give the loss each part. It is a mean, and a gather in vain would have one worker compute the batch whole."""
    job = gathering.job
    summary = "the loss gets each part: it is a mean over samples, whose outputs differ in length"
    rule = replace(job.loss_rule, most_bytes=0, is_required=False, summary=summary, decision="part")
    rule = rule if reads_form else replace(rule, reads_form=False, may_weigh_terms=False)
    return gathering._replace(job=job.add(loss_rule=rule))


def _needs_verdict(gathering: _Gathering, state: SavedState) -> bool:
    """Return whether the trial could change how batches are divided, or cause a warning."""
    job, steps, _ = gathering
    is_decided = _divides(job) and job.division is not None and not job.loss.step.names
    is_decided |= bool(job.whole_reason) and not _accumulates(job)
    if is_decided or job.gather_loss is False:
        return False
    if _can_compute_whole(job, state):
        return True
    # It may warn if only a trial can tell whether the loss is a mean.
    if adapter_of(state.module).is_keras and not job.loss.step.training:  # for the terms of `add_loss`
        return job.loss.reduction is not LossReduction.SEVERAL_MEANS
    is_known = job.loss.reduction is not LossReduction.UNKNOWN and _can_defer(job, steps[0])
    return not (is_known or isinstance(job.loss.step.training, TrialStep) or gathering.sees_batch)


async def _compare_parts(
    transport: Transport,
    state: SavedState,
    data: TrainingDataPlan,
    facts: StepFacts | None,
    layout: Layout,
    gathering: _Gathering,
) -> PartsVerdict:
    """Return what the first few workers find when they compare a batch with its parts."""
    job = gathering.job
    can_compute_whole = _can_compute_whole(job, state)
    failure = "" if gathering.sees_batch else gathering.failure_on_part
    if failure and not _pools_norms(job, state):
        return PartsVerdict(Relation.FAILURE, failure)
    node = job.topology.nodes[transport.rank]
    worker = (node.worker - 1) * job.topology.processes + node.place_in_team

    def try_own_samples() -> list[Any]:
        if facts is None or worker >= TRYING_WORKERS:
            return list(PartsVerdict())
        needs_most = bool(gathering.failure_on_part) and job.loss_rule.gathers
        may_read_labels = not is_vouched_for(job, facts) or job.loss.step.weight is BatchWeight.GIVEN
        looks_on = may_read_labels or has_own_layers(state.module)
        samples = TrialSamples(job, data, state.module, worker, needs_most=needs_most, looks_on=looks_on)
        return list(try_parts(job, state, samples, facts, list_changing(layout) if can_compute_whole else None))

    found = await run_and_gather(transport, try_own_samples)
    verdicts = [PartsVerdict(Relation(relation), *others) for relation, *others in found]
    verdict = min(
        verdicts, key=lambda one: (list(Relation).index(one.relation), not one.has_unequal_rows, not one.detail)
    )
    verdict = verdict._replace(
        chooses_samples=not verdict.is_fault and any(one.chooses_samples for one in verdicts),
        summed_numbers=sorted({name for one in verdicts for name in one.summed_numbers}),
        forms=[form for one in verdicts for form in one.forms],
        variables=[variable for one in verdicts for variable in one.variables],
        draws_globally=any(one.draws_globally for one in verdicts),
        obstacle=next((one.obstacle for one in verdicts if one.obstacle), ""),
        has_joined=any(one.has_joined for one in verdicts),
    )
    return PartsVerdict(Relation.FAILURE, failure) if failure and verdict.relation is Relation.UNKNOWN else verdict


def has_own_layers(module: nn.Module) -> bool:
    """Return whether a model has code of the user's, which may relate the samples of a batch."""
    return any(is_users(type(layer).__module__) for layer in module.modules())


def list_changing(layout: Layout) -> list[str]:
    """Return the names of the tensors that a trial compares, beside the gradients."""
    return list(dict.fromkeys(slot.name for slot in (*layout.buffers, *layout.counters, *layout.mutated)))


def describe_late_fault(job: JobPlan, facts: StepFacts, verdict: PartsVerdict) -> str:
    """Return why batches are computed whole after a trial during the training, and the cure."""
    if verdict.may_be_collation and not job.loss_rule.reads_form and verdict.relation is not Relation.RANDOM_COLLATION:
        return "collate_fn or the model has begun to relate the samples of a batch: try --collate-whole"
    return _describe_fault(_Gathering(job, [facts], []), verdict, _name_cure(job, facts, []))


def _conclude(
    gathering: _Gathering, verdict: PartsVerdict, collates_whole: bool, state: SavedState, warns: bool
) -> JobPlan:
    """Return the job that follows from the `verdict`; warn or raise if its parts do not give the batch's result."""
    job, steps, findings = gathering
    cure = _name_cure(job, steps[0], findings, is_optional=job.loss_rule.decision == "part")
    if Observer.current and (any(found.obstacle for found in findings) or not _can_defer(job, steps[0])):
        Observer.current.see_obstacles(Feature.GATHER_LOSS, [cure])
    is_untried = verdict.relation is Relation.UNKNOWN and verdict.detail not in ("", SINGLE_SAMPLE)
    may_divide = is_vouched_for(job, steps[0]) or job.loss_rule.weighs_terms  # which get a trial in the first step
    is_whole = (verdict.is_fault or (is_untried and not may_divide)) and _can_compute_whole(job, state)
    if warns and is_untried and not (is_whole or job.loss_rule.weighs_terms):
        LOG.info("nnlo cannot compare a batch with its parts, and takes their mean: %s", verdict.detail)
    if _divides(job):
        reason = _describe_fault(gathering, verdict, cure) if is_whole else ""
        if is_whole and _accumulates(job):
            reason += "; until then, micro-batches change the result too"
        division = Division(verdict.relation is Relation.SUM, collates_whole, reason, True)
        job = _divide(gathering, job.division or division)
    has_batch = gathering.sees_batch or job.loss_rule.adds_parts or (bool(job.whole_reason) and not _accumulates(job))
    if gathering.failure_on_part and not (has_batch or _pools_norms(job, state)):
        raise OptionsError(gathering.failure_on_part)
    if not (has_batch and (job.step_batches == 1 or job.data.is_full_batch)):
        is_sum = job.loss.reduction is LossReduction.SUM
        check_facts(job, {SUMMED_LOSS: is_sum, AVERAGING: _averages(job), "loss": job.loss.name})
    is_no_mean = verdict.is_no_mean
    has_several_means = job.loss.reduction is LossReduction.SEVERAL_MEANS
    if job.step_batches > 1 and not job.data.is_full_batch:  # to gather, add or compute whole cures only one batch
        is_no_mean |= has_several_means or any(found.is_no_mean for found in findings)
    else:
        is_no_mean |= has_several_means and not (gathering.sees_batch or _divides(job))
        is_no_mean &= not (is_whole or job.loss_rule.adds_parts)
    if warns and is_no_mean:
        fault = "so nnlo trains the mean of the batches' losses, not that of the global batch"
        LOG.warning("the loss is not a mean over samples, %s: %s; %s", fault, cure or _IN_FORWARD, _FOR_MASKS)
    return job


def is_vouched_for(job: JobPlan, facts: StepFacts) -> bool:
    """Return whether batches may be divided although no trial could be made."""
    is_known = _can_defer(job, facts) and job.loss.reduction in (LossReduction.MEAN, LossReduction.SUM)
    is_given = job.loss.step.weight is BatchWeight.GIVEN
    return is_known or is_given or job.loss_rule.gathers or job.loss_rule.calls_gather


def _divide(gathering: _Gathering, division: Division) -> JobPlan:
    """Return the job that treats the parts of its batches as `division` says. A known sum is added in any case."""
    job = gathering.job
    rule = job.loss_rule
    is_known_sum = job.loss.reduction is LossReduction.SUM and _can_defer(job, gathering.steps[0])
    if division.adds_parts or (is_known_sum and not gathering.sees_batch):
        rule = replace(rule, most_bytes=math.inf, adds_parts=True, summary="the losses of the parts are added")
        job = job.with_step(adds_parts=True)
    if division.collates_whole:
        rule = replace(rule, summary="; ".join(filter(None, ["each batch is collated whole", rule.summary])))
    job = job.add(division=division, loss_rule=rule)
    return job.add(whole_reason=compute_whole(job, division.whole_reason)) if division.whole_reason else job


def _describe_fault(gathering: _Gathering, verdict: PartsVerdict, loss_cure: str) -> str:
    """Return why batches are computed whole, and the cure."""
    job, steps, _ = gathering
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
    is_loss_right = gathering.sees_batch or (_can_defer(job, steps[0]) and job.loss.reduction is LossReduction.MEAN)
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


def _divides(job: JobPlan) -> bool:
    """Return whether batches have parts, for ranks or as micro-batches, that are to give the batch's result."""
    return job.divides_batches and not job.data.is_full_batch and (job.batch_parts > 1 or _accumulates(job))


def _can_compute_whole(job: JobPlan, state: SavedState) -> bool:
    """Return whether one worker alone would compute anything else. Whole micro-batches are the same on any worker."""
    has_whole_ones = job.config.ranks.fixed_micro_batches or find_whole_micro_batch(job, state.module)
    return _divides(job) and job.batch_parts > 1 and not has_whole_ones


def _pools_norms(job: JobPlan, state: SavedState) -> bool:
    """Return whether BatchNorm gets the rows of all workers. The probe of a part then fails on one row for nothing."""
    is_wanted = job.sync_batchnorm is not False and _can_compute_whole(job, state)
    return is_wanted and bool(list_norms(state.module, includes_plain=True))


def _can_collate_whole(job: JobPlan) -> bool:
    return _divides(job) and job.config.sample_sizes is None and not job.config.ranks.fixed_micro_batches


def plan_joining(job: JobPlan, steps: Sequence[StepFacts], calls_gather: bool) -> JobPlan:
    """Return the job whose step knows whether an evaluation has to join the outputs of its micro-batches."""
    cutter = job.loss.step.micro_batching
    if cutter is None:
        return job
    cutter = replace(cutter, needs_whole=needs_whole_batch(job, steps, calls_gather))  # type: ignore[type-var]
    return job.with_step(micro_batching=cutter)


def needs_whole_batch(job: JobPlan, steps: Sequence[StepFacts], calls_gather: bool) -> bool:
    """Return whether the loss of a batch may differ from the mean over the losses of its parts."""
    is_mean = job.loss.reduction is LossReduction.MEAN or not all(_can_defer(job, step) for step in steps)
    is_mean &= job.loss.step.reduction is None  # a mean of Keras may be masked
    return calls_gather or not is_mean


def _can_defer(job: JobPlan, facts: StepFacts) -> bool:
    """Return whether nnlo computes the loss from outputs and labels, and so can gather these before the loss."""
    return not facts.gives_loss or job.loss.step.reduction is not None


def _may_need_batch(job: JobPlan, facts: StepFacts) -> bool:
    """Return whether gathering may be needed: the batch is split, and nnlo computes a loss that is no known mean."""
    is_cut = job.data.is_full_batch or job.batch_parts > 1 or _accumulates(job)
    return is_cut and _can_defer(job, facts) and job.loss.reduction is not LossReduction.MEAN


def _can_read_one_batch(job: JobPlan) -> bool:
    """Return False only if the job has `--batch all`, and its data cannot be loaded as a single global batch."""
    has_own_samples = job.data_split is not None and job.data_split.name != "shared"
    return not (job.data.is_full_batch and (job.data.makes_batches or has_own_samples))


def _inspect_loss(job: JobPlan, state: SavedState, data: TrainingDataPlan, facts: StepFacts) -> LossFindings:
    """Return what this worker can tell about gathering before the trial."""
    if not (_may_need_batch(job, facts) and _can_read_one_batch(job)):
        return LossFindings()
    module = state.module
    doubt = "" if facts.has_sample_rows else "the outputs or labels are not tensors with a row for each sample"
    if job.gather_loss is False:
        return LossFindings(obstacle=doubt, gathers_itself=facts.calls_gather, output_bytes=facts.output_bytes)
    assert data.sample is not None
    batch = data.sample.to_batch(parameter_dtype(module))
    can_repeat = job.data.is_full_batch and has_sample_rows(batch)
    if can_repeat:  # two forward passes are safe without BatchNorm and private generators
        members = get_step_state(module).list_members()
        can_repeat = not (list_norms(module, includes_plain=True) or list_generators(members))
    findings = LossFindings(
        is_no_mean=job.loss.reduction in (LossReduction.SUM, LossReduction.SEVERAL_MEANS),
        doubt=doubt,
        gathers_itself=facts.calls_gather and gathers_itself(job, state, data.sample),
        input_bytes=sum(array.nbytes for array in list_arrays([batch.x, batch.y])) / batch.samples,
        output_bytes=facts.output_bytes,
        can_repeat=can_repeat,
    )
    return observe_labels(job, module, findings, facts.ignored_label)


def _decide(
    job: JobPlan, data: TrainingDataPlan, steps: Sequence[StepFacts], findings: Sequence[LossFindings], warns: bool
) -> LossRule:
    """Return the `LossRule` that follows from all workers' trials. Raises OptionsError if it cannot be kept."""
    wanted = job.gather_loss
    calls_gather = any(step.calls_gather for step in steps)
    rule = LossRule(calls_gather=calls_gather and (job.batch_parts > 1 or job.data.is_full_batch or _accumulates(job)))
    is_gathered = any(found.gathers_itself for found in findings)
    needs_batch = all(_may_need_batch(job, step) for step in steps)
    samples = count_global_batch(job, data)
    nbytes = samples * max(found.output_bytes for found in findings)
    if not (needs_batch and _can_read_one_batch(job)) or (is_gathered and wanted is not False):
        if wanted and not calls_gather:
            _check_idle_option(job, steps[0], warns)
    elif reason := _find_reason_to_stay_local(job, samples, steps[0], findings):
        part = "micro-batch" if job.data.is_full_batch or _accumulates(job) else "part"
        summary = f"the loss gets each {part}: {reason}"
        rule = replace(rule, summary=summary, decision="part")
    else:
        most_bytes = math.inf if wanted or nbytes > _MOST_BYTES else 2 * _MOST_BYTES  # with the labels
        summary = "the loss gets the global batch"
        if nbytes >= _COSTLY_BYTES and not wanted:
            summary += f", with {format_size(nbytes)} of outputs: {FOR_MEAN}"
        rule = LossRule(most_bytes, bool(wanted), calls_gather, summary, "batch")
    side = next((found.padded_side for found in findings if found.padded_side), "")
    # Parts of unequal length are padded, unless the output before a sample's first token meets its first label.
    if side and not (side == "start" and steps[0].pairing == Pairing.NEXT):
        compared = tuple((output, labels) for output, labels in steps[0].compared_inputs)
        rule = replace(rule, ignored_label=steps[0].ignored_label, compared_inputs=compared)
        rule = replace(rule, pads_at_start=side == "start")
    rule = replace(rule, has_sample_sizes=job.config.sample_sizes is not None)
    if rule.calls_gather and not _can_read_one_batch(job):
        raise OptionsError(
            "nnlo.gather() cannot join the micro-batches of --batch all from a stream or with --data-split: "
            f"{', and '.join(filter(None, [_advise_splitting(job), 'give a batch size']))}"
        )
    return rule


def _name_cure(job: JobPlan, facts: StepFacts, findings: Sequence[LossFindings], is_optional: bool = False) -> str:
    """Return advice on how to give the loss the global batch; `is_optional` if nnlo itself chose not to gather."""
    cures = ["drop --sync-every, and raise the batch size"] if job.algorithm.sync_every > 1 else []
    averages_teams = job.has_teams and job.step_batches > job.algorithm.sync_every
    if not _can_read_one_batch(job):
        cures = [*filter(None, [_advise_splitting(job)]), "give the number of samples as the batch size"]
    elif not (job.divides_batches or job.data.is_full_batch or job.topology.workers == 1) or averages_teams:
        cures.append(job.splitting_advice)
    if job.loss.step.reduction is LossReduction.MEAN:  # of Keras, so only an added term can be at fault
        cures.append(_IN_LAYER)
    elif not (_can_defer(job, facts) or job.loss.step.training):  # a torch model computes the loss
        cures.append(f"in a step, {_GATHER_IN_STEP}, {_GATHER_INPUTS}")
    elif not _can_defer(job, facts):
        cures.append(f"in a step, {_GATHER_IN_STEP}")
    elif any(found.needs_whole_collation for found in findings) and job.config.sample_sizes is None:
        cures.append("give --collate-whole (collate_whole=True)")
    elif any(found.obstacle for found in findings) and facts.has_single_value:
        cures.append("return an output of the shape (1,), such as a temperature, as a scalar, by .squeeze()")
    elif any(found.obstacle for found in findings):
        cures.append(f"give the loss only tensors with a row for each sample, or in a step, {_GATHER_IN_STEP}")
    elif is_optional:
        cures.append("give --gather-loss (gather_loss=True)")
    return ", and ".join(cures)


def _advise_splitting(job: JobPlan) -> str:
    return "" if job.config.ranks.split_batches else job.splitting_advice


def _find_reason_to_stay_local(job: JobPlan, samples: int, facts: StepFacts, findings: Sequence[LossFindings]) -> str:
    """Return why the loss is computed on each worker's own samples, or "" if outputs and labels are gathered.

    Raises OptionsError if `--gather-loss` is given, but gathering is impossible.
    """
    wanted = job.gather_loss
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
    return ""


def _check_idle_option(job: JobPlan, facts: StepFacts, warns: bool) -> None:
    """For a loss that is not gathered, raise OptionsError if `--gather-loss` cannot work, or warn if it is needless."""
    if not _can_defer(job, facts):
        raise OptionsError(f"--gather-loss: the step or the model computes the loss: drop it, and {_GATHER_IN_STEP}")
    if not _can_read_one_batch(job):
        raise OptionsError("--gather-loss cannot read these data as one batch for --batch all: give a batch size")
    if warns and job.loss.reduction is LossReduction.MEAN:
        LOG.warning("--gather-loss has no effect, since loss '%s' is a mean over samples: drop it", job.loss.name)


def _averages(job: JobPlan) -> bool:
    return job.averages_batches or job.batch_parts > 1 or _accumulates(job)


def _accumulates(job: JobPlan) -> bool:
    return job.loss.step.micro_batching is not None


def read_as_one_batch(job: JobPlan, samples: int) -> JobPlan:
    """Return the job with `samples` as its batch size, so that `--batch all` loads one unshuffled batch."""

    def enlarge(data: Data) -> Data:
        data = copy.copy(data)
        data.batch_size = samples
        if isinstance(data, DatasetData):
            data.shuffles = False
        return data

    data = enlarge(job.data)
    if job.val_data is job.data:
        return job.add(data=data, val_data=data)
    is_cut = job.val_data.is_full_batch and not job.val_data.makes_batches
    return job.add(data=data, val_data=enlarge(job.val_data) if is_cut else job.val_data)


def pauses_for_gathers(job: JobPlan, plan: ExchangePlan) -> bool:
    """Return whether the step calls `nnlo.gather` on a part of a batch; raise OptionsError if it cannot wait there."""
    if not job.loss_rule.calls_gather or job.batch_parts == 1:
        return False
    if fixes := list_fixes_for_pausing(plan):
        raise OptionsError(f"nnlo.gather() cannot wait for the other workers in this step: {'; '.join(fixes)}")
    return True
