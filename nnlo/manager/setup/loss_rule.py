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

The conditions on a job are in `division/conditions.py`, and the advice to the user is in `division/advice.py`.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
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
from nnlo.manager.setup.division.advice import (
    GATHER_IN_STEP,
    advise_splitting,
    describe_fault,
    name_cure,
    warn_of_no_mean,
)
from nnlo.manager.setup.division.conditions import (
    accumulates,
    averages,
    can_collate_whole,
    can_compute_whole,
    can_defer,
    can_read_one_batch,
    can_try_whole_collation,
    divides,
    has_several_batches,
    is_cut,
    may_need_batch,
    pools_norms,
)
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
from nnlo.roles.compute.loss_joiner import FOR_MEAN
from nnlo.roles.plan import ExchangePlan
from nnlo.tensors.flat import Layout
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.structure import list_arrays
from nnlo.text.formatting import format_size
from nnlo.training.plan.job_plan import JobPlan

#: Above this size, a global batch is gathered only if the user asks for it.
_MOST_BYTES = 256 << 20
#: From this size on, the log says how to do without gathering.
_COSTLY_BYTES = 1 << 20


class _Evidence(NamedTuple):
    """A job whose `loss_rule` is yet to be decided, and what the workers know about its loss before any trial."""

    job: JobPlan
    steps: Sequence[StepFacts]
    findings: Sequence[LossFindings]  # their sizes are without the `growth`
    growth: float  # the factor by which the float64 of `nnlo check` enlarges tensors, which must not decide anything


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
        return rule.gathers or (rule.calls_gather and (is_gathered or not can_defer(self.job, self.steps[0])))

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

    Every rank must call this, once the ranks have agreed on the loss. It may run the step on a few samples.

    Args:
        layout: The tensors that messages carry, as the ranks have agreed.
        state: The model, and the saved state to which each trial returns.
        facts: What this rank's probe has found of the training step; None if the rank does not train.
        calls_gather: Whether the step calls `nnlo.gather` on any rank.

    Raises:
        OptionsError: On every rank.
    """
    if job.gather_loss is False and divides(job):
        job = job.add(division=Division())
    if not (averages(job) or job.step_batches > 1 or job.data.is_full_batch):
        return job
    job = _decide_before_trial(job, state, data, calls_gather)

    trials = _LossTrials(transport, state, data, facts, layout)
    gathering, verdict, collates_whole = await trials.choose_way(job)
    if verdict.has_unequal_rows and verdict.relation is Relation.MEAN:
        gathering = _stay_local(gathering)
    conclude = partial(_conclude, gathering, verdict, collates_whole, state, warns=transport.rank == 0)
    job = await run_on_all(transport, conclude)

    job = job.add(loss_signatures=tuple(signature for _, signature in verdict.forms))
    follow_changes(state.module, verdict)
    if divides(job) and job.algorithm.sync_every == 1:  # else an update has several batches
        job = job.with_step(summed_numbers=tuple(verdict.summed_numbers))
    rule = job.loss_rule
    if _should_cut_full_batch(job, gathering, data):
        job = job.with_micro_batches(DEFAULT_MICRO_BATCH)
    return plan_joining(job, gathering.steps, rule.calls_gather)


def _decide_before_trial(job: JobPlan, state: SavedState, data: TrainingDataPlan, calls_gather: bool) -> JobPlan:
    """Return the job that collates whole if the resumed run did, and computes whole if its variables need it."""
    if job.division and job.division.collates_whole and can_collate_whole(job):
        job = job.add(collates_whole=True)
    if job.gather_loss is not False and not job.whole_reason and can_compute_whole(job, state):
        job = job.add(whole_reason=find_obstacle(job, state.module, data, calls_gather))
    return job


def _should_cut_full_batch(job: JobPlan, gathering: _Gathering, data: TrainingDataPlan) -> bool:
    """Return whether the gathered batch of `--batch all` is to run in micro-batches of the default size."""
    rule = job.loss_rule
    if not (job.data.is_full_batch and rule.gathers) or rule.calls_gather or accumulates(job):
        return False
    can_cut = all(found.can_repeat for found in gathering.findings) and not gathering.failure_on_part
    return can_cut and data.samples > DEFAULT_MICRO_BATCH


class _LossTrials:
    """Tries the ways to get a batch's result from its parts. Every method is a collective of all ranks."""

    def __init__(
        self, transport: Transport, state: SavedState, data: TrainingDataPlan, facts: StepFacts | None, layout: Layout
    ) -> None:
        self._transport = transport
        self._state = state
        self._data = data
        self._facts = facts
        self._layout = layout

    async def choose_way(self, job: JobPlan) -> tuple[_Gathering, PartsVerdict, bool]:
        """Try the job as it is, and again with batches that are collated whole if that may help.

        Returns:
            Whether the loss is gathered, the verdict on that choice, and whether batches are to be collated whole.
        """
        gathering, verdict = await self._choose_gathering(job)
        if divides(job) and job.division:  # a resumed run keeps its division, and compares only the step's numbers
            verdict = PartsVerdict(summed_numbers=verdict.summed_numbers)
        may_help = verdict.needs_whole_collation or verdict.chooses_samples
        if not (may_help and can_try_whole_collation(job, self._state)):
            return gathering, verdict, False

        collated, second = await self._choose_gathering(job.add(collates_whole=True))
        if second.relation is Relation.FAILURE and verdict.relation is not Relation.FAILURE:
            second = second._replace(relation=Relation.PADDING)
        if not (verdict.needs_whole_collation or second.is_exact):  # a mere doubt must not stop a program that works
            return gathering, verdict, False
        if second.is_fault:
            return gathering, second, False
        return collated, second, True

    async def _choose_gathering(self, job: JobPlan) -> tuple[_Gathering, PartsVerdict]:
        """Choose whether the loss gets the gathered batch or each part; return the choice and the verdict on it."""
        evidence = await self._collect_evidence(job)
        gathering = await self._decide_on_all(evidence)
        if not gathering.job.loss_rule.gathers:
            verdict = await self._compare_if_needed(gathering)
            is_too_large = job.data.is_full_batch and gathering.job.loss_rule.decision == "part"
            if not (is_too_large and verdict.is_no_mean):
                return gathering, verdict
            # For a loss that is no mean, the inputs do not count towards the limit, so the batch may fit after all.
            gathering = await self._decide_on_all(evidence, is_no_mean=True)
            if not gathering.sees_batch:
                return gathering, verdict
        if job.loss_rule.decision == "batch" and job.step_batches == 1:  # the resumed run has tried the gathered loss
            return gathering, await self._compare_if_needed(gathering)
        return await self._try_gathered_loss(evidence, gathering)

    async def _try_gathered_loss(self, evidence: _Evidence, gathering: _Gathering) -> tuple[_Gathering, PartsVerdict]:
        """Compare a batch with its gathered parts. If an obstacle shows, decide and compare again without gathering."""
        job = evidence.job
        verdict = await self._compare(gathering)
        obstacle = _name_gathering_obstacle(evidence, verdict)
        may_collate = verdict.may_be_collation and can_try_whole_collation(job, self._state)
        if job.gather_loss and may_collate and (obstacle or verdict.is_fault):
            # A fault makes the caller try to collate whole. `--gather-loss` is refused only if that fails too.
            return gathering, verdict if verdict.is_fault else verdict._replace(relation=Relation.LOSS)
        if not obstacle:
            gathering, obstacle = await self._try_local_loss(evidence, gathering, verdict)
        if obstacle and job.loss_rule.decision != "batch":
            gathering = await self._decide_on_all(evidence, obstacle=obstacle)
            return gathering, await self._compare_if_needed(gathering)
        cutter = job.loss.step.micro_batching
        is_used = _needs_verdict(gathering, self._state) and not (cutter and cutter.most == 1)
        return gathering, verdict if is_used else PartsVerdict()

    async def _try_local_loss(
        self, evidence: _Evidence, gathering: _Gathering, verdict: PartsVerdict
    ) -> tuple[_Gathering, str]:
        """Give the loss each part, where the `verdict` on the gathered loss leaves a question open.

        After a fault, the question is whether gathering has caused it. With several batches in a step, whose losses
        are averaged even if each is gathered, the question is whether the loss is a mean.

        Returns:
            The choice with the new findings, and the obstacle to gathering, or "".
        """
        has_several = has_several_batches(evidence.job)
        if verdict.relation is Relation.FAILURE or not (verdict.is_fault or has_several):
            return gathering, ""
        local = await self._compare(_stay_local(gathering, reads_form=not has_several))
        if verdict.is_fault:  # gathering spoils outputs that number the rows of their part, for example
            return gathering, OTHER_LOSS if local.is_exact else ""
        if local.is_no_mean:
            gathering = await self._decide_on_all(evidence, is_no_mean=True)
        return gathering, ""

    async def _collect_evidence(self, job: JobPlan) -> _Evidence:
        """Let each worker inspect its loss, and give every rank the findings of all workers."""
        facts = self._facts
        own = facts and [asdict(facts), asdict(_inspect_loss(job, self._state, self._data, facts))]
        gathered = [entry for entry in await all_gather_object(self._transport, own) if entry]
        steps = [StepFacts(**step) for step, _ in gathered]
        growth = Observer.growth if Observer.current else 1.0
        findings = [
            replace(found, input_bytes=found.input_bytes / growth, output_bytes=found.output_bytes / growth)
            for found in (LossFindings(**fields) for _, fields in gathered)
        ]
        return _Evidence(job, steps, findings, growth)

    async def _decide_on_all(self, evidence: _Evidence, **shown: Any) -> _Gathering:
        """Decide the `loss_rule` by the `evidence`, and by the fields of `LossFindings` that a trial has `shown`."""
        job, steps = evidence.job, evidence.steps
        findings = [replace(found, **shown) for found in evidence.findings]
        decide = partial(_decide, job, self._data, steps, findings, warns=self._transport.rank == 0)
        rule = await run_on_all(self._transport, decide)
        rule = _with_terms(replace(rule, most_bytes=rule.most_bytes * evidence.growth), job, steps[0])
        return _Gathering(job.add(loss_rule=rule), steps, findings)

    async def _compare_if_needed(self, gathering: _Gathering) -> PartsVerdict:
        return await self._compare(gathering) if _needs_verdict(gathering, self._state) else PartsVerdict()

    async def _compare(self, gathering: _Gathering) -> PartsVerdict:
        """Return what the first few workers find when they compare a batch with its parts."""
        transport, state, facts, job = self._transport, self._state, self._facts, gathering.job
        compares_buffers = can_compute_whole(job, state)
        failure = "" if gathering.sees_batch else gathering.failure_on_part
        if failure and not pools_norms(job, state):
            return PartsVerdict(Relation.FAILURE, failure)
        node = job.topology.nodes[transport.rank]
        worker = (node.worker - 1) * job.topology.processes + node.place_in_team

        def try_own_samples() -> list[Any]:
            if facts is None or worker >= TRYING_WORKERS:
                return list(PartsVerdict())
            needs_most = bool(gathering.failure_on_part) and job.loss_rule.gathers
            may_read_labels = not is_vouched_for(job, facts) or job.loss.step.weight is BatchWeight.GIVEN
            looks_on = may_read_labels or has_own_layers(state.module)
            samples = TrialSamples(job, self._data, state.module, worker, needs_most=needs_most, looks_on=looks_on)
            changing = list_changing(self._layout) if compares_buffers else None
            return list(try_parts(job, state, samples, facts, changing))

        found = await run_and_gather(transport, try_own_samples)
        verdict = _merge_verdicts([PartsVerdict(Relation(relation), *others) for relation, *others in found])
        return PartsVerdict(Relation.FAILURE, failure) if failure and verdict.relation is Relation.UNKNOWN else verdict


