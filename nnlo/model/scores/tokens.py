"""How the metrics for classes read an output with a row of scores for each token, some of whose labels are ignored.

Shapes: N samples, K classes, `*` any further dimensions, such as tokens.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.model.batch_step import IGNORED_LABEL
from nnlo.model.inspect.cross_entropies import CrossEntropyCall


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
    """How outputs and labels belong together.

    Attributes:
        class_axis: 1 or -1.
        ignored_label: The label that the loss ignores. -100 never counts either.
        predicts_next: Whether the scores at a position are those of the next label.
        weighs_by_tokens: Whether a batch's weight is its number of counted labels, so that means of batches add up.
    """

    class_axis: int
    ignored_label: int
    predicts_next: bool
    weighs_by_tokens: bool

    def align(self, output: Tensor, labels: Tensor) -> Aligned:
        """The batch as views, without a wait for the device. Labels that do not fit are left to the metric's rule."""
        if output.dim() < 2:
            return Aligned(output, labels, None)
        scores = output.movedim(self.class_axis, 1)
        if labels.shape == output.shape:
            return Aligned(scores, labels.movedim(self.class_axis, 1), None)
        if labels.shape != scores[:, 0].shape:
            return Aligned(scores, labels, None)
        if self.predicts_next:
            scores = scores[..., :-1]
            labels = labels[..., 1:]
        is_ignored = (labels.long() == IGNORED_LABEL) | (labels.long() == self.ignored_label)
        return Aligned(scores, labels.masked_fill(is_ignored, 0), ~is_ignored.unsqueeze(1))


def read_label_use(calls: Sequence[CrossEntropyCall], labels: Any) -> tuple[int, bool]:
    """The `ignore_index` of the first cross entropy with these labels, and whether it lacks each sample's first."""
    if not isinstance(labels, Tensor) or labels.is_nested or labels.is_floating_point():
        return IGNORED_LABEL, False
    for call in calls:
        if _has_labels(call, labels):
            return call.ignore_index, False
        if labels.dim() > 1 and _has_labels(call, labels[..., 1:]):
            return call.ignore_index, True
    return IGNORED_LABEL, False


def _has_labels(call: CrossEntropyCall, labels: Tensor) -> bool:
    """Whether the call got just these labels, in any order."""
    return torch.equal(call.target.cpu().sort().values, labels.cpu().flatten().long().sort().values)


def find_class_axis(output: Any, labels: Any, ignored_label: int) -> int | None:
    """The axis of the classes, if the labels fit no other, and it is the last or they are padded; else None.

    With None, the metrics take axis 1 and count every label. Padding is an ignored label that is no class.
    """
    if not (isinstance(output, Tensor) and isinstance(labels, Tensor)) or output.dim() < 2:
        return None
    if output.is_nested or labels.is_nested:
        return None
    fits_first = labels.shape == (len(output), *output.shape[2:])
    fits_last = output.dim() > 2 and output.shape[-1] > 1 and labels.shape == output.shape[:-1]
    if fits_first == fits_last:
        return None
    if fits_last:
        return -1
    padding = IGNORED_LABEL if 0 <= ignored_label < output.shape[1] else ignored_label
    return 1 if bool((labels.long() == padding).any()) else None
