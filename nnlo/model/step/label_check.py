"""Checks a batch's labels on the host, where the loss and the metrics run on a device."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from nnlo.model.batch_step import StepResult
from nnlo.model.labels import ClassLabels, first_tensor, pair_outputs
from nnlo.model.losses import Loss
from nnlo.model.metrics import Metric
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.tensors.placement import host_values, read_on_host
from nnlo.tensors.structure import map_tensors


def check_labels_on_host(result: StepResult, loss: Loss, metrics: Sequence[Metric]) -> None:
    """Raise what the loss and the metrics raise on a CPU for the values of labels, which they do not read on a device.

    The host knows the shape of the output. It still has the labels, unless a step or the model may have changed them.
    """
    if result.output is None or result.labels is None:
        return
    has_rule = result.loss is None and loss.labels is not None
    ruled = [metric for metric in metrics if type(metric) is Metric and not metric.tokens]
    if not (has_rule or (ruled and host_values(first_tensor(result.labels)) is not None)):
        return
    output = map_tensors(result.output, lambda tensor: tensor.new_zeros((), device="cpu").expand(tensor.shape))
    labels = map_tensors(result.labels, read_on_host)
    if result.loss is None and isinstance(loss, WeightedLoss):
        labels = loss.plain_labels(output, labels)
    if has_rule:
        for logits, target in pair_outputs(output, labels):
            assert loss.labels is not None
            prepared = loss.labels.prepare(logits, target)
            if isinstance(loss.labels, ClassLabels) and not prepared.is_floating_point() and prepared.numel():
                loss.function(torch.zeros(2, logits.shape[1], device="cpu"), torch.stack(prepared.aminmax()))
    for metric in ruled:
        metric.prepare_labels(first_tensor(output), first_tensor(labels))