def _merge_verdicts(verdicts: Sequence[PartsVerdict]) -> PartsVerdict:
    """Return the gravest of the workers' verdicts, together with the further findings of all workers."""
    gravest = min(
        verdicts, key=lambda one: (list(Relation).index(one.relation), not one.has_unequal_rows, not one.detail)
    )
    return gravest._replace(
        chooses_samples=not gravest.is_fault and any(one.chooses_samples for one in verdicts),
        summed_numbers=sorted({name for one in verdicts for name in one.summed_numbers}),
        forms=[form for one in verdicts for form in one.forms],
        variables=[variable for one in verdicts for variable in one.variables],
        draws_globally=any(one.draws_globally for one in verdicts),
        obstacle=next((one.obstacle for one in verdicts if one.obstacle), ""),
        has_joined=any(one.has_joined for one in verdicts),
    )


def _name_gathering_obstacle(evidence: _Evidence, verdict: PartsVerdict) -> str:
    """Return why the loss cannot get the gathered rows, or "". A worker's doubt counts unless the trial joined them."""
    obstacle = verdict.obstacle
    if not (obstacle or verdict.has_joined):
        obstacle = next((found.doubt for found in evidence.findings if found.doubt), "")
    if obstacle == READS_MORE and (evidence.job.gather_loss or evidence.steps[0].loss_draws):
        return ""
    return obstacle


