"""The loss of a global batch, of which each worker has computed some rows.

Each worker computes the same loss, in which only its own rows have a gradient. The workers' gradients are then averaged
by the weights of their parts. So the gradient of the own rows is multiplied by the weight of the batch over the weight
of the part, and the backward pass needs no collective. What the loss reads directly, such as weights for a penalty, has
its whole gradient on every worker, and stays as it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from nnlo.model.batch_step import StepResult
from nnlo.model.losses import Loss
from nnlo.tensors.rows import Parts, list_rows, replace_rows


@dataclass(frozen=True)
class LossRule:
    """Which samples a job's loss sees. By default, it sees those of the rank that computes it.

    Attributes:
        most_bytes: The loss gets the rows of the global batch while they are not larger than this.
        is_required: The user has asked for that, so a batch whose rows cannot be joined is an error.
        calls_gather: The step or the model calls `nnlo.gather`.
        summary: What holds, for the first line of the log.
        decision: For checkpoints: "batch" or "part", or "none" if there was nothing to decide.
    """

    most_bytes: float = 0
    is_required: bool = False
    calls_gather: bool = False
    summary: str = ""
    decision: str = "none"

    @property
    def gathers(self) -> bool:
        """Whether nnlo gathers the outputs and labels for the loss."""
        return self.most_bytes > 0


def list_loss_rows(result: StepResult) -> list[Tensor]:
    """The tensors from which the loss of a step's result is still to be computed."""
    return list_rows(result.criterion.arguments if result.criterion else (result.output, result.labels))


def replace_loss_rows(result: StepResult, rows: Sequence[Tensor]) -> StepResult:
    """The result with these tensors in the places of `list_loss_rows(result)`."""
    if criterion := result.criterion:
        return result._replace(criterion=criterion._replace(arguments=replace_rows(criterion.arguments, rows)))
    output, labels = replace_rows((result.output, result.labels), rows)
    return result._replace(output=output, labels=labels, squeezed=None)


def join_result(loss: Loss, result: StepResult, parts: Parts) -> StepResult:
    """The result with the loss of the global batch; where the job's loss function computes that, with its rows too."""
    if len(parts.tensors) == 1:
        return result
    weight = parts.weights[parts.own]
    factor = sum(parts.weights) / weight if weight else 0.0
    rows = parts.join([_scale_gradient(tensor, factor) for tensor in list_loss_rows(result)])
    joined = replace_loss_rows(result, rows)
    if criterion := joined.criterion:
        return result._replace(loss=criterion.function(*criterion.arguments))
    return joined._replace(loss=loss(joined.output, joined.labels))


def describe_shapes(tensors: Sequence[Tensor]) -> str:
    """The shapes of a part's tensors, for a message."""
    return ", ".join(str(tuple(tensor.shape)) for tensor in tensors)


def _scale_gradient(tensor: Tensor, factor: float) -> Any:
    return _ScaledGradient.apply(tensor, factor) if tensor.requires_grad else tensor  # type: ignore[no-untyped-call]


class _ScaledGradient(torch.autograd.Function):
    """The tensor as it is, whose gradient is multiplied by a factor."""

    @staticmethod
    def forward(context: Any, tensor: Tensor, factor: float) -> Tensor:
        context.factor = factor
        return tensor.view_as(tensor)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return gradients[0] * context.factor, None
