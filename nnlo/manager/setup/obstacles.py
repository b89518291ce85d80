"""Tells `nnlo check` which of its cures this job would refuse."""

from __future__ import annotations

from nnlo.manager.setup.step_kinds import list_fixes_for_pausing
from nnlo.observer import Feature, Observer
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.training.plan.job_plan import JobPlan


def show_obstacles(observer: Observer, job: JobPlan, plan: ExchangePlan) -> None:
    """Show the observer what the user has to change before this job can use each `Feature`."""
    observer.see_obstacles(Feature.GATHER, list_fixes_for_pausing(plan))
    if plan.step is StepKind.MANUAL:
        observer.see_obstacles(Feature.MICRO_BATCH, ["let the step return its loss instead of calling optimizers"])
    if job.config.sample_sizes is not None:
        observer.see_obstacles(Feature.COLLATE_WHOLE, ["drop sample_sizes"])