def _with_terms(rule: LossRule, job: JobPlan, facts: StepFacts) -> LossRule:
    """Return `rule`, set to read the graph of the loss in each step if the user's code reduces the loss."""
    step = job.loss.step
    is_of_user = facts.gives_loss or (job.loss.reduction is LossReduction.UNKNOWN and not keeps_parts(job, rule))
    if not (divides(job) and is_of_user and type(step) is BatchStep) or isinstance(step.training, TrialStep):
        return rule
    is_one_pass = not (accumulates(job) or job.config.ranks.fixed_micro_batches or job.config.devices.compile)
    return replace(rule, reads_form=True, may_weigh_terms=is_one_pass and step.weight is not BatchWeight.GIVEN)


def keeps_parts(job: JobPlan, rule: LossRule) -> bool:
    """Return whether the loss function is to be averaged over the parts, as asked for or as in the earlier run."""
    return rule.decision == "part" and job.division is not None and not job.division.is_tried


def _stay_local(gathering: _Gathering, reads_form: bool = True) -> _Gathering:
    """Return the choice that computes the loss, which is a mean, on each part.

    Gathering is not even tried, since one worker computes a batch whole if its outputs cannot be joined.
    """
    job = gathering.job
    summary = "the loss gets each part: it is a mean over samples, whose outputs differ in length"
    rule = replace(job.loss_rule, most_bytes=0, is_required=False, summary=summary, decision="part")
    rule = rule if reads_form else replace(rule, reads_form=False, may_weigh_terms=False)
    return gathering._replace(job=job.add(loss_rule=rule))


