"""Makes what runs the forward and the backward pass of a worker's batch, as the job asks for it."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from torch import Tensor

from nnlo.data.datasets.wrappers import has_lists_of_fields
from nnlo.logs import LOG
from nnlo.model import BatchGradient
from nnlo.model.batch_step import BatchWeight
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.manual.step import ManualStep
from nnlo.model.replica import place_objective
from nnlo.roles.compute.compiled import CompiledGradient
from nnlo.roles.context import RankContext
from nnlo.roles.plan import StepKind
from nnlo.tensors.flat import FlatModel
from nnlo.tensors.gather.parts import ListMemory
from nnlo.tensors.placement import HOST
from nnlo.training.plan.job_plan import JobPlan

if TYPE_CHECKING:
    from nnlo.model.micro_batches.step import AccumulationPlan


def plan_accumulation(job: JobPlan, context: RankContext, lists: ListMemory) -> AccumulationPlan | None:
    if job.loss.step.micro_batching is None:
        return None
    from nnlo.model.micro_batches.state import ModelState
    from nnlo.model.micro_batches.step import AccumulationPlan

    module = context.module
    layout = context.layout
    changing = {slot.name for slot in (*layout.buffers, *layout.counters, *layout.mutated)} | set(job.changing_in_loss)
    is_fixed = job.config.ranks.fixed_micro_batches
    # The worker with the most micro-batches warns.
    warns = context.train_data.locator.worker == job.topology.workers - 1 if is_fixed else context.local_state.warns
    has_own_collation = not (has_lists_of_fields(job.data) or job.data.makes_batches)
    has_two_forms = has_own_collation and not (is_fixed or job.collates_whole)
    # Fixed micro-batches are those of a plain loop that accumulates, which counts each of them.
    once = tuple if is_fixed else partial(get_step_state(module).list_for_micro_batches, job.loss_rule.calls_gather)
    return AccumulationPlan(
        ModelState(lambda: [module], lambda _: changing, LOG.warning if warns else None, lambda _: changing, once),
        lists,
        joins_outputs=job.loss_rule.gathers,
        calls_gather=job.loss_rule.calls_gather,
        is_weighted=job.weight_index is not None,
        is_fixed=is_fixed,
        is_cut_by_micro_batches=bool(context.train_data.cut and context.train_data.cut.fixed_size),
        may_recut=has_two_forms and job.loss_rule.calls_gather and job.batch_parts > 1,
    )


def _can_leave_divisor_on_device(job: JobPlan, context: RankContext) -> bool:
    """Whether the divisor of a step's cross entropy only weighs the loss's terms, for which the devices add it up.

    Metrics and further numbers count by that divisor on the host, as do the batches of one update.
    """
    step = job.loss.step
    adds_on_devices = context.device != HOST and context.torch_group is not None and not job.has_teams
    is_only_for_terms = not (job.metrics or step.names or job.config.devices.compile) and job.step_batches == 1
    has_parts = job.loss_rule.weighs_terms and job.batch_parts > 1
    is_in_graph = step.weight is BatchWeight.DIVISOR and not step.hides_graph
    return adds_on_devices and has_parts and is_only_for_terms and is_in_graph


def make_step(
    job: JobPlan, context: RankContext, flat: FlatModel, gradient: Tensor, accumulation: AccumulationPlan | None
) -> BatchGradient | ManualStep:
    """Return the step, which leaves the gradient of a batch in `gradient`, unless it calls the optimizers itself."""
    loss, metrics = job.loss, job.metrics
    if context.device != HOST:
        loss, metrics = place_objective(loss, metrics, context.device)
    if job.loss_rule.gathers and (job.batch_parts > 1 or accumulation):
        loss = loss.with_step(replace(loss.step, defers_loss=True))
    if accumulation is None and _can_leave_divisor_on_device(job, context):
        loss = loss.with_step(replace(loss.step, reads_divisor=False))
    if context.plan.step is StepKind.MANUAL:
        return ManualStep(flat, context.optimized.optimizers, loss, metrics)
    if job.config.devices.compile:
        return CompiledGradient(job, context, gradient, loss, metrics, accumulation)
    return BatchGradient(context.module, context.layout, gradient, loss, metrics, job.amp, accumulation)
