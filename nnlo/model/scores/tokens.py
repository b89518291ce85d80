"""How the metrics for classes read an output with a row of scores for each token, some of whose labels are ignored.

Shapes: N samples, K classes, `*` any further dimensions, such as tokens.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.model.batch_step import IGNORED_LABEL, BatchWeight


class Aligned(NamedTuple):
    """A batch in the form that the metrics take.

    Attributes:
        output: The scores, (N, K, *).
        labels: The labels, with 0 in place of those that are ignored.
        counted: Which labels count, (N, 1, *); None if they are no class numbers, and all count.
    """

    output: Tensor
    labels: Tensor
    counted: Tensor | None


class TokenLayout(NamedTuple):
    """Where an output has its classes, 1 or -1, and what the loss of a batch is the mean over."""

    class_axis: int
    weight: BatchWeight

    @property
    def weighs_by_tokens(self) -> bool:
        """Whether the weighted mean of the batches' means is the mean over all tokens."""
        return self.weight in (BatchWeight.TOKENS, BatchWeight.NEXT_TOKENS)

    def align(self, output: Tensor, labels: Tensor) -> Aligned:
        """The batch as views, without a wait for the device. Labels that do not fit are left to the metric's rule."""
        if output.dim() < 2:
            return Aligned(output, labels, None)
        scores = output.movedim(self.class_axis, 1)
        if labels.shape == output.shape:
            return Aligned(scores, labels.movedim(self.class_axis, 1), None)
        if labels.shape != scores[:, 0].shape:
            return Aligned(scores, labels, None)
        if self.weight is BatchWeight.NEXT_TOKENS:
            scores = scores[..., :-1]
            labels = labels[..., 1:]
        is_ignored = labels.long() == IGNORED_LABEL
        return Aligned(scores, labels.masked_fill(is_ignored, 0), ~is_ignored.unsqueeze(1))


def find_class_axis(output: Any, labels: Any) -> int | None:
    """The axis of the classes, if the labels fit no other, and it is the last or some labels are ignored; else None.

    With None, the metrics read the batch as torch's losses do: they take axis 1, and count every label.
    """
    if not (isinstance(output, Tensor) and isinstance(labels, Tensor)) or output.dim() < 2 or output.is_nested:
        return None
    fits_first = labels.shape == (len(output), *output.shape[2:])
    fits_last = output.dim() > 2 and output.shape[-1] > 1 and labels.shape == output.shape[:-1]
    if fits_first == fits_last:
        return None
    if fits_last:
        return -1
    return 1 if bool((labels.to(torch.int64) == IGNORED_LABEL).any()) else None