def _needs_verdict(gathering: _Gathering, state: SavedState) -> bool:
    """Return whether the trial could change how batches are divided, or cause a warning."""
    job, steps, _ = gathering
    is_decided = divides(job) and job.division is not None and not job.loss.step.names
    is_decided |= bool(job.whole_reason) and not accumulates(job)
    if is_decided or job.gather_loss is False:
        return False
    if can_compute_whole(job, state):
        return True
    # Here the trial can only cause a warning, so it is needed only if nothing else tells whether the loss is a mean.
    if adapter_of(state.module).is_keras and not job.loss.step.training:  # for the terms of `add_loss`
        return job.loss.reduction is not LossReduction.SEVERAL_MEANS
    is_known = job.loss.reduction is not LossReduction.UNKNOWN and can_defer(job, steps[0])
    return not (is_known or isinstance(job.loss.step.training, TrialStep) or gathering.sees_batch)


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
    sees_batch = _Gathering(job, [facts], []).sees_batch
    return describe_fault(job, facts, verdict, sees_batch, name_cure(job, facts, []))


def _conclude(
    gathering: _Gathering, verdict: PartsVerdict, collates_whole: bool, state: SavedState, warns: bool
) -> JobPlan:
    """Return the job that follows from the `verdict`; warn or raise if the parts do not give the batch's result."""
    job, steps, findings = gathering
    cure = name_cure(job, steps[0], findings, is_optional=job.loss_rule.decision == "part")
    if Observer.current and (any(found.obstacle for found in findings) or not can_defer(job, steps[0])):
        Observer.current.see_obstacles(Feature.GATHER_LOSS, [cure])
    is_whole = _must_compute_whole(gathering, verdict, state)
    if warns and _is_untried(verdict) and not (is_whole or job.loss_rule.weighs_terms):
        LOG.info("nnlo cannot compare a batch with its parts, and takes their mean: %s", verdict.detail)
    if divides(job):
        reason = _explain_whole_batches(gathering, verdict, cure) if is_whole else ""
        division = Division(verdict.relation is Relation.SUM, collates_whole, reason, is_tried=True)
        job = _divide(gathering, job.division or division)
    _refuse_wrong_parts(job, gathering, state)
    if warns and _trains_other_loss(job, gathering, verdict, is_whole):
        warn_of_no_mean(cure)
    return job


