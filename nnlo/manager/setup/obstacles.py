"""Tells `nnlo check` which of its cures this job would refuse."""

from __future__ import annotations

from torch import nn

from nnlo.manager.setup.norms import list_fixes_for_norms
from nnlo.manager.setup.step_kinds import list_fixes_for_pausing
from nnlo.observer import Feature, Observer
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.training.job import Job


def show_obstacles(observer: Observer, job: Job, plan: ExchangePlan, module: nn.Module) -> None:
    """Show the observer what the user has to change before this job can use each `Feature`."""
    observer.see_obstacles(Feature.GATHER, list_fixes_for_pausing(job, plan, module))
    observer.see_obstacles(Feature.SYNC_BATCHNORM, list_fixes_for_norms(job, plan, module))
    if job.config.ranks.micro_batch:
        observer.see_obstacles(Feature.SYNC_BATCHNORM, ["drop micro_batch"])
    if job.config.ranks.sync_batchnorm:
        observer.see_obstacles(Feature.MICRO_BATCH, ["drop sync_batchnorm"])
    if plan.step is StepKind.MANUAL:
        observer.see_obstacles(Feature.MICRO_BATCH, ["let the step return its loss instead of calling optimizers"])
    if job.config.sample_sizes is not None:
        observer.see_obstacles(Feature.COLLATE_WHOLE, ["drop sample_sizes"])
