"""Computes the loss of the global batch from all-gathered outputs, of which each worker has computed a part.

Each worker computes the same loss, in which only its own rows have a gradient. The workers' gradients are then averaged
by the weights of their parts, usually their numbers of samples. So the gradient of a worker's own rows is multiplied by
(weight of the batch / weight of its part), and the backward pass needs no collective. Tensors that the loss reads
directly, such as weights for a penalty, have their whole gradient on every worker, and are not scaled.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from nnlo.model.batch_step import StepResult
from nnlo.model.losses import Loss
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from nnlo.tensors.gather.rows import Parts
from nnlo.tensors.placement import upload
from nnlo.tensors.rows import list_rows


@dataclass(frozen=True)
class LossRule:
    """Whether a job's loss sees the all-gathered global batch or, by default, only the samples of its own rank.

    Attributes:
        most_bytes: Outputs and labels are gathered as long as they take at most this many bytes; 0 for never.
        is_required: The user has asked for gathering, so a batch whose rows cannot be joined is an error.
        calls_gather: The step or the model calls `nnlo.gather`.
        summary: The decision in words, for the first line of the log.
        decision: For checkpoints: "batch" or "part", or "none" if there was nothing to decide.
        ignored_label: What the labels of parts of unequal length are padded with; None if the loss allows no padding.
        pads_at_start: Whether that padding goes before the labels, as the padding of `collate_fn` does.
        compared_inputs: Pairs of positions in `list_loss_rows`: an output, and labels that it is compared with.
        has_sample_sizes: Whether the job has the option `sample_sizes`, which rules out `collate_whole` as a cure.
        adds_parts: The loss is a sum over samples. What is gathered is then only the loss of each part.
        reads_form: Batches are divided, and the user's torch code computes the loss, whose graph shows its terms.
        may_weigh_terms: Each part is computed in one eager pass, so that each term can count by its own divisor.
    """

    most_bytes: float = 0
    is_required: bool = False
    calls_gather: bool = False
    summary: str = ""
    decision: str = "none"
    ignored_label: int | None = None
    pads_at_start: bool = False
    compared_inputs: tuple[tuple[int, int], ...] = ()
    has_sample_sizes: bool = False
    adds_parts: bool = False
    reads_form: bool = False
    may_weigh_terms: bool = False

    @property
    def weighs_terms(self) -> bool:
        """Whether the parts compare the terms of their losses in each step; see `terms/`."""
        return self.may_weigh_terms and not (self.gathers or self.adds_parts)

    @property
    def gathers(self) -> bool:
        """Whether nnlo gathers the outputs and labels for the loss."""
        return self.most_bytes > 0


@dataclass(frozen=True)
class Division:
    """What the comparison of a batch with its parts has decided. A checkpoint stores it, for a resumed run to keep.

    Attributes:
        adds_parts: Whether the losses of the parts are added, instead of averaged.
        collates_whole: Whether each batch is collated whole, and then cut by its rows.
        whole_reason: Why each batch is computed whole; empty if it is divided.
        is_tried: False if the user has turned the comparison off, and in the runs of releases before 0.16.0.
    """

    adds_parts: bool = False
    collates_whole: bool = False
    whole_reason: str = ""
    is_tried: bool = False


def get_loss_inputs(result: StepResult) -> dict[int, Any]:
    """Return what the loss will be computed from, by position: usually the step's outputs and labels.

    It is a dict, since a gather would ask whether a list or a tuple has an item for each sample.
    """
    return dict(enumerate(result.criterion.arguments if result.criterion else (result.output, result.labels)))


def replace_loss_inputs(result: StepResult, inputs: dict[int, Any]) -> StepResult:
    """Return the step's `result` with `inputs` in the place of `get_loss_inputs(result)`."""
    if criterion := result.criterion:
        return result._replace(criterion=criterion._replace(arguments=tuple(inputs.values())))
    return result._replace(output=inputs[0], labels=inputs[1], squeezed=None)


def list_loss_rows(result: StepResult) -> list[Tensor]:
    """Return the non-scalar tensors that the loss will be computed from."""
    return list_rows(get_loss_inputs(result))


def read_loss_part(result: StepResult, samples: int, memory: ListMemory) -> Part:
    """Return what a worker sends for the loss, of a step's `result` on so many `samples`."""
    note_loss_fields(result, samples, memory)
    return Part([Piece(get_loss_inputs(result), [samples], memory)])


def note_loss_fields(result: StepResult, samples: int, memory: ListMemory) -> None:
    """Tell `memory` that the lists which Keras gives its loss hold fields."""
    if result.criterion:
        memory.note_batch(result.criterion.arguments, samples, stacks=True)


def join_result(loss: Loss, result: StepResult, samples: int, parts: Parts, pads_at_start: bool = False) -> StepResult:
    """Return the step's `result` on so many `samples` with the loss of the global batch, from all workers' `parts`.

    Output and labels become the global batch's too, unless the step has its own `criterion`. With one part, `result` is
    returned unchanged.
    """
    if sum(parts.counts) == 1:
        return result
    weight = parts.weights[parts.own]
    factor = sum(parts.weights) / weight if weight else 0.0
    own = parts.joining.pack_own(read_loss_part(result, samples, ListMemory()))
    own = [_ScaledGradient.apply(one, factor) if one.requires_grad else one for one in own]  # type: ignore[no-untyped-call]
    scaled = zip(parts.by_tensor(), own, strict=True)
    rows = [part.join(_pad_like(part.select(tensor), part.rows[parts.own], pads_at_start)) for part, tensor in scaled]
    joined = replace_loss_inputs(result, parts.joining.fill(get_loss_inputs(result), rows))
    if criterion := joined.criterion:
        return result._replace(loss=criterion.function(*criterion.arguments))
    return joined._replace(loss=loss(joined.output, joined.labels))


def _pad_like(own: Tensor, received: Tensor, at_start: bool) -> Tensor:
    """Return this worker's tensor, with its graph, and with the padding that its `received` copy has been given."""
    if own.shape[1:] == received.shape[1:]:
        return own
    padded = upload(received.clone(), own.device)
    ends = padded.shape if at_start else own.shape
    padded[tuple(slice(end - size, end) for end, size in zip(ends, own.shape, strict=True))] = own
    return padded


class _ScaledGradient(torch.autograd.Function):
    """The identity in the forward pass; the backward pass multiplies the gradient by `factor`."""

    @staticmethod
    def forward(context: Any, tensor: Tensor, factor: float) -> Tensor:
        context.factor = factor
        return tensor.view_as(tensor)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return gradients[0] * context.factor, None