def _is_untried(verdict: PartsVerdict) -> bool:
    """Return whether a trial was needed, but could not tell."""
    return verdict.relation is Relation.UNKNOWN and verdict.detail not in ("", SINGLE_SAMPLE)


def _must_compute_whole(gathering: _Gathering, verdict: PartsVerdict, state: SavedState) -> bool:
    """Return whether one worker is to compute each batch, since its parts give another result or may do so."""
    job = gathering.job
    # A loss whose terms are weighed gets its trial in the first step.
    may_divide_untried = is_vouched_for(job, gathering.steps[0]) or job.loss_rule.weighs_terms
    is_unsafe = verdict.is_fault or (_is_untried(verdict) and not may_divide_untried)
    return is_unsafe and can_compute_whole(job, state)


def _explain_whole_batches(gathering: _Gathering, verdict: PartsVerdict, loss_cure: str) -> str:
    """Return the `whole_reason` of a job whose trial has failed."""
    reason = describe_fault(gathering.job, gathering.steps[0], verdict, gathering.sees_batch, loss_cure)
    if accumulates(gathering.job):
        reason += "; until then, micro-batches change the result too"
    return reason


def _refuse_wrong_parts(job: JobPlan, gathering: _Gathering, state: SavedState) -> None:
    """Raise OptionsError if `job` would run a step that fails on a part, or would average a loss that is a sum."""
    has_batch = gathering.sees_batch or job.loss_rule.adds_parts or (bool(job.whole_reason) and not accumulates(job))
    if gathering.failure_on_part and not (has_batch or pools_norms(job, state)):
        raise OptionsError(gathering.failure_on_part)
    if not (has_batch and (job.step_batches == 1 or job.data.is_full_batch)):
        is_sum = job.loss.reduction is LossReduction.SUM
        check_facts(job, {SUMMED_LOSS: is_sum, AVERAGING: averages(job), "loss": job.loss.name})


