"""Repeats the comparison of a batch with its parts during the training, for `roles/compute/division_guard.py`.

A program may begin to relate its samples late, as when a term warms up or `collate_fn` begins to mix. So a worker tries
its present part, with the model and the user's variables as they are now. That leaves no trace, and copies only
the weights that the step writes to.
"""

from __future__ import annotations

from dataclasses import replace

from nnlo.adapter import adapter_of
from nnlo.data.loader import Batch
from nnlo.logs import warn_once
from nnlo.manager.setup.division.samples import TrialSamples
from nnlo.manager.setup.division.trial import Relation, follow_changes, try_parts
from nnlo.manager.setup.loss_rule import describe_late_fault, has_own_layers, is_vouched_for, keeps_parts, list_changing
from nnlo.manager.setup.probe import StepFacts
from nnlo.model.global_batch.terms.form import FormKeys
from nnlo.model.inspect.state import SavedState
from nnlo.observer import Observer
from nnlo.roles.context import LateTrial, RankContext
from nnlo.roles.plan import StepKind
from nnlo.runtime.rng import RNG_LOCK
from nnlo.training.plan.job_plan import JobPlan

_NO_MEMORY = (
    "nnlo lacks the memory to compare a batch with its parts again, so it would miss a step that begins to relate the "
    "samples: lower the batch size, or give --no-gather-loss (gather_loss=False) if the loss stays a mean"
)


def plan_late_trial(job: JobPlan, context: RankContext, facts: StepFacts) -> LateTrial | None:
    """Return this rank's trial; None if nothing can change, or if computing a batch whole would not be the cure."""
    step = job.loss.step
    if job.batch_parts == 1 or job.division is None or job.gather_loss is False or Observer.current:
        return None
    if keeps_parts(job, job.loss_rule):
        return None
    is_whole_possible = not (step.micro_batching or job.data.is_full_batch or context.plan.is_in_place)
    is_whole_possible &= context.plan.step is StepKind.GRADIENT or job.loss_rule.weighs_terms
    if not is_whole_possible or adapter_of(context.module).is_keras:
        return None
    if job.loss_rule.weighs_terms:
        return _LateTrial(job, context, facts)
    if job.data.makes_batches:  # whose loader would have to keep each whole batch
        return None
    trial = _LateTrial(job, context, facts)
    return trial if has_own_layers(context.module) or job.loss_rule.reads_form or trial.collates_parts else None


class _LateTrial:
    """The `LateTrial` of one rank."""

    def __init__(self, job: JobPlan, context: RankContext, facts: StepFacts) -> None:
        self._job = job
        self._module = context.module
        self._data = context.train_data
        self._buffers = list_changing(context.layout)
        self._facts = facts
        self.signatures = set(job.loss_signatures)
        self.collates_parts = TrialSamples(job, self._data, self._module, self._data.locator.worker).collates_parts

    def find_fault(self, part: Batch, epoch: int, form: FormKeys | None) -> str:
        job = self._job
        if form and form.is_hidden:  # the trial runs compiled code eagerly, and must not count on its divisors
            job = job.with_step(reads_divisor=False).add(loss_rule=replace(job.loss_rule, may_weigh_terms=False))
        # The lock keeps a stream's thread out of the user's code.
        with RNG_LOCK, SavedState(self._module, is_sparing=True) as state:
            samples = TrialSamples(self._job, self._data, self._module, self._data.locator.worker, part, epoch)
            verdict = try_parts(job, state, samples, self._facts, self._buffers)
        follow_changes(self._module, verdict)
        if verdict.lacks_memory:  # a whole batch would need still more
            warn_once(_NO_MEMORY)
        is_unvouched = verdict.has_failed and not (verdict.lacks_memory or is_vouched_for(job, self._facts))
        if verdict.is_fault or is_unvouched or (verdict.relation is Relation.SUM and not job.loss_rule.adds_parts):
            return describe_late_fault(job, self._facts, verdict)
        self.signatures.update(signature for _, signature in verdict.forms)
        if form is None:
            return ""
        is_shown = form.is_hidden or any(outline == form.outline for outline, _ in verdict.forms)
        if is_shown if verdict.is_exact else job.loss_rule.calls_gather:
            self.signatures.add(form.signature)
        return ""
