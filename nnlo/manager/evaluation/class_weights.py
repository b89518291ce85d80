"""Gives an evaluation its weighted loss. Balanced class weights are those of the model's training, if it is known."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from nnlo.comm.base import Transport
from nnlo.logs import LOG
from nnlo.manager.weighting import has_balanced_weights, resolve_weights, weighted_loss
from nnlo.model import ModelPytorch
from nnlo.model.weighted_loss import LabelWeightedLoss, OutputScale
from nnlo.storage.io.weights import get_provenance
from nnlo.training.config.scored_set import GIVEN_SET
from nnlo.training.job import Job

#: For each output, the weights of its classes.
ClassTables = list[list[float]]


def find_trained_weights(job: Job, model: nn.Module | None) -> ClassTables | None:
    """The balanced class weights with which `model`, or else the builder's, was trained, if the job asks for them."""
    if not has_balanced_weights(job):
        return None
    provenance = {}
    if model is not None:
        provenance = get_provenance(model)
    elif isinstance(job.builder, ModelPytorch):
        provenance = job.builder.read_provenance() or {}
    return provenance.get("class_weights")


async def weigh_loss(transport: Transport, job: Job, module: nn.Module, trained: ClassTables | None) -> Job:
    """The job with a loss that is ready to use. Every rank must call this, with rank 0's `find_trained_weights`."""
    if trained:
        loss = weighted_loss(job)
        assert isinstance(loss, LabelWeightedLoss)
        # The mean weight only scales gradients.
        scales = [OutputScale(torch.tensor(table, dtype=torch.float64, device="cpu"), 1.0) for table in trained]
        return replace(job, loss=LabelWeightedLoss(loss.unweighted, loss.weighting, scales))
    counted = job
    source = "the training data"
    if job.config.scored_set is GIVEN_SET:
        counted = replace(job, data=job.val_data, train_files=job.val_files)
        source = GIVEN_SET.flag
    counted = await resolve_weights(transport, counted, module, trains=False)
    if has_balanced_weights(job) and transport.rank == 0:
        LOG.warning(
            "the balanced class weights count the labels of %s, since the model has none from a training: for other "
            "weights, give --class-weights as numbers",
            source,
        )
    return replace(job, loss=counted.loss)