def _trains_other_loss(job: JobPlan, gathering: _Gathering, verdict: PartsVerdict, is_whole: bool) -> bool:
    """Return whether `job` averages losses that are no means, and so does not train the loss of the global batch."""
    has_several_means = job.loss.reduction is LossReduction.SEVERAL_MEANS
    if has_several_batches(job):  # to gather, add or compute whole cures only one batch
        return verdict.is_no_mean or has_several_means or any(found.is_no_mean for found in gathering.findings)
    if is_whole or job.loss_rule.adds_parts:
        return False
    return verdict.is_no_mean or (has_several_means and not (gathering.sees_batch or divides(job)))


def is_vouched_for(job: JobPlan, facts: StepFacts) -> bool:
    """Return whether batches may be divided although no trial could be made."""
    is_known = can_defer(job, facts) and job.loss.reduction in (LossReduction.MEAN, LossReduction.SUM)
    is_given = job.loss.step.weight is BatchWeight.GIVEN
    return is_known or is_given or job.loss_rule.gathers or job.loss_rule.calls_gather


def _divide(gathering: _Gathering, division: Division) -> JobPlan:
    """Return the job that treats the parts of its batches as `division` says. A known sum is added in any case."""
    job = gathering.job
    rule = job.loss_rule
    is_known_sum = job.loss.reduction is LossReduction.SUM and can_defer(job, gathering.steps[0])
    if division.adds_parts or (is_known_sum and not gathering.sees_batch):
        rule = replace(rule, most_bytes=math.inf, adds_parts=True, summary="the losses of the parts are added")
        job = job.with_step(adds_parts=True)
    if division.collates_whole:
        rule = replace(rule, summary="; ".join(filter(None, ["each batch is collated whole", rule.summary])))
    job = job.add(division=division, loss_rule=rule)
    return job.add(whole_reason=compute_whole(job, division.whole_reason)) if division.whole_reason else job


def plan_joining(job: JobPlan, steps: Sequence[StepFacts], calls_gather: bool) -> JobPlan:
    """Return the job whose step knows whether an evaluation has to join the outputs of its micro-batches."""
    cutter = job.loss.step.micro_batching
    if cutter is None:
        return job
    cutter = replace(cutter, needs_whole=needs_whole_batch(job, steps, calls_gather))  # type: ignore[type-var]
    return job.with_step(micro_batching=cutter)


def needs_whole_batch(job: JobPlan, steps: Sequence[StepFacts], calls_gather: bool) -> bool:
    """Return whether the loss of a batch may differ from the mean over the losses of its parts."""
    is_mean = job.loss.reduction is LossReduction.MEAN or not all(can_defer(job, step) for step in steps)
    is_mean &= job.loss.step.reduction is None  # a mean of Keras may be masked
    return calls_gather or not is_mean


def _inspect_loss(job: JobPlan, state: SavedState, data: TrainingDataPlan, facts: StepFacts) -> LossFindings:
    """Return what this worker can tell about gathering before the trial."""
    if not (may_need_batch(job, facts) and can_read_one_batch(job)):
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
    """Return the `LossRule` that follows from all workers' findings. Raises OptionsError if it cannot be kept."""
    rule = _choose_loss_input(job, count_global_batch(job, data), steps, findings, warns)
    rule = _with_padding(rule, steps[0], findings)
    rule = replace(rule, has_sample_sizes=job.config.sample_sizes is not None)
    if rule.calls_gather and not can_read_one_batch(job):
        raise OptionsError(
            "nnlo.gather() cannot join the micro-batches of --batch all from a stream or with --data-split: "
            f"{', and '.join(filter(None, [advise_splitting(job), 'give a batch size']))}"
        )
    return rule


def _choose_loss_input(
    job: JobPlan, samples: int, steps: Sequence[StepFacts], findings: Sequence[LossFindings], warns: bool
) -> LossRule:
    """Return a rule that says whether the loss gets each part, or the global batch of so many `samples`."""
    calls_gather = any(step.calls_gather for step in steps)
    local_rule = LossRule(calls_gather=calls_gather and is_cut(job))
    if not _may_gather_for_loss(job, steps, findings):
        if job.gather_loss and not calls_gather:
            _check_idle_option(job, steps[0], warns)
        return local_rule
    if reason := _find_reason_to_stay_local(job, samples, steps[0], findings):
        part = "micro-batch" if job.data.is_full_batch or accumulates(job) else "part"
        return replace(local_rule, summary=f"the loss gets each {part}: {reason}", decision="part")
    nbytes = samples * max(found.output_bytes for found in findings)
    return _make_gathering_rule(nbytes, bool(job.gather_loss), calls_gather)


