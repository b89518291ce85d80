"""Tells the loaders of `fit` how to make micro-batches, once it is known whether the loss gets the whole batch."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from nnlo.data.datasets.layout import fits
from nnlo.data.datasets.loader import DatasetLoader
from nnlo.data.loader import BatchLoader, join_sides
from nnlo.data.plan import LoaderFactory, ProbeBatch, TrainingDataPlan, ValidationDataPlan
from nnlo.training.plan.job_plan import JobPlan


def plan_training_collation(job: JobPlan, plan: TrainingDataPlan) -> TrainingDataPlan:
    """Return the plan with loaders that cut the whole part by rows for a loss that gets the whole batch."""
    if job.loss.step.micro_batching is None:
        return plan
    is_joined = job.loss_rule.gathers or job.loss_rule.calls_gather
    # Fixed micro-batches are the same on any ranks only if each is collated from its own samples.
    cuts_rows = is_joined and not job.config.ranks.fixed_micro_batches and _may_have_rows(plan.sample)
    make_loader = _cut_rows(plan.make_loader) if cuts_rows else plan.make_loader
    make_measured = _for_evaluation(job, plan.accuracy_batches.make_loader, plan.sample)
    measured = replace(plan.accuracy_batches, make_loader=make_measured)
    return replace(plan, make_loader=make_loader, accuracy_batches=measured)


def plan_validation_collation(job: JobPlan, plan: ValidationDataPlan) -> ValidationDataPlan:
    """Return the plan with a loader that cuts whole batches by rows if their outputs are joined."""
    collated = replace(plan, make_loader=_for_evaluation(job, plan.make_loader, plan.sample))
    if (in_batches_of := plan.in_batches_of) is None:
        return collated
    return replace(collated, in_batches_of=lambda size: plan_validation_collation(job, in_batches_of(size)))


def _for_evaluation(job: JobPlan, make_loader: LoaderFactory, sample: ProbeBatch | None) -> LoaderFactory:
    micro_batching = job.loss.step.micro_batching
    needs_whole = micro_batching is not None and micro_batching.needs_whole
    return _cut_rows(make_loader) if needs_whole and _may_have_rows(sample) else make_loader


def _may_have_rows(sample: ProbeBatch | None) -> bool:
    """False if a micro-batch lacks a row for each sample, as graphs do. That saves collating each batch twice."""
    if sample is None or sample.batch is None:
        return False
    return fits(join_sides(sample.x, sample.y), sample.batch.samples)


def _cut_rows(make_loader: LoaderFactory) -> LoaderFactory:
    """Return a factory whose loaders take the micro-batches of a dataset from the rows of the whole part."""

    def make_changed(dtype: torch.dtype, **keywords: Any) -> BatchLoader:
        loader = make_loader(dtype, **keywords)
        if isinstance(loader, DatasetLoader) and loader.reading:
            loader.reading = replace(loader.reading, cuts_rows=True)
        return loader

    return make_changed
