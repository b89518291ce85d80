"""Gives an evaluation its weighted loss. Balanced class weights are those of the model's training, if it is known."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import torch
from torch import nn

from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.data.plan import ProbeBatch
from nnlo.logs import LOG, warn_once
from nnlo.manager.weighting import count_classes, has_balanced_weights, resolve_weights, weighted_loss
from nnlo.model import ModelPytorch
from nnlo.model.weighted_loss import LabelWeightedLoss, OutputScale
from nnlo.storage.io.weights import get_provenance
from nnlo.training.config.scored_set import GIVEN_SET
from nnlo.training.plan.findings import DataReaders, StepObjective
from nnlo.training.plan.job_plan import JobPlan

#: For each output, the weights of its classes.
ClassTables = list[list[float]]


def find_trained_weights(job: JobPlan, model: nn.Module | None) -> ClassTables | None:
    """The balanced class weights with which `model`, or else the builder's, was trained, if the job asks for them."""
    if not has_balanced_weights(job):
        return None
    provenance = {}
    if model is not None:
        provenance = get_provenance(model)
    elif isinstance(job.builder, ModelPytorch):
        provenance = job.builder.read_provenance() or {}
    return provenance.get("class_weights")


async def weigh_loss(
    transport: Transport, job: JobPlan, module: nn.Module, trained: ClassTables | None, sample: ProbeBatch
) -> StepObjective:
    """Return the objective with its class weights. Every rank must call this, with rank 0's `find_trained_weights`."""
    if not trained:
        return await _count_labels(transport, job, module, "the model has none from a training")
    if job.config.scored_set is GIVEN_SET:  # whose model may have got another head since its training
        classes = await run_and_broadcast(transport, partial(count_classes, job, module, sample))
        if classes != list(map(len, trained)):
            return await _count_labels(transport, job, module, "the model was trained with another number of classes")
        if transport.rank == 0:
            warn_once(
                "class_weights='balanced' takes the class weights of the model's training, so acc is not the balanced "
                "accuracy of `data`: for that, drop class_weights, and give "
                "metrics=[sklearn.metrics.balanced_accuracy_score]"
            )
    loss = weighted_loss(job)
    assert isinstance(loss, LabelWeightedLoss)
    # The mean weight only scales gradients.
    scales = [OutputScale(torch.tensor(table, dtype=torch.float64, device="cpu"), 1.0) for table in trained]
    return replace(job.objective, loss=LabelWeightedLoss(loss.unweighted, loss.weighting, scales))


async def _count_labels(transport: Transport, job: JobPlan, module: nn.Module, reason: str) -> StepObjective:
    """Return the objective whose balanced class weights, if it has any, count labels. `reason` is for the warning."""
    counted = job
    source = "the training data"
    if job.config.scored_set is GIVEN_SET:
        counted = job.trying(DataReaders(job.val_data, job.val_data), replace(job.files, train_files=job.val_files))
        source = GIVEN_SET.flag
    objective = await resolve_weights(transport, counted, module)
    if has_balanced_weights(job) and transport.rank == 0:
        LOG.warning(
            "the balanced class weights count the labels of %s, since %s: for other weights, give --class-weights as "
            "numbers",
            source,
            reason,
        )
    return objective