def _may_gather_for_loss(job: JobPlan, steps: Sequence[StepFacts], findings: Sequence[LossFindings]) -> bool:
    """Return whether the loss may need a global batch that can be read, and that the model does not gather itself."""
    needs_batch = all(may_need_batch(job, step) for step in steps)
    is_gathered_by_user = any(found.gathers_itself for found in findings) and job.gather_loss is not False
    return needs_batch and can_read_one_batch(job) and not is_gathered_by_user


def _make_gathering_rule(output_bytes: float, is_required: bool, calls_gather: bool) -> LossRule:
    """Return the rule by which the loss gets the global batch; `is_required` if the user has asked for that."""
    most_bytes = math.inf if is_required or output_bytes > _MOST_BYTES else 2 * _MOST_BYTES  # with the labels
    summary = "the loss gets the global batch"
    if output_bytes >= _COSTLY_BYTES and not is_required:
        summary += f", with {format_size(output_bytes)} of outputs: {FOR_MEAN}"
    return LossRule(most_bytes, is_required, calls_gather, summary, "batch")


def _with_padding(rule: LossRule, facts: StepFacts, findings: Sequence[LossFindings]) -> LossRule:
    """Return `rule` with how parts of unequal length are padded, if a worker has found padded labels."""
    side = next((found.padded_side for found in findings if found.padded_side), "")
    # With padding at the start, the output before a sample's first token would meet its first label.
    if not side or (side == "start" and facts.pairing == Pairing.NEXT):
        return rule
    compared = tuple((output, labels) for output, labels in facts.compared_inputs)
    return replace(rule, ignored_label=facts.ignored_label, compared_inputs=compared, pads_at_start=side == "start")


def _find_reason_to_stay_local(job: JobPlan, samples: int, facts: StepFacts, findings: Sequence[LossFindings]) -> str:
    """Return why the loss is computed on each worker's own samples, or "" if outputs and labels are gathered.

    Raises OptionsError if `--gather-loss` is given, but gathering is impossible.
    """
    wanted = job.gather_loss
    obstacle = next((found.obstacle for found in findings if found.obstacle), "")
    if wanted and obstacle:
        raise OptionsError(f"--gather-loss: loss '{job.loss.name}': {obstacle}: {name_cure(job, facts, findings)}")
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
    if not can_defer(job, facts):
        raise OptionsError(f"--gather-loss: the step or the model computes the loss: drop it, and {GATHER_IN_STEP}")
    if not can_read_one_batch(job):
        raise OptionsError("--gather-loss cannot read these data as one batch for --batch all: give a batch size")
    if warns and job.loss.reduction is LossReduction.MEAN:
        LOG.warning("--gather-loss has no effect, since loss '%s' is a mean over samples: drop it", job.loss.name)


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
    is_val_cut = job.val_data.is_full_batch and not job.val_data.makes_batches
    return job.add(data=data, val_data=enlarge(job.val_data) if is_val_cut else job.val_data)


def pauses_for_gathers(job: JobPlan, plan: ExchangePlan) -> bool:
    """Return whether the step calls `nnlo.gather` on a part of a batch; raise OptionsError if it cannot wait there."""
    if not job.loss_rule.calls_gather or job.batch_parts == 1:
        return False
    if fixes := list_fixes_for_pausing(plan):
        raise OptionsError(f"nnlo.gather() cannot wait for the other workers in this step: {'; '.join(fixes)}")
    return True
